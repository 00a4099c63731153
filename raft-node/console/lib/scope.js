// Finds the keys that the page can use: those that the user's roles allow, and that have not moved to another cluster.
//
// A moved prefix is cut out of the permissions, so a view never requests it and needs no case for it. The view only
// says what it has left out.

import { fromBase64 } from "./bytes.js";
import { readAuthStatus, readPermissions } from "./permissions.js";
import { clip, covers, prefixRange, subtract } from "./ranges.js";
import { call } from "./rpc.js";

/** @typedef {import("./ranges.js").KeyRange} KeyRange */
/** @typedef {import("./rpc.js").CallOptions} CallOptions */

/**
 * @typedef {object} Move
 * @property {import("./bytes.js").Bytes} prefix
 * @property {string} destination The other cluster's endpoints.
 * @property {"moved" | "closed" | "arriving"} state
 * @property {boolean} hasCopy Whether this cluster still stores keys with the prefix.
 */

/**
 * A prefix that has moved into this cluster. Its history begins after `revision`.
 * @typedef {{prefix: import("./bytes.js").Bytes, revision: string}} Arrival
 */

/**
 * @typedef {object} Scope
 * @property {string} revision The revision of the key-value store. A move does not change it.
 * @property {KeyRange[]} permitted The keys that the user's roles allow to read, including moved ones.
 * @property {KeyRange[]} read
 * @property {KeyRange[]} write
 * @property {Move[]} moves
 * @property {Arrival[]} arrivals
 */

/**
 * The part of a key range that the page can read.
 * @typedef {object} Part
 * @property {KeyRange[]} ranges
 * @property {boolean} isDenied Whether the user may read none of the range.
 * @property {boolean} isPartial Whether the user may not read all of the range.
 * @property {Move[]} moves The moves that took keys of the range.
 * @property {Arrival[]} arrivals
 */

/** @type {(options: CallOptions) => Promise<Scope>} */
export async function readScope(options) {
  // The member lists the moves from its own state, which is current only after this read.
  const status = await readAuthStatus(options);
  const permissions = readPermissions(status, options);
  const [{ read, write }, { moves, arrivals }] = await Promise.all([permissions, readMoves(options)]);
  const holes = moves.map(({ prefix }) => prefixRange(prefix));
  return {
    revision: status.revision,
    permitted: read,
    read: subtract(read, holes),
    write: subtract(write, holes),
    moves,
    arrivals,
  };
}

/**
 * Returns the moved and arrived prefixes of which the user may read a part.
 * @type {(options: CallOptions) => Promise<{moves: Move[], arrivals: Arrival[]}>}
 */
export async function readMoves(options) {
  const { moved = [], arrived = [] } = await call("dipper.follow.Following/ListMoved", {}, options);
  const moves = moved.map(({ prefix, destination, is_arriving, is_closed, has_copy = false }) => ({
    prefix: fromBase64(prefix),
    destination,
    state: is_arriving ? "arriving" : is_closed ? "closed" : "moved",
    hasCopy: has_copy,
  }));
  return { moves, arrivals: arrived.map(({ prefix, revision }) => ({ prefix: fromBase64(prefix), revision })) };
}

/** @type {(scope: Scope, range: KeyRange) => Part} */
export function partOf({ permitted, read, moves, arrivals }, range) {
  const overlaps = ({ prefix }) => clip([prefixRange(prefix)], range).length > 0;
  return {
    ranges: clip(read, range),
    isDenied: clip(permitted, range).length === 0,
    isPartial: !covers(permitted, range),
    moves: moves.filter(overlaps),
    arrivals: arrivals.filter(overlaps),
  };
}

/**
 * Compares scopes, parts or ranges.
 * @type {(a: unknown, b: unknown) => boolean}
 */
export const isSame = (a, b) => JSON.stringify(a) === JSON.stringify(b);
