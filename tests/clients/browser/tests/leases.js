"use strict";
// The Leases page, and keys with leases.

const assert = require("node:assert/strict");

exports.leasesAreListedAndRevokedByExactId = async ({ tab, page, start }) => {
  const member = await start();
  // The first two IDs are equal as JavaScript numbers.
  const [id, neighbour] = ["9223372036854775805", "9223372036854775806"];
  for (const ID of [id, neighbour, "-5"]) await member.call("lease/grant", { ID, TTL: 7200 });
  await member.put("locks/a", "one", id);
  await member.put("locks/b", "two", neighbour);

  await tab.open(member, "#keys/locks/a");
  await tab.append("!");
  await tab.save();
  assert.equal((await member.entry("locks/a")).lease, id);
  await tab.link("7ffffffffffffffd").click();
  await tab.link("locks/a").waitFor();
  await tab.link("Leases").click();
  await tab.link("-5").click();
  await tab.see("Lease -5");
  await tab.see("Granted TTL");
  await tab.link("Leases").click();
  const row = page.getByRole("row", { name: "7ffffffffffffffd" });
  await row.getByRole("cell", { name: "2 h", exact: true }).last().waitFor();

  await tab.press("Revoke", row);
  await tab.see("deletes 1 key");
  await tab.see("Recently deleted", tab.dialog);
  await tab.confirm("Revoke");
  await row.waitFor({ state: "detached" });
  await member.expect("locks/a", undefined);
  await member.expect("locks/b", "two");
};

exports.grantedLeaseCanBeAttachedToANewKey = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#leases");
  await tab.see("no leases");
  await tab.press("Grant lease");
  await page.getByLabel("TTL in seconds").fill("900");
  await tab.confirm("Grant");
  await tab.see("15 min");
  const [{ ID }] = (await member.call("lease/leases")).leases;
  await tab.open(member, "#keys/?new");
  await page.getByLabel("Key", { exact: true }).fill("k");
  await page.getByLabel("Lease ID").fill(BigInt(ID).toString(16));
  await tab.press("Create");
  await tab.see("Created in revision");
  assert.equal((await member.entry("k")).lease, ID);

  for (let id = 1; id <= 24; id++) await member.call("lease/grant", { ID: id, TTL: 900 });
  await tab.link("Leases").click();
  await tab.see("1–20 of 25");
  await tab.press("Next");
  await tab.see("21–25 of 25");
  assert.equal(await tab.button("Revoke").count(), 5);
};

exports.resentGrantCreatesOneLease = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#leases");
  await page.route("**/LeaseGrant", (route) => route.fetch().then(() => route.continue()));
  await tab.press("Grant lease");
  await page.getByLabel("TTL in seconds").fill("900");
  await tab.confirm("Grant");
  await tab.see("15 min");
  assert.equal((await member.call("lease/leases")).leases.length, 1);
};

exports.revokeDeletesOnlyKeysThatItsDialogShowed = async ({ tab, page, start }) => {
  const member = await start();
  const { ID } = await member.call("lease/grant", { TTL: 3600 });
  await tab.open(member, "#leases");
  await tab.press("Revoke");
  await tab.see("deletes 0 keys");
  await member.put("first", "1", ID);
  await tab.press("Revoke", tab.dialog);
  await tab.see("not revoked, because it has gained 1 key", tab.dialog);
  await tab.see("deletes 1 key");
  // The second click of a double click confirms nothing. Submitting would clear the error.
  await tab.button("Revoke", tab.dialog).hover();
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
  assert.equal(await tab.dialog.getByRole("alert").count(), 1);
  await member.expect("first", "1");

  // The number of keys stays the same.
  await member.put("first", "permanent");
  await member.put("second", "2", ID);
  await tab.press("Revoke", tab.dialog);
  await tab.see("second", tab.dialog);
  await member.expect("second", "2");

  await tab.confirm("Revoke");
  await member.expect("second", undefined);
  await member.expect("first", "permanent");
};
