// Key ranges, and their form in etcd's requests.

import { fromBase64, toBase64 } from "./bytes.js";

/** @typedef {import("./bytes.js").Bytes} Bytes */

/**
 * The keys from `from` up to but excluding `to`.
 * @typedef {{from: Bytes, to: Bytes}} KeyRange
 */

/** The smallest key, since the empty key is invalid. */
const FIRST = "\0";
/** An upper bound that sorts after every byte string. */
export const END = "\u0100";

/** @type {(key: Bytes) => KeyRange} */
export const keyRange = (key) => ({ from: key, to: `${key}\0` });

/** @type {(prefix: Bytes) => KeyRange} */
export function prefixRange(prefix) {
  let last = prefix.length - 1;
  while (last >= 0 && prefix[last] === "\xff") last--;
  const to = last < 0 ? END : prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
  return { from: prefix || FIRST, to };
}

/**
 * Returns the parts of `ranges` that are within `bounds`.
 * @type {(ranges: KeyRange[], bounds: KeyRange) => KeyRange[]}
 */
export const clip = (ranges, bounds) =>
  ranges
    .map(({ from, to }) => ({ from: from > bounds.from ? from : bounds.from, to: to < bounds.to ? to : bounds.to }))
    .filter(({ from, to }) => from < to);

/**
 * Sorts ranges and joins those that overlap or touch.
 * @type {(ranges: KeyRange[]) => KeyRange[]}
 */
export function merge(ranges) {
  const merged = [];
  for (const { from, to } of [...ranges].sort((a, b) => (a.from < b.from ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || from > last.to) merged.push({ from, to });
    else if (to > last.to) last.to = to;
  }
  return merged;
}

/**
 * Returns the parts of `ranges` that are outside all of `holes`.
 * @type {(ranges: KeyRange[], holes: KeyRange[]) => KeyRange[]}
 */
export const subtract = (ranges, holes) =>
  holes.reduce(
    (rest, hole) => [...clip(rest, { from: FIRST, to: hole.from }), ...clip(rest, { from: hole.to, to: END })],
    ranges,
  );

/**
 * Returns whether `ranges`, which must be merged, contain all of `range`.
 * @type {(ranges: KeyRange[], range: KeyRange) => boolean}
 */
export const covers = (ranges, range) => ranges.some(({ from, to }) => from <= range.from && range.to <= to);

/** @type {(range: KeyRange) => {key: string, range_end: string}} */
export const toRequest = ({ from, to }) => ({ key: toBase64(from), range_end: toBase64(to === END ? "\0" : to) });

/** @type {(message: {key?: string, range_end?: string}) => KeyRange} */
export function fromMessage({ key, range_end }) {
  const [from, to] = [fromBase64(key) || FIRST, fromBase64(range_end)];
  return to ? { from, to: to === "\0" ? END : to } : keyRange(from);
}
