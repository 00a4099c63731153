// The Users page: users with their roles, and roles with their permissions. Without the root role, a user sees only
// their own. A standby has its source's, so the page offers no changes there.

import * as dialogs from "../access/dialogs.js";
import { describeGrant, displayName } from "../access/grants.js";
import { CONDITIONS, currentCondition } from "../lib/condition.js";
import { readAuthStatus, readPermissions, readRoleGrants, readUserRoles } from "../lib/permissions.js";
import { call, currentUser } from "../lib/rpc.js";
import { button, element, guarded, notice, patch, table } from "../ui/dom.js";
import { keepFresh } from "../ui/live.js";
import { Pager } from "../ui/pager.js";

/** @typedef {(label: string, open: () => Promise<unknown>, attributes?: object) => HTMLElement | false} ActionButton */

const ROWS_PER_PAGE = 25;

/** @type {import("../main.js").View} */
export function accessView(root, signal) {
  const [errors, body] = [element("div"), element("div", { class: "stack" })];
  root.append(
    element(
      "div",
      { class: "stack" },
      element("div", { class: "page-head" }, element("h1", {}, "Users and roles")),
      errors,
      body,
    ),
  );
  let loadedVersion;
  const reload = () => {
    loadedVersion = undefined;
    refreshNow();
  };
  const [userPager, rolePager] = [new Pager(ROWS_PER_PAGE, reload), new Pager(ROWS_PER_PAGE, reload)];

  const refreshNow = keepFresh(signal, async (options) => {
    const status = await readAuthStatus(options);
    const isStandby = currentCondition() === CONDITIONS.STANDBY;
    const version = `${status.version}/${isStandby}`;
    if (version === loadedVersion) return;
    const { isAdmin } = await readPermissions(status, options);
    const list = async (method, name) => (await call(`etcdserverpb.Auth/${method}`, {}, options))[name] ?? [];
    const [userNames, roleNames] = isAdmin
      ? await Promise.all([list("UserList", "users"), list("RoleList", "roles")])
      : [[currentUser()], await readUserRoles(currentUser(), options)];
    const [users, roles] = await Promise.all([
      Promise.all(
        userPager.slice(userNames).map(async (name) => ({ name, roles: await readUserRoles(name, options) })),
      ),
      Promise.all(
        rolePager.slice(roleNames).map(async (name) => ({ name, grants: await readRoleGrants(name, options) })),
      ),
    ]);
    options.signal.throwIfAborted();
    const mayChange = isAdmin && !isStandby;
    /** @type {ActionButton} */
    const action = (label, open, attributes) => {
      const onclick = guarded(errors, () => open().then(reload));
      return mayChange && button(label, onclick, attributes);
    };
    patch(
      body,
      isStandby && notice("info", "A standby copies its users and roles from its source. Change them there."),
      !status.isEnabled &&
        notice(
          "warn",
          "Authentication is disabled, so every client has full access. ",
          "To enforce these permissions, add the user root and run ",
          element("code", {}, "dipperctl auth enable"),
          isStandby ? " in the source." : ".",
        ),
      !isAdmin && notice("info", "These are your own roles and permissions. Managing users requires the root role."),
      section(
        "Users",
        action("Add user", dialogs.addUser, { class: "primary" }),
        userPager,
        ["User", "Roles", mayChange && ">Actions"],
        users.map((user) => userRow(user, roleNames, action)),
      ),
      section(
        "Roles",
        action("Add role", dialogs.addRole, { class: "primary" }),
        rolePager,
        ["Role", "Permissions", mayChange && ">Actions"],
        roles.map((role) => roleRow(role, action)),
      ),
    );
    loadedVersion = version;
  });
}

/** @type {(title: string, add: unknown, pager: Pager, headings: unknown[], rows: HTMLElement[]) => HTMLElement} */
const section = (title, add, pager, headings, rows) =>
  element(
    "section",
    { class: "card flush records" },
    element("div", { class: "toolbar pad" }, element("h2", {}, title), add),
    rows.length > 0
      ? table(title, headings.filter(Boolean), rows)
      : element("p", { class: "muted pad" }, `No ${title.toLowerCase()}.`),
    pager.buttons(title.toLowerCase()),
  );

/** @type {(name: string, chips: HTMLElement[], actions: unknown[]) => HTMLElement} */
const row = (name, chips, actions) =>
  element(
    "tr",
    { "data-id": name },
    element("th", { scope: "row" }, element("bdi", {}, displayName(name))),
    element(
      "td",
      { class: "wrap" },
      element("div", { class: "row" }, chips.length > 0 ? chips : element("span", { class: "muted" }, "None")),
    ),
    actions.some(Boolean) && element("td", { class: "row-actions" }, actions),
  );

/** @type {(text: string, remove?: HTMLElement | false) => HTMLElement} */
const chip = (text, remove) => element("span", { class: "chip", "data-id": text }, element("bdi", {}, text), remove);

/** @type {(user: {name: string, roles: string[]}, allRoles: string[], action: ActionButton) => HTMLElement} */
function userRow({ name, roles }, allRoles, action) {
  const grantable = [...new Set([...allRoles, "root"])].filter((role) => !roles.includes(role));
  const revoke = (role) =>
    action("×", () => dialogs.revokeRole(name, role), { "aria-label": `Revoke role ${displayName(role)}` });
  return row(
    name,
    roles.map((role) => chip(displayName(role), revoke(role))),
    [
      grantable.length > 0 && action("Grant role", () => dialogs.grantRole(name, grantable), { "data-id": "grant" }),
      action("Change password", () => dialogs.changePassword(name)),
      action("Delete", () => dialogs.deleteUser(name), { class: "danger" }),
    ],
  );
}

/** @type {(role: {name: string, grants: any[]}, action: ActionButton) => HTMLElement} */
function roleRow({ name, grants }, action) {
  const revoke = (grant) =>
    action("×", () => dialogs.revokePermission(name, grant), { "aria-label": `Revoke ${describeGrant(grant)}` });
  const chips =
    name === "root" ? [chip("Full access")] : grants.map((grant) => chip(describeGrant(grant), revoke(grant)));
  return row(name, chips, [
    name !== "root" && action("Grant permission", () => dialogs.grantPermission(name)),
    action("Delete", () => dialogs.deleteRole(name), { class: "danger" }),
  ]);
}
