// The dialog that creates deleted keys again. Like `dipperctl undo`, it never overwrites a key, gives a key its lease
// back if that is still alive, and otherwise skips the key unless told to make it permanent.

import { formatCount, plural } from "../lib/format.js";
import { call, describeError } from "../lib/rpc.js";
import { formDialog, toast } from "../ui/dialog.js";
import { element, keyText, notice, replace } from "../ui/dom.js";
import { applyWrites, planWrites, withEntries } from "./batch.js";
import { keySample } from "./sample.js";

/** @typedef {import("./batch.js").Step} Step */
/** @typedef {import("./deleted-scan.js").Deletion} Deletion */
/** @typedef {import("./deleted-scan.js").DeletionScan} DeletionScan */
/** @typedef {{missing: Step[], existing: Step[], deletedAgain: Step[]}} Plan */

const CONCURRENT_LEASE_READS = 20;

/**
 * Resolves to whether keys may have been written.
 * @type {(deletions: Deletion[], scan: DeletionScan, signal: AbortSignal) => Promise<boolean>}
 */
export async function restoreKeys(deletions, scan, signal) {
  const [content, action] = [element("div", { class: "stack" }), element("span")];
  const dropLeases = element("input", { type: "checkbox", onchange: () => render() });
  let remaining = await withEntries(deletions, signal);
  let plan = await planRestore(remaining, scan, signal);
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
    const applied = () => steps.filter(({ outcome }) => outcome === "Applied");
    try {
      // A transaction cannot tell a key that is still deleted from one that was written and deleted again.
      const keys = steps.map(({ base }) => base.key);
      const deleted = await scan.deletedSince(keys, { signal });
      if (keys.some((key) => deleted.has(key))) throw new Error("A key was written and deleted after the preview.");
      await applyWrites(steps, signal, () => replace(action, `Restored ${formatCount(applied().length)}…`));
      toast(`Restored ${plural(restoredCount + steps.length, "key")}.`);
    } catch (error) {
      const done = new Set(applied().map(({ base }) => base.key));
      restoredCount += done.size;
      remaining = remaining.filter(({ entry }) => !done.has(entry.key));
      // If the member is unreachable, the old plan stays. Its writes are conditional, so it is still safe.
      const rest = { ...plan, missing: plan.missing.filter(({ base }) => !done.has(base.key)) };
      plan = await planRestore(remaining, scan, signal).catch(() => rest);
      render();
      throw new Error(`Stopped after ${done.size} of ${plural(steps.length, "key")}. ${describeError(error)}`);
    }
  };
  render();
  await formDialog({ title: "Restore keys?", content, action, submit });
  return hasWritten;
}

/** @type {(ID: string, signal?: AbortSignal) => Promise<boolean>} */
export async function isLeaseAlive(ID, signal) {
  const { TTL = "0" } = await call("etcdserverpb.Lease/LeaseTimeToLive", { ID }, { signal });
  return Number(TTL) > 0;
}

/**
 * Finds which keys exist again or were deleted again, and which leases are still alive. Writes nothing.
 * @type {(deletions: Deletion[], scan: DeletionScan, signal: AbortSignal) => Promise<Plan>}
 */
async function planRestore(deletions, scan, signal) {
  const leased = deletions.filter(({ entry, origin }) => entry.lease && !origin.is_expiry);
  const [ids, alive] = [[...new Set(leased.map(({ entry }) => entry.lease))], new Set()];
  const check = async (ID) => {
    if (await isLeaseAlive(ID, signal)) alive.add(ID);
  };
  while (ids.length > 0) await Promise.all(ids.splice(0, CONCURRENT_LEASE_READS).map(check));
  const keys = deletions.map(({ entry: { key, value, lease } }) => ({ key, value, hadLease: lease !== undefined }));
  const steps = await planWrites(keys, signal);
  for (const [at, { entry }] of deletions.entries()) if (alive.has(entry.lease)) steps[at].lease = entry.lease;
  const names = keys.map(({ key }) => key);
  const deleted = await scan.deletedSince(names, { signal });
  return {
    missing: steps.filter(({ base }) => !base.exists && !deleted.has(base.key)),
    existing: steps.filter(({ base }) => base.exists),
    deletedAgain: steps.filter(({ base }) => !base.exists && deleted.has(base.key)),
  };
}

/** @type {(plan: Plan, chosen: Step[], dropLeases: HTMLElement) => unknown[]} */
function planView({ missing, existing, deletedAgain }, chosen, dropLeases) {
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
