"use strict";
// Prefixes that have moved to another cluster, or back.

const assert = require("node:assert/strict");
const { base64, prefixRange } = require("../member.js");

const PODS = "/registry/pods/";

/** @type {(lead: string, prefix: string, destination: {url: string}) => string} */
const omission = (lead, prefix, { url }) => `${lead} with the prefix ${prefix}, which have moved to the cluster at ${url}`;

/** Starts a source with a pod, a node and another key, and an empty destination. */
async function startClusters(start) {
  const [source, destination] = await Promise.all([start(), start()]);
  await source.putAll([`${PODS}web`, "/registry/minions/web", "other"].map((key) => [key, "old value"]));
  return [source, destination];
}

exports.openKeyFollowsAMoveAndItsReversal = async ({ tab, page, start }) => {
  const [source, destination] = await startClusters(start);
  await tab.open(source, `#keys/${PODS}web`);
  await tab.see("old value");
  await tab.see("Created", page.getByRole("region", { name: "History" }));
  await source.move(PODS, destination);
  await destination.put(`${PODS}web`, "new value");
  await tab.see(omission("Not available here: the keys", PODS, destination));
  await tab.seeList([]);
  await tab.lacks(/old value|Revision \d|no permission|0 keys/);
  assert.equal(await page.getByRole("button", { name: /Edit|Delete|Export|Import/ }).count(), 0);

  await destination.move(PODS, source);
  await tab.see("new value", tab.value);
  await tab.see("made before the move here at revision");
  await tab.seeList(["web"]);
  await tab.lacks(/have moved to|Deleted from/);
};

exports.foldersAroundAMovedPrefixLeaveItOut = async ({ tab, page, start }) => {
  const [source, destination] = await startClusters(start);
  await source.put("/registry/services/gone", "");
  await source.delete("/registry/services/gone");
  await tab.open(source, "#keys/");
  await tab.search("web");
  await tab.seeList(["/registry/minions/web", `${PODS}web`]);
  await source.move(PODS, destination);
  await tab.seeList(["/registry/minions/web"]);
  await page.getByRole("searchbox").fill("");
  await tab.seeList(["/registry/", "other"]);
  await tab.link("/registry/").click();
  await tab.seeList(["minions/"]);
  await tab.see(omission("Not listed: the keys", PODS, destination));

  const exported = JSON.parse(await tab.download("Export")).kvs.map(({ key }) => atob(key));
  assert.deepEqual(exported, ["/registry/minions/web"]);
  await tab.see(omission("Not exported: the keys", PODS, destination), tab.dialog);
  await tab.confirm("Close");

  await tab.link("Recently deleted").click();
  await tab.see(/1 deleted key .*whole history/);
  await tab.see(omission("Not searched: the keys", PODS, destination));

  await tab.press("Import");
  await tab.chooseImport(JSON.stringify({ kvs: [`${PODS}new`, "new"].map((key) => ({ key: base64(key), value: "" })) }));
  await tab.see(omission("Left out: the keys", PODS, destination), tab.dialog);
  await tab.see("1 to create");
  await tab.lacks("you lack read or write permission");
  await tab.confirm("Close");

  await tab.press("Delete folder");
  await tab.see(omission("Not deleted: the keys", PODS, destination), tab.dialog);
  await tab.confirm("Delete 1 key");
  await tab.seeList(["other"]);
  await destination.expect(`${PODS}web`, "old value");
};

exports.exportFailsIfKeysMoveMeanwhile = async ({ tab, page, start }) => {
  const [source, destination] = await startClusters(start);
  await tab.open(source, "#keys/");
  await tab.seeList(["/registry/", "other"]);
  let moved;
  await page.route("**/rpc/etcdserverpb.KV/Range", async (route) => {
    if (route.request().postDataJSON().limit) await (moved ??= source.move(PODS, destination));
    await route.fallback();
  });
  await tab.press("Export");
  await tab.see("Nothing was exported: keys of this folder have moved", tab.dialog);
};

exports.deletedKeysAreFoundAcrossARemovedCopyAndAReturn = async ({ tab, page, start }) => {
  const [source, destination] = await startClusters(start);
  await source.delete("other");
  await source.move(PODS, destination);
  await source.move(PODS, destination, "--remove-copy");
  await source.call("kv/deleterange", prefixRange("/registry/minions/"));
  await tab.open(source, "#keys/?deleted");
  await tab.see(/2 deleted keys in revisions 2 to .*whole history/);

  await destination.move(PODS, source);
  await source.delete(`${PODS}web`);
  await tab.see(`The keys with the prefix ${PODS} moved here at revision`);
  await tab.press("Refresh");
  await tab.see(/3 deleted keys in revisions 2 to .*whole history/);
  await page.getByLabel("Select all").check();
  await tab.press("Restore 3 keys");
  await tab.confirm("Restore 3 keys");
  for (const key of [`${PODS}web`, "/registry/minions/web", "other"]) await source.expect(key, "old value");
};

exports.prefixWithoutASlashIsLeftOutOfItsFolder = async ({ tab, start }) => {
  const [source, destination] = await Promise.all([start(), start()]);
  const keysOf = (name) => Array.from({ length: 130 }, (_, at) => [`tenants/${name}/${at}`, ""]);
  await source.putAll([..."abcdef"].flatMap(keysOf));
  await source.put("tenants/cache", "");
  await source.move("tenants/c", destination);
  await source.move("tenants/c", destination, "--remove-copy");
  await tab.open(source, "#keys/tenants/");
  await tab.seeList(["a/", "b/", "d/", "e/", "f/"]);
  await tab.see("650 keys");
  await tab.see(omission("Not listed: the keys", "tenants/c", destination));
  await tab.open(source, "#keys/tenants/cache");
  await tab.see(omission("Not available here: the keys", "tenants/c", destination));
};

exports.overviewAndLeasesNameAMove = async ({ tab, page, start }) => {
  const [source, destination] = await startClusters(start);
  for (const ID of ["1", "2"]) await source.call("lease/grant", { ID, TTL: 3600 });
  await source.put(`${PODS}leased`, "", "1");
  await source.move(PODS, destination);
  await tab.open(source, "#overview");
  await tab.see(omission("Not served here: the keys", PODS, destination));
  await tab.see("including the copy of moved keys");
  await tab.see(/dipperctl --endpoints=\S+ move .*--remove-copy/);
  await tab.link("Leases").click();
  await tab.see(/^1 lease$/);
  assert.equal(await tab.button("Revoke").count(), 1);
  await tab.see(omission("the leases of the keys", PODS, destination));
  await tab.open(source, "#leases/1");
  await tab.see("This lease does not exist in this cluster");
  await tab.see(omission("the leases of the keys", PODS, destination));

  await source.addUser("ann", [{ permType: "READ", key: base64("other") }]);
  await source.enableAuth();
  await tab.logIn("ann");
  await tab.link("Overview").click();
  await tab.see("This cluster still stores the old copy of keys that have moved");
  assert.ok(!(await page.content()).includes(PODS));
};

exports.deletedKeysAreFoundAcrossAGapInTheRevisions = async ({ tab, page, start }) => {
  const [[origin, destination], source] = await Promise.all([startClusters(start), start()]);
  // A restore into an empty cluster raises its revision by 1,000,000,000.
  const restore = await origin.backUp();
  await restore(source);
  await destination.put("before", "first value");
  const compacted = await destination.put("before", "old value");
  await destination.delete("before");
  await tab.open(destination, "#keys/?deleted");
  await tab.see("1 deleted key");
  await source.move(PODS, destination);
  await tab.see(`The keys with the prefix ${PODS} moved here at revision`);
  await tab.see(/1 deleted key in revisions 2 to \d{10} .*whole history/);

  await destination.delete(`${PODS}web`);
  await destination.call("kv/compaction", { revision: compacted });
  await tab.press("Refresh");
  await tab.see(`The history up to revision ${compacted} is compacted`);
  await page.getByLabel("Select all").check();
  await tab.press("Restore 2 keys");
  await tab.confirm("Restore 2 keys");
  for (const key of ["before", `${PODS}web`]) await destination.expect(key, "old value");
};
