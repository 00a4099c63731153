"use strict";
// Opens pages of one member's console, and prints their states and texts as JSON. The suite in
// tests/cluster/states judges them. The arguments are the member's URL and a JSON array of `Wanted`.

const assert = require("node:assert/strict");
const { launch } = require("./browser.js");

/** @typedef {{name: string, texts: string[]}} Wanted A fragment, and texts of which the page should show one. */

/** Time after which a page is printed as it is. */
const TIMEOUT_MS = 20_000;
const POLL_EVERY_MS = 100;

/** Runs in the page. The editor's text is in a shadow root. */
function read() {
  const editors = [...document.querySelectorAll("main *")].map((node) => node.shadowRoot?.textContent ?? "");
  return { state: document.body.dataset.state, text: document.body.innerText + editors.join("") };
}

/**
 * Goes to a page of another view than the current one, which makes the console show "Loading" first.
 * @type {(page: import("playwright-core").Page, wanted: Wanted) => Promise<{state: string, text: string}>}
 */
async function look(page, { name, texts }) {
  const navigate = (hash) =>
    new Promise((resolve) => {
      addEventListener("hashchange", () => resolve(), { once: true });
      location.hash = hash;
    });
  await page.evaluate(navigate, name);
  const deadline = performance.now() + TIMEOUT_MS;
  for (;;) {
    const shown = await page.evaluate(read);
    const hasText = texts.length === 0 || texts.some((text) => shown.text.includes(text));
    if ((shown.state !== "loading" && hasText) || performance.now() > deadline) return shown;
    await page.waitForTimeout(POLL_EVERY_MS);
  }
}

/** @type {(url: string, pages: Wanted[]) => Promise<void>} */
async function main(url, pages) {
  const browser = await launch();
  try {
    const page = await browser.newPage();
    await page.goto(`${url}/console/#${pages.at(-1).name}`, { timeout: 4 * TIMEOUT_MS });
    const linked = await page.locator("header nav a").evaluateAll((links) => links.map(({ hash }) => hash.slice(1)));
    const missing = linked.filter((link) => !pages.some(({ name }) => name === link));
    assert.ok(linked.length > 0 && missing.length === 0, `add a row for the pages ${missing}`);
    const shown = [];
    for (const wanted of pages) shown.push(await look(page, wanted));
    console.log(JSON.stringify(shown));
  } finally {
    await browser.close();
  }
}

main(process.argv[2], JSON.parse(process.argv[3]));
