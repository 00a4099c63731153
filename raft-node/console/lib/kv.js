// Reads of keys, and conditional writes. The console never writes a key without comparing its revision.
//
// A comparison does not detect a restore: a missing key may still be missing, and a folder may have gained keys with
// old revisions. But a restore compacts every revision before it. Each write therefore also reads at a revision that is
// known to be in the page's history, which makes the member reject the whole transaction after a restore.

import { fromBase64, toBase64 } from "./bytes.js";
import { clip, END, toRequest } from "./ranges.js";
import { abandonCluster, call, writeChecked, writeEachChecked } from "./rpc.js";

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

/**
 * A finished restore. It wrote the revisions after `replaced_revision`, up to `revision`.
 * @typedef {{replaced_revision?: Int64, revision: Int64, time_ms: Int64}} Restore
 */

/** @typedef {{base: Entry, value: Bytes, lease?: Int64}} Put */

const RANGE = "etcdserverpb.KV/Range";
const TXN = "etcdserverpb.KV/Txn";
/** A restore before cluster version 11 leaves no record, but raises the revision by at least this much. */
const RESTORE_RAISE = 1_000_000_000n;
/** A write is repeated if a compaction has overtaken it. */
const WRITE_ATTEMPTS_MAX = 5;

/** The newest revision up to which the cluster is known not to have been restored since the page was loaded, or 0. */
let confirmedRevision = 0n;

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

/**
 * Returns whether `key` can still be read at `revision`.
 * @type {(key: Bytes, revision: bigint, options?: CallOptions) => Promise<boolean>}
 */
export async function isRetained(key, revision, options) {
  try {
    await call(RANGE, countAt(key, revision), options);
    return true;
  } catch (error) {
    if (isCompacted(error)) return false;
    throw error;
  }
}

/** @type {(options?: CallOptions) => Promise<Restore | undefined>} */
export const readLastRestore = async (options) =>
  (await call("dipper.history.History/ListRestores", {}, options)).restores?.at(-1);

/**
 * Fails if the cluster was restored or replaced since the page was loaded. The user must be able to read `key`.
 * @type {(key: Bytes, options?: CallOptions) => Promise<void>}
 */
export async function confirmHistory(key, options) {
  const known = confirmedRevision;
  // The response also tells `call` of a restore that has left a record.
  const revision = BigInt((await call(RANGE, countAt(key, 0n), options)).header.revision);
  const hasLeapt = known > 0n && revision - known >= RESTORE_RAISE;
  // Keys that move here can raise the revision as much, but the history stays.
  if (hasLeapt && !(await isRetained(key, known, options))) abandonCluster("a restored cluster: its history is gone");
  if (revision > confirmedRevision) confirmedRevision = revision;
}

/**
 * Returns whether a page that sees the cluster at `revision` must call `confirmHistory` before it shows keys.
 * @type {(revision: Int64) => boolean}
 */
export const isHistoryInDoubt = (revision) =>
  confirmedRevision === 0n || BigInt(revision) - confirmedRevision >= RESTORE_RAISE;

/** @type {(key: Bytes, revision: bigint) => object} */
const countAt = (key, revision) => ({ key: toBase64(key), count_only: true, revision: String(revision) });

/**
 * Returns a transaction that runs `operations` if `base` is unchanged and all `conditions` hold. It fails as compacted
 * if the cluster is restored after the last `confirmHistory`. Its first response is that of this guard.
 * @type {(base: Entry, operations: object[], conditions?: object[]) => object}
 */
function guardedTxn({ key, modRevision }, operations, conditions = []) {
  const isUnchanged = { key: toBase64(key), target: "MOD", result: "EQUAL", mod_revision: modRevision };
  const guard = { request_range: countAt(key, confirmedRevision) };
  return { compare: [...conditions, isUnchanged], success: [guard, ...operations], failure: [guard] };
}

/**
 * Sends a `guardedTxn`, and returns its response without that of the guard.
 * @type {(base: Entry, operations: object[], conditions?: object[]) => Promise<any>}
 */
async function writeIfUnchanged(base, operations, conditions) {
  for (let attempt = 1; ; attempt++) {
    await confirmHistory(base.key);
    try {
      const response = await writeChecked(TXN, guardedTxn(base, operations, conditions));
      return { ...response, responses: response.responses.slice(1) };
    } catch (error) {
      if (!isCompacted(error) || attempt === WRITE_ATTEMPTS_MAX) throw error;
    }
  }
}

/** @type {(put: Put) => object} */
const putOperation = ({ base, value, lease }) => ({
  request_put: { key: toBase64(base.key), value: toBase64(value), ignore_lease: base.exists, lease },
});

/**
 * Writes a value if the key is still as in `base`. An existing key keeps its lease, and a new key gets `lease`. Returns
 * the key's state if that is a conflict, and otherwise the revision since which the key has the value. `isRepeat` is
 * set if it had that already, as when the browser or the user has sent the write again because its response was lost.
 * @type {(put: Put) => Promise<{conflict?: Entry, revision?: Int64, isRepeat?: boolean}>}
 */
export async function putOneIfUnchanged(put) {
  const { succeeded, header } = await writeIfUnchanged(put.base, [putOperation(put)]);
  if (succeeded) return { revision: header.revision };
  const latest = await readEntry(put.base.key);
  const hasLease = put.base.exists || latest.lease === put.lease;
  if (latest.exists && latest.value === put.value && hasLease) return { revision: latest.modRevision, isRepeat: true };
  return { conflict: latest };
}

/**
 * Writes each value whose key is still as in `base`, and returns each result. Throws only if nothing was written.
 *
 * Each key gets a revision of its own. Kubernetes resumes a watch after the last revision that it has seen, so it would
 * miss the other keys of that revision.
 * @type {(puts: Put[], attempt?: number) => Promise<import("./rpc.js").TxnResult[]>}
 */
export async function putEachIfUnchanged(puts, attempt = 1) {
  await confirmHistory(puts[0].base.key);
  const results = await writeEachChecked(puts.map((put) => guardedTxn(put.base, [putOperation(put)])));
  const isOvertaken = ({ error }) => error !== undefined && isCompacted(error);
  const overtaken = puts.filter((_, at) => isOvertaken(results[at]));
  if (overtaken.length === 0 || attempt === WRITE_ATTEMPTS_MAX) return results;
  const repeated = await putEachIfUnchanged(overtaken, attempt + 1).catch((error) => overtaken.map(() => ({ error })));
  return results.map((result) => (isOvertaken(result) ? repeated.shift() : result));
}

/**
 * Deletes a key if it is still as in `base`, and returns whether it is gone. An earlier attempt may have deleted it.
 * @type {(base: Entry) => Promise<boolean>}
 */
export async function deleteIfUnchanged(base) {
  const { succeeded } = await writeIfUnchanged(base, [{ request_delete_range: { key: toBase64(base.key) } }]);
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
  const deletes = requests.map((range) => ({ request_delete_range: range }));
  const { succeeded, responses } = await writeIfUnchanged(witness, deletes, requests.map(isOlder));
  if (!succeeded) return undefined;
  return responses.reduce((sum, response) => sum + BigInt(response.response_delete_range.deleted ?? 0), 0n);
}
