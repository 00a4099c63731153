// Finds the keys and subfolders directly in a folder, in few round trips and without reading the subfolders' keys.
//
// etcd's API cannot skip to the next subfolder, so that takes one range read per subfolder. To send many of them in one
// transaction, the unread gaps are cut where the next names probably start. A wrong guess costs only an empty read.

import { fromBase64 } from "../lib/bytes.js";
import { readRanges } from "../lib/kv.js";
import { subfolderOf } from "../lib/paths.js";
import { clip, END, keyRange, prefixRange, toRequest } from "../lib/ranges.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/ranges.js").KeyRange} KeyRange */
/** @typedef {import("./list.js").Row} Row */

/**
 * An unread range. `after` is the subfolder that precedes it, if that was too large to read through.
 * @typedef {KeyRange & {after?: Bytes}} Gap
 */

const ROWS_PER_PAGE = 100;
/** The default of --max-txn-ops. It is halved if the member has a lower limit. */
const READS_PER_REQUEST = 128;
const KEYS_PER_REQUEST = 1000;
/** Digits, capitals, small letters, and the continuation bytes of UTF-8. */
const ALPHABETS = ["09", "AZ", "az", "\x80\xbf"].map((ends) =>
  Array.from({ length: ends.charCodeAt(1) - ends.charCodeAt(0) + 1 }, (_, at) =>
    String.fromCharCode(ends.charCodeAt(0) + at),
  ),
);

/**
 * Reads the page of rows that begins at `start`. `next` is the start of the following page, if there is one. With the
 * page's earlier rows as `expected`, one request is usually enough.
 * @type {(folder: Bytes, ranges: KeyRange[], page: {start: Bytes, expected: Row[]},
 *   options: import("../lib/rpc.js").CallOptions) => Promise<{rows: Row[], next?: Bytes}>}
 */
export async function readRows(folder, ranges, { start, expected }, options) {
  /** @type {Map<Bytes, Row>} */
  const found = new Map();
  const knownEnds = expected.filter(({ isFolder }) => isFolder).map(endOf);
  let gaps = clip(ranges, { from: start, to: END }).flatMap((range) => cut(range, knownEnds));
  let [paths, readsMax] = [[], READS_PER_REQUEST];
  while (gaps.length > 0) {
    const reads = planReads(folder, gaps.slice(0, readsMax), paths, readsMax);
    const limit = Math.min(ROWS_PER_PAGE + 1, Math.ceil(KEYS_PER_REQUEST / reads.length));
    let responses;
    try {
      const requests = reads.map((read) => ({ ...toRequest(read), limit, keys_only: true }));
      responses = await readRanges(requests, options);
    } catch (error) {
      if (!error.isTooLarge || reads.length === 1) throw error;
      readsMax = Math.ceil(reads.length / 2);
      continue;
    }
    const remainders = responses.flatMap(({ kvs = [], more }, at) => {
      const rows = kvs.map((kv) => rowOf(folder, fromBase64(kv.key)));
      for (const row of rows) found.set(row.path, row);
      const last = rows.at(-1);
      return more ? [{ from: endOf(last), to: reads[at].to, after: last.isFolder ? last.path : undefined }] : [];
    });
    paths = [...found.keys()].sort();
    // Once a row beyond the page proves that there is another page, only the gaps within the page matter.
    const pageEnd = paths.length > ROWS_PER_PAGE ? paths[ROWS_PER_PAGE - 1] : END;
    gaps = [...remainders, ...gaps.slice(readsMax)].filter(({ from, to }) => from < to && from < pageEnd);
  }
  const rows = paths.slice(0, ROWS_PER_PAGE).map((path) => found.get(path));
  return { rows, next: paths.length > ROWS_PER_PAGE ? endOf(rows.at(-1)) : undefined };
}

/**
 * Cuts the gaps into at most `readsMax` ranges.
 * @type {(folder: Bytes, gaps: Gap[], paths: Bytes[], readsMax: number) => KeyRange[]}
 */
function planReads(folder, gaps, paths, readsMax) {
  let spare = readsMax - gaps.length;
  return gaps.flatMap((gap, at) => {
    if (gap.after === undefined) return [gap];
    const share = Math.floor(spare / (gaps.length - at));
    const previous = paths[paths.indexOf(gap.after) - 1];
    const guesses = likelyStarts(folder, gap.after, previous).filter((key) => gap.from < key && key < gap.to);
    const pieces = cut(gap, [...new Set(guesses)].slice(0, share).sort());
    spare -= pieces.length - 1;
    return pieces;
  });
}

/**
 * Guesses where the subfolders after `path` start, the likeliest first. After ns-10/ and ns-11/, these are ns-12 to
 * ns-19, because the names differ in that position, then the ends of the prefixes n, ns, ns- and ns-1, and then
 * ns-2 to ns-9.
 * @type {(folder: Bytes, path: Bytes, previous: Bytes | undefined) => Bytes[]}
 */
function likelyStarts(folder, path, previous) {
  let shared = folder.length;
  while (previous && shared < path.length - 1 && path[shared] === previous[shared]) shared++;
  const siblings = (at) =>
    (ALPHABETS.find((alphabet) => alphabet.includes(path[at])) ?? []).map((next) => path.slice(0, at) + next);
  const prefixEnds = [];
  for (let end = folder.length + 1; end < path.length && prefixEnds.length < READS_PER_REQUEST; end++) {
    prefixEnds.push(prefixRange(path.slice(0, end)).to);
  }
  return [...siblings(shared), ...prefixEnds, ...siblings(shared - 1)];
}

/**
 * Splits a range at those of the sorted `keys` that are within it.
 * @type {(range: KeyRange, keys: Bytes[]) => KeyRange[]}
 */
function cut({ from, to }, keys) {
  const bounds = [from, ...keys.filter((key) => from < key && key < to), to];
  return bounds.slice(1).map((end, at) => ({ from: bounds[at], to: end }));
}

/** @type {(folder: Bytes, key: Bytes) => Row} */
function rowOf(folder, key) {
  const subfolder = subfolderOf(folder, key);
  return { path: subfolder ?? key, isFolder: subfolder !== undefined };
}

/** @type {(row: Row) => Bytes} */
const endOf = ({ path, isFolder }) => (isFolder ? prefixRange(path) : keyRange(path)).to;
