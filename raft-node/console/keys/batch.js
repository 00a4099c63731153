// Compares imported or restored keys with the stored ones, and writes each in a conditional transaction.

import { toBase64 } from "../lib/bytes.js";
import { formatBytes } from "../lib/format.js";
import { putEachIfUnchanged, readRanges, toEntry } from "../lib/kv.js";
import { Code } from "../lib/rpc.js";
import { abbreviatedKey } from "../ui/dom.js";
import { FILE_BYTES_MAX } from "./export-file.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/format.js").Int64} Int64 */
/** @typedef {import("./deleted-scan.js").Deletion} Deletion */

/**
 * @typedef {object} Step
 * @property {import("../lib/kv.js").Entry} base The key as it was when the plan was made.
 * @property {Bytes} value
 * @property {boolean} [hadLease]
 * @property {Int64} [lease] The lease to attach a new key to.
 * @property {"Create" | "Overwrite" | "Unchanged"} action
 * @property {"Applied" | "Unknown"} [outcome] Undefined if the step was not applied.
 */

/**
 * Size of a request, within the defaults of --max-txn-ops and --max-request-bytes. If the member has lower limits,
 * it rejects the request without executing it, and the request is halved.
 */
const BATCH_KEYS_MAX = 128;
const BATCH_BYTES_MAX = 1 << 20;
/** Size of a response with values of unknown size, beyond which the request is halved. */
const RESPONSE_BYTES_MAX = 20_000_000;

/** @type {(error: any) => boolean} */
const isReadTooLarge = (error) => error.isTooLarge || error.code === Code.RESOURCE_EXHAUSTED;

/**
 * Returns the deletions, each with the entry that it deleted. The browser holds as many of them as of an import.
 * @type {(deletions: Deletion[], signal: AbortSignal, onProgress?: (count: number) => void) => Promise<Deletion[]>}
 */
export async function withEntries(deletions, signal, onProgress) {
  const entries = new Map();
  let bytes = 0;
  const read = async (batch) => {
    const requests = batch.map(({ key, revision }) => ({ key: toBase64(key), revision: String(revision - 1n) }));
    const responses = await readRanges(requests, { signal, bytesMax: RESPONSE_BYTES_MAX });
    for (const [at, { key }] of batch.entries()) {
      entries.set(key, toEntry(key, responses[at].kvs[0]));
      bytes += entries.get(key).value.length;
    }
    if (bytes > FILE_BYTES_MAX) {
      const limit = formatBytes(FILE_BYTES_MAX);
      throw new Error(`Nothing was restored: the values exceed ${limit}. Select fewer keys, or use "dipperctl undo".`);
    }
    onProgress?.(deletions.length - incomplete.length + entries.size);
  };
  const incomplete = deletions.filter(({ entry }) => !entry);
  await inBatches(incomplete, ({ key }) => key.length, read, isReadTooLarge);
  return deletions.map((deletion) => ({ ...deletion, entry: deletion.entry ?? entries.get(deletion.key) }));
}

/**
 * Reads the stored state of all keys. Writes nothing.
 * @type {(keys: {key: Bytes, value: Bytes, hadLease?: boolean}[], signal?: AbortSignal,
 *   onProgress?: (count: number) => void) => Promise<Step[]>}
 */
export async function planWrites(keys, signal, onProgress) {
  const steps = [];
  const compare = async (batch) => {
    const requests = batch.map(({ key }) => ({ key: toBase64(key) }));
    const responses = await readRanges(requests, { signal });
    for (const [at, { key, value, hadLease }] of batch.entries()) {
      const base = toEntry(key, responses[at].kvs?.[0]);
      const action = base.exists ? (base.value === value ? "Unchanged" : "Overwrite") : "Create";
      steps.push({ base, value, hadLease, action });
    }
    onProgress?.(steps.length);
  };
  await inBatches(keys, ({ key, value }) => key.length + value.length, compare, isReadTooLarge);
  return steps;
}

/**
 * Applies the steps and records their outcomes. The steps of one request are independent, so it throws after the first
 * request with a failure, or when `signal` has aborted. `onProgress` receives the number of applied steps.
 * @type {(steps: Step[], signal: AbortSignal, onProgress: (count: number) => void) => Promise<void>}
 */
export async function applyWrites(steps, signal, onProgress) {
  let appliedCount = 0;
  const markApplied = (step) => {
    step.outcome = "Applied";
    appliedCount++;
  };
  const apply = async (batch) => {
    signal.throwIfAborted();
    // A batch is sent again in halves if one of its values is too large.
    const pending = batch.filter(({ outcome }) => outcome !== "Applied");
    if (pending.length === 0) return;
    const results = await putEachIfUnchanged(pending);
    const conflicts = [];
    for (const [at, { response, error }] of results.entries()) {
      if (response?.succeeded) markApplied(pending[at]);
      else if (response) conflicts.push(pending[at]);
      else if (error.isOutcomeUnknown) pending[at].outcome = "Unknown";
    }
    // A browser or proxy may have sent the request twice, so a conflict can be with its own first attempt.
    const again = await planWrites(conflicts.map(({ base, value }) => ({ key: base.key, value })));
    for (const [at, { action }] of again.entries()) if (action === "Unchanged") markApplied(conflicts[at]);
    onProgress(appliedCount);
    const failure = results.find(({ error }) => error);
    if (failure) throw failure.error;
    const changed = conflicts.find(({ outcome }) => outcome !== "Applied");
    if (changed) throw new Error(`Another client changed ${abbreviatedKey(changed.base.key)} after the preview.`);
  };
  await inBatches(
    steps,
    // A transaction names its key 4 times.
    ({ base, value }) => 4 * base.key.length + value.length,
    apply,
    (error) => error.isTooLarge,
  );
}

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number} bytesOf
 * @param {(batch: T[]) => Promise<void>} send
 * @param {(error: any) => boolean} isTooLarge
 */
async function inBatches(items, bytesOf, send, isTooLarge) {
  let keysMax = BATCH_KEYS_MAX;
  for (let start = 0; start < items.length;) {
    let bytes = 0;
    const batch = items
      .slice(start, start + keysMax)
      .filter((item, at) => (bytes += bytesOf(item)) <= BATCH_BYTES_MAX || at === 0);
    try {
      await send(batch);
      start += batch.length;
    } catch (error) {
      if (batch.length === 1 || !isTooLarge(error)) throw error;
      keysMax = Math.ceil(batch.length / 2);
    }
  }
}
