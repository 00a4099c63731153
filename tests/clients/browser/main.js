"use strict";
// Tests the console in Chromium; run it with `tests/clients/run DIPPER browser`. ONLY=REGEX selects tests by name.
// SHOTS=DIRECTORY, relative to the repository, takes the manual's screenshots instead.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { launch, Tab } = require("./browser.js");
const { sharedCluster, startMember } = require("./member.js");

const CONCURRENT_FILES = 2;

/**
 * Each test gets a new browser context. `start` starts a one-member cluster with extra flags, `cluster` holds three
 * members, and `defer` registers a function to run after the test. Files run concurrently, so all tests that use
 * `cluster` must be in one file.
 * @typedef {{tab: Tab, page: object, start: Function, cluster: object[], defer: Function}} Context
 * @typedef {(context: Context) => Promise<void>} Test
 */

/** @type {(browser: import("playwright-core").Browser, name: string, test: Test) => Promise<boolean>} */
async function run(browser, name, test) {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 } });
  const tab = new Tab(await context.newPage());
  const cleanUps = [];
  const defer = (cleanUp) => cleanUps.unshift(cleanUp);
  const startMs = performance.now();
  try {
    await test({
      tab,
      page: tab.page,
      start: (...flags) => startMember(flags, defer),
      cluster: sharedCluster(),
      defer,
    });
    assert.deepEqual(tab.problems, []);
    console.log(`ok ${name} (${((performance.now() - startMs) / 1000).toFixed(1)} s)`);
    return true;
  } catch (error) {
    const text = await tab.page
      .locator("body")
      .innerText({ timeout: 2000 })
      .catch(() => "");
    console.log(`FAILED ${name} at ${tab.page.url()}\n${text.replace(/\s+/g, " ").slice(0, 1500)}`);
    console.log(...tab.problems, String(error.stack).slice(0, 3000));
    return false;
  } finally {
    await context.close();
    for (const cleanUp of cleanUps) await cleanUp();
  }
}

async function main() {
  const directory = path.join(__dirname, "tests");
  const files = process.env.SHOTS
    ? ["./screenshots.js"]
    : fs.readdirSync(directory).map((file) => path.join(directory, file));
  const selected = new RegExp(process.env.ONLY ?? "");
  const browser = await launch();
  let hasFailed = false;
  const runFiles = async () => {
    while (files.length > 0) {
      for (const [name, test] of Object.entries(require(files.pop()))) {
        if (!hasFailed && selected.test(name) && !(await run(browser, name, test))) hasFailed = true;
      }
    }
  };
  try {
    await Promise.all(Array.from({ length: CONCURRENT_FILES }, runFiles));
    return hasFailed ? 1 : 0;
  } finally {
    await browser.close();
  }
}

// Exiting runs the handlers that stop the members and the browser.
process.on("SIGTERM", () => process.exit(143));
main().then(process.exit);
