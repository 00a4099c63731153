"use strict";
// Logins, restricted users, and the management of users and roles.

const assert = require("node:assert/strict");
const { randomBytes } = require("node:crypto");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { base64, freeUrls, PASSWORD, prefixRange, until } = require("../member.js");

exports.overviewAcceptsALoginWithoutAQuorum = async ({ tab, start }) => {
  const member = await start("--strict-reconfig-check=false");
  await member.enableAuth();
  // The second voter never starts.
  await member.call("cluster/member/add", { peerURLs: await freeUrls(1) });
  await until("the loss of the leader", async () => !(await member.call("maintenance/status")).leader);
  await tab.open(member, "#overview");
  await tab.logIn("root");
  await tab.see("No quorum");
  await tab.link("Keys").click();
  await tab.see("This page cannot be loaded");
};

exports.restrictedUserBrowsesOnlyTheirKeys = async ({ tab, page, start }) => {
  const member = await start();
  const keys = ["/org/team/a", "/org/team/b", "/org/other/a", "/org/drop/a", "/org/notes/a", "/org/notes/b", "secret"];
  await member.putAll(keys.map((key) => [key, `value of ${key}`]));
  await member.addUser("ann", [
    { permType: "READWRITE", ...prefixRange("/org/team/") },
    { permType: "READ", key: base64("/org/notes/a") },
    { permType: "WRITE", ...prefixRange("/org/drop/") },
  ]);
  await member.enableAuth();
  await tab.open(member, "#keys/");
  await page.getByLabel("User name").fill("ann");
  await page.getByLabel("Password").fill("wrong");
  await page.keyboard.press("Enter");
  await tab.see("Authentication failed");
  await tab.logIn("ann");

  await tab.seeList(["/org/"]);
  await tab.see("3 keys that you can read");
  assert.equal(JSON.parse(await tab.download("Export")).kvs.length, 3);
  await tab.see("Keys that you cannot read are not included");
  await page.getByRole("searchbox").fill("/a");
  await tab.press("Search");
  await tab.seeList(["/org/notes/a", "/org/team/a"]);
  await tab.link("/org/notes/a").click();
  await tab.see("Read-only");
  await tab.see("among the keys that you can read");
  await tab.open(member, "#keys//org/notes/");
  await tab.seeList(["a"]);
  await tab.link("a").click();
  await tab.see("Read-only");
  assert.equal(await page.getByRole("button", { name: /Edit|Delete|Import/ }).count(), 0);
  await tab.link("/org/").click();
  await tab.seeList(["notes/", "team/"]);
  await tab.link("team/").click();
  await tab.link("b").click();
  await tab.append("!");
  await tab.save();
  await member.expect("/org/team/b", "value of /org/team/b!");
  await tab.see("Updated by ann");

  await member.call("auth/user/revoke", { name: "ann", role: "ann" });
  await tab.see("no permission to read this key");
  await tab.see("no permission to read this folder");
  await tab.link("Requests").click();
  await tab.see("require the root role");
  await tab.link("Users").click();
  await tab.see("Managing users requires the root role");
  assert.deepEqual(await page.getByRole("rowheader").allTextContents(), ["ann"]);
};

exports.expiredTokenAsksForALoginAndKeepsTheDraft = async ({ tab, page, start, defer }) => {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "console-"));
  defer(() => fs.rmSync(directory, { recursive: true }));
  fs.writeFileSync(path.join(directory, "key"), randomBytes(64));
  // Unlike a simple token, a JWT is not extended by use, so the test can poll for its expiry.
  const member = await start(`--auth-token=jwt,sign-method=HS256,priv-key=${directory}/key,ttl=6s`);
  await member.put("k", "old");
  await tab.open(member, "#keys/k");
  await tab.append(" draft");
  await member.enableAuth();
  await tab.press("Log in", page.getByRole("alert"));
  await tab.logIn("root");

  // This token is newer than the page's, so it expires later.
  await member.logIn();
  await until("the token has expired", () =>
    member.entry("k").then(
      () => false,
      ({ message }) => /invalid auth token/.test(message),
    ),
  );
  await tab.press("Save");
  await tab.see("Your session has expired", tab.dialog);
  await tab.confirm("Cancel");
  assert.equal(await tab.value.innerText(), "old draft");
  await tab.press("Save");
  await tab.logIn("root");
  await tab.see("Saved in revision");
  await member.logIn();
  await member.expect("k", "old draft");
};

exports.tokenIsNotStoredAndLogoutClearsThePage = async ({ tab, page, start }) => {
  const member = await start();
  await member.put("k", "confidential");
  await member.enableAuth();
  await tab.open(member, "#keys/k");
  await tab.logIn("root");
  await tab.see("confidential");
  const stored = await page.evaluate(() => [
    document.cookie,
    localStorage.length,
    sessionStorage.length,
    location.href,
  ]);
  assert.deepEqual(stored, ["", 0, 0, `${member.url}/console/#keys/k`]);
  await page.reload();
  await tab.logIn("root");
  await tab.see("confidential");
  await tab.press("Log out");
  await tab.see("This cluster requires authentication");
  assert.equal(await page.getByText("confidential").count(), 0);
};

/** Starts a member with a secret key, the user admin with the root role, and the user ann who may read `public/`. */
async function startWithUsers(start) {
  const member = await start();
  await member.putAll(["secret/plan", "public/plan"].map((key) => [key, `value of ${key}`]));
  for (const name of ["admin", "ann"]) await member.addUser(name, [{ permType: "READ", ...prefixRange("public/") }]);
  await member.enableAuth();
  await member.call("auth/user/grant", { user: "admin", role: "root" });
  return member;
}

exports.lostRoleRemovesItsKeysFromThePage = async ({ tab, start }) => {
  const member = await startWithUsers(start);
  await tab.open(member, "#keys/");
  await tab.logIn("admin");
  await tab.search("plan");
  await tab.seeList(["public/plan", "secret/plan"]);
  await tab.press("Import");
  await tab.chooseImport(JSON.stringify({ kvs: [{ key: base64("secret/plan"), value: base64("other") }] }));
  await tab.see("secret/plan", tab.dialog);
  await member.call("auth/user/revoke", { name: "admin", role: "root" });
  await tab.see("The dialog was closed");
  await tab.seeList(["public/plan"]);
  await tab.lacks("secret");

  await member.call("auth/user/grant", { user: "admin", role: "root" });
  await tab.link("secret/plan").click();
  await tab.append(" draft");
  await member.call("auth/user/revoke", { name: "admin", role: "root" });
  await tab.see("no permission to read this key");
  await tab.lacks(/value of|Revision \d/);
};

exports.nextUserGetsNothingOfThePreviousOne = async ({ tab, page, start }) => {
  const member = await startWithUsers(start);
  await member.call("auth/role/grant", { name: "ann", perm: { permType: "WRITE", ...prefixRange("secret/") } });
  await tab.open(member, "#keys/");
  await tab.logIn("admin");
  await tab.search("plan");
  await tab.link("secret/plan").click();
  await tab.append(" draft");
  await member.call("auth/user/changepw", { name: "admin", password: "changed" });
  await tab.press("Save");
  await tab.see("Your password has been changed. Log in again", tab.dialog);
  const writes = [];
  page.on("request", (request) => request.postData()?.includes("request_put") && writes.push(request));
  await tab.logIn("ann");
  await tab.seeList(["public/"]);
  await tab.lacks(/secret|draft/);
  assert.equal(new URL(page.url()).hash, "#keys");
  assert.equal(await page.getByRole("searchbox").inputValue(), "");
  assert.equal(writes.length, 0);

  await tab.search("plan");
  await tab.seeList(["public/plan"]);
  await member.call("auth/user/delete", { name: "ann" });
  await tab.see("Log in again", tab.dialog);
  await tab.lacks("public");
};

exports.backShowsNoKeyOfThePreviousUser = async ({ tab, page, start }) => {
  const member = await startWithUsers(start);
  const expectAfter = async (move, fragment) => {
    await move();
    await until(`the fragment is ${fragment}`, () => page.evaluate((hash) => location.hash === hash, fragment));
  };
  await tab.open(member, "#keys/secret/first");
  await tab.logIn("admin");
  for (const name of ["second", "third", "plan"]) {
    await tab.open(member, `#keys/secret/${name}`);
    await page.getByRole("heading", { name }).waitFor();
    // A link to the current fragment replaces the entry in the browser's history.
    await page.evaluate(() => location.assign(location.href));
  }
  await tab.link("Leases").click();
  await expectAfter(() => page.goBack(), "#keys/secret/plan");
  await tab.see("value of secret/plan");
  await tab.press("Log out");
  await tab.logIn("ann");
  await expectAfter(() => page.goBack(), "#keys");
  await tab.seeList(["public/"]);
  await tab.lacks("secret");

  // A reload forgets the users, but not the browser's history.
  await page.reload();
  await tab.logIn("ann");
  await expectAfter(() => page.goBack(), "#keys");
  await tab.lacks("secret");

  await tab.open(member, "#keys/public/plan");
  await tab.see("value of public/plan");
  await expectAfter(() => page.reload().then(() => tab.logIn("admin")), "#keys");
};

exports.usersAndRolesAreManaged = async ({ tab, page, start }) => {
  const member = await start();
  await member.enableAuth();
  await tab.open(member, "#access");
  await tab.logIn("root");
  const row = (name) => page.getByRole("row").filter({ has: page.getByRole("rowheader", { name, exact: true }) });
  const fill = (label, text) => tab.dialog.getByLabel(label, { exact: true }).fill(text);
  const permissions = async () => (await member.call("auth/role/get", { role: "shop" })).perm;

  await tab.press("Add role");
  await fill("Role name", "shop");
  await tab.confirm("Add");
  await tab.press("Grant permission", row("shop"));
  await tab.dialog.getByLabel("Access").selectOption("Read and write");
  await fill("Key or prefix", "orders/");
  await tab.confirm("Grant");
  await tab.press("Grant permission", row("shop"));
  await tab.dialog.getByLabel("Applies to").selectOption("All keys");
  await tab.confirm("Grant");
  await tab.press("Revoke Read: all keys");
  await tab.confirm("Revoke");
  await tab.see("Read and write: prefix orders/");
  assert.deepEqual(await permissions(), [{ permType: "READWRITE", ...prefixRange("orders/") }]);

  await tab.press("Add user");
  await fill("User name", "ann");
  await fill("Password", PASSWORD);
  await fill("Repeat password", "typo");
  await tab.press("Add", tab.dialog);
  await tab.see("do not match");
  await fill("Repeat password", PASSWORD);
  await tab.confirm("Add");
  await member.call("auth/authenticate", { name: "ann", password: PASSWORD });
  await tab.press("Grant role", row("ann"));
  await tab.dialog.getByRole("combobox").selectOption("shop");
  await tab.confirm("Grant");
  assert.deepEqual((await member.call("auth/user/get", { name: "ann" })).roles, ["shop"]);
  await tab.press("Change password", row("ann"));
  await fill("Password", "changed");
  await fill("Repeat password", "changed");
  await tab.confirm("Change");
  await member.call("auth/authenticate", { name: "ann", password: "changed" });
  await tab.press("Revoke role shop");
  await tab.confirm("Revoke");
  assert.equal((await member.call("auth/user/get", { name: "ann" })).roles, undefined);

  for (const name of ["ann", "shop"]) {
    await tab.press("Delete", row(name));
    await tab.confirm("Delete");
    await row(name).waitFor({ state: "detached" });
  }
  assert.deepEqual((await member.call("auth/user/list")).users, ["root"]);
  assert.deepEqual((await member.call("auth/role/list")).roles, ["root"]);
  await member.addUser("added-elsewhere");
  await tab.see("added-elsewhere");
};

exports.accessChangesShowTheirLossesAndExplainRefusals = async ({ tab, page, start }) => {
  const member = await start();
  await member.addUser("ann", [{ permType: "READWRITE", ...prefixRange("orders/") }]);
  await member.addUser("bob");
  await member.call("auth/user/grant", { user: "bob", role: "ann" });
  await member.enableAuth();
  await tab.open(member, "#access");
  await tab.logIn("root");
  const row = (table, name) =>
    page
      .getByRole("group", { name: table, exact: true })
      .getByRole("row")
      .filter({ has: page.getByRole("rowheader", { name, exact: true }) });
  for (const [table, name, action, texts] of [
    ["Users", "bob", "Delete", ["The user has 2 roles", "ann"]],
    ["Users", "bob", "Revoke role ann", ["1 permission", "prefix orders/"]],
    ["Roles", "ann", "Delete", ["granted to 2 users", "bob", "1 permission", "prefix orders/"]],
  ]) {
    await tab.press(action, row(table, name));
    for (const text of texts) await tab.see(text, tab.dialog);
    await tab.confirm("Cancel");
  }

  await tab.press("Grant permission", row("Roles", "ann"));
  await tab.dialog.getByLabel("Key or prefix").fill("orders/");
  await tab.press("Grant", tab.dialog);
  await tab.see("Read: prefix orders/ replaces Read and write: prefix orders/");
  await tab.confirm("Cancel");
  await tab.see("was not changed");
  await tab.confirm("Cancel");
  assert.equal((await member.call("auth/role/get", { role: "ann" })).perm[0].permType, "READWRITE");

  await tab.press("Delete", row("Users", "root"));
  await tab.press("Delete", tab.dialog);
  await tab.see("the user root and the role root cannot be deleted");
  await tab.confirm("Cancel");
  await tab.press("Change password", row("Users", "ann"));
  for (const label of ["Password", "Repeat password"])
    await tab.dialog.getByLabel(label, { exact: true }).fill("x".repeat(73));
  await tab.press("Change", tab.dialog);
  await tab.see("The password is too long");
};
