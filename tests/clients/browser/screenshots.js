"use strict";
// Takes the screenshots in the manual: `SHOTS=docs/images tests/clients/run DIPPER browser`. The cluster holds example
// data and is under light load. With SHOTS_ALL=1, it also takes every page in dark mode and on a phone, for review.
// Set ETCD_INITIAL_CLUSTER_TOKEN=payments-prod to name the cluster, and install the font Inter.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const http = require("node:http");
const path = require("node:path");
const { json } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");
const { PHONE } = require("./browser.js");
const { base64, prefixRange, until } = require("./member.js");

const DIRECTORY = path.resolve(__dirname, "../../..", process.env.SHOTS);
const DESKTOP = { width: 1280, height: 800 };
const KEY = "/config/payments/gateway.json";
/** Time for the members to fill most of the charts' first minute. */
const CHART_FILL_MS = 45_000;

const gatewaySettings = (timeout_ms, attempts) =>
  JSON.stringify({
    endpoint: "https://acquirer.example/v2",
    merchant_id: "m-20417",
    timeout_ms,
    retry: { attempts, backoff_ms: 250 },
    require_3ds: true,
  });

/** Returns the revision of the middle version of KEY. */
async function seed(member) {
  await member.putAll([
    ...["checkout", "ledger", "search"].map((service) => [`/config/${service}/replicas`, "3"]),
    ...["eu-west", "us-east"].map((region) => [`/config/payments/regions/${region}`, "enabled"]),
    ...["refunds", "wallets"].map((feature) => [`/config/payments/features/${feature}`, "on"]),
    ["/config/payments/currencies", "EUR,GBP,USD"],
    ["/config/payments/limits.yaml", "per_card:\n  daily: 5000\n  single: 1500\n"],
    ["/config/payments/log-level", "info"],
    ["/config/payments/replicas", "6"],
    ["/config/payments/settlement-schedule", "0 2 * * *"],
    ...Array.from({ length: 1500 }, (_, order) => [`/orders/open/${100_000 + order}`, '{"state":"authorized"}']),
  ]);
  for (const service of ["checkout-1", "checkout-2", "ledger-1", "payments-1"]) {
    const { ID } = await member.call("lease/grant", { TTL: 900 });
    await member.put(`/services/${service}`, "ready", ID);
  }
  await member.addUser("payments", [
    { permType: "READWRITE", ...prefixRange("/orders/") },
    { permType: "READ", ...prefixRange("/config/payments/") },
  ]);
  await member.put(KEY, gatewaySettings(2000, 3));
  const revision = await member.put(KEY, gatewaySettings(3000, 3));
  await member.put(KEY, gatewaySettings(300, 5));
  return revision;
}

/** Returns a client of `member` that connects from another loopback address, so that it has a row of its own. */
function fromHost(member, localAddress) {
  const call = async (route, body) => {
    const request = http.request(`${member.url}/v3/${route}`, { method: "POST", localAddress });
    const [response] = await once(request.end(JSON.stringify(body)), "response");
    assert.equal(response.statusCode, 200);
    return json(response);
  };
  return Object.assign(Object.create(member), { call });
}

/** Sends reads and writes to `member` until `signal` aborts. */
async function load(member, pauseMs, signal) {
  const [writer, reader, lister] = ["127.0.0.21", "127.0.0.22", "127.0.0.23"].map((host) => fromHost(member, host));
  for (let at = 0; !signal.aborted; at++) {
    const order = `/orders/open/${100_000 + (at % 40)}`;
    await Promise.all([
      writer.put(order, '{"state":"captured"}'),
      reader.call("kv/range", { key: base64(KEY) }),
      at % 3 === 0 && lister.call("kv/range", prefixRange("/services/")),
    ]);
    await sleep(pauseMs);
  }
}

/** Runs dipperctl, and takes a picture of its output. */
async function captureCommand(page, member, name, ...flags) {
  const { stdout, stderr } = await member.ctl(name, ...flags);
  const output = stderr + stdout;
  const terminal = await page.context().newPage();
  await terminal.setContent(`<pre style="margin: 0; padding: 16px; width: max-content; max-width: 1200px;
    white-space: pre-wrap; background: #17181c; color: #e6e6e6; font: 14px/19px 'DejaVu Sans Mono', monospace"></pre>`);
  const screen = terminal.locator("pre");
  await screen.evaluate((node, text) => (node.textContent = text), `$ dipperctl ${name}\n${output.trimEnd()}`);
  await screen.screenshot({ path: path.join(DIRECTORY, `${name}.png`) });
}

/** Takes the picture of `dipperctl top` while one client floods the cluster and one member is down. */
async function captureOutage(page, [member, other, lost]) {
  await page.goto("about:blank");
  process.kill(lost.pid, "SIGKILL");
  const isWritable = () => member.put("/orders/next", "1").catch(() => false);
  await until("the cluster has a leader", isWritable);
  const running = new AbortController();
  const flood = async () => {
    for (let at = 0; !running.signal.aborted; at++) await member.put(`/orders/open/${200_000 + at}`, "{}");
  };
  const loads = Promise.all([flood(), load(other, 200, running.signal)]);
  try {
    await captureCommand(page, member, "top", "--reports=1", "--rows=3");
  } finally {
    running.abort();
    await loads;
  }
}

exports.screenshots = async ({ tab, page, cluster }) => {
  const capture = (name) => page.screenshot({ path: path.join(DIRECTORY, `${name}.png`), fullPage: true });
  const take = async (name, isInManual) => {
    await tab.see(/^Live$/);
    await page.mouse.move(0, 0);
    if (isInManual || process.env.SHOTS_ALL) await capture(name);
    if (!process.env.SHOTS_ALL) return;
    await page.emulateMedia({ colorScheme: "dark" });
    await capture(`${name}-dark`);
    await page.emulateMedia({ colorScheme: "light" });
    await page.setViewportSize(PHONE);
    await capture(`${name}-phone`);
    await page.setViewportSize(DESKTOP);
  };
  const [member] = cluster;
  const revision = await seed(member);

  const running = new AbortController();
  const loads = Promise.all(cluster.map((each, at) => load(each, 40 * (at + 1), running.signal)));
  try {
    await Promise.race([sleep(CHART_FILL_MS), loads]);
    await tab.open(member);
    await take("console", true);
    await tab.open(member, "#requests");
    await tab.see("/orders/open/");
    await take("requests", true);
  } finally {
    running.abort();
    await loads;
  }

  await tab.open(member, `#keys/${KEY}`);
  await page.getByText(`Revision ${revision}`, { exact: true }).click();
  await tab.button("Restore this version").waitFor();
  await take("keys", true);
  await tab.press("Edit");
  await take("edit");
  await tab.open(member, "#keys//config/");
  await tab.press("Import");
  const kvs = [KEY, "/config/payments/owner"].map((key) => ({
    key: base64(key),
    value: base64(gatewaySettings(500, 5)),
  }));
  await tab.chooseImport(JSON.stringify({ kvs }));
  await tab.dialog.getByText(KEY).click();
  await take("import");
  await tab.confirm("Close");
  await tab.press("Delete folder");
  await tab.dialog.waitFor();
  await take("delete");
  await tab.confirm("Cancel");
  for (const [name, text] of [
    ["leases", "/services/ledger-1"],
    ["access", "prefix /orders/"],
  ]) {
    await tab.open(member, `#${name}`);
    await tab.see(text);
    await take(name);
  }
  await captureOutage(page, cluster);
};
