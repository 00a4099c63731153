"use strict";
// Pages and dialogs that are open while the cluster is restored from a backup.

const assert = require("node:assert/strict");
const { base64, BATCH_WRITES } = require("../member.js");

const ASKS_FOR_A_RELOAD = /restored.*Reload the page/;
const NAMES_THE_RESTORE = /A restore of the cluster at .* UTC discarded the history up to revision \d+/;
/** At the last release's cluster version, a restore leaves no record, and restored keys keep their revisions. */
const VERSIONS = { "": [], WithoutARecord: ["--hold-cluster-version"] };

const fileOf = (keys) => JSON.stringify({ kvs: keys.map((key) => ({ key: base64(key), value: base64("imported") })) });

/** Starts a member whose backup has app/kept and app/saved. Since then, app/saved and app/gone have been deleted. */
async function startWithBackup(start, flags = []) {
  const member = await start(...flags);
  await member.putAll(["app/kept", "app/saved"].map((key) => [key, "saved"]));
  const saved = await member.dump("app/");
  const restore = await member.backUp();
  await member.delete("app/saved");
  const revision = await member.put("app/gone", "discarded");
  await member.delete("app/gone");
  return { member, saved, restore, revision };
}

/** Presses `button`, runs `action` between the page's last check and its write, and awaits the member's response. */
async function confirmAfter(page, button, action) {
  const isWrite = (request) => /"(compare|operations)"/.test(request.postData());
  let done;
  await page.route("**/rpc/**", async (route) => {
    if (isWrite(route.request())) await (done ??= action());
    await route.fallback();
  });
  await Promise.all([page.waitForResponse((response) => isWrite(response.request())), button.click()]);
}

/** Each prepares a write, and returns the button that sends it. */
const PREVIEWS = {
  async deleteFolder(tab, { member }) {
    await tab.open(member, "#keys/app/");
    await tab.press("Delete folder");
    return tab.button("Delete 1 key");
  },
  async history(tab, { member, revision }) {
    await tab.open(member, "#keys/app/gone");
    await tab.page.getByText(`Revision ${revision}`, { exact: true }).click();
    return tab.button("Restore this version");
  },
  async recentlyDeleted(tab, { member }) {
    await tab.open(member, "#keys/app/?deleted");
    await tab.page.getByLabel("Select app/gone").check();
    await tab.press("Restore 1 key");
    return tab.button("Restore 1 key", tab.dialog);
  },
  async import(tab, { member }) {
    await tab.open(member, "#keys/app/");
    await tab.press("Import");
    await tab.chooseImport(fileOf(["app/new"]));
    return tab.button("Import 1 key");
  },
};

for (const [suffix, flags] of Object.entries(VERSIONS)) {
  for (const [name, preview] of Object.entries(PREVIEWS)) {
    exports[`${name}WritesNothingAfterARestore${suffix}`] = async ({ tab, page, start }) => {
      const backup = await startWithBackup(start, flags);
      const confirm = await preview(tab, backup);
      await confirmAfter(page, confirm, backup.restore);
      assert.deepEqual(await backup.member.dump("app/"), backup.saved);
      await tab.see(ASKS_FOR_A_RELOAD, name === "history" ? page.getByRole("main") : tab.dialog);
      await tab.lacks("may or may not");
      assert.deepEqual(await backup.member.dump("app/"), backup.saved);
    };
  }

  exports[`discardedDataIsNotLiveAfterARestore${suffix}`] = async ({ tab, start }) => {
    const { member, restore } = await startWithBackup(start, flags);
    await member.put("app/later", "");
    await tab.open(member, "#keys/app/?deleted");
    await tab.see("2 deleted keys");
    await tab.search("later");
    await tab.seeList(["later"]);
    await restore();
    await tab.see(ASKS_FOR_A_RELOAD);
    await tab.seeState("Stale");
  };
}

exports.importStopsAtARestoreInItsMiddle = async ({ tab, page, start }) => {
  const { member, saved, restore } = await startWithBackup(start);
  await tab.open(member, "#keys/app/");
  await tab.press("Import");
  await tab.chooseImport(fileOf(Array.from({ length: 300 }, (_, at) => `app/new/${at}`)));
  let requests = 0;
  await page.route(BATCH_WRITES, async (route) => {
    if (++requests === 2) await restore();
    await route.fallback();
  });
  await tab.press("Import 300 keys");
  await tab.see(/stopped after 128 of 300 keys.*restored.*Reload the page/, tab.dialog);
  assert.deepEqual(await member.dump("app/"), saved);
};

for (const [name, key] of Object.entries({ history: "app/gone", import: "app/new" })) {
  exports[`${name}WritesAfterACompaction`] = async ({ tab, page, start }) => {
    const backup = await startWithBackup(start);
    const { member } = backup;
    const compact = async () => member.call("kv/compaction", { revision: await member.put("other", "") });
    await confirmAfter(page, await PREVIEWS[name](tab, backup), compact);
    await tab.see(/Restored the value|Imported 1 key/);
    assert.equal((await member.entry(key)).version, "1");
  };
}

exports.historyNamesTheRestoreUntilACompaction = async ({ tab, page, start }) => {
  const { member, restore } = await startWithBackup(start);
  await tab.open(member, "#keys/app/gone");
  await tab.see("Created");
  await restore();
  await tab.see(ASKS_FOR_A_RELOAD);
  await tab.seeState("Stale");
  await member.put("app/saved", "updated");
  await page.reload();
  for (const fragment of ["gone", "kept", "?deleted", "saved"]) {
    await tab.open(member, `#keys/app/${fragment}`);
    await page.getByRole("heading", { name: fragment === "?deleted" ? "Recently deleted" : fragment }).waitFor();
    await tab.see(NAMES_THE_RESTORE);
    await tab.lacks(/compact/);
  }
  await tab.see(/^Restored from a backup/);

  await member.call("kv/compaction", { revision: await member.put("other", "") });
  for (const [fragment, text] of Object.entries({ kept: "removed by a compaction", "?deleted": "is compacted" })) {
    await tab.open(member, `#keys/app/${fragment}`);
    await tab.see(text);
    await tab.lacks(NAMES_THE_RESTORE);
  }
};
