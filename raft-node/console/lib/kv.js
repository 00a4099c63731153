// Reads of keys, and conditional writes. The console never writes a key without comparing its revision.

import { fromBase64, toBase64 } from "./bytes.js";
import { clip, END, toRequest } from "./ranges.js";
import { call, write } from "./rpc.js";

/** @typedef {import("./bytes.js").Bytes} Bytes */
/** @typedef {import("./format.js").Int64} Int64 */
/** @typedef {import("./ranges.js").KeyRange} KeyRange */
/** @typedef {import("./rpc.js").CallOptions} CallOptions */

/**
 * The state of a key. If the key does not exist, `exists` is false and the revisions are "0".
 * @typedef {object} Entry
 * @property {Bytes} key
 * @property {boolean} exists
 * @property {Bytes} value
 * @property {Int64} createRevision
 * @property {Int64} modRevision
 * @property {Int64} version
 * @property {Int64 | undefined} lease
 */

const RANGE = "etcdserverpb.KV/Range";
const TXN = "etcdserverpb.KV/Txn";

/** @type {(key: Bytes, kv?: any) => Entry} */
export const toEntry = (key, kv) => ({
  key,
  exists: kv !== undefined,
  value: fromBase64(kv?.value),
  createRevision: kv?.create_revision ?? "0",
  modRevision: kv?.mod_revision ?? "0",
  version: kv?.version ?? "0",
  lease: kv?.lease,
});

/** @type {(key: Bytes, options?: CallOptions) => Promise<Entry>} */
export const readEntry = async (key, options) =>
  toEntry(key, (await call(RANGE, { key: toBase64(key) }, options)).kvs?.[0]);

/**
 * Reads the first keys of `ranges` that are at or after `from`. `next` is where to continue, or END after the last key.
 * @type {(ranges: KeyRange[], from: Bytes, request: object, options?: CallOptions)
 *   => Promise<{kvs: any[], next: Bytes}>}
 */
export async function readPage(ranges, from, request, options) {
  const [range, following] = clip(ranges, { from, to: END });
  if (!range) return { kvs: [], next: END };
  const { kvs = [], more } = await call(RANGE, { ...toRequest(range), ...request }, options);
  return { kvs, next: more ? `${fromBase64(kvs.at(-1).key)}\0` : (following?.from ?? END) };
}

/**
 * Sends range requests in one read-only transaction, and returns their responses.
 * @type {(requests: object[], options?: CallOptions) => Promise<any[]>}
 */
export async function readRanges(requests, options) {
  const success = requests.map((request) => ({ request_range: request }));
  const { responses = [] } = await call(TXN, { success }, options);
  return responses.map((response) => response.response_range);
}

/**
 * Counts the keys in `ranges` at one revision, which is "0" if there are no ranges.
 * @type {(ranges: KeyRange[], options?: CallOptions) => Promise<{count: bigint, revision: Int64}>}
 */
export async function countKeys(ranges, options) {
  let [count, revision] = [0n, "0"];
  for (const range of ranges) {
    const response = await call(RANGE, { ...toRequest(range), count_only: true, revision }, options);
    count += BigInt(response.count ?? 0);
    if (revision === "0") revision = response.header.revision;
  }
  return { count, revision };
}

/**
 * Reads a page of the changes to `range`, oldest first. `next` is the revision at which to continue, if there are more.
 * @type {(range: KeyRange, fromRevision: bigint, options?: CallOptions) => Promise<{changes: any[], next?: bigint}>}
 */
export async function readChanges(range, fromRevision, options) {
  const request = { ...toRequest(range), from_revision: String(fromRevision) };
  const { changes = [], next_revision } = await call("dipper.history.History/RangeHistory", request, options);
  return { changes, next: next_revision && BigInt(next_revision) };
}

/** @type {(error: Error) => boolean} */
export const isCompacted = (error) => /required revision has been compacted/.test(error.message);

/** @type {(entry: Entry) => object} */
const isUnchanged = ({ key, modRevision }) => ({
  key: toBase64(key),
  target: "MOD",
  result: "EQUAL",
  mod_revision: modRevision,
});

/**
 * Writes all values in one transaction if every key is still as in `base`. An existing key keeps its lease, and a new
 * key gets `lease`. Returns the new revision, or undefined if a key has changed and nothing was written.
 * @type {(puts: {base: Entry, value: Bytes, lease?: Int64}[]) => Promise<Int64 | undefined>}
 */
export async function putIfUnchanged(puts) {
  const { succeeded, header } = await write(TXN, {
    compare: puts.map(({ base }) => isUnchanged(base)),
    success: puts.map(({ base, value, lease }) => ({
      request_put: { key: toBase64(base.key), value: toBase64(value), ignore_lease: base.exists, lease },
    })),
  });
  return succeeded ? header.revision : undefined;
}

/**
 * Writes one value like `putIfUnchanged`. Returns the key's state if that is a conflict, and otherwise the revision
 * since which the key has the value. `isRepeat` is set if it had that already, as when the browser or the user has sent
 * the write again because its response was lost.
 * @type {(put: {base: Entry, value: Bytes, lease?: Int64})
 *   => Promise<{conflict?: Entry, revision?: Int64, isRepeat?: boolean}>}
 */
export async function putOneIfUnchanged(put) {
  const revision = await putIfUnchanged([put]);
  if (revision !== undefined) return { revision };
  const latest = await readEntry(put.base.key);
  const hasLease = put.base.exists || latest.lease === put.lease;
  if (latest.exists && latest.value === put.value && hasLease) return { revision: latest.modRevision, isRepeat: true };
  return { conflict: latest };
}

/**
 * Deletes a key if it is still as in `base`, and returns whether it is gone. An earlier attempt may have deleted it.
 * @type {(base: Entry) => Promise<boolean>}
 */
export async function deleteIfUnchanged(base) {
  const success = [{ request_delete_range: { key: toBase64(base.key) } }];
  const { succeeded } = await write(TXN, { compare: [isUnchanged(base)], success });
  return succeeded || !(await readEntry(base.key)).exists;
}

/**
 * Deletes all keys in `ranges` unless one was created or modified after `revision`, or the key `witness` has changed. A
 * revision alone would also match the keys of a cluster that was founded again. Returns the number of deleted keys, or
 * undefined if the condition failed.
 * @type {(ranges: KeyRange[], revision: Int64, witness: Entry) => Promise<bigint | undefined>}
 */
export async function deleteRangesIfUnchanged(ranges, revision, witness) {
  const requests = ranges.map(toRequest);
  const isOlder = (range) => ({ ...range, target: "MOD", result: "LESS", mod_revision: String(BigInt(revision) + 1n) });
  const { succeeded, responses } = await write(TXN, {
    compare: [...requests.map(isOlder), isUnchanged(witness)],
    success: requests.map((range) => ({ request_delete_range: range })),
  });
  if (!succeeded) return undefined;
  return responses.reduce((sum, response) => sum + BigInt(response.response_delete_range.deleted ?? 0), 0n);
}
