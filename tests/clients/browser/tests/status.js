"use strict";
// The Overview and Requests pages, and the marking of stale data.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const http = require("node:http");
const os = require("node:os");
const path = require("node:path");
const { isDeepStrictEqual } = require("node:util");
const { Tab } = require("../browser.js");
const { PASSWORD, startCluster, until } = require("../member.js");

const LOOK = "**/rpc/dipper.overview.Overview/Look";
const STALE = "This page is out of date";
const PATH_BYTES_MAX = 4096;

/**
 * Returns the SVG path of each member's line in a chart.
 * @type {(page: import("playwright-core").Page, name: string) => Promise<string[]>}
 */
const chartLines = (page, name) =>
  page
    .getByRole("figure", { name })
    .locator(".line")
    .evaluateAll((lines) => lines.map((line) => line.getAttribute("d")));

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
      await tab.page.getByText(/out of date.*has not responded for at least \d+ s/).waitFor({ timeout: 15_000 });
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
  // Only a page that has loaded all its parts can be out of date.
  await tab.seeState("Live");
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

exports.pagesAreStaleWithoutAQuorum = async ({ tab, cluster }) => {
  await tab.open(cluster[0], "#keys/absent");
  await tab.see("This key does not exist");
  await tab.see(/^Live$/);
  await cluster[1].whileFrozen(() =>
    cluster[2].whileFrozen(async () => {
      await tab.see(STALE);
      assert.doesNotMatch(await tab.page.getByRole("alert").first().innerText(), /not responded|unreachable/);
      await tab.link("Overview").click();
      await tab.page.getByRole("row", { name: "m0" }).getByRole("cell", { name: "No leader", exact: true }).waitFor();
      await tab.seeState("No leader");
      await tab.link("Leases").click();
      await tab.see(/cannot be loaded.*cut off, or the cluster lacks a quorum/);
      await tab.lacks("no leases");
    }),
  );
  await tab.see(/^Live$/);
};

exports.chartsHaveAxesUnitsAndALegend = async ({ tab, page, start }) => {
  const member = await start();
  const load = {
    age_seconds: [890, 0],
    calls_per_second: [0, 1500],
    write_seconds: [0, 0.032],
    sync_seconds: [0, 0.004],
    processor: [0, 0.5],
  };
  const members = [
    { ID: "18446744073709551615", name: "a", load },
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
    assert.deepEqual(await chart.locator(".x-axis span").allTextContents(), ["−15 min", "−10 min", "−5 min", "now"]);
    const [drawn, missing] = await chart
      .locator(".line")
      .evaluateAll((lines) => lines.map((line) => line.getAttribute("d")));
    assert.ok(drawn.includes(`100.00 ${percentFromTop.toFixed(2)}`), drawn);
    assert.equal(missing, "", "an unreachable member is a gap, not 0");
  }
  await tab.see("No current samples from b.");
  await tab.see("passed, without the status of b");
};

exports.chartsShowTheTimeBeforeThePageOpened = async ({ tab, page, cluster }) => {
  await cluster[1].put("charted", "value");
  await until("every member has sampled its load", async () => {
    const { members } = await cluster[0].look();
    return members.every(({ load }) => load?.age_seconds?.length >= 2) && members[1].load.write_seconds.some(Boolean);
  });
  // The page gets one response, and its clock is wrong.
  let responses = 0;
  await page.route(LOOK, (route) => responses++ === 0 && route.fallback());
  await page.clock.setSystemTime(Date.now() - 86_400_000);
  await tab.open(cluster[0]);
  await tab.see("less than 15 minutes ago for m0, m1, m2");
  const lines = await chartLines(page, "CPU");
  assert.equal(lines.length, 3);
  for (const line of lines) assert.match(line, /^M[\d.]+ [\d.]+h0[ML][\d.]+ /);
  assert.notEqual((await chartLines(page, "Write latency"))[1], "");
};

exports.latencyChartsHaveNoValueWhileNothingIsWritten = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "value");
  await tab.open(member);
  for (const name of ["Write latency", "WAL fsync"]) {
    const legend = page.getByRole("figure", { name }).getByRole("listitem");
    await until(`${name} has a past value and no current one`, async () => {
      const [line] = await chartLines(page, name);
      return line && (await legend.textContent()) === "m0 –";
    });
  }
};

exports.chartsSurviveARestart = async ({ tab, page, start }) => {
  const samples = (ages) => ({
    age_seconds: ages,
    ...Object.fromEntries(["calls_per_second", "processor"].map((name) => [name, ages.map(() => 1)])),
    ...Object.fromEntries(["write_seconds", "sync_seconds"].map((name) => [name, ages.map(() => 0)])),
  });
  const steady = { ID: "2", name: "steady", load: samples([5, 0]) };
  let restarting = { load: samples([610, 605, 600]) };
  await page.route(LOOK, (route) => route.fulfill({ json: { members: [{ ID: "1", name: "new", ...restarting }, steady] } }));
  await tab.open(await start());
  await tab.see("steady 1");
  await tab.see("No writes", page.getByRole("figure", { name: "Write latency" }));
  const commands = async () => (await chartLines(page, "Requests"))[0].replace(/[^ML]/g, "");
  assert.equal(await commands(), "MLL");

  restarting = { silent: "connection refused" };
  await tab.see("No current samples from new.");
  assert.equal(await commands(), "MLL");
  restarting = { load: samples([5, 0]) };
  await tab.see("new 1");
  assert.equal(await commands(), "MLLML");
};

exports.lastBackupCountsTheArchiveButNoFailedBackup = async ({ tab, page, start, defer }) => {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "console-backup-"));
  defer(() => fs.rmSync(directory, { recursive: true }));
  const cell = page.getByRole("row", { name: "m0" }).getByRole("cell").last();
  await tab.open(await start(`--backup-to=${directory}/archive`));
  await tab.see(/^\d+ s ago$/, cell);

  // The directory can be created, but its path is too long for a file in it.
  let unusable = directory;
  while (unusable.length < PATH_BYTES_MAX - 20) {
    unusable = path.join(unusable, "d".repeat(Math.min(200, PATH_BYTES_MAX - 20 - unusable.length)));
  }
  await tab.open(await start("--backup-interval=1h", `--backup-dir=${unusable}`));
  assert.equal(await cell.textContent(), "None");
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

exports.onlyCommandsOfAFindingLookLikeCommands = async ({ tab, page, start }) => {
  const member = await start();
  const mend = ["# First, some advice:", "dipperctl member list", "#   rm -r copy", "#   dipperctl --endpoints=a recover"];
  const findings = [{ about: "check", verdict: "BAD", text: "text", mend }];
  await page.route(LOOK, (route) => route.fulfill({ json: { findings } }));
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await tab.open(member);
  await tab.see(/^First, some advice:$/);
  const commands = ["dipperctl member list", "rm -r copy", "dipperctl --endpoints=a recover"];
  assert.deepEqual(await page.locator(".finding code").allTextContents(), commands);
  assert.equal(await tab.button("Copy").count(), commands.length);
  await tab.button("Copy").first().click();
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

exports.requestsNamesAMemberThatSendsNoStatistics = async ({ tab, page, cluster }) => {
  await tab.open(cluster[0], "#requests");
  await tab.see("Errors/s");
  const note = page.getByText("These figures lack the traffic of m2: timed out.");
  await cluster[2].whileFrozen(() => note.waitFor());
  await note.waitFor({ state: "detached" });
};

exports.requestsSaysWhereItCutsListsAndKeys = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#requests");
  const keys = page.locator('[data-id="keys"]');
  await until("the list of keys is cut", async () => {
    await Promise.all(Array.from({ length: 20 }, (_, at) => member.entry(`${at}${"k".repeat(300)}`)));
    const [text = ""] = await keys.allTextContents();
    return text.includes("Only the top 8 are shown") && text.match(/k…/g)?.length === 8;
  });
};

exports.requestsTotalsShortConnectionsByHostAndUser = async ({ tab, page, start }) => {
  const member = await start();
  await member.addUser("job", [{ permType: "WRITE", key: btoa("jobs/"), range_end: btoa("jobs0") }]);
  await member.enableAuth();
  const { token } = await member.call("auth/authenticate", { name: "job", password: PASSWORD });
  await tab.open(member, "#requests");
  await tab.logIn("root");
  const putOnNewConnection = (key) =>
    new Promise((resolve, reject) => {
      const options = { method: "POST", agent: false, headers: { authorization: token } };
      const request = http.request(`${member.url}/v3/kv/put`, options, (response) => resolve(response.resume()));
      request.on("error", reject).end(JSON.stringify({ key: btoa(key) }));
    });
  const clients = page.locator('[data-id="clients"] tbody td:first-child');
  const expected = ["127.0.0.1 as job\nMostly Put jobs/", "127.0.0.1 as root\nMostly Range reports/"];
  await until("the flood ranks above the reader", async () => {
    await member.entry("reports/daily");
    await Promise.all(Array.from({ length: 5 }, (_, at) => putOnNewConnection(`jobs/${at}`)));
    return isDeepStrictEqual(await clients.allInnerTexts(), expected);
  });
};

exports.requestsCanBePaused = async ({ tab, page, start }) => {
  const member = await start();
  await tab.open(member, "#requests");
  const lists = page.locator(".usage");
  const readUntilListed = (prefix, within) =>
    until(`${prefix} is listed`, async () => {
      await member.entry(`${prefix}1`);
      return (await within.getByRole("cell", { name: prefix, exact: true }).count()) > 0;
    });
  await readUntilListed("before/", page);
  await tab.press("Pause");
  await tab.see(/^Paused at .* UTC$/);
  await page.getByText("Live", { exact: true }).waitFor({ state: "hidden" });
  const figures = await lists.allTextContents();

  const running = new Tab(await page.context().newPage());
  await running.open(member, "#requests");
  await readUntilListed("during/", running.page);
  assert.deepEqual(await lists.allTextContents(), figures);
  await tab.press("Resume");
  await readUntilListed("after/", page);
  await tab.seeState("Live");
};

exports.pageOfADeadMemberLinksToTheOtherConsoles = async ({ tab, page, defer }) => {
  const [dead, ...others] = await startCluster([{}, {}, {}], defer);
  const listed = page.waitForResponse("**/MemberList");
  await tab.open(dead, "#keys/");
  await (await listed).finished();
  await tab.seeState("Live");
  const links = page.locator("#banner").getByRole("link");
  assert.equal(await links.count(), 0);
  process.kill(dead.pid, "SIGKILL");
  await tab.see(/is unreachable.*Consoles of the other members: m1, m2/);
  assert.deepEqual(
    await links.evaluateAll((nodes) => nodes.map(({ href }) => href)),
    others.map(({ url }) => `${url}/console/`),
  );
  tab.origin = others[0].url;
  await links.first().click();
  await tab.see("m0 is unreachable");
};
