// Converts between a role's permissions and the terms in which people state them.

import { encodeUtf8, fromBase64, parseEscaped, toBase64 } from "../lib/bytes.js";
import { END, fromMessage, prefixRange, toRequest } from "../lib/ranges.js";
import { abbreviatedKey } from "../ui/dom.js";

export const TYPES = { READ: "Read", WRITE: "Write", READWRITE: "Read and write" };
export const SCOPES = { prefix: "Keys with a prefix", key: "One key", range: "A range of keys", all: "All keys" };

/**
 * Returns the name of a user or role with its invisible characters escaped.
 * @type {(name: string) => string}
 */
export const displayName = (name) => abbreviatedKey(encodeUtf8(name));

/** @type {(grant: {permType?: string, key?: string, range_end?: string}) => string} */
export function describeGrant(grant) {
  const { from, to } = fromMessage(grant);
  const start = abbreviatedKey(from);
  let scope;
  if (!fromBase64(grant.range_end)) scope = `key ${start}`;
  else if (to === END) scope = from === "\0" ? "all keys" : `keys from ${start}`;
  else scope = to === prefixRange(from).to ? `prefix ${start}` : `range [${start}, ${abbreviatedKey(to)})`;
  return `${TYPES[grant.permType ?? "READ"]}: ${scope}`;
}

/**
 * Returns the `key` and `range_end` of a permission. `keyText` and `endText` may contain escapes.
 * @type {(scope: keyof SCOPES, keyText: string, endText: string) => {key: string, range_end?: string}}
 */
export function grantedRange(scope, keyText, endText) {
  if (scope === "all") return toRequest(prefixRange(""));
  const key = parseEscaped(keyText);
  if (scope === "key") return { key: toBase64(key) };
  if (scope === "prefix") return toRequest(prefixRange(key));
  const to = parseEscaped(endText);
  if (to <= key) throw new Error("The end of the range must sort after its first key.");
  return toRequest({ from: key, to });
}
