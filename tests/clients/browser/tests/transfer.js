"use strict";
// Export and import.

const assert = require("node:assert/strict");
const { base64, BATCH_WRITES, prefixRange } = require("../member.js");

const name = (at) => `d/${String(at).padStart(3, "0")}`;
const fileOf = (pairs) =>
  JSON.stringify({ kvs: pairs.map(([key, value]) => ({ key: base64(key), value: base64(value) })) });

exports.exportAndImportKeepBytesWithinServerLimits = async ({ tab, page, start }) => {
  const [source, target] = await Promise.all([start(), start("--max-txn-ops=10", "--max-request-bytes=100000")]);
  const lease = "9007199254740993";
  await source.call("lease/grant", { ID: lease, TTL: 3600 });
  await source.putAll(Array.from({ length: 150 }, (_, at) => [name(at), at < 5 ? "x".repeat(60_000) : `v${at}\r\n`]));
  await source.putAll([
    [Buffer.from("d/\xff\0", "latin1"), Buffer.from("k8s\0\xfe", "latin1")],
    ["d/", ""],
    ["d0", "outside"],
  ]);
  const revision = await source.put("d/lock", "held", lease);
  const expected = await source.dump("d/");

  await tab.open(source, "#keys/d/");
  // A write in the middle of the export must not appear in it.
  await page.route("**/rpc/etcdserverpb.KV/Range", async (route) => {
    const { keys_only, limit } = route.request().postDataJSON();
    if (limit && !keys_only) await source.put(name(149), "later");
    await route.continue();
  });
  const file = await tab.download("Export");
  await page.unrouteAll({ behavior: "wait" });
  await tab.see(`Exported 153 keys at revision ${revision}`);
  assert.deepEqual(
    JSON.parse(file).kvs.map(({ key, value }) => ({ key, value })),
    expected,
  );
  assert.ok(file.includes(`"lease":${lease}`));

  await target.putAll([
    [name(10), "stored"],
    [name(11), "v11\r\n"],
  ]);
  await page.goto("about:blank");
  await tab.open(target, "#keys/");
  await tab.press("Import");
  await tab.chooseImport(file);
  await tab.dialog.getByText(name(10)).click();
  await tab.see("stored", tab.dialog.getByRole("textbox"));
  await tab.see("150 to create, 0 to overwrite, 1 unchanged, 2 skipped");
  await tab.dialog.getByLabel("Overwrite existing keys").check();
  await tab.see("150 to create, 1 to overwrite, 1 unchanged, 1 skipped");
  await tab.see("This replaces 1 stored value (6 B).");
  await tab.dialog.getByLabel("Include keys that had a lease").check();
  assert.equal((await target.dump("d/")).length, 2);
  await tab.press("Import 152 keys");
  await tab.see("Imported 152 keys");
  assert.deepEqual(await target.dump("d/"), expected);
  await target.expectOwnRevisions("d/");
};

exports.interruptedImportReportsWhatWasApplied = async ({ tab, page, start }) => {
  const member = await start();
  const pairs = Array.from({ length: 400 }, (_, at) => [name(at), "imported"]);
  await tab.open(member, "#keys/");
  await tab.press("Import");
  await tab.chooseImport(fileOf(pairs));
  await tab.see("400 to create");
  await member.put(name(200), "theirs");
  await tab.press("Import 400 keys");
  await tab.see("stopped after 255 of 400 keys. Another client changed d/200");
  await tab.see("Applied: 255 keys, starting with d/000");
  await tab.see("Not applied: 145 keys, starting with d/200");
  assert.equal((await member.dump("d/")).length, 256);
  await member.expect(name(200), "theirs");

  await tab.chooseImport(fileOf(pairs));
  await tab.dialog.getByLabel("Overwrite existing keys").check();
  await tab.see("144 to create, 1 to overwrite, 255 unchanged");
  await page.route(BATCH_WRITES, (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await tab.press("Import 145 keys");
  await tab.see("Outcome unknown: 128 keys, starting with d/200");
  await tab.see("Not applied: 17 keys, starting with d/383");

  await tab.chooseImport(fileOf([...pairs, ["d/too-large", "x".repeat(3_000_000)]]));
  await tab.press("Import 18 keys");
  await tab.see(/stopped after 17 of 18 keys.*--max-request-bytes/);
  await tab.see("Not applied: 1 key, d/too-large");
  assert.deepEqual(await member.dump("d/"), JSON.parse(fileOf(pairs)).kvs);
};

exports.importSurvivesAResentTransaction = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#keys/");
  await tab.press("Import");
  await tab.chooseImport(fileOf([["a", "1"]]));
  await tab.see("1 to create");
  await page.route(BATCH_WRITES, (route) => route.fetch().then(() => route.continue()));
  await tab.press("Import 1 key");
  await tab.see("Imported 1 key");
  assert.equal((await member.entry("a")).version, "1");
};

exports.importReportsEachKeyOfAFailedRequest = async ({ tab, page, start }) => {
  const member = await start("--max-request-bytes=100000");
  await tab.open(member, "#keys/");
  await tab.press("Import");
  await tab.chooseImport(fileOf(["a", "b", "c"].map((key) => [key, key === "b" ? "x".repeat(150_000) : ""])));
  await tab.press("Import 3 keys");
  await tab.see(/stopped after 2 of 3 keys.*--max-request-bytes/);
  await tab.see("Not applied: 1 key, b");

  await tab.chooseImport(fileOf(["d", "e", "f"].map((key) => [key, ""])));
  await page.route(BATCH_WRITES, async (route) => {
    const lines = (await (await route.fetch()).text()).trim().split("\n");
    const outcomes = lines.flatMap((line) => JSON.parse(line).result.outcomes).filter(({ id }) => id === "1");
    await route.fulfill({ body: `${JSON.stringify({ result: { outcomes } })}\n` });
  });
  await tab.press("Import 3 keys");
  await tab.see("Applied: 1 key, e");
  await tab.see("Outcome unknown: 2 keys, starting with d");
};

exports.importRejectsInvalidFiles = async ({ tab, start }) => {
  const member = await start();
  await tab.open(member, "#keys/");
  await tab.press("Import");
  const cases = [
    ["{", "not valid JSON (line 1, column 2)"],
    ['{"kvs":[\n{},\n,]}', "not valid JSON (line 3, column 1)"],
    ["null", 'no "kvs" list'],
    ['{"kvs":[{"key":"YQ==","value":"plain text"}]}', "entry 1 needs a key and a value in base64"],
    ['{"kvs":[{"key":"YQ=="},{"value":"YQ=="}]}', "entry 2 needs a key"],
    [
      fileOf([
        ["a", "1"],
        ["a", "2"],
      ]),
      "the key a appears twice",
    ],
  ];
  for (const [content, message] of cases) {
    await tab.chooseImport(content);
    await tab.see(message);
    assert.equal(await tab.dialog.getByRole("button", { name: /^Import/ }).count(), 0);
  }
};

exports.importOfKeysOnlyWarnsAndKeepsTheValues = async ({ tab, start }) => {
  const member = await start();
  await member.putAll(["a", "b", "c"].map((key) => [`d/${key}`, "value"]));
  const file = JSON.stringify(await member.call("kv/range", { ...prefixRange("d/"), keys_only: true }));
  await member.delete("d/c");
  await tab.open(member, "#keys/d/");
  await tab.press("Import");
  await tab.chooseImport(file);
  await tab.see("This file has no values");
  const overwrite = tab.dialog.getByLabel("Overwrite existing keys");
  assert.equal(await overwrite.isChecked(), false);
  await overwrite.check();
  await tab.see("This replaces 2 stored values (10 B) and leaves 2 keys empty");
  await overwrite.uncheck();
  await tab.press("Import 1 key");
  await tab.see("Imported 1 key");
  await member.expect("d/a", "value");
};

exports.importNamesTheKeysThatTheUserMayNotWrite = async ({ tab, start }) => {
  const member = await start();
  await member.addUser("ann", [{ permType: "READWRITE", ...prefixRange("d/") }]);
  await member.enableAuth();
  await tab.open(member, "#keys/d/");
  await tab.logIn("ann");
  await tab.press("Import");
  await tab.chooseImport(fileOf(["d/a", "x", "y"].map((key) => [key, "1"])));
  await tab.see("Left out: 2 keys for which you lack read or write permission, starting with x");
  await tab.press("Import 1 key");
  await tab.see("Imported 1 key");
};

exports.importSaysWhichOverwrittenKeysKeepALease = async ({ tab, start }) => {
  const member = await start();
  await member.call("lease/grant", { ID: "1", TTL: 3600 });
  await member.put("leased", "stored", "1");
  await member.put("permanent", "stored");
  await tab.open(member, "#keys/");
  await tab.press("Import");
  await tab.chooseImport(fileOf(["leased", "permanent"].map((key) => [key, "imported"])));
  await tab.dialog.getByLabel("Overwrite existing keys").check();
  await tab.see("1 key will keep the current lease, and expire with it.");
  await tab.press("Import 2 keys");
  await tab.see("Imported 2 keys");
  assert.equal((await member.entry("leased")).lease, "1");
};
