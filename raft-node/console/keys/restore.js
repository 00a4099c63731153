// The dialog that creates deleted keys again. Like `dipperctl undo`, it never overwrites a key, gives a key its lease
// back if that is still alive, and otherwise skips the key unless told to make it permanent. It never revives
// the key of a lock or an election.

import { formatCount, plural } from "../lib/format.js";
import { call, describeError } from "../lib/rpc.js";
import { formDialog, toast } from "../ui/dialog.js";
import { button, element, keyText, notice, replace } from "../ui/dom.js";
import { applyWrites, planWrites, withEntries } from "./batch.js";
import { keySample } from "./sample.js";

/** @typedef {import("./batch.js").Step} Step */
/** @typedef {import("./deleted-scan.js").Deletion} Deletion */
/** @typedef {import("./deleted-scan.js").DeletionScan} DeletionScan */
/** @typedef {{missing: Step[], existing: Step[], deletedAgain: Step[], locks: Deletion[]}} Plan */
/** @typedef {(text?: string) => void} ShowProgress */

const CONCURRENT_LEASE_READS = 20;

export const WHY_LOCKS_STAY_DELETED = "Restoring such a key could take the lock from its present holder.";

/**
 * Resolves to whether keys may have been written. `showProgress` receives the state of the preview until the dialog
 * opens, and then no text.
 * @type {(deletions: Deletion[], scan: DeletionScan, signal: AbortSignal, showProgress: ShowProgress)
 *   => Promise<boolean>}
 */
export async function restoreKeys(deletions, scan, signal, showProgress) {
  const [content, action] = [element("div", { class: "stack" }), element("span")];
  const dropLeases = element("input", { type: "checkbox", onchange: () => render() });
  let remaining, plan;
  try {
    const onRead = (count) => showProgress(`Read ${formatCount(count)} of ${plural(deletions.length, "value")}…`);
    onRead(0);
    remaining = await withEntries(deletions, signal, onRead);
    plan = await planRestore(remaining, scan, signal, showProgress);
  } finally {
    showProgress();
  }
  let hasWritten = false;
  let restoredCount = 0;
  const chosen = () => plan.missing.filter(({ hadLease, lease }) => !hadLease || lease || dropLeases.checked);
  const render = () => {
    const hadFocus = document.activeElement === dropLeases;
    replace(content, planView(plan, chosen(), dropLeases));
    replace(action, `Restore ${plural(chosen().length, "key")}`);
    if (hadFocus) dropLeases.focus();
  };
  const submit = async () => {
    const steps = chosen();
    if (steps.length === 0) throw new Error("None of the selected keys can be restored, for the reasons above.");
    hasWritten = true;
    const stopped = new AbortController();
    const running = AbortSignal.any([signal, stopped.signal]);
    const status = element("p", { class: "muted grow" });
    const progress = element("progress", { max: steps.length, "aria-label": "Restored keys" });
    const onApplied = (count) => {
      progress.value = count;
      replace(status, `Restored ${formatCount(count)} of ${plural(steps.length, "key")}…`);
    };
    const stop = button("Stop", () => stopped.abort());
    replace(content, progress, element("div", { class: "toolbar" }, status, stop));
    onApplied(0);
    try {
      // A transaction cannot tell a key that is still deleted from one that was written and deleted again.
      const keys = steps.map(({ base }) => base.key);
      const deleted = await scan.deletedSince(keys, { signal: running });
      if (keys.some((key) => deleted.has(key))) throw new Error("A key was written and deleted after the preview.");
      await applyWrites(steps, running, onApplied);
      toast(`Restored ${plural(restoredCount + steps.length, "key")}.`);
    } catch (error) {
      const done = new Set(steps.filter(({ outcome }) => outcome === "Applied").map(({ base }) => base.key));
      restoredCount += done.size;
      remaining = remaining.filter(({ entry }) => !done.has(entry.key));
      // If the member is unreachable, the old plan stays. Its writes are conditional, so it is still safe.
      const rest = { ...plan, missing: plan.missing.filter(({ base }) => !done.has(base.key)) };
      stop.disabled = true;
      plan = await planRestore(remaining, scan, signal, (text) => replace(status, text)).catch(() => rest);
      render();
      const cause = error.name === "AbortError" ? "" : ` ${describeError(error)}`;
      throw new Error(`Stopped after ${done.size} of ${plural(steps.length, "key")}.${cause}`);
    }
  };
  render();
  await formDialog({ title: "Restore keys?", content, action, submit });
  return hasWritten;
}

/**
 * Returns whether an entry holds or awaits a lock or a leadership. etcd's clients name such a key after its lease. This
 * is the rule of `is_lock` in kv/src/backup/rules.rs.
 * @type {(entry: import("../lib/kv.js").Entry) => boolean}
 */
export const isLock = ({ key, lease }) => lease !== undefined && key.endsWith(`/${BigInt(lease).toString(16)}`);

/** @type {(ID: string, signal?: AbortSignal) => Promise<boolean>} */
export async function isLeaseAlive(ID, signal) {
  const { TTL = "0" } = await call("etcdserverpb.Lease/LeaseTimeToLive", { ID }, { signal });
  return Number(TTL) > 0;
}

/**
 * Finds which keys exist again or were deleted again, and which leases are still alive. Writes nothing.
 * @type {(deletions: Deletion[], scan: DeletionScan, signal: AbortSignal, showProgress: ShowProgress) => Promise<Plan>}
 */
async function planRestore(selected, scan, signal, showProgress) {
  const locks = selected.filter(({ entry }) => isLock(entry));
  const deletions = selected.filter(({ entry }) => !isLock(entry));
  const leased = deletions.filter(({ entry, origin }) => entry.lease && !origin.is_expiry);
  const [ids, alive] = [[...new Set(leased.map(({ entry }) => entry.lease))], new Set()];
  const check = async (ID) => {
    if (await isLeaseAlive(ID, signal)) alive.add(ID);
  };
  for (let at = 0; at < ids.length; at += CONCURRENT_LEASE_READS) {
    showProgress(`Checked ${formatCount(at)} of ${plural(ids.length, "lease")}…`);
    await Promise.all(ids.slice(at, at + CONCURRENT_LEASE_READS).map(check));
  }
  const keys = deletions.map(({ entry: { key, value, lease } }) => ({ key, value, hadLease: lease !== undefined }));
  const onCompared = (count) => showProgress(`Compared ${formatCount(count)} of ${plural(keys.length, "key")}…`);
  onCompared(0);
  const steps = await planWrites(keys, signal, onCompared);
  for (const [at, { entry }] of deletions.entries()) if (alive.has(entry.lease)) steps[at].lease = entry.lease;
  const names = keys.map(({ key }) => key);
  const deleted = await scan.deletedSince(names, { signal });
  return {
    missing: steps.filter(({ base }) => !base.exists && !deleted.has(base.key)),
    existing: steps.filter(({ base }) => base.exists),
    deletedAgain: steps.filter(({ base }) => !base.exists && deleted.has(base.key)),
    locks,
  };
}

/** @type {(plan: Plan, chosen: Step[], dropLeases: HTMLElement) => unknown[]} */
function planView({ missing, existing, deletedAgain, locks }, chosen, dropLeases) {
  const leased = missing.filter(({ lease }) => lease).length;
  const orphaned = missing.filter(({ hadLease, lease }) => hadLease && !lease).length;
  const keys = chosen.map(({ base }) => base.key);
  return [
    element("p", {}, `This creates ${plural(keys.length, "key")} with the last value. Nothing is overwritten.`),
    keySample(keys, keys.length),
    existing.length > 0 &&
      notice(
        "warn",
        `Skipped: ${plural(existing.length, "key")} created again meanwhile, starting with `,
        keyText(existing[0].base.key),
      ),
    deletedAgain.length > 0 &&
      notice(
        "warn",
        `Skipped: ${plural(deletedAgain.length, "key")} written and deleted again meanwhile, starting with `,
        keyText(deletedAgain[0].base.key),
        ". Refresh the list to restore the newer value.",
      ),
    locks.length > 0 &&
      notice(
        "warn",
        `Skipped: ${plural(locks.length, "key")} of a lock or an election, starting with `,
        keyText(locks[0].key),
        `. ${WHY_LOCKS_STAY_DELETED}`,
      ),
    leased > 0 && element("p", {}, `${plural(leased, "key")} will get the old lease back, and expire with it.`),
    orphaned > 0 && [
      notice(
        "warn",
        `${plural(orphaned, "key")} had a lease that has ended, and will be skipped unless made permanent. `,
        "A permanent lock is never released.",
      ),
      element("label", { class: "check" }, dropLeases, "Restore without a lease, as permanent keys"),
    ],
  ];
}
