// The retained versions of a key, each with its differences and a button that restores it.

import { escapeBytes, fromBase64, toBase64 } from "../lib/bytes.js";
import { formatBytes, formatTime } from "../lib/format.js";
import { isRetained, putOneIfUnchanged, readLastRestore, toEntry } from "../lib/kv.js";
import { call } from "../lib/rpc.js";
import { formDialog, toast } from "../ui/dialog.js";
import { button, element, guarded, notice, patch, replace, segmented } from "../ui/dom.js";
import { diffView, ValueViewer } from "../values/viewer.js";
import { isLeaseAlive, isLock, WHY_LOCKS_STAY_DELETED } from "./restore.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/kv.js").Entry} Entry */
/** @typedef {{current: () => Entry | undefined, onWritten: () => void, reload: () => void}} Owner */
/** @typedef {import("../lib/scope.js").Arrival} Arrival */
/** @typedef {import("../lib/kv.js").Restore} Restore */

const CHANGES_PER_PAGE = 10;
const [WITH_CURRENT, WITH_PREVIOUS, VALUE] = ["Diff with current", "Diff with previous", "Value"];

/**
 * @type {(key: Bytes, owner: Owner) => {node: HTMLElement, reset: () => void,
 *   refresh: (canWrite: boolean, arrivals: Arrival[], options: object) => Promise<void>}}
 */
export function historyPanel(key, owner) {
  const [newer, footer, errors] = [element("div"), element("div"), element("div")];
  let list = element("div");
  let shownVersion, arrival, lastRestore;

  const read = async (before, options) => {
    const request = { key: toBase64(key), before_revision: before, count: CHANGES_PER_PAGE };
    const { changes = [], more } = await call("dipper.history.History/KeyHistory", request, options);
    // The changes up to an arrival lack those in the other cluster, and include the move's own deletes and writes.
    const own = changes.filter(({ event }) => BigInt(event.kv.mod_revision) > BigInt(arrival?.revision ?? 0));
    return { changes: own, more: more && own.length === changes.length };
  };
  /** Adds the last restore to the last page, unless a compaction or a move has cut the history off after it. */
  const withRestore = async (page, options) => {
    const beginsThere = !page.more && lastRestore && (await isRetained(key, BigInt(lastRestore.revision), options));
    return beginsThere ? { ...page, restore: lastRestore } : page;
  };
  const append = ({ changes, more, restore }, canWrite) => {
    const own = list;
    // The oldest update holds the value that it replaced, even if the revision that wrote it has been compacted.
    const oldest = changes.at(-1)?.event;
    if (!more && oldest?.prev_kv && oldest.type !== "DELETE") changes.push({ event: { kv: oldest.prev_kv } });
    own.append(...changes.map((change) => changeView(key, change, restore, canWrite, owner)));
    const older = guarded(errors, async () => {
      const page = await withRestore(await read(changes.at(-1).event.kv.mod_revision), {});
      own.dataset.isExtended = "true";
      if (own === list) append(page, canWrite);
    });
    const end = explainEnd(changes.at(-1), own.firstChild !== null || owner.current()?.exists, arrival, restore);
    patch(footer, more ? button("Show older", older) : element("p", { class: "muted" }, end));
  };
  const reset = () => {
    const fresh = element("div");
    list.replaceWith(fresh);
    list = fresh;
    shownVersion = undefined;
    for (const part of [newer, footer, errors]) replace(part);
  };
  const showNewer = () => {
    reset();
    owner.reload();
  };

  return {
    node: element(
      "section",
      { class: "card history", "aria-label": "History" },
      element("div", { class: "toolbar" }, element("h2", {}, "History"), newer),
      list,
      footer,
      errors,
    ),
    reset,
    async refresh(canWrite, arrivals, options) {
      arrival = arrivals.at(-1);
      // A missing key can be created and deleted between two refreshes, so its history is always read.
      const { exists, modRevision } = owner.current();
      if (exists && shownVersion === `${modRevision}/${canWrite}`) return;
      const [page, restore] = await Promise.all([read("0", options), readLastRestore(options)]);
      lastRestore = restore;
      const version = `${page.changes[0]?.event.kv.mod_revision ?? modRevision}/${canWrite}`;
      if (version === shownVersion) return;
      const complete = await withRestore(page, options);
      // Do not replace a list that the user is working with.
      if (list.querySelector("[open], :focus") || list.dataset.isExtended) {
        patch(newer, button("Show newer changes", showNewer));
      } else {
        reset();
        append(complete, canWrite);
      }
      shownVersion = version;
    },
  };
}

/**
 * Says why the history ends at `oldest`, or why it is empty.
 * @type {(oldest: any | undefined, hasExisted: boolean, arrival?: Arrival, restore?: Restore) => string}
 */
function explainEnd(oldest, hasExisted, arrival, restore) {
  // This comes first, because a restored key can be at version 1 although the restore has discarded later ones.
  if (restore) return describeRestore(restore);
  if (oldest?.event.kv.version === "1") return "The history goes back to the key's creation.";
  if (arrival) return `Older changes were compacted, or made before the move here at revision ${arrival.revision}.`;
  if (oldest || hasExisted) return "Older changes were removed by a compaction.";
  return "No history: the key never existed, or was deleted before the last compaction.";
}

/** @type {(restore: Restore) => string} */
export const describeRestore = ({ revision, time_ms }) =>
  `A restore of the cluster at ${formatTime(Number(time_ms))} discarded the history up to revision ${revision}.`;

/**
 * Says who made a change, if that is known.
 * @type {(change: any) => string}
 */
export const describeOrigin = ({ user, client, is_expiry }) =>
  is_expiry
    ? "by lease expiry"
    : [user && `by ${escapeBytes(fromBase64(user))}`, client && `from ${client}`].filter(Boolean).join(" ");

/** @type {(key: Bytes, change: any, restore: Restore | undefined, canWrite: boolean, owner: Owner) => HTMLElement} */
function changeView(key, change, restore, canWrite, owner) {
  const { event, time_ms } = change;
  const isDeletion = event.type === "DELETE";
  const version = toEntry(key, isDeletion ? undefined : event.kv);
  const previous = event.prev_kv && toEntry(key, event.prev_kv);
  const revision = BigInt(event.kv.mod_revision);
  let action = isDeletion ? "Deleted" : version.version === "1" ? "Created" : "Updated";
  if (restore && revision > BigInt(restore.replaced_revision ?? 0) && revision <= BigInt(restore.revision)) {
    action = "Restored from a backup";
  }
  const summary = [
    element("b", {}, `Revision ${revision}`),
    element("span", { class: "grow" }, `${action} ${describeOrigin(change)}`),
    !isDeletion && element("span", { class: "muted" }, formatBytes(version.value.length)),
    isDeletion && !previous && element("span", { class: "muted" }, "Value compacted"),
    element("span", { class: "muted" }, time_ms ? formatTime(Number(time_ms)) : "Time unknown"),
  ];
  // The deletion's event holds the last value even if the revision that wrote it has been compacted.
  const restorable = isDeletion ? previous : version;
  if (!restorable) return element("p", { class: "change" }, summary);
  const body = element("div");
  const ontoggle = ({ target }) =>
    replace(
      body,
      target.open && owner.current() && versionView(restorable, isDeletion ? undefined : previous, canWrite, owner),
    );
  return element("details", { ontoggle }, element("summary", { class: "change" }, summary), body);
}

/**
 * Shows one version. The current value that it is compared with stays fixed, and a restore requires that it is still
 * current, so a restore replaces only a value that the user has been shown.
 * @type {(version: Entry, previous: Entry | undefined, canWrite: boolean, owner: Owner) => HTMLElement}
 */
function versionView(version, previous, canWrite, owner) {
  const [toolbar, content, output] = [element("div", { class: "toolbar" }), element("div"), element("div")];
  const effect = element("p", { class: "muted" });
  let current = owner.current();
  const side = (entry) => ({ label: `revision ${entry.modRevision}`, value: entry.value });

  const restore = guarded(output, async () => {
    // An existing key keeps the lease that it has.
    const needsLease = version.lease !== undefined && !current.exists;
    const lease = needsLease && (await isLeaseAlive(version.lease)) ? version.lease : undefined;
    if (needsLease && !lease && !(await confirmPermanent())) return;
    const { conflict, revision } = await putOneIfUnchanged({ base: current, value: version.value, lease });
    if (!conflict) {
      toast(`Restored the value of revision ${version.modRevision} in revision ${revision}.`);
      owner.onWritten();
      return;
    }
    current = conflict;
    render();
    replace(
      output,
      notice("bad", "Not restored: the key changed after this comparison was made. Review it and try again."),
    );
  });
  const render = (chosen) => {
    const isCurrent = current.modRevision === version.modRevision;
    const modes = [current.exists && !isCurrent && WITH_CURRENT, previous && WITH_PREVIOUS, VALUE].filter(Boolean);
    const mode = chosen ?? modes[0];
    const isReleasedLock = isLock(version) && !current.exists;
    const canRestore = canWrite && !isReleasedLock && !(current.exists && current.value === version.value);
    replace(
      effect,
      isReleasedLock && `This key belongs to a lock or an election, so it stays deleted. ${WHY_LOCKS_STAY_DELETED}`,
      canRestore &&
        current.exists &&
        `Restoring replaces the current value (revision ${current.modRevision}, ${formatBytes(current.value.length)}).`,
    );
    const action = canRestore && button("Restore this version", restore, { class: "primary" });
    patch(toolbar, segmented("Show", modes, mode, render), action);
    if (mode === WITH_CURRENT) replace(content, diffView(side(current), side(version)));
    else if (mode === WITH_PREVIOUS) replace(content, diffView(side(previous), side(version)));
    else {
      const viewer = new ValueViewer(`Value in revision ${version.modRevision}`);
      viewer.show(version.value);
      replace(content, viewer.node);
    }
  };
  render();
  return element("div", { class: "stack version" }, toolbar, effect, output, content);
}

/** @type {() => Promise<boolean>} */
const confirmPermanent = () =>
  formDialog({
    title: "Restore as a permanent key?",
    content: notice("warn", "This version had a lease that has ended. A permanent lock is never released."),
    action: "Restore without a lease",
    isDangerous: true,
  });
