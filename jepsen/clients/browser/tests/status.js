"use strict";
// The Overview and Requests pages, and the marking of stale data.

const assert = require("node:assert/strict");
const { Tab } = require("../browser.js");
const { until } = require("../member.js");

const LOOK = "**/rpc/dipper.overview.Overview/Look";
const STALE = "This page is out of date";

exports.frozenMemberMarksEveryPageStale = async ({ page, start }) => {
  const member = await start();
  await member.put("k", "value");
  const loaded = {
    "#overview": /problems? found/,
    "#keys/k": "Mod revision",
    "#leases": "no leases",
    "#requests": "Errors/s",
    "#access": "No users",
  };
  const tabs = [];
  for (const [fragment, text] of Object.entries(loaded)) {
    const tab = new Tab(await page.context().newPage());
    await tab.open(member, fragment);
    await tab.see(text);
    tabs.push(tab);
  }
  const inEveryTab = (check) => Promise.all(tabs.map(check));
  await inEveryTab((tab) => tab.see(/^Live$/));
  await member.whileFrozen(() =>
    inEveryTab(async (tab) => {
      // This reason appears only before the pending request times out.
      await tab.page.getByText(/out of date.*is not responding/).waitFor({ timeout: 15_000 });
      assert.equal(
        await tab.page
          .getByText(/problems? found|checks? passed|^Live$/)
          .filter({ visible: true })
          .count(),
        0,
      );
    }),
  );
  await inEveryTab((tab) => tab.page.getByText(STALE).waitFor({ state: "detached" }));
  assert.deepEqual(
    tabs.flatMap((tab) => tab.problems),
    [],
  );
};

exports.failedConnectionIsShownAndRecovers = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "before");
  await tab.open(member, "#keys/k");
  await tab.see("before");
  await page.route("**/rpc/**", (route) => route.abort());
  await tab.see(/out of date.*unreachable \(connection failed\)/);
  await member.put("k", "after");
  await page.unrouteAll();
  await tab.see("after", tab.value);
  await tab.see(/^Live$/);
};

exports.overviewShowsMembersAndAFrozenPeer = async ({ tab, page, cluster }) => {
  tab.origin = cluster[0].url;
  await page.goto(`${cluster[0].url}/console`);
  await page.getByRole("cell", { name: "Leader", exact: true }).first().waitFor();
  for (const { ID, name } of (await cluster[0].call("cluster/member/list")).members) {
    await tab.see(BigInt(ID).toString(16), page.getByRole("row", { name }));
  }
  const unreachable = page.getByRole("row", { name: "m2" }).getByText("No status", { exact: true });
  await cluster[2].whileFrozen(async () => {
    await unreachable.waitFor();
    await page
      .locator(".finding", { hasText: /^Problem.*m2/ })
      .first()
      .waitFor();
    await tab.see(/^\d+ problems? found/);
  });
  await unreachable.waitFor({ state: "detached" });
};

exports.keysAreStaleWithoutAQuorum = async ({ tab, cluster }) => {
  await tab.open(cluster[0], "#keys/absent");
  await tab.see("This key does not exist");
  await tab.see(/^Live$/);
  await cluster[1].whileFrozen(() => cluster[2].whileFrozen(() => tab.see(STALE)));
  await tab.see(/^Live$/);
};

exports.chartsHaveAxesUnitsAndALegend = async ({ tab, page, start }) => {
  const member = await start();
  const members = [
    {
      ID: "18446744073709551615",
      name: "a",
      calls_per_second: 1500,
      write_seconds: 0.032,
      sync_seconds: 0.004,
      processor: 0.5,
    },
    { ID: "18446744073709551614", name: "b", silent: "timed out" },
  ];
  await page.route(LOOK, (route) => route.fulfill({ json: { members } }));
  await tab.open(member);
  const charts = [
    ["Requests (requests/s)", "1,500", ["2,000", "1,500", "1,000", "500", "0"], 25],
    ["Write latency p99 (ms)", "32", ["40", "30", "20", "10", "0"], 20],
    ["WAL fsync p99 (ms)", "4", ["4", "3", "2", "1", "0"], 0],
    ["CPU (cores)", "0.5", ["0.8", "0.6", "0.4", "0.2", "0"], 37.5],
  ];
  for (const [name, latest, ticks, percentFromTop] of charts) {
    const chart = page.getByRole("figure", { name });
    await chart.waitFor();
    assert.deepEqual(await chart.getByRole("listitem").allTextContents(), [`a ${latest}`, "b –"]);
    assert.deepEqual(await chart.locator(".y-axis span").allTextContents(), ticks);
    assert.deepEqual(await chart.locator(".x-axis span").allTextContents(), ["−1 min", "−30 s", "now"]);
    const [drawn, missing] = await chart
      .locator(".line")
      .evaluateAll((lines) => lines.map((line) => line.getAttribute("d")));
    assert.ok(drawn.includes(`100.00 ${percentFromTop.toFixed(2)}`), drawn);
    assert.equal(missing, "", "an unreachable member is a gap, not 0");
  }
};

exports.zonesAppearOnlyWithLabels = async ({ tab, page, start }) => {
  const column = page.getByRole("columnheader", { name: "Zone", exact: true });
  await tab.open(await start());
  await page.getByRole("cell", { name: "Leader", exact: true }).waitFor();
  assert.equal(await column.count(), 0);

  await tab.open(await start("--zone=east"));
  await column.waitFor();
  await page.getByRole("cell", { name: "east", exact: true }).waitFor();
  await tab.see("The loss of zone east would stop the cluster");

  const markup = "<i>west</i>";
  const members = [
    { ID: "1", name: "m1", zone: "east" },
    { ID: "2", name: "m2", zone: markup, silent: "timed out" },
    { ID: "3", name: "m3" },
  ];
  const json = { members, preferred_zones: [markup, "east"], drained_zones: [markup] };
  await page.route(LOOK, (route) => route.fulfill({ json }));
  await tab.see(`Preferred zones: ${markup}, east · Drained zones: ${markup}`);
  assert.deepEqual(await page.locator("tbody td:nth-child(2)").allTextContents(), ["east", `${markup} Drained`, "–"]);
};

exports.onlyCommandsOfAFindingCanBeCopied = async ({ tab, page, start }) => {
  const member = await start();
  const findings = [
    { about: "check", verdict: "BAD", text: "text", mend: ["# First, a comment", "dipperctl member list"] },
  ];
  await page.route(LOOK, (route) => route.fulfill({ json: { findings } }));
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await tab.open(member);
  await tab.see("# First, a comment");
  assert.equal(await tab.button("Copy").count(), 1);
  await tab.press("Copy");
  await tab.see("Copied the command");
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), "dipperctl member list");
};

exports.uptimeIgnoresTheBrowsersClock = async ({ tab, page, start }) => {
  const member = await start();
  await page.clock.setSystemTime(Date.now() + 400 * 86_400_000);
  await tab.open(member);
  await page
    .getByRole("cell", { name: /^(\d+ min|(\d+ min )?\d+ s)$/ })
    .last()
    .waitFor();
  assert.doesNotMatch(await page.getByRole("row", { name: "m0" }).innerText(), /\d d\b/);
};

exports.requestsShowsTrafficOfOtherMembers = async ({ tab, page, cluster }) => {
  await tab.open(cluster[0], "#requests");
  const order = page.waitForRequest((request) => request.postData()?.includes('"order":"BYTES"'));
  await tab.press("Bytes");
  await order;
  const prefix = page.getByRole("cell", { name: "orders/", exact: true });
  await until("the prefix is listed", async () => {
    // A range request needs no leader, so an election after another test cannot fail it.
    await cluster[1].call("kv/range", { key: btoa("orders/1"), serializable: true });
    return (await prefix.count()) > 0;
  });
};
