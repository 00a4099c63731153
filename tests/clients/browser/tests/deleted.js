"use strict";
// Listing and restoring recently deleted keys.

const assert = require("node:assert/strict");
const { isDeepStrictEqual } = require("node:util");
const { BATCH_WRITES, prefixRange } = require("../member.js");

const HISTORY = "**/rpc/dipper.history.History/RangeHistory";

exports.deletedFolderIsRestoredWithoutOverwriting = async ({ tab, page, start }) => {
  const member = await start();
  const pairs = Array.from({ length: 150 }, (_, at) => [`d/sub/${at}`, Buffer.from([0xff, at])]);
  await member.putAll([...pairs, ["d/on-purpose", "unwanted"], ["outside", ""]]);
  for (const key of ["d/on-purpose", "outside"]) await member.delete(key);
  const { revision } = (await member.call("kv/deleterange", prefixRange("d/"))).header;
  await member.put("d/sub/0", "before the list");
  await tab.open(member, "#keys/d/");
  await tab.link("Recently deleted").click();
  await tab.see(/150 deleted keys in revisions 2 to \d+ \(since .* UTC\)\. That is the cluster's whole history/);
  await tab.see("Not listed: 1 key created again");
  await page.getByLabel(`Select the keys of revision ${revision}`).check();

  await member.put("d/sub/1", "before the dialog");
  await tab.press("Restore 149 keys");
  await tab.see("Skipped: 1 key created again meanwhile, starting with d/sub/1");
  await member.put("d/sub/99", "during the dialog");
  await tab.press("Restore 148 keys", tab.dialog);
  await tab.see("Stopped after 147 of 148 keys. Another client changed d/sub/99");
  await tab.see("Skipped: 2 keys created again meanwhile");
  await tab.confirm("Cancel");
  const kept = { "d/sub/0": "before the list", "d/sub/1": "before the dialog", "d/sub/99": "during the dialog" };
  for (const [key, value] of pairs) await member.expect(key, kept[key] ?? value);
  await member.expect("d/on-purpose", undefined);
  await member.expectOwnRevisions("d/");
  await tab.see("1 deleted key");
  await page.getByText("on-purpose").click();
  await tab.see("unwanted");
};

exports.restoredKeyGetsALiveLeaseBackAndIsOtherwiseSkipped = async ({ tab, page, start }) => {
  const member = await start();
  const alive = "-9007199254740993";
  for (const ID of [alive, "2"]) await member.call("lease/grant", { ID, TTL: 3600 });
  await member.put("alive", "a", alive);
  await member.put("ended", "b", "2");
  await member.delete("alive");
  await member.call("lease/revoke", { ID: "2" });
  await tab.open(member, "#keys/?deleted");
  await page.getByLabel("Select all").check();
  await tab.press("Restore 2 keys");
  await tab.see("1 key will get the old lease back");
  await tab.see("1 key had a lease that has ended");
  await tab.confirm("Restore 1 key");
  assert.equal((await member.entry("alive")).lease, alive);
  await member.expect("ended", undefined);

  await tab.see("1 deleted key");
  await page.getByLabel("Select ended").check();
  await tab.press("Restore 1 key");
  await tab.dialog.getByLabel("Restore without a lease").check();
  await tab.confirm("Restore 1 key");
  await member.expect("ended", "b");
  assert.equal((await member.entry("ended")).lease, undefined);
};

exports.deletedKeysSayWhatCompactionAndPermissionsHide = async ({ tab, page, start }) => {
  const member = await start();
  const keys = ["a/compacted", "a/mine", "b/read-only", "c/secret"];
  await member.putAll(keys.map((key) => [key, "v"]));
  const { revision } = (await member.delete(keys[0])).header;
  for (const key of keys.slice(1)) await member.delete(key);
  await member.call("kv/compaction", { revision });
  await member.addUser("ann", [
    { permType: "READWRITE", ...prefixRange("a/") },
    { permType: "READ", ...prefixRange("b/") },
  ]);
  await member.enableAuth();
  await tab.open(member, "#keys/?deleted");
  await tab.logIn("ann");
  await tab.see(`2 deleted keys in revisions ${Number(revision) + 1} to`);
  await tab.see(`The history up to revision ${revision} is compacted`);
  await tab.see("Only the keys that you can read were searched");
  await page.getByLabel("Select all").check();
  await tab.press("Restore 1 key");
  await tab.confirm("Restore 1 key");
  await member.expect("a/mine", "v");
  await tab.open(member, "#keys/c/?deleted");
  await tab.see("no permission to read this folder", page.getByRole("region", { name: "Recently deleted" }));
};

exports.longHistoryIsSearchedNewestFirstInBoundedSteps = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("d/old", "");
  await member.delete("d/old");
  for (let version = 0; version < 30; version++) await member.put("d/busy", "");
  await member.put("d/new", "");
  await member.delete("d/new");
  // Each page is cut to one revision, as the member does with large values.
  let pages = 0;
  await page.route(HISTORY, async (route) => {
    pages++;
    const from = Number(route.request().postDataJSON().from_revision);
    const { changes } = await (await route.fetch()).json();
    await route.fulfill({ json: { changes: changes.slice(0, 1), next_revision: String(from + 1) } });
  });
  await tab.open(member, "#keys/d/?deleted");
  await tab.see(/1 deleted key in revisions \d+ to 35.*older deletions are not listed/);
  await page.getByLabel("Select d/new").check();
  assert.ok(pages <= 20, `${pages} pages`);
  await tab.press("Look further back");
  await tab.see(/2 deleted keys in revisions 2 to 35.*whole history/);
  assert.ok(await page.getByLabel("Select d/new").isChecked());

  const json = { code: 8, message: "the changes of one revision need more memory than this member allows" };
  await page.route(HISTORY, (route) => route.fulfill({ status: 429, json }));
  await tab.press("Refresh");
  await tab.see(/2 deleted keys in revisions 2 to 35.*whole history/);
  await page.route("**/Watch", (route) => route.fulfill({ status: 429, json }));
  await tab.press("Refresh");
  await tab.see("deleted more keys than the console can list");
};

exports.largeFlatFolderIsListedAndRestored = async ({ tab, page, start }) => {
  const member = await start();
  const pairs = Array.from({ length: 3000 }, (_, at) => [`flat/${at}`, `value ${at} `.padEnd(14_000, "x")]);
  for (let at = 0; at < pairs.length; at += 100) await member.putAll(pairs.slice(at, at + 100));
  const before = await member.dump("flat/");
  await tab.open(member, "#keys/flat/");
  await tab.press("Delete folder");
  await tab.see("can restore them", tab.dialog);
  await tab.confirm("Delete 3,000 keys");
  await tab.open(member, "#keys/flat/?deleted");
  await tab.see(/^3,000 keys deleted from 127\.0\.0\.1/);
  await page.getByText("10", { exact: true }).click();
  await tab.see("value 10 xxx");
  await page.getByLabel("Select all").check();
  await tab.press("Restore 3,000 keys");
  await tab.confirm("Restore 3,000 keys");
  assert.ok(isDeepStrictEqual(await member.dump("flat/"), before), "the restored keys differ");
};

exports.keyDeletedAgainIsNotRestoredWithItsOlderValue = async ({ tab, page, start }) => {
  const member = await start();
  const putAndDelete = (key, value) => member.put(key, value).then(() => member.delete(key));
  for (const key of ["r/before", "r/during", "r/quiet"]) await putAndDelete(key, "old");
  await tab.open(member, "#keys/r/?deleted");
  await page.getByLabel("Select all").check();
  await putAndDelete("r/before", "new");
  await tab.press("Restore 3 keys");
  await tab.see("Skipped: 1 key written and deleted again meanwhile, starting with r/before");
  await putAndDelete("r/during", "new");
  await tab.press("Restore 2 keys", tab.dialog);
  await tab.see("Stopped after 0 of 2 keys. A key was written and deleted");
  await tab.confirm("Restore 1 key");
  await member.expect("r/quiet", "old");

  await tab.see("2 deleted keys");
  await page.getByLabel("Select all").check();
  await tab.press("Restore 2 keys");
  await tab.confirm("Restore 2 keys");
  for (const key of ["r/before", "r/during"]) await member.expect(key, "new");
};

exports.listOlderThanACompactionRestoresNothing = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "old");
  await member.delete("k");
  await tab.open(member, "#keys/?deleted");
  await page.getByLabel("Select k", { exact: true }).check();
  await member.put("k", "new");
  await member.delete("k");
  await member.call("kv/compaction", { revision: await member.put("z", "") });
  await tab.press("Restore 1 key");
  await tab.see("This list is too old");
};

exports.keyOfALockIsNotRestored = async ({ tab, page, start }) => {
  const member = await start();
  for (const ID of ["255", "-26", "7"]) await member.call("lease/grant", { ID, TTL: 3600 });
  const leases = { "l/ff": "255", "l/-1a": "-26", "l/7": "7", "l/off": "255", "l/1a": undefined };
  for (const [key, lease] of Object.entries(leases)) await member.put(key, "v", lease);
  await member.call("lease/revoke", { ID: "7" });
  await member.call("kv/deleterange", prefixRange("l/"));
  await tab.open(member, "#keys/l/?deleted");
  await page.getByLabel("Select all").check();
  await tab.press("Restore 5 keys");
  await tab.see(/Skipped: 3 keys of a lock or an election.*could take the lock from its present holder/);
  await tab.lacks("Restore without a lease");
  await tab.confirm("Restore 2 keys");
  assert.deepEqual(
    (await member.dump("l/")).map(({ key }) => atob(key)),
    ["l/1a", "l/off"],
  );
};

exports.restoreShowsItsProgressFromTheStartAndCanBeStopped = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(Array.from({ length: 200 }, (_, at) => [`d/${at}`, ""]));
  await member.call("kv/deleterange", prefixRange("d/"));
  await tab.open(member, "#keys/d/?deleted");
  await page.getByLabel("Select all").check();
  let gate = Promise.withResolvers();
  const hold = (route) => gate.promise.then(() => route.fallback());
  await page.route("**/rpc/etcdserverpb.KV/Txn", hold);
  await page.route(BATCH_WRITES, hold);
  await tab.press("Restore 200 keys");
  await tab.see("Compared 0 of 200 keys");
  gate.resolve();
  await tab.see("This creates 200 keys");
  await tab.lacks("Compared");

  gate = Promise.withResolvers();
  const write = page.waitForRequest(BATCH_WRITES);
  await tab.press("Restore 200 keys", tab.dialog);
  await tab.see("Restored 0 of 200 keys");
  await write;
  await tab.press("Stop");
  gate.resolve();
  await tab.see("Stopped after 128 of 200 keys.");
  assert.equal((await member.dump("d/")).length, 128);
  await tab.confirm("Restore 72 keys");
  await tab.see("Restored 200 keys");
};
