// The dialogs that change users and roles. Each resolves when it closes.

import { keyField } from "../keys/key-field.js";
import { formatCount, plural } from "../lib/format.js";
import { readRoleGrants, readUserRoles } from "../lib/permissions.js";
import { call, currentUser, write } from "../lib/rpc.js";
import { formDialog } from "../ui/dialog.js";
import { element, field } from "../ui/dom.js";
import { describeGrant, displayName, grantedRange, SCOPES, TYPES } from "./grants.js";

const LISTED_ITEMS_MAX = 10;
/** Finding the users of a role takes one request per user. */
const CHECKED_USERS_MAX = 200;

/** @type {(method: string, request: object) => Promise<unknown>} */
const change = (method, request) => write(`etcdserverpb.Auth/${method}`, request);

/** @type {() => HTMLElement} */
const textInput = () =>
  element("input", { required: true, autocomplete: "off", autocapitalize: "none", spellcheck: "false" });

/** @type {(options: [string, string][], onchange?: () => void) => HTMLElement} */
const select = (options, onchange) =>
  element(
    "select",
    { onchange },
    options.map(([value, label]) => element("option", { value }, label)),
  );

/** @type {(name: string) => HTMLElement} */
const named = (name) => element("b", {}, element("bdi", {}, name));

/**
 * Lists what a change removes, under a heading that counts it.
 * @type {(heading: string, items: string[]) => unknown[]}
 */
const losses = (heading, items) => [
  element("p", {}, heading, items.length > 0 ? ":" : "."),
  items.length > 0 &&
    element(
      "ul",
      { class: "sample" },
      items.slice(0, LISTED_ITEMS_MAX).map((item) => element("li", {}, element("bdi", {}, item))),
      items.length > LISTED_ITEMS_MAX &&
        element("li", { class: "muted" }, `and ${formatCount(items.length - LISTED_ITEMS_MAX)} more`),
    ),
];

/** @type {(role: string) => Promise<unknown[]>} */
async function rolePermissions(role) {
  if (role === "root") return [element("p", {}, "The role gives full access.")];
  const grants = await readRoleGrants(role);
  return losses(`The role has ${plural(grants.length, "permission")}`, grants.map(describeGrant));
}

/**
 * @type {(title: string, action: string, text: unknown[], method: string, request: object, details?: unknown[])
 *   => Promise<boolean>}
 */
const confirmChange = (title, action, text, method, request, details) =>
  formDialog({
    title,
    content: [element("p", {}, text), details],
    action,
    isDangerous: true,
    submit: () => change(method, request),
  });

/** @type {() => {node: HTMLElement, read: () => string}} */
function passwordFields() {
  const [first, second] = [0, 1].map(() =>
    element("input", { type: "password", required: true, autocomplete: "new-password" }),
  );
  return {
    node: element("fieldset", { class: "stack" }, field("Password", first), field("Repeat password", second)),
    read() {
      if (first.value !== second.value) throw new Error("The passwords do not match.");
      return first.value;
    },
  };
}

export function addUser() {
  const [name, password] = [textInput(), passwordFields()];
  const noPassword = element("input", {
    type: "checkbox",
    onchange: () => (password.node.disabled = noPassword.checked),
  });
  return formDialog({
    title: "Add user",
    content: [
      field("User name", name),
      password.node,
      element("label", { class: "check" }, noPassword, "Client certificate only"),
    ],
    action: "Add",
    submit: () =>
      change("UserAdd", {
        name: name.value,
        ...(noPassword.checked ? { options: { no_password: true } } : { password: password.read() }),
      }),
  });
}

/** @param {string} name */
export function changePassword(name) {
  const password = passwordFields();
  return formDialog({
    title: "Change password",
    content: [element("p", {}, "Clients of ", named(name), " must log in again with the new password."), password.node],
    action: "Change",
    submit: () => change("UserChangePassword", { name, password: password.read() }),
  });
}

/** @param {string} name */
export async function deleteUser(name) {
  const roles = await readUserRoles(name);
  const text = [
    "Clients of ",
    named(name),
    " lose access immediately",
    name === currentUser() && ", and so do you",
    ".",
  ];
  return confirmChange("Delete user?", "Delete", text, "UserDelete", { name }, [
    losses(`The user has ${plural(roles.length, "role")}`, roles.map(displayName)),
    element("p", { class: "muted" }, "No keys are deleted. The user and its password cannot be restored from history."),
  ]);
}

/** @param {string} user @param {string[]} roles */
export function grantRole(user, roles) {
  const role = select([["", "Select a role"], ...roles.map((name) => [name, name])]);
  role.required = true;
  return formDialog({
    title: "Grant role",
    content: [element("p", {}, "User: ", named(user)), field("Role", role)],
    action: "Grant",
    submit: () => change("UserGrantRole", { user, role: role.value }),
  });
}

/** @param {string} name @param {string} role */
export const revokeRole = async (name, role) =>
  confirmChange(
    "Revoke role?",
    "Revoke",
    ["The user ", named(name), " loses the role ", named(role), "."],
    "UserRevokeRole",
    { name, role },
    await rolePermissions(role),
  );

export function addRole() {
  const name = textInput();
  return formDialog({
    title: "Add role",
    content: field("Role name", name),
    action: "Add",
    submit: () => change("RoleAdd", { name: name.value }),
  });
}

/** @param {string} role */
export async function deleteRole(role) {
  const { users = [] } = await call("etcdserverpb.Auth/UserList");
  const checked = users.slice(0, CHECKED_USERS_MAX);
  const roles = await Promise.all(checked.map((user) => readUserRoles(user)));
  const holders = checked.filter((_, at) => roles[at].includes(role));
  const scope =
    checked.length < users.length ? ` among the first ${checked.length} of ${formatCount(users.length)}` : "";
  const text = ["All users with the role ", named(role), " lose its permissions."];
  return confirmChange("Delete role?", "Delete", text, "RoleDelete", { role }, [
    losses(`It is granted to ${plural(holders.length, "user")}${scope}`, holders.map(displayName)),
    await rolePermissions(role),
  ]);
}

/** @param {string} name */
export function grantPermission(name) {
  const [key, end] = [textInput(), textInput()];
  const fields = [keyField("Key or prefix", key), keyField("End of range (exclusive)", end)];
  const showFields = () => {
    fields[0].hidden = key.disabled = scope.value === "all";
    fields[1].hidden = end.disabled = scope.value !== "range";
  };
  const [type, scope] = [select(Object.entries(TYPES)), select(Object.entries(SCOPES), showFields)];
  showFields();
  return formDialog({
    title: "Grant permission",
    content: [element("p", {}, "Role: ", named(name)), field("Access", type), field("Applies to", scope), fields],
    action: "Grant",
    async submit() {
      const perm = { permType: type.value, ...grantedRange(scope.value, key.value, end.value) };
      // A grant replaces the role's permission on the same range, so it can take access away.
      const old = (await readRoleGrants(name)).find(
        (grant) => grant.key === perm.key && grant.range_end === perm.range_end,
      );
      const isLoss = old && perm.permType !== "READWRITE" && perm.permType !== (old.permType ?? "READ");
      if (isLoss && !(await confirmReplacement(old, perm))) throw new Error("The permission was not changed.");
      await change("RoleGrantPermission", { name, perm });
    },
  });
}

/** @type {(old: object, wanted: object) => Promise<boolean>} */
const confirmReplacement = (old, wanted) =>
  formDialog({
    title: "Replace permission?",
    content: element("p", {}, named(describeGrant(wanted)), " replaces ", named(describeGrant(old))),
    action: "Replace",
    isDangerous: true,
  });

/** @param {string} role @param {{permType?: string, key?: string, range_end?: string}} grant */
export function revokePermission(role, grant) {
  const text = ["The role ", named(role), " loses this permission: ", named(describeGrant(grant))];
  return confirmChange("Revoke permission?", "Revoke", text, "RoleRevokePermission", {
    role,
    key: grant.key,
    range_end: grant.range_end,
  });
}
