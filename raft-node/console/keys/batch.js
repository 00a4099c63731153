// Compares imported or restored keys with the stored ones, and writes them in conditional transactions.

import { toBase64 } from "../lib/bytes.js";
import { putIfUnchanged, readRanges, toEntry } from "../lib/kv.js";
import { Code } from "../lib/rpc.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/format.js").Int64} Int64 */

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
 * Size of a transaction, within the defaults of --max-txn-ops and --max-request-bytes. If the member has lower limits,
 * it rejects the transaction without executing it, and the transaction is halved.
 */
const BATCH_KEYS_MAX = 128;
const BATCH_BYTES_MAX = 1 << 20;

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
  const isTooLarge = (error) => error.isTooLarge || error.code === Code.RESOURCE_EXHAUSTED;
  await inBatches(keys, ({ key, value }) => key.length + value.length, compare, isTooLarge);
  return steps;
}

/**
 * Applies the steps in order and records their outcomes. Throws at the first failure, or when `signal` has aborted.
 * @type {(steps: Step[], signal: AbortSignal, onProgress: () => void) => Promise<void>}
 */
export async function applyWrites(steps, signal, onProgress) {
  const apply = async (batch) => {
    signal.throwIfAborted();
    let revision;
    try {
      revision = await putIfUnchanged(batch);
    } catch (error) {
      if (error.isOutcomeUnknown) for (const step of batch) step.outcome = "Unknown";
      throw error;
    }
    if (revision === undefined) {
      // A browser or proxy may have sent the transaction twice, so the conflict can be with its own first attempt.
      const again = await planWrites(batch.map(({ base, value }) => ({ key: base.key, value })));
      if (again.some(({ action }) => action !== "Unchanged"))
        throw new Error("Another client changed one of the keys after the preview.");
    }
    for (const step of batch) step.outcome = "Applied";
    onProgress();
  };
  await inBatches(
    steps,
    ({ base, value }) => 2 * base.key.length + value.length,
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
