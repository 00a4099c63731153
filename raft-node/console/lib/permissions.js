// Reads the current user's permissions, so that views request and offer only what the member will allow.

import { currentCondition } from "./condition.js";
import { covers, fromMessage, merge, prefixRange } from "./ranges.js";
import { call, currentUser } from "./rpc.js";

/** @typedef {import("./ranges.js").KeyRange} KeyRange */
/** @typedef {import("./rpc.js").CallOptions} CallOptions */

/**
 * @typedef {object} Permissions
 * @property {boolean} isAdmin Whether the user has the root role, or authentication is disabled.
 * @property {KeyRange[]} read Sorted and merged.
 * @property {KeyRange[]} write Sorted and merged.
 */

/**
 * @typedef {object} AuthStatus
 * @property {boolean} isEnabled
 * @property {string} revision The revision of the key-value store.
 * @property {string} version Changes whenever the user's permissions may have changed.
 */

/** @type {Permissions} */
const UNRESTRICTED = { isAdmin: true, read: [prefixRange("")], write: [prefixRange("")] };

/** Dispatches "loss" when the page may read less than before. */
export const permissionEvents = new EventTarget();

/** @type {{version: string, permissions?: Permissions}} */
let cached = { version: "" };

/**
 * Reads the authentication status, and fails unless the member has current data. Every refresh of stored data therefore
 * begins with this.
 * @type {(options: CallOptions) => Promise<AuthStatus>}
 */
export async function readAuthStatus(options) {
  // The read is linearizable, so it fails on a member that lacks a quorum or has fallen behind.
  const { header, enabled = false, authRevision } = await call("etcdserverpb.Auth/AuthStatus", {}, options);
  const condition = currentCondition();
  if (condition?.hasNoData) throw new Error(condition.text);
  return { isEnabled: enabled, revision: header.revision, version: `${enabled}/${authRevision}/${currentUser()}` };
}

/** @type {(status: AuthStatus, options: CallOptions) => Promise<Permissions>} */
export async function readPermissions({ isEnabled, version }, options) {
  if (cached.version === version) return cached.permissions;
  const roles = isEnabled ? await readUserRoles(currentUser(), options) : ["root"];
  let permissions = UNRESTRICTED;
  if (!roles.includes("root")) {
    const grants = (await Promise.all(roles.map((role) => readRoleGrants(role, options)))).flat();
    const except = (type) => merge(grants.filter(({ permType = "READ" }) => permType !== type).map(fromMessage));
    permissions = { isAdmin: false, read: except("WRITE"), write: except("READ") };
  }
  const before = cached.permissions;
  if ((before?.isAdmin && !permissions.isAdmin) || before?.read.some((range) => !covers(permissions.read, range))) {
    permissionEvents.dispatchEvent(new Event("loss"));
  }
  cached = { version, permissions };
  return permissions;
}

/** @type {(name: string, options: CallOptions) => Promise<string[]>} */
export const readUserRoles = async (name, options) =>
  (await call("etcdserverpb.Auth/UserGet", { name }, options)).roles ?? [];

/** @type {(role: string, options: CallOptions) => Promise<{permType?: string, key?: string, range_end?: string}[]>} */
export async function readRoleGrants(role, options) {
  try {
    return (await call("etcdserverpb.Auth/RoleGet", { role }, options)).perm ?? [];
  } catch (error) {
    // The role was deleted after it was listed. The root role can also be granted without ever being created.
    if (/role name not found/.test(error.message)) return [];
    throw error;
  }
}
