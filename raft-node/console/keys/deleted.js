// The recently deleted keys of a folder and its subfolders, grouped by the revision that deleted them.

import { formatBytes, formatDuration, formatTime, plural } from "../lib/format.js";
import { readLastRestore } from "../lib/kv.js";
import { keyLink } from "../lib/paths.js";
import { readAuthStatus } from "../lib/permissions.js";
import { clip, covers, keyRange, prefixRange } from "../lib/ranges.js";
import { call, memberTimeMs } from "../lib/rpc.js";
import { isSame, partOf } from "../lib/scope.js";
import { abbreviatedKey, button, element, errorNotice, guarded, keyText, notice, patch, replace } from "../ui/dom.js";
import { describeArrival, movedNotices } from "../ui/moved.js";
import { Pager } from "../ui/pager.js";
import { ValueViewer } from "../values/viewer.js";
import { withEntries } from "./batch.js";
import { DeletionScan } from "./deleted-scan.js";
import { describeOrigin, describeRestore } from "./history.js";
import { isLock, restoreKeys } from "./restore.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("./deleted-scan.js").Deletion} Deletion */

const KEYS_PER_PAGE = 50;
/** The member maps times to revisions but not back, so the age of a revision is narrowed down with these. */
const AGES_SECONDS = [7 * 86_400, 86_400, 6 * 3600, 3600, 1800, 600, 300, 60];

/** @type {(folder: Bytes, signal: AbortSignal) => import("../views/keys.js").Panel} */
export function deletedPanel(folder, signal) {
  const heading = element("h2", { tabindex: -1, "data-skip-target": true }, "Recently deleted");
  const tools = element("div", { class: "row" });
  const status = element("div", { class: "stack" });
  const omissions = element("div", { class: "stack" });
  const errors = element("div");
  const preparation = element("div");
  const list = deletionList(folder, signal, () => renderTools());
  let part, writable, scan, running;

  const showPreparation = (text) => patch(preparation, text && notice("info", text));
  const restore = guarded(errors, async () => {
    if (await restoreKeys(list.selected(), scan, signal, showPreparation)) start();
  });
  const renderTools = () => {
    const { length } = list.selected();
    patch(
      tools,
      length > 0 && button(`Restore ${plural(length, "key")}`, restore, { class: "primary", "data-id": "restore" }),
      button("Refresh", start, { "data-id": "refresh" }),
    );
  };
  /** Continues the scan, or begins it if there is none. */
  const advance = async () => {
    running?.abort();
    running = new AbortController();
    const options = { signal: AbortSignal.any([signal, running.signal]) };
    const showProgress = (text) => patch(status, element("p", { class: "muted" }, `Reading the history…${text}`));
    const { ranges, isDenied } = part;
    replace(errors);
    if (ranges.length === 0) {
      patch(status, isDenied && notice("warn", "You have no permission to read this folder."));
      return;
    }
    try {
      showProgress("");
      scan ??= new DeletionScan(part, BigInt((await readAuthStatus(options)).revision));
      await scan.advance(options, () => showProgress(` revision ${scan.span.oldest}`));
      const period = await describePeriod(scan, options);
      const lastRestore = scan.compactRevision && (await readLastRestore(options));
      patch(status, summary(scan, { period, lastRestore }, part, advance));
      list.show(scan.results().deletions, writable);
    } catch (error) {
      if (options.signal.aborted) return;
      replace(status);
      replace(errors, errorNotice(error));
    }
  };
  const start = () => {
    scan = undefined;
    list.show([], []);
    advance();
  };

  const toolbar = element("div", { class: "toolbar" }, heading, tools);
  return {
    node: element(
      "section",
      { class: "card stack", "aria-label": "Recently deleted" },
      toolbar,
      errors,
      preparation,
      status,
      omissions,
      list.node,
    ),
    focus: () => heading.focus(),
    async refresh(scope) {
      const latest = partOf(scope, prefixRange(folder));
      const latestWritable = clip(scope.write, prefixRange(folder));
      if (isSame(latest, part) && isSame(latestWritable, writable)) return;
      part = latest;
      writable = latestWritable;
      patch(omissions, movedNotices("Not searched: the keys", part.moves));
      start();
    },
  };
}

/**
 * Says what the scan found, how far back it looked, and why it stopped there.
 * @type {(scan: DeletionScan, history: {period: string, lastRestore?: import("../lib/kv.js").Restore},
 *   part: import("../lib/scope.js").Part, advance: () => void) => unknown[]}
 */
function summary(scan, { period, lastRestore }, { isPartial, arrivals }, advance) {
  const { deletions, recreatedCount } = scan.results();
  const { oldest, newest } = scan.span;
  const found = deletions.length > 0 ? plural(deletions.length, "deleted key") : "No deleted keys";
  const revisions = oldest < newest ? `revisions ${oldest} to ${newest}` : `revision ${newest}`;
  const where = oldest <= newest ? ` in ${revisions}${period}` : "";
  const undo = element("code", {}, "dipperctl undo");
  let limit = ["The search stopped there to limit the load, so older deletions are not listed."];
  if (scan.isBlocked) {
    limit = ["An earlier revision deleted more keys than the console can list. Restore those with ", undo, "."];
  } else if (scan.isComplete && scan.compactRevision) {
    const isRestored = lastRestore?.revision === String(scan.compactRevision);
    const cause = isRestored
      ? describeRestore(lastRestore)
      : `The history up to revision ${scan.compactRevision} is compacted.`;
    limit = [cause, " ", undo, " can restore older keys from an archive."];
  } else if (scan.isComplete) {
    limit = ["That is the cluster's whole history."];
  }
  return [
    element("p", { role: "status" }, element("b", {}, found), where, ". ", limit),
    recreatedCount > 0 &&
      element("p", { class: "muted" }, `Not listed: ${plural(recreatedCount, "key")} created again since.`),
    isPartial && element("p", { class: "muted" }, "Only the keys that you can read were searched."),
    arrivals.filter(({ revision }) => BigInt(revision) >= oldest).map(describeArrival),
    !scan.isComplete && !scan.isBlocked && element("div", {}, button("Look further back", advance)),
  ];
}

/**
 * Returns the time that the scanned revisions cover, in parentheses, or "" if it is unknown.
 * @type {(scan: DeletionScan, options: object) => Promise<string>}
 */
async function describePeriod(scan, options) {
  const revisionAt = (timeMs) => call("dipper.history.History/RevisionAt", { time_ms: Math.round(timeMs) }, options);
  if (scan.isComplete) {
    const { time_ms } = await revisionAt(1);
    return time_ms ? ` (since ${formatTime(Number(time_ms))})` : "";
  }
  const responses = await Promise.all(AGES_SECONDS.map((age) => revisionAt(memberTimeMs() - 1000 * age)));
  const age =
    AGES_SECONDS[responses.findIndex(({ revision }) => revision && BigInt(revision) + 1n >= scan.span.oldest)];
  if (age) return ` (at least the last ${formatDuration(age)})`;
  return responses.at(-1).time_ms ? " (less than the last minute)" : "";
}

/**
 * Creates the list, in which keys can be selected one by one or by revision.
 * @type {(folder: Bytes, signal: AbortSignal, onSelect: () => void) => {node: HTMLElement, selected: () => Deletion[],
 *   show: (deletions: Deletion[], writable: import("../lib/ranges.js").KeyRange[]) => void}}
 */
function deletionList(folder, signal, onSelect) {
  const [rows, buttons] = [element("div"), element("div")];
  const selected = new Set();
  /** The checkboxes on display, each with the deletions that it selects. */
  const boxes = new Map();
  let [deletions, writable] = [[], []];

  const showSelection = () => {
    for (const [box, members] of boxes) {
      const count = members.filter((member) => selected.has(member)).length;
      box.checked = count > 0 && count === members.length;
      box.indeterminate = count > 0 && count < members.length;
    }
    onSelect();
  };
  const canWrite = ({ key }) => covers(writable, keyRange(key));
  const checkbox = (label, candidates) => {
    const members = candidates.filter(canWrite);
    const onchange = () => {
      for (const member of members) selected[box.checked ? "add" : "delete"](member);
      showSelection();
    };
    const box = element("input", { type: "checkbox", "aria-label": label, disabled: members.length === 0, onchange });
    boxes.set(box, members);
    return box;
  };
  const render = () => {
    boxes.clear();
    const all = checkbox("Select all", deletions);
    replace(
      rows,
      deletions.length > 1 && element("label", { class: "check select-all" }, all, "Select all"),
      pager.slice(deletions).map((deletion, at, page) => {
        const { revision, key } = deletion;
        const group = revision !== page[at - 1]?.revision && deletions.filter((other) => other.revision === revision);
        return [
          group && groupHeading(group, checkbox(`Select the keys of revision ${revision}`, group)),
          keyRow(folder, deletion, checkbox(`Select ${abbreviatedKey(key)}`, [deletion]), canWrite(deletion), signal),
        ];
      }),
    );
    patch(buttons, pager.buttons("deleted keys"));
    showSelection();
  };
  const pager = new Pager(KEYS_PER_PAGE, render);
  return {
    node: element("div", {}, rows, buttons),
    selected: () => deletions.filter((deletion) => selected.has(deletion)),
    show(found, ranges) {
      [deletions, writable] = [found, ranges];
      if (found.length === 0) selected.clear();
      render();
    },
  };
}

/** @type {(group: Deletion[], checkbox: HTMLElement) => HTMLElement} */
function groupHeading(group, checkbox) {
  const [{ revision, origin }] = group;
  return element(
    "label",
    { class: "check deletion" },
    checkbox,
    element(
      "span",
      { class: "change" },
      element("b", {}, `Revision ${revision}`),
      element("span", { class: "grow" }, `${plural(group.length, "key")} deleted ${describeOrigin(origin)}`),
      element("span", { class: "muted" }, origin.time_ms ? formatTime(Number(origin.time_ms)) : "Time unknown"),
    ),
  );
}

/** @type {(folder: Bytes, deletion: Deletion, checkbox: Node, canWrite: boolean, signal: AbortSignal) => Node} */
function keyRow(folder, deletion, checkbox, canWrite, signal) {
  const { key, entry } = deletion;
  const body = element("div", { class: "stack version" });
  const showValue = guarded(body, async () => {
    const [complete] = await withEntries([deletion], signal);
    const viewer = new ValueViewer("Deleted value", element("a", { href: keyLink(key) }, "History"));
    viewer.show(complete.entry.value);
    replace(body, viewer.node);
  });
  return element(
    "div",
    { class: "deleted-key" },
    checkbox,
    element(
      "details",
      { ontoggle: ({ target }) => (target.open ? showValue() : replace(body)) },
      element(
        "summary",
        { class: "change" },
        element("span", { class: "grow" }, keyText(key.slice(folder.length) || key)),
        entry?.lease && element("span", { class: "badge" }, isLock(entry) ? "Lock or election" : "Had a lease"),
        !canWrite && element("span", { class: "badge" }, "Read-only"),
        entry && element("span", { class: "muted" }, formatBytes(entry.value.length)),
      ),
      body,
    ),
  );
}
