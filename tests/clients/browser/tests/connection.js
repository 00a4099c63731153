"use strict";
// TLS, client certificates, and writes whose response is lost.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { Tab } = require("../browser.js");
const { freeUrls, startCluster } = require("../member.js");

/**
 * Starts a member that serves the console over TLS. The test itself uses its second port, which has none.
 * `openTab` opens a browser that accepts the member's certificate, and has root's if `hasCertificate` is set.
 */
async function startWithTls({ page, defer }, ...flags) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "console-tls-"));
  defer(() => fs.rmSync(directory, { recursive: true }));
  const file = (name) => path.join(directory, name);
  const issue = (name, ...args) => {
    const common = "req -x509 -days 30 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split(" ");
    const files = ["-keyout", file(`${name}.key`), "-out", file(`${name}.crt`)];
    execFileSync("openssl", [...common, "-subj", `/CN=${name}`, ...files, ...args], { stdio: "pipe" });
  };
  issue("ca");
  const leaf = ["-CA", file("ca.crt"), "-CAkey", file("ca.key"), "-addext", "basicConstraints=CA:FALSE"];
  issue("member", ...leaf, "-addext", "subjectAltName=IP:127.0.0.1");
  issue("root", ...leaf);

  const url = (await freeUrls(1))[0].replace("http", "https");
  const tls = [`--cert-file=${file("member.crt")}`, `--key-file=${file("member.key")}`];
  if (flags.includes("--client-cert-auth")) tls.push(`--trusted-ca-file=${file("ca.crt")}`);
  const [member] = await startCluster([{ flags: [...tls, ...flags], otherClientUrl: url }], defer);
  const openTab = async ({ hasCertificate }) => {
    const certificate = { origin: url, certPath: file("root.crt"), keyPath: file("root.key") };
    const options = { ignoreHTTPSErrors: true, clientCertificates: hasCertificate ? [certificate] : [] };
    const context = await page.context().browser().newContext(options);
    defer(() => context.close());
    return new Tab(await context.newPage());
  };
  return { member, secure: { url }, openTab };
}

exports.consoleWorksOverTls = async (context) => {
  const { member, secure, openTab } = await startWithTls(context);
  await member.put("k", "old");
  const tab = await openTab({ hasCertificate: false });
  await tab.open(secure, "#keys/k");
  assert.equal(await tab.page.evaluate(() => performance.getEntriesByType("navigation")[0].nextHopProtocol), "h2");
  await tab.append("er");
  await tab.save();
  await member.expect("k", "older");
  await tab.link("Requests").click();
  await tab.see("Errors/s");
  // The expiry is measured by the member's clock.
  await tab.page.clock.setSystemTime(Date.now() + 400 * 86_400_000);
  await tab.link("Overview").click();
  await tab.see(/^(29 d 23 h|30 d) left$/);
  assert.deepEqual(tab.problems, []);
};

exports.clientCertificateAdmitsTheBrowserButLogsNobodyIn = async (context) => {
  const { member, secure, openTab } = await startWithTls(context, "--client-cert-auth");
  await member.put("k", "confidential");
  await member.enableAuth();
  const stranger = await openTab({ hasCertificate: false });
  // In TLS 1.3 the refusal follows the client's handshake, so Chromium may notice only the closed connection.
  await assert.rejects(stranger.open(secure), /net::ERR_/);

  const tab = await openTab({ hasCertificate: true });
  await tab.open(secure, "#keys/k");
  await tab.see("This cluster requires authentication", tab.dialog);
  await tab.lacks("confidential");
  await tab.logIn("root");
  await tab.append("!");
  await tab.save();
  await member.expect("k", "confidential!");
  await tab.see("Updated by root");
  assert.deepEqual(tab.problems, []);
};

/** Lets the member apply the next write, and drops its response. */
const loseResponse = (tab) => tab.interceptWrite((route) => route.fetch().then(() => route.abort()));
/** Sends the next write twice, as a browser does if a connection that it has reused breaks before the response. */
const resend = (tab) => tab.interceptWrite((route) => route.fetch().then(() => route.continue()));

for (const [name, disturb] of Object.entries({ lost: loseResponse, resent: resend })) {
  exports[`${name}WriteIsAppliedOnceAndIsNoConflict`] = async ({ tab, page, start }) => {
    const member = await start();
    const submit = async (button, within) => {
      await disturb(tab);
      await tab.press(button, within);
      if (disturb !== loseResponse) return;
      await tab.see("may or may not have been applied", within);
      await tab.press(button, within);
    };
    const expectVersion = async (value, version) => {
      await member.expect("k", value);
      assert.equal((await member.entry("k")).version, version);
    };
    await tab.open(member, "#keys/?new");
    await page.getByLabel("Key", { exact: true }).fill("k");
    await tab.value.fill("a");
    await submit("Create");
    await tab.see("The key has this value since revision 2");
    await expectVersion("a", "1");

    await tab.append("b");
    await submit("Save");
    await tab.see("The key has this value since revision 3");
    await expectVersion("ab", "2");

    await tab.see("Revision 3");
    await page.getByText("Revision 2", { exact: true }).click();
    await submit("Restore this version");
    await tab.see("Restored the value of revision 2 in revision 4");
    await expectVersion("a", "3");

    await tab.press("Delete");
    await submit("Delete", tab.dialog);
    await tab.see("The key is deleted");
    await member.expect("k", undefined);
  };
}
