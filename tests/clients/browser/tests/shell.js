"use strict";
// Behaviour that all pages share: the cluster's label, and telling a slow member from a dead one.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { startProxy } = require("../../proxy.js");
const { prefixRange, until } = require("../member.js");

/** @type {(member: {call: Function}) => Promise<string>} */
const clusterId = async (member) => BigInt((await member.call("maintenance/status")).header.cluster_id).toString(16);

exports.everyPageAndDialogNamesTheCluster = async ({ tab, page, start }) => {
  const member = await start("--initial-cluster-token=orders-prod");
  const label = `orders-prod Cluster ${await clusterId(member)} at ${new URL(member.url).host}`;
  await member.put("a/k", "value");
  await member.addUser("ann", [{ permType: "READWRITE", ...prefixRange("a/") }]);
  await member.enableAuth();
  tab.origin = member.url;
  await page.goto(member.url);
  await tab.see(label, page.getByRole("dialog", { name: "Log in" }));
  await tab.logIn("ann");
  for (const name of ["Leases", "Requests", "Users", "Overview", "Keys"]) {
    await tab.link(name).click();
    await until(`the title names ${name}`, async () => (await page.title()) === `orders-prod · ${name} · Dipper`);
    await tab.see(label, page.getByRole("banner"));
  }
  await tab.link("a/").click();
  await tab.see("k", page.getByRole("list", { name: "Keys and folders" }));
  await tab.press("Delete folder");
  await tab.see(label, tab.dialog);
};

exports.clustersWithoutAReadableTokenStillDiffer = async ({ tab, page, start }) => {
  const secret = "9f86d081884c7d65";
  const titles = new Set();
  for (const member of [await start(), await start(`--initial-cluster-token=${secret}`)]) {
    const id = await clusterId(member);
    await tab.open(member, "#leases");
    await tab.see(`m0 Cluster ${id}`, page.getByRole("banner"));
    const colour = await page.getByRole("banner").evaluate((node) => getComputedStyle(node).backgroundColor);
    assert.ok(colour.endsWith(` ${BigInt(`0x${id}`) % 360n})`), colour);
    assert.doesNotMatch(await page.content(), new RegExp(`${secret}|etcd-cluster`));
    titles.add(await page.title());
  }
  assert.equal(titles.size, 2);
};

exports.anotherClusterAtTheSameAddressRefusesThePage = async ({ tab, page, start, defer }) => {
  const [staging, production] = [await start("--initial-cluster-token=staging"), await start()];
  for (const member of [staging, production]) await member.put("k", "value");
  let target = staging;
  const tunnel = await startProxy(() => target.url);
  defer(tunnel.close);

  await tab.open(tunnel, "#keys/k");
  await tab.press("Delete");
  await tab.see("staging", tab.dialog);
  target = production;
  tunnel.cut();
  await tab.see(/out of date.*another cluster/);
  await tab.dialog.getByRole("button", { name: /^Delete/ }).click();
  await tab.see("another cluster", tab.dialog);
  await production.expect("k", "value");
  assert.match(await page.title(), /^staging/);
};

/**
 * Opens the dialog that deletes app/ on `first`. Returns a function that sends later RPCs to another member. They lose
 * the expected cluster, which 0.3.0 ignores, and the responses have the cluster ID `id` if that is given.
 * @type {(tab: import("../browser.js").Tab, first: any) => Promise<(second: any, id?: string) => Promise<unknown>>}
 */
async function openDeleteFolder(tab, first) {
  for (const key of ["other", "app/a", "app/b"]) await first.put(key, "");
  await tab.open(first, "#keys/app/");
  await tab.press("Delete folder");
  await tab.button("Delete 2 keys").waitFor();
  return (second, id) =>
    tab.page.route("**/rpc/**", async (route) => {
      const url = route.request().url().replace(first.url, second.url);
      const request = { method: "POST", headers: { "x-dipper-console": "1" }, body: route.request().postData() };
      // The test may end, and stop the member, during a refresh.
      const response = await fetch(url, request).catch(() => undefined);
      if (!response) return;
      const json = await response.json();
      if (id && json.header) json.header.cluster_id = id;
      await route.fulfill({ status: response.status, json });
    });
}

exports.otherClusterBehindAHeaderDroppingProxyGetsNoWrite = async ({ tab, start }) => {
  const [first, second] = await Promise.all([start(), start()]);
  for (const key of ["other", "app/a", "app/b"]) await second.put(key, "");
  const switchTo = await openDeleteFolder(tab, first);
  await switchTo(second);
  await tab.press("Delete 2 keys");
  await tab.see(/another cluster\. Reload the page to use it\.$/, tab.dialog);
  assert.equal((await second.dump("app/")).length, 2);
};

exports.clusterWhoseRevisionWentBackGetsNoWrite = async ({ tab, start }) => {
  const [first, wiped] = await Promise.all([start(), start()]);
  await wiped.put("app/OTHER", "kept");
  const switchTo = await openDeleteFolder(tab, first);
  await switchTo(wiped, (await first.call("maintenance/status")).header.cluster_id);
  await tab.press("Delete 2 keys");
  await tab.see("its revision went back", tab.dialog);
  for (let count = 0; count < 3; count++) await wiped.put("other", "");
  await tab.press("Delete 2 keys");
  await tab.see("its revision went back", tab.dialog);
  await wiped.expect("app/OTHER", "kept");
};

exports.folderOfAWipedClusterThatCaughtUpIsCountedAgain = async ({ tab, start }) => {
  const [first, wiped] = await Promise.all([start(), start()]);
  for (const key of ["app/OTHER", "x", "y", "z"]) await wiped.put(key, "kept");
  const switchTo = await openDeleteFolder(tab, first);
  await switchTo(wiped, (await first.call("maintenance/status")).header.cluster_id);
  await tab.press("Delete 2 keys");
  await tab.see("Nothing was deleted", tab.dialog);
  await wiped.expect("app/OTHER", "kept");
};

exports.wipedClusterThatCaughtUpGetsNoWrite = async ({ tab, start }) => {
  const [first, wiped] = await Promise.all([start(), start()]);
  for (const key of ["other", "app/a", "app/b"]) await wiped.put(key, "kept");
  await openDeleteFolder(tab, first);
  const { cluster_id } = (await first.call("maintenance/status")).header;
  await tab.page.route("**/rpc/**", async (route) => {
    const url = route.request().url().replace(first.url, wiped.url);
    const { "dipper-history": mark } = route.request().headers();
    const headers = { "x-dipper-console": "1", ...(mark && { "dipper-history": mark }) };
    // The test may end, and stop the member, during a refresh.
    const response = await fetch(url, { method: "POST", headers, body: route.request().postData() }).catch(() => {});
    if (!response) return;
    const json = await response.json();
    if (json.header) json.header.cluster_id = cluster_id;
    const verdict = response.headers.get("dipper-history");
    await route.fulfill({ status: response.status, headers: verdict ? { "dipper-history": verdict } : {}, json });
  });
  await tab.press("Delete 2 keys");
  await tab.see("its history differs", tab.dialog);
  await wiped.expect("app/a", "kept");
};

exports.steadilySlowLinkIsReportedOnlyAtFirst = async ({ tab, page, start }) => {
  const member = await start();
  await page.route(/\/rpc\/|\/cluster$/, (route) => sleep(7000).then(() => route.fallback()));
  await tab.open(member, "#overview");
  await tab.see(/^Live$/);
  const banners = await page.locator("#banner").evaluateHandle((banner) => {
    const seen = [];
    new MutationObserver(() => seen.push(banner.textContent)).observe(banner, { childList: true, subtree: true });
    return seen;
  });
  await page.waitForResponse("**/Look");
  assert.deepEqual((await banners.jsonValue()).filter(Boolean), []);
};

exports.slowRefreshOfAHealthyMemberIsNoOutage = async ({ tab, page, start }) => {
  await tab.open(await start(), "#leases");
  await tab.see(/^Live$/);
  // How many requests a view needs is the view's matter, so this runs a refresh that is busy for 8 s on a slow link.
  await page.route("**/rpc/**", (route) => sleep(100).then(() => route.fallback()));
  const banners = await page.evaluate(async () => {
    const [{ keepFresh }, { call }] = await Promise.all([import("./ui/live.js"), import("./lib/rpc.js")]);
    const seen = new Set();
    const banner = document.querySelector("#banner");
    new MutationObserver(() => seen.add(banner.textContent)).observe(banner, { childList: true, subtree: true });
    const view = new AbortController();
    await new Promise((resolve) =>
      keepFresh(view.signal, async (options) => {
        const endMs = performance.now() + 8000;
        while (performance.now() < endMs) await call("etcdserverpb.Maintenance/Status", {}, options);
        resolve();
      }),
    );
    view.abort();
    return [...seen].filter(Boolean);
  });
  assert.deepEqual(banners, []);
};

exports.slowRequestDoesNotCallTheMemberDown = async ({ tab, page, start }) => {
  const member = await start();
  await page.route("**/rpc/**", () => {});
  await tab.open(member, "#leases");
  const banner = page.locator("#banner p");
  assert.match(await banner.innerText(), /is up, but a request is taking long/);
  await member.whileFrozen(() => tab.see(/has not responded|is unreachable/, banner));
};
