"use strict";
// Members that have no current data, or reject writes. No page may call them live.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { startCluster, until } = require("../member.js");

const SMALL_DISK_MEBIBYTES = 256;
/** Free space with which a member pauses beside a healthy quorum. */
const LOW_BYTES = 12 << 20;

/** Checks that every page names the condition, and that none shows stored data or its absence. */
async function expectOnEveryPage(tab, state, explanation) {
  for (const name of ["Keys", "Users", "Leases"]) {
    await tab.link(name).click();
    await tab.seeState(state);
    await tab.see(explanation, tab.page.getByRole("alert"));
    await tab.see("This page cannot be loaded");
    await tab.lacks(/no leases|No users|\d+ keys?$/);
  }
  for (const [name, text] of [
    ["Requests", "Errors/s"],
    ["Overview", /problems? found/],
  ]) {
    await tab.link(name).click();
    await tab.see(text);
    await tab.seeState(state);
    await tab.see(explanation, tab.page.getByRole("alert"));
  }
}

exports.pausedMemberIsNamedOnEveryPage = async ({ tab, page, defer }) => {
  const [healthy, , paused] = await startCluster([{}, {}, { diskMebibytes: SMALL_DISK_MEBIBYTES }], defer);
  await tab.open(paused, "#leases");
  await tab.see("no leases");
  const ballast = path.join(paused.directory, "ballast");
  await until("the member refuses reads", async () => {
    // The member frees space of its own before it pauses.
    const { bavail, bsize } = fs.statfsSync(paused.directory);
    fs.appendFileSync(ballast, Buffer.alloc(Math.max(0, bavail * bsize - LOW_BYTES)));
    const isPaused = ({ message }) => message.includes("is paused");
    return paused.rpc("etcdserverpb.Auth/AuthStatus").then(() => false, isPaused);
  });
  await healthy.call("lease/grant", { TTL: 3600 });
  await tab.see(/out of date.*This member is paused/);
  await expectOnEveryPage(tab, "Paused", "its disk is full");

  await tab.open(healthy);
  await page.getByRole("row", { name: "m2" }).getByRole("cell", { name: "Paused", exact: true }).waitFor();
  await tab.seeState("Live");
  await tab.open(paused, "#leases");
  await tab.seeState("Paused");
  fs.rmSync(ballast);
  await tab.see(/^1 lease$/);
  await tab.seeState("Live");
};

exports.corruptClusterIsNamedOnEveryPage = async ({ tab, start }) => {
  const member = await start();
  await member.put("k", "value");
  await tab.open(member, "#keys/k");
  await tab.see("Mod revision");
  // Only a page that has loaded all its parts can be out of date.
  await tab.seeList(["k"]);
  await tab.seeState("Live");
  await member.call("maintenance/alarm", { action: "ACTIVATE", alarm: "CORRUPT" });
  await tab.see(/out of date.*CORRUPT alarm/);
  await tab.link("Overview").click();
  await expectOnEveryPage(tab, "Corrupt", "CORRUPT alarm");
  await tab.open(member, "#keys/k");
  await member.call("maintenance/alarm", { action: "DEACTIVATE", alarm: "CORRUPT" });
  await tab.see("Mod revision");
  await tab.seeState("Live");
};

exports.clusterThatAwaitsARestoreIsNamedOnEveryPage = async ({ tab, start }) => {
  await tab.open(await start("--await-restore"));
  await expectOnEveryPage(tab, "Restoring", "until a restore has finished");
};

exports.restoreAsksForAReload = async ({ tab, start }) => {
  const member = await start();
  const snapshot = path.join(member.directory, "snapshot.db");
  await member.put("a", "saved");
  await member.ctl("snapshot", "save", snapshot);
  await member.put("a", "changed");
  await member.put("b", "");
  await tab.open(member, "#keys/a");
  await tab.see("changed", tab.value);
  await tab.seeList(["a", "b"]);
  await member.ctl("restore", "--yes", `--undo-dir=${member.directory}`, snapshot);
  await tab.see(/restored.*Reload the page/);
  await tab.page.reload();
  await tab.see("saved", tab.value);
  await tab.seeList(["a"]);
  await tab.seeState("Live");
};

exports.standbyAndClusterThatHasMovedAreNamed = async ({ tab, start }) => {
  const [source, destination] = await Promise.all([start(), start()]);
  await source.put("k", "value");
  await tab.open(destination, "#keys/k");
  const following = source.ctl("follow", destination.url);
  const hasEnded = Promise.allSettled([following]);
  try {
    await tab.see("Mod revision");
    await tab.seeState("Standby");
  } finally {
    following.child.kill();
    await hasEnded;
  }
  await source.ctl("move", destination.url);
  await tab.seeState("Live");
  await tab.open(source);
  await expectOnEveryPage(tab, "Moved", "has closed this cluster");
};

exports.standbyOffersAndAcceptsNoNewRole = async ({ tab, page, start }) => {
  const [source, standby] = await Promise.all([start(), start()]);
  await source.put("k", "value");
  await source.addUser("ann");
  await tab.open(standby, "#access");
  await tab.button("Add role").waitFor();
  const following = source.ctl("follow", standby.url);
  const hasEnded = Promise.allSettled([following]);
  try {
    await tab.seeState("Standby");
    await tab.see("copies its users and roles from its source");
    await tab.see("ann");
    assert.deepEqual(await page.getByRole("main").getByRole("button").allTextContents(), []);
    await assert.rejects(standby.call("auth/role/add", { name: "dropped" }), /follows another one/);
  } finally {
    following.child.kill();
    await hasEnded;
  }
  await source.ctl("move", standby.url);
  await tab.button("Add role").waitFor();
};

/** Returns the findings on the NOSPACE alarm, once there is one. Each has its text and its first step. */
async function spaceAlarms(page) {
  const findings = page.locator(".finding", { hasText: "NOSPACE alarm" });
  await findings.first().waitFor();
  const describe = (node) => [...node.lastChild.children].slice(0, 2).map((line) => line.textContent);
  return Promise.all((await findings.all()).map(async (finding) => (await finding.evaluate(describe)).join(" | ")));
}

exports.reachedQuotaIsNotCalledAFullDisk = async ({ tab, page, start }) => {
  const member = await start("--quota-backend-bytes=100000");
  await member.put("large", "x".repeat(96_000));
  await assert.rejects(member.put("more", "x".repeat(96_000)), /space exceeded/);
  await tab.open(member);
  const [alarm, ...others] = await spaceAlarms(page);
  assert.match(alarm, /m0 is out of quota, with 96(\.\d)? kB of 100 kB in use.* \| To get below the quota/);
  assert.deepEqual(others, []);
};

exports.fullDiskIsNotCalledAReachedQuota = async ({ tab, page, defer }) => {
  const [member] = await startCluster([{ diskMebibytes: SMALL_DISK_MEBIBYTES }], defer);
  const { bavail, bsize } = fs.statfsSync(member.directory);
  fs.writeFileSync(path.join(member.directory, "ballast"), Buffer.alloc(bavail * bsize - LOW_BYTES));
  await tab.open(member);
  const [alarm, ...others] = await spaceAlarms(page);
  assert.match(alarm, /a disk of m0 is full.* \| Free space on the disk of m0/);
  assert.deepEqual(others, []);
  await tab.lacks("--quota-backend-bytes");
};
