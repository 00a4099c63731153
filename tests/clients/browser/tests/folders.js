"use strict";
// Browsing, searching and deleting folders.

const assert = require("node:assert/strict");
const { base64, prefixRange, until } = require("../member.js");

const numbered = (prefix, from, to) =>
  Array.from({ length: to - from }, (_, at) => prefix + String(from + at).padStart(4, "0"));
const withValues = (keys) => keys.map((key) => [key, ""]);

exports.everyKeyCanBeReachedAndOpened = async ({ tab, page, start }) => {
  const member = await start();
  // Each key in Latin-1, followed by the links that lead to it from the top.
  const cases = [
    ["/", "/"],
    ["//", "//", "//"],
    ["/a", "/a"],
    ["/r/x", "/r/", "x"],
    ["a", "a"],
    ["a/", "a/", "a/"],
    ["a//b", "a/", "/", "b"],
    ["a/..", "a/", ".."],
    ["a/?new", "a/", "?new"],
    ["%41#", "%41#"],
    [" ", "\\x20"],
    ["\0", "\\x00"],
    ["\\x00", "\\\\x00"],
    ["\n\x1b", "\\n\\x1b"],
    ["\xe2\x80\xaeevil", "\\xe2\\x80\\xaeevil"],
    ["\xe4\xb8\x89", "三"],
    ["\xff\xff/\xff", "\\xff\\xff/", "\\xff"],
  ];
  await member.putAll(cases.map(([key], at) => [Buffer.from(key, "latin1"), `value ${at}.`]));
  await tab.open(member, "#keys/");
  const list = page.getByRole("list", { name: "Keys and folders" });
  for (const [at, [, ...links]] of cases.entries()) {
    await tab.link("All keys").click();
    await tab.link("%41#", list).waitFor();
    for (const name of links) {
      const link = await tab.link(name, list).elementHandle();
      const isFolder = (await link.getAttribute("href")).endsWith("/");
      await link.click();
      if (isFolder) await link.waitForElementState("hidden");
    }
    await tab.see(`value ${at}.`);
  }
  await page.reload();
  await tab.see(`value ${cases.length - 1}.`);
};

exports.foldersAndSearchResultsPage = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(withValues([...numbered("d/big/e", 0, 1200), ...numbered("d/k", 0, 230), "d0"]));
  await tab.open(member, "#keys/d/");
  await tab.see("1,430 keys");
  await tab.seeList(["big/", ...numbered("k", 0, 99)]);
  await tab.press("Next");
  await tab.seeList(numbered("k", 99, 199));
  await tab.press("Next");
  await tab.seeList(numbered("k", 199, 230));
  await tab.press("Previous");
  await tab.seeList(numbered("k", 99, 199));

  await page.getByRole("searchbox").fill("k0");
  await tab.press("Search");
  await tab.seeList(numbered("k", 0, 100));
  await tab.press("Next");
  await tab.see("Matches 101–200");
  await tab.seeList(numbered("k", 100, 200));
  await tab.press("Next");
  await tab.see("Matches 201–230 of 230");
  await tab.link("k0229").click();
  await page.getByRole("heading", { name: "d/k0229" }).waitFor();
  await tab.seeList(numbered("k", 200, 230));
  await tab.press("Previous");
  await tab.seeList(numbered("k", 100, 200));
  await page.getByRole("searchbox").fill("absent");
  await tab.press("Search");
  await tab.see("No matches");
};

exports.openFolderAndKeyUpdateLive = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll([
    ["d/b", "before"],
    ["d/c", ""],
    ["d/old/x", ""],
  ]);
  await tab.open(member, "#keys/d/b");
  await tab.seeList(["b", "c", "old/"]);
  await tab.link("c").focus();
  await member.putAll([
    ["d/a", ""],
    ["d/new/x", ""],
  ]);
  await member.delete("d/old/x");
  const revision = await member.put("d/b", "after");
  await member.call("kv/compaction", { revision });
  await tab.seeList(["a", "b", "c", "new/"]);
  await tab.see("after", tab.value);
  await tab.see(`Revision ${revision}`);
  assert.equal(await page.evaluate(() => document.activeElement.textContent), "c");
  await member.delete("d/b");
  await tab.see("This key does not exist");
};

exports.folderDeleteRemovesOnlyWhatWasCounted = async ({ tab, start }) => {
  const member = await start();
  await member.putAll(withValues([...numbered("d/sub/", 0, 150), "d/", "d", "d0", "d."]));
  await tab.open(member, "#keys/d/");
  await tab.press("Delete folder");
  await tab.button("Delete 151 keys").waitFor();
  await member.put("d/late", "");
  await tab.press("Delete 151 keys");
  await tab.see("Nothing was deleted");
  assert.equal((await member.call("kv/range", prefixRange("d/"))).count, "152");
  const { revision } = (await member.call("kv/range", prefixRange("d/"))).header;
  await tab.see(`dipperctl undo --prefix d/ --revision ${revision} --deleted-only`);
  await tab.confirm("Delete 152 keys");
  await tab.see("Deleted 152 keys");
  await tab.seeList(["d", "d.", "d0"]);
  assert.deepEqual(await member.dump("d/"), []);
};

/** Returns a list to which the method of each of the page's RPCs is appended. */
function recordRpcs(page) {
  const methods = [];
  page.on("request", (request) => request.url().includes("/rpc/") && methods.push(request.url().split("/").at(-1)));
  return methods;
}
const countOf = (methods, wanted) => methods.filter((method) => wanted.includes(method)).length;

exports.manyLargeSubfoldersTakeFewRequests = async ({ tab, page, start }) => {
  const member = await start();
  const names = Array.from({ length: 105 }, (_, at) => `team-${((at + 1) * 7919).toString(36)}/`).sort();
  await member.putAll(withValues(names.flatMap((name) => numbered(`d/${name}`, 0, 102))));
  const methods = recordRpcs(page);
  await tab.open(member, "#keys/d/");
  await tab.seeList(names.slice(0, 100));
  assert.ok(countOf(methods, ["Range", "Txn"]) <= 15, String(methods));
  await tab.press("Next");
  await tab.seeList(names.slice(100));
};

exports.foldersAreListedWithinTheTransactionLimit = async ({ tab, start }) => {
  const member = await start("--max-txn-ops=3");
  const names = ["a/", "b", "c1/", "c2/", "三/"];
  for (const key of names.flatMap((name) => (name === "b" ? [name] : numbered(name, 0, 102))))
    await member.put(key, "");
  await tab.open(member, "#keys/");
  await tab.seeList(names);
};

exports.folderIsListedAgainOnlyIfItsNamesChange = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(withValues(["d/a", "d/sub/x"]));
  await tab.open(member, "#keys/d/");
  await tab.seeList(["a", "sub/"]);
  const methods = recordRpcs(page);
  await member.putAll([
    ["elsewhere", ""],
    ["d/a", "updated"],
  ]);
  // Of these polls, the second starts after the write and has ended when the third starts.
  const polls = countOf(methods, ["AuthStatus"]);
  await until("the page has polled", () => countOf(methods, ["AuthStatus"]) >= polls + 3);
  assert.ok(countOf(methods, ["Range", "Txn"]) <= 1, String(methods));

  // A rename leaves the number of keys as it is.
  const rename = (from, to) =>
    member.call("kv/txn", {
      success: [{ request_delete_range: { key: base64(from) } }, { request_put: { key: base64(to) } }],
    });
  await rename("d/a", "d/b");
  await tab.seeList(["b", "sub/"]);
  await rename("d/sub/x", "d/other/x");
  await member.call("kv/compaction", { revision: await member.put("elsewhere", "") });
  await tab.seeList(["b", "other/"]);
};

exports.searchSurvivesOpeningAResultAndIgnoresTheFoldersName = async ({ tab, page, start }) => {
  const member = await start();
  await member.putAll(["/shop/a/web", "/shop/b/web", "/shop/c/shop"].map((key) => [key, `value of ${key}`]));
  await tab.open(member, "#keys//shop/");
  const search = async (text) => {
    await page.getByRole("searchbox").fill(text);
    await tab.press("Search");
  };
  await search("web");
  for (const name of ["a/web", "b/web"]) {
    await tab.link(name).click();
    await tab.see(`value of /shop/${name}`);
    await tab.seeList(["a/web", "b/web"]);
  }
  await search("shop");
  await tab.seeList(["c/shop"]);
  await search("/shop/b");
  await tab.seeList(["b/web"]);
  await search("WEB");
  await tab.see("Searched 3 names below this folder for this exact text. Case matters");
};
