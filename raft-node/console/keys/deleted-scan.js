// Finds deleted keys in the history, newest first, with a bounded number of requests at a time.
//
// The member reads history only forwards, in pages of a limited size. The scan therefore starts a page some way before
// the end of the newest unread span of revisions, and adapts that distance to how much a page covers.
//
// Keys that move here from another cluster can raise the revision by billions. The scan skips such a gap by bisection.

import { fromBase64 } from "../lib/bytes.js";
import { isCompacted, toEntry } from "../lib/kv.js";
import { clip, prefixRange, subtract } from "../lib/ranges.js";
import { isOversized, readCompactRevision, readHistoryPage, readNextUsedRevision } from "./deleted-page.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/ranges.js").KeyRange} KeyRange */
/** @typedef {import("../lib/rpc.js").CallOptions} CallOptions */
/** @typedef {import("../lib/scope.js").Part} Part */

/**
 * @typedef {object} Deletion
 * @property {Bytes} key
 * @property {import("../lib/kv.js").Entry} [entry] The key before its deletion, unless the revision is too large.
 * @property {bigint} revision
 * @property {{time_ms?: string, user?: string, client?: string, is_expiry?: boolean}} origin
 */

/** Limits of one call of `advance`. A page has about 1 MiB, and covers at most `STEP_REVISIONS_MAX` revisions. */
const PAGES_MAX = 20;
const DELETIONS_WANTED = 500;
const STEP_REVISIONS_FIRST = 1000n;
const STEP_REVISIONS_MAX = 65_536n;
/** After a page that is too large, the scan approaches it in smaller steps, to find the newer deletions. */
const OVERSIZED_PAGES_MAX = 3;
/** An empty store is at revision 1. */
const FIRST_CHANGE = 2n;

export class DeletionScan {
  /** The revision up to which the history is compacted, once the scan has reached it. @type {bigint | undefined} */
  compactRevision;
  /** Whether the scan cannot continue, because a revision is too large to read. */
  isBlocked = false;
  /** Each range with the revision at which its history begins. @type {(KeyRange & {since: bigint})[]} */
  #ranges;
  #newest;
  /** The unread revisions from `from` up to but excluding `to`, oldest first. @type {{from: bigint, to: bigint}[]} */
  #unread;
  #oversizedPages = 0;
  #step = STEP_REVISIONS_FIRST;
  /** The latest deletion of each key. @type {Map<Bytes, Deletion>} */
  #deletions = new Map();
  /** The latest revision that created each key. @type {Map<Bytes, bigint>} */
  #creations = new Map();

  /** @param {Part} part @param {bigint} revision The newest revision to read. */
  constructor(part, revision) {
    this.#ranges = splitAtArrivals(part);
    this.#newest = revision;
    this.#unread = revision < FIRST_CHANGE ? [] : [{ from: FIRST_CHANGE, to: revision + 1n }];
  }

  /** Whether all retained history has been read. */
  get isComplete() {
    return this.#unread.length === 0;
  }

  /** The revisions that have been read without a gap. `oldest` is greater than `newest` if there are none. */
  get span() {
    const retained = this.compactRevision === undefined ? FIRST_CHANGE : this.compactRevision + 1n;
    return { oldest: this.#unread.at(-1)?.to ?? retained, newest: this.#newest };
  }

  /**
   * Returns the keys that were deleted within `span`, newest first, and the number of those that exist again.
   * @returns {{deletions: Deletion[], recreatedCount: number}}
   */
  results() {
    const { oldest } = this.span;
    const all = [...this.#deletions.values()].filter(({ revision }) => revision >= oldest);
    const deletions = all
      .filter(({ key, revision }) => (this.#creations.get(key) ?? 0n) <= revision)
      .sort((a, b) => Number(b.revision - a.revision) || (a.key < b.key ? -1 : 1));
    return { deletions, recreatedCount: all.length - deletions.length };
  }

  /**
   * Reads further back, until the history ends or a limit is reached.
   * @param {CallOptions} options @param {() => void} onProgress
   */
  async advance(options, onProgress) {
    const wanted = this.results().deletions.length + DELETIONS_WANTED;
    for (let pages = 0; pages < PAGES_MAX && !this.isComplete && !this.isBlocked; pages += this.#ranges.length) {
      try {
        await this.#readPage(options);
      } catch (error) {
        if (isCompacted(error)) this.#dropUpTo(await readCompactRevision(error.range, options));
        else if (!isOversized(error)) throw error;
        else if (++this.#oversizedPages < OVERSIZED_PAGES_MAX) this.#step = max(1n, this.#step / 32n);
        else this.isBlocked = true;
      }
      if (this.results().deletions.length >= wanted) return;
      onProgress();
    }
  }

  /**
   * Returns the keys from the least to the greatest of `keys` that were deleted after the scan began.
   * @param {Bytes[]} keys @param {CallOptions} options @returns {Promise<Set<Bytes>>}
   */
  async deletedSince(keys, options) {
    const [sorted, deleted] = [keys.toSorted(), new Set()];
    if (keys.length === 0) return deleted;
    const outdated = new Error("This list is too old to check for newer deletions. Refresh it.");
    for (const range of clip(this.#ranges, { from: sorted[0], to: `${sorted.at(-1)}\0` })) {
      for (let [from, pages] = [this.#newest + 1n, 0]; from; pages++) {
        if (pages === PAGES_MAX) throw outdated;
        const page = await readHistoryPage(range, from, options).catch((error) => {
          throw isCompacted(error) ? outdated : error;
        });
        for (const { event } of page.changes) if (event.type === "DELETE") deleted.add(fromBase64(event.kv.key));
        from = page.next;
      }
    }
    return deleted;
  }

  /** @param {CallOptions} options */
  async #readPage(options) {
    const { from, to } = this.#unread.at(-1);
    const start = max(from, to - this.#step);
    const read = (range) =>
      readHistoryPage(range, max(start, range.since), options).catch((error) => {
        throw isCompacted(error) ? Object.assign(error, { range }) : error;
      });
    const pages = await Promise.all(this.#ranges.filter(({ since }) => since < to).map(read));
    const end = pages.reduce((least, { next = to }) => min(least, next), to);
    const rest = [
      { from, to: start },
      { from: end, to },
    ];
    this.#unread.splice(-1, 1, ...rest.filter((span) => span.from < span.to));
    this.#step = end === to ? min(4n * this.#step, STEP_REVISIONS_MAX) : end - start;
    const changes = pages.flatMap((page) => page.changes).filter(({ event }) => BigInt(event.kv.mod_revision) < end);
    for (const change of changes) this.#record(change);
    if (changes.length === 0 && end === to && from < start) await this.#skipGap(options);
  }

  /**
   * Shortens the newest unread span if it ends in more unused revisions than one page covers.
   * @param {CallOptions} options
   */
  async #skipGap(options) {
    const span = this.#unread.at(-1);
    const isUnusedFrom = async (revision) => (await readNextUsedRevision(revision, options)) >= span.to;
    let low = span.from;
    let high = span.to - STEP_REVISIONS_MAX;
    if (high <= low || !(await isUnusedFrom(high))) return;
    while (high - low > STEP_REVISIONS_FIRST / 2n) {
      const middle = (low + high) / 2n;
      if (await isUnusedFrom(middle)) high = middle;
      else low = middle;
    }
    // Compacted revisions look unused too. The span keeps its first revisions, so the next page finds a compaction.
    span.to = high;
    this.#step = STEP_REVISIONS_FIRST;
  }

  /** @param {any} change */
  #record({ event, lacksValue, ...origin }) {
    const [key, revision] = [fromBase64(event.kv.key), BigInt(event.kv.mod_revision)];
    if (event.type !== "DELETE") {
      if (event.kv.version === "1") this.#creations.set(key, max(revision, this.#creations.get(key) ?? 0n));
    } else if (!event.prev_kv && !lacksValue) {
      // Only an event at the compacted revision lacks its previous value.
      this.#dropUpTo(revision);
    } else if (revision > (this.#deletions.get(key)?.revision ?? 0n)) {
      this.#deletions.set(key, { key, entry: event.prev_kv && toEntry(key, event.prev_kv), revision, origin });
    }
  }

  /** @param {bigint} compactRevision */
  #dropUpTo(compactRevision) {
    this.compactRevision = compactRevision;
    this.#unread = this.#unread
      .map(({ from, to }) => ({ from: max(from, compactRevision + 1n), to }))
      .filter(({ from, to }) => from < to);
  }
}

/**
 * Gives the keys that arrived from another cluster ranges of their own, because a range that includes them has no
 * earlier history for its other keys either.
 * @type {(part: Part) => (KeyRange & {since: bigint})[]}
 */
function splitAtArrivals({ ranges, arrivals }) {
  const pieces = [];
  let rest = ranges;
  for (const { prefix, revision } of arrivals.toSorted((a, b) => Number(BigInt(b.revision) - BigInt(a.revision)))) {
    pieces.push(...clip(rest, prefixRange(prefix)).map((range) => ({ ...range, since: BigInt(revision) + 1n })));
    rest = subtract(rest, [prefixRange(prefix)]);
  }
  return [...pieces, ...rest.map((range) => ({ ...range, since: FIRST_CHANGE }))];
}

/** @type {(a: bigint, b: bigint) => bigint} */
const min = (a, b) => (a < b ? a : b);

/** @type {(a: bigint, b: bigint) => bigint} */
const max = (a, b) => (a > b ? a : b);
