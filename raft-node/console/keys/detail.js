// One key: its value, its metadata and its history.

import { escapeKey, toArray, toFileName } from "../lib/bytes.js";
import { formatBytes, formatId } from "../lib/format.js";
import { readEntry } from "../lib/kv.js";
import { folderOf, leaseLink } from "../lib/paths.js";
import { covers, keyRange } from "../lib/ranges.js";
import { partOf } from "../lib/scope.js";
import { button, download, element, notice, patch, replace } from "../ui/dom.js";
import { movedNotices } from "../ui/moved.js";
import { isKubernetesBinary } from "../values/kubernetes.js";
import { ValueViewer } from "../values/viewer.js";
import { deleteKey } from "./delete.js";
import { editForm } from "./edit.js";
import { historyPanel } from "./history.js";

/** @typedef {import("../lib/kv.js").Entry} Entry */

const LONG_KEY_BYTES = 150;

/** @type {(key: import("../lib/bytes.js").Bytes, reload: () => void) => import("../views/keys.js").Panel} */
export function keyPanel(key, reload) {
  // The heading of a long key scrolls, so the keyboard must be able to reach it.
  const tabindex = key.length > LONG_KEY_BYTES ? 0 : -1;
  const heading = element("h2", { class: "key", tabindex, "data-skip-target": true }, escapeKey(key));
  const facts = element("div");
  const actions = element("div", { class: "row" });
  const omission = element("div");
  const body = element("div");
  const viewer = new ValueViewer("Value", actions);
  /** @type {Entry | undefined} */
  let entry;
  let form;
  let canRead = true;
  let canWrite = false;

  /** Hides the value until it has been read again, because it is known to be outdated. */
  const onWritten = () => {
    entry = form = undefined;
    history.reset();
    render();
    heading.focus();
    reload();
  };
  const edit = () => {
    const onCancel = () => {
      form = undefined;
      render();
      heading.focus();
    };
    form = editForm(entry, viewer.formatName, { onSaved: onWritten, onCancel });
    render();
    form.focus();
  };
  const content = () => {
    if (form) return form.node;
    if (!canRead) return undefined;
    if (!entry) return element("p", { class: "muted" }, "Loading…");
    if (!entry.exists) return element("p", {}, "This key does not exist.");
    const shown = entry;
    viewer.show(shown.value);
    patch(
      actions,
      canWrite && !isKubernetesBinary(shown.value) && button("Edit", edit, { "data-id": "edit" }),
      button("Download", () => download(fileName(key), [toArray(shown.value)]), { "data-id": "download" }),
      canWrite && button("Delete", () => deleteKey(shown, onWritten), { class: "danger", "data-id": "delete" }),
    );
    return viewer.node;
  };
  const render = () => {
    patch(facts, entry?.exists && metadata(entry, canWrite));
    const node = content();
    if (body.firstChild !== node) replace(body, node);
    history.node.hidden = !canRead || form !== undefined;
  };
  const history = historyPanel(key, { current: () => entry, onWritten, reload });

  render();
  return {
    node: element(
      "div",
      { class: "stack" },
      element("section", { class: "card stack", "aria-label": "Key" }, heading, omission, body, facts),
      history.node,
    ),
    focus: () => heading.focus(),
    async refresh(scope, options) {
      const { ranges, isDenied, moves, arrivals } = partOf(scope, keyRange(key));
      canRead = ranges.length > 0;
      canWrite = covers(scope.write, keyRange(key));
      const denial = isDenied && notice("warn", "You have no permission to read this key.");
      patch(omission, denial || movedNotices("Not available here: the keys", moves));
      // A draft survives a move, so that the user can copy it.
      if (isDenied) form = undefined;
      if (!canRead) history.reset();
      entry = canRead ? await readEntry(key, options) : undefined;
      render();
      if (!entry) return;
      form?.notify(entry);
      await history.refresh(canWrite, arrivals, options);
    },
  };
}

/** @type {(entry: Entry, canWrite: boolean) => HTMLElement} */
function metadata({ key, value, version, createRevision, modRevision, lease }, canWrite) {
  const facts = [
    ["Size", formatBytes(value.length)],
    ["Version", version],
    ["Mod revision", modRevision],
    ["Create revision", createRevision],
    ["Lease", lease ? element("a", { href: leaseLink(lease), class: "key" }, formatId(lease)) : "None"],
    /[\t\n\r]/.test(key) && ["Name", "Contains a tab or line break, shown as \\t, \\n or \\r"],
    !canWrite && ["Access", "Read-only"],
    canWrite && isKubernetesBinary(value) && ["Editing", "Use kubectl for this object"],
  ];
  return element(
    "dl",
    { class: "facts" },
    facts.filter(Boolean).map(([name, fact]) => element("div", {}, element("dt", {}, name), element("dd", {}, fact))),
  );
}

/** @type {(key: import("../lib/bytes.js").Bytes) => string} */
const fileName = (key) => toFileName(key.slice(folderOf(key).length), "_") || "value";
