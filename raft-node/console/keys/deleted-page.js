// Reads one page of the history for the scan of deleted keys.
//
// A page holds whole revisions with the values that they replaced, and one revision can delete any number of keys. A
// page that is too large is therefore read from a watch instead, which omits those values.

import { toBase64 } from "../lib/bytes.js";
import { readChanges } from "../lib/kv.js";
import { toRequest } from "../lib/ranges.js";
import { call, stream } from "../lib/rpc.js";

/** @typedef {import("../lib/ranges.js").KeyRange} KeyRange */
/** @typedef {import("../lib/rpc.js").CallOptions} CallOptions */

/** Number of deletions in one revision that certainly fit in `NAMES_BYTES_MAX`, with names of up to 300 bytes. */
export const REVISION_DELETIONS_MAX = 100_000;
const NAMES_BYTES_MAX = 50_000_000;
const PAGE_BYTES_MAX = 10_000_000;
const CONCURRENT_ORIGIN_READS = 20;

/**
 * Returns the changes from the revision `from` on, like `readChanges`. A deletion whose value was omitted has
 * `lacksValue` set.
 * @type {(range: KeyRange, from: bigint, options: CallOptions) => Promise<{changes: any[], next?: bigint}>}
 */
export async function readHistoryPage(range, from, options) {
  try {
    return await readChanges(range, from, { ...options, bytesMax: PAGE_BYTES_MAX });
  } catch (error) {
    if (!isOversized(error)) throw error;
  }
  // This fails if the revision that has the omitted values is compacted.
  const request = { key: toBase64(range.from), count_only: true, revision: String(from - 1n) };
  await call("etcdserverpb.KV/Range", request, options);
  const { events, compact_revision } = await watchOnce(range, from, options);
  if (compact_revision) throw new Error("required revision has been compacted");
  const isDeletion = ({ type }) => type === "DELETE";
  const origins = await readOrigins(events.filter(isDeletion), options);
  return {
    changes: events.map((event) => ({ ...origins.get(event.kv.mod_revision), event, lacksValue: isDeletion(event) })),
    next: BigInt(events.at(-1).kv.mod_revision) + 1n,
  };
}

/** @type {(error: Error) => boolean} */
export const isOversized = (error) => /response is too large|need more memory/.test(error.message);

/**
 * Returns the revision up to which the history of `range` is compacted, which it must be. Only a cancelled watch
 * reports that.
 * @type {(range: KeyRange, options: CallOptions) => Promise<bigint>}
 */
export const readCompactRevision = async (range, options) =>
  BigInt((await watchOnce(range, 1n, options)).compact_revision);

/**
 * Returns the first revision from `from` on that has changed any key, or the current one if there is none.
 * @type {(from: bigint, options: CallOptions) => Promise<bigint>}
 */
export async function readNextUsedRevision(from, options) {
  // Without a range, the member lists only revisions, and does so for every user.
  const { changes } = await call("dipper.history.History/RangeHistory", { from_revision: String(from) }, options);
  return BigInt(changes[0].event.kv.mod_revision);
}

/**
 * Returns the first response of a watch that has events or reports a compaction.
 * @type {(range: KeyRange, from: bigint, options: CallOptions) => Promise<any>}
 */
async function watchOnce(range, from, options) {
  const request = { create_request: { ...toRequest(range), start_revision: String(from) } };
  for await (const response of stream("etcdserverpb.Watch/Watch", request, { ...options, bytesMax: NAMES_BYTES_MAX })) {
    if (response.events || response.compact_revision) return response;
    if (response.canceled) throw new Error(response.cancel_reason);
  }
}

/**
 * Returns the time and author of each revision of `events`.
 * @type {(events: any[], options: CallOptions) => Promise<Map<string, object>>}
 */
async function readOrigins(events, options) {
  const unread = [...new Map(events.map(({ kv }) => [kv.mod_revision, kv.key]))];
  const origins = new Map();
  const read = async ([revision, key]) => {
    const request = { key, before_revision: String(BigInt(revision) + 1n), count: 1 };
    const { changes = [] } = await call("dipper.history.History/KeyHistory", request, options);
    origins.set(revision, { ...changes[0], event: undefined });
  };
  while (unread.length > 0) await Promise.all(unread.splice(0, CONCURRENT_ORIGIN_READS).map(read));
  return origins;
}
