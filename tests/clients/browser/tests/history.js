"use strict";
// Differences between versions, and restoring one.

const assert = require("node:assert/strict");

const expand = (page, revision) => page.getByText(`Revision ${revision}`, { exact: true }).click();

async function expectDiff(page, removed, added) {
  const diff = page.getByRole("textbox", { name: "Differences" });
  await diff.locator(".cm-deletedLine").getByText(removed).first().waitFor();
  assert.deepEqual(await diff.locator(".cm-deletedLine").allTextContents(), [removed]);
  assert.deepEqual(await diff.locator(".cm-changedLine").allTextContents(), [added]);
}

exports.diffShowsChangesAndOneClickRestores = async ({ tab, page, start }) => {
  const member = await start();
  const { ID } = await member.call("lease/grant", { TTL: 3600 });
  await member.put("k", '{"id":9007199254740991,"same":1}');
  const old = '{"id":9007199254740992,\r\n"same":1}';
  const revision = await member.put("k", old);
  await member.put("k", '{"id":9007199254740993,"same":1}', ID);
  await tab.open(member, "#keys/k");
  await tab.see(/Updated from 127\.0\.0\.1/);
  await expand(page, revision);
  await expectDiff(page, '  "id": 9007199254740993,', '  "id": 9007199254740992,');
  await tab.press("Diff with previous");
  await tab.see("Restoring replaces the current value");
  await expectDiff(page, '  "id": 9007199254740991,', '  "id": 9007199254740992,');
  await tab.press("Restore this version");
  await tab.see("Restored the value");
  await member.expect("k", old);
  assert.equal((await member.entry("k")).lease, ID);
};

exports.diffShowsInvisibleDifferences = async ({ tab, page, start }) => {
  const member = await start();
  const cases = [
    ["a\r\nb", "a\nb", "a\\r", "a"],
    ['{"a": 1}', '{"a":1}', '{"a": 1}', '{"a":1}'],
    [Buffer.from([0xfe]), Buffer.from([0xff]), "\\xfe", "\\xff"],
  ];
  for (const [at, [before, after, removed, added]] of cases.entries()) {
    await member.put(`k${at}`, before);
    const revision = await member.put(`k${at}`, after);
    await tab.open(member, `#keys/k${at}`);
    await expand(page, revision);
    await expectDiff(page, removed, added);
  }
};

exports.restoreRefusesAfterAConcurrentChange = async ({ tab, page, start }) => {
  const member = await start();
  const revision = await member.put("k", "one");
  await member.put("k", "two");
  await tab.open(member, "#keys/k");
  await expand(page, revision);
  await expectDiff(page, "two", "one");
  await member.put("k", "three");
  await tab.button("Show newer changes").waitFor();
  await tab.press("Restore this version");
  await tab.see("Not restored");
  await member.expect("k", "three");
  await expectDiff(page, "three", "one");
  await tab.press("Restore this version");
  await tab.see("Restored the value");
  await member.expect("k", "one");
};

exports.deletedKeyIsRestoredFromOlderHistory = async ({ tab, page, start }) => {
  const member = await start();
  const value = Buffer.from("k8s\0\xff\r\n", "latin1");
  const revision = await member.put("k", value);
  for (let version = 0; version < 12; version++) await member.put("k", `v${version}`);
  await member.delete("k");
  await tab.open(member, "#keys/k");
  await tab.see("This key does not exist");
  await tab.press("Show older");
  await expand(page, revision);
  await tab.press("Restore this version");
  await tab.see("Restored the value");
  await member.expect("k", value);
};

exports.restoredVersionGetsALiveLeaseBackAndIsPermanentOnlyOnRequest = async ({ tab, page, start }) => {
  const member = await start();
  for (const ID of ["1", "2"]) await member.call("lease/grant", { ID, TTL: 3600 });
  const [alive, ended] = [await member.put("alive", "a", "1"), await member.put("ended", "b", "2")];
  await member.delete("alive");
  await member.call("lease/revoke", { ID: "2" });

  await tab.open(member, "#keys/alive");
  await expand(page, alive);
  await tab.press("Restore this version");
  await tab.see("Restored the value");
  assert.equal((await member.entry("alive")).lease, "1");

  await tab.open(member, "#keys/ended");
  await expand(page, ended);
  await tab.press("Restore this version");
  await tab.confirm("Cancel");
  await member.expect("ended", undefined);
  await tab.press("Restore this version");
  await tab.confirm("Restore without a lease");
  await tab.see(`Restored the value of revision ${ended}`);
  await member.expect("ended", "b");
  assert.equal((await member.entry("ended")).lease, undefined);
};

exports.historySaysWhyItEnds = async ({ tab, start }) => {
  const member = await start();
  await member.put("old", "");
  await member.call("kv/compaction", { revision: await member.put("new", "") });
  for (const [key, text] of [
    ["old", "removed by a compaction"],
    ["new", "goes back to the key's creation"],
    ["absent", "never existed, or was deleted before the last compaction"],
  ]) {
    await tab.open(member, `#keys/${key}`);
    await tab.see(text);
  }
};

exports.valueFromBeforeTheCompactionIsRestored = async ({ tab, page, start }) => {
  const member = await start();
  const revision = await member.put("k", "good");
  await member.call("kv/compaction", { revision: await member.put("z", "1") });
  await member.put("k", "bad");
  await tab.open(member, "#keys/k");
  await expand(page, revision);
  await expectDiff(page, "bad", "good");
  await tab.press("Restore this version");
  await tab.see("Restored the value");
  await member.expect("k", "good");
};

exports.versionOfALockIsNotRestored = async ({ tab, page, start }) => {
  const member = await start();
  await member.call("lease/grant", { ID: "9007199254740993", TTL: 3600 });
  const key = "lock/20000000000001";
  const revision = await member.put(key, "", "9007199254740993");
  await member.delete(key);
  await tab.open(member, `#keys/${key}`);
  await expand(page, revision);
  await tab.see("belongs to a lock or an election, so it stays deleted");
  await tab.lacks("Restore this version");
};
