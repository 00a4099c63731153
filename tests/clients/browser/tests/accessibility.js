"use strict";
// Keyboard use, small screens, and axe-core's checks.

const assert = require("node:assert/strict");
const axe = require("axe-core");
const { PHONE } = require("../browser.js");
const { base64, prefixRange, until } = require("../member.js");

const KEY = "/config/a-service-with-a-rather-long-name/settings-for-the-production-environment";

exports.valueIsAFewKeystrokesAway = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(Array.from({ length: 90 }, (_, at) => [`d/k${String(at).padStart(2, "0")}`, `value ${at}`]));
  const isFocused = (locator) => locator.evaluate((node) => node.getRootNode().activeElement === node);
  const tabTo = async (locator, pressesMax) => {
    await locator.waitFor();
    for (let presses = 0; !(await isFocused(locator)); presses++) {
      assert.ok(presses < pressesMax, `${locator} is more than ${pressesMax} tab stops away`);
      await page.keyboard.press("Tab");
    }
  };
  await tab.open(member, "#keys/");
  await tabTo(tab.button("Skip to content"), 1);
  await page.keyboard.press("Enter");
  await tabTo(tab.link("d/"), 8);
  await page.keyboard.press("Enter");
  await tabTo(tab.link("k00"), 0);
  for (const key of ["End", "ArrowUp", "ArrowUp", "ArrowDown", "Enter"]) await page.keyboard.press(key);
  await tab.see("value 88");
  await tabTo(tab.button("Edit"), 4);
  await page.keyboard.press("Enter");
  await page.keyboard.type("new ");
  await tabTo(tab.button("Save"), 1);
  await page.keyboard.press("Enter");
  await tab.see("Saved in revision");
  await member.expect("d/k88", "new value 88");
  await tabTo(tab.value, 7);
};

exports.focusStaysInThePageAfterADialog = async ({ tab, page, start }) => {
  const member = await start();
  for (const ID of [1, 2, 3]) await member.call("lease/grant", { ID, TTL: 3600 });
  for (const key of ["d/a", "d/b"]) await member.put(key, "");
  await member.enableAuth();
  const seeFocus = (locator) =>
    until(`${locator} has the focus`, () => locator.evaluate((node) => document.activeElement === node));
  const [main, leases] = [page.getByRole("main"), page.getByRole("group", { name: "Leases" })];
  const revoke = (id) => tab.button("Revoke", page.locator(`tr[data-id="${id}"]`));
  await tab.open(member, "#leases");
  await tab.logIn("root");
  await seeFocus(main);

  await revoke(1).click();
  await tab.confirm("Cancel");
  await seeFocus(revoke(1));
  // The button disappears after its dialog, or while that is open.
  await revoke(1).click();
  await tab.confirm("Revoke");
  await seeFocus(leases);
  await revoke(2).click();
  await tab.dialog.waitFor();
  await member.call("lease/revoke", { ID: 2 });
  await page.locator('tr[data-id="2"]').waitFor({ state: "detached" });
  await tab.confirm("Cancel");
  await seeFocus(leases);
  await member.call("lease/revoke", { ID: 3 });
  await seeFocus(main);

  await tab.open(member, "#keys/d/a");
  await tab.press("Delete");
  await tab.confirm("Delete");
  await tab.seeList(["b"]);
  await page.locator("main:focus-within").waitFor();
};

exports.valueIsOnTheFirstScreenOfAPhone = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(Array.from({ length: 90 }, (_, at) => [`d/k${at}`, `value ${at}`]));
  await page.setViewportSize(PHONE);
  await tab.open(member, "#keys/d/");
  await tab.link("k89").click();
  await tab.see("value 89");
  const { y, height } = await tab.value.boundingBox();
  assert.ok(y >= 0 && y + height <= PHONE.height, `the value is at ${y}`);
  await tab.link("d/").click();
  await tab.link("k1").waitFor();
};

exports.everyPagePassesAxeAndFitsAPhone = async ({ tab, page, start }) => {
  const member = await start();
  const { ID } = await member.call("lease/grant", { TTL: 3600 });
  const revision = await member.put(KEY, '{"replicas":3,"name":"a","on":true}');
  await member.put(KEY, '{"replicas":5,"name":"a","on":true}', ID);
  await member.addUser("ann", [{ permType: "READ", ...prefixRange(KEY) }]);
  await member.enableAuth();

  const audit = async (state) => {
    for (const [colorScheme, viewport] of [
      ["dark", PHONE],
      ["light", { width: 1280, height: 800 }],
    ]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize(viewport);
      const { violations } = await page.evaluate(() =>
        globalThis.axe.run({ resultTypes: ["violations"], preload: false }),
      );
      const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
      assert.deepEqual(
        serious.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`)),
        [],
        `${state}, ${colorScheme}`,
      );
      const overflows = (node) => node.scrollWidth > node.clientWidth;
      const widest = page.locator("html, dialog").last();
      assert.ok(!(await widest.evaluate(overflows)), `${state} is wider than ${viewport.width} px`);
    }
  };
  await tab.open(member);
  await page.evaluate(axe.source);
  await tab.dialog.waitFor();
  await audit("login");
  await tab.logIn("root");
  await page.getByText(/checks? passed/).click();
  await audit("overview");
  for (const [fragment, text] of [
    ["#requests", "Errors/s"],
    ["#leases", "1 lease"],
    ["#access", "ann"],
    ["#keys/?new", "1 key"],
  ]) {
    await tab.open(member, fragment);
    await tab.see(text);
    await audit(fragment);
  }
  await tab.open(member, `#keys/${KEY}`);
  await page.getByText(`Revision ${revision}`).click();
  await tab.button("Restore this version").waitFor();
  await audit("key with a diff");
  await tab.press("Import");
  await tab.chooseImport(JSON.stringify({ kvs: [{ key: base64(KEY), value: base64("{}") }] }));
  await tab.dialog.getByLabel("Overwrite existing keys").check();
  await tab.see("1 to overwrite");
  await audit("import");
  await tab.confirm("Close");
  await member.put(`${KEY}-old`, "", ID);
  await member.delete(`${KEY}-old`);
  await tab.link("Recently deleted").click();
  await page.getByLabel(`Select ${KEY}-old`).check();
  await audit("recently deleted");
  await page.goBack();
  await tab.press("Edit");
  await page.route("**/rpc/**", (route) => route.abort());
  await tab.see("This page is out of date");
  await audit("editor on a stale page");
};
