"use strict";
// Starts Chromium, and operates the console by roles and labels, as a user does.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { chromium } = require("playwright-core");
const { PASSWORD, TIMEOUT_MS, until } = require("./member.js");

/** A host name that resolves to loopback, as in a DNS rebinding. */
const FOREIGN_HOST = "foreign.test";
const PHONE = { width: 360, height: 740 };

function launch() {
  return chromium.launch({
    executablePath: execFileSync("sh", ["-c", "command -v chromium || command -v google-chrome"]).toString().trim(),
    // Chromium needs a UTF-8 locale for non-ASCII file names.
    env: { ...process.env, LC_ALL: "C.UTF-8" },
    args: [
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-sync",
      "--disable-quic",
      "--no-first-run",
      // No other name resolves, so the browser cannot leave this machine.
      `--host-resolver-rules=MAP ${FOREIGN_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1`,
    ],
  });
}

/** A browser tab with the console. */
class Tab {
  /** Script errors, policy violations, and requests to other origins. */
  problems = [];
  /** The member whose console is open. Requests to any other origin are problems. */
  origin = "";

  /** @param {import("playwright-core").Page} page */
  constructor(page) {
    this.page = page;
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => this.problems.push(String(error.stack)));
    page.on("console", (message) => {
      if (this.origin && /Content.Security.Policy|Trusted|CodeMirror/.test(message.text()))
        this.problems.push(message.text());
    });
    page.on("request", (request) => {
      // The previous member's page keeps polling until the next one has replaced it.
      const allowed = [this.origin, new URL(page.url()).origin];
      if (this.origin && !allowed.includes(new URL(request.url()).origin))
        this.problems.push(`requested ${request.url()}`);
    });
  }

  /** Opens a member's console. If it is open already, only the fragment changes. */
  async open(member, fragment = "") {
    this.origin = member.url;
    await this.page.goto(`${member.url}/console/${fragment}`);
  }

  /** Returns the topmost dialog. */
  get dialog() {
    return this.page.getByRole("dialog").last();
  }

  /** Returns the editor that holds the key's value. */
  get value() {
    return this.page.getByRole("textbox", { name: "Value", exact: true });
  }

  button(name, within = this.page) {
    return within.getByRole("button", { name, exact: true });
  }

  link(name, within = this.page) {
    return within.getByRole("link", { name, exact: true });
  }

  press(name, within) {
    return this.button(name, within).click();
  }

  /** Presses a button of the dialog and waits until the dialog has closed. */
  async confirm(name) {
    const dialog = await this.dialog.elementHandle();
    await this.press(name, this.dialog);
    await dialog.waitForElementState("hidden");
  }

  /** Waits until `text` is visible. */
  see(text, within = this.page) {
    return within.getByText(text).filter({ visible: true }).first().waitFor();
  }

  /** Asserts that the document does not contain `text`, even hidden. */
  async lacks(text) {
    assert.deepEqual(await this.page.getByText(text).allTextContents(), []);
  }

  /** Waits until the header shows `state`, such as "Live". */
  seeState(state) {
    return this.page.getByRole("banner").getByText(state, { exact: true }).waitFor();
  }

  async search(text) {
    await this.page.getByRole("searchbox").fill(text);
    await this.press("Search");
  }

  /** Waits until the folder or the search results list exactly `names`. */
  seeList(names) {
    const links = this.page.getByRole("list", { name: /Keys and folders|Search results/ }).getByRole("link");
    return until(
      `the list is ${names}`,
      async () => JSON.stringify(await links.allTextContents()) === JSON.stringify(names),
    );
  }

  /** Opens the editor and types at the end of the value. */
  async append(text) {
    await this.press("Edit");
    await this.page.keyboard.press("Control+End");
    await this.page.keyboard.type(text);
  }

  async save() {
    await this.press("Save");
    await this.button("Edit").waitFor();
  }

  async logIn(user, password = PASSWORD) {
    const dialog = this.page.getByRole("dialog", { name: "Log in" });
    await dialog.getByLabel("User name").fill(user);
    await dialog.getByLabel("Password").fill(password);
    await this.confirm("Log in");
  }

  /** Passes the next write to `handle`. The page's background reads are transactions too, but compare nothing. */
  interceptWrite(handle) {
    let isUsed = false;
    return this.page.route("**/rpc/etcdserverpb.KV/Txn", (route) => {
      if (isUsed || !route.request().postDataJSON().compare) return route.fallback();
      isUsed = true;
      return handle(route);
    });
  }

  /** Chooses a file in the import dialog. */
  chooseImport(content) {
    const file = { name: "keys.json", mimeType: "application/json", buffer: Buffer.from(content) };
    return this.dialog.getByLabel("File", { exact: true }).setInputFiles(file);
  }

  /** Presses a button and returns the file that it downloads. */
  async download(name) {
    const [download] = await Promise.all([this.page.waitForEvent("download"), this.press(name)]);
    return Buffer.concat(await (await download.createReadStream()).toArray());
  }
}

module.exports = { FOREIGN_HOST, launch, PHONE, Tab };
