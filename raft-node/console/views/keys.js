// The Keys page: a folder on the left, and on the right a key, the form for a new one, or the deleted keys.

import { confirmHistory, isHistoryInDoubt } from "../lib/kv.js";
import { deletedLink, folderLink, newKeyLink, parentOf, parseKeysPath } from "../lib/paths.js";
import { clip, covers, prefixRange } from "../lib/ranges.js";
import { isSame, partOf, readScope } from "../lib/scope.js";
import { deleteFolder } from "../keys/delete.js";
import { deletedPanel } from "../keys/deleted.js";
import { keyPanel } from "../keys/detail.js";
import { newKeyPanel } from "../keys/edit.js";
import { exportFolder } from "../keys/export.js";
import { folderPanel } from "../keys/folder.js";
import { importDialog } from "../keys/import.js";
import { button, element, guarded, keyText, patch, replace } from "../ui/dom.js";
import { keepFresh } from "../ui/live.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/scope.js").Scope} Scope */

/**
 * A part of the page. `refresh` reads its data again, and is called whenever the revision or the scope has changed.
 * @typedef {object} Panel
 * @property {HTMLElement} node
 * @property {(scope: Scope, options: import("../lib/rpc.js").CallOptions) => Promise<void>} [refresh]
 * @property {() => void} [focus]
 */

/** @type {import("../main.js").View} */
export function keysView(root, signal) {
  const breadcrumbs = element("nav", { class: "breadcrumbs", "aria-label": "Folder path" });
  const actions = element("div", { class: "row folder-actions" });
  const errors = element("div");
  const [left, right] = [element("div", { class: "folder-column" }), element("div", { class: "key-column" })];
  const page = element(
    "div",
    { class: "stack keys" },
    element("div", { class: "page-head" }, element("div", {}, element("h1", {}, "Keys"), breadcrumbs), actions),
    errors,
    element("div", { class: "columns" }, left, right),
  );
  replace(root, page);

  let folder, list, detail, loadedScope, closeList, closeDetail;
  // Polling the revision is cheaper than a watch, which would send every value written anywhere below the folder.
  const refreshNow = keepFresh(signal, async (options) => {
    const scope = await readScope(options);
    if (scope.read.length > 0 && isHistoryInDoubt(scope.revision)) await confirmHistory(scope.read[0].from, options);
    options.signal.throwIfAborted();
    patch(actions, folderActions(folder, scope, errors, signal));
    const isLoaded = isSame(scope, loadedScope);
    // A refresh that fails halfway may have shown another scope.
    if (!isLoaded) loadedScope = undefined;
    await Promise.all([isLoaded || detail.refresh?.(scope, options), list.poll(scope, options)]);
    loadedScope = scope;
  });
  const reload = () => {
    loadedScope = undefined;
    refreshNow();
  };

  return (path) => {
    const target = parseKeysPath(path);
    const isFirst = folder === undefined;
    // A search result in a subfolder opens beside the other results.
    if (target.folder !== folder && !list?.hasResult(target.key)) {
      folder = target.folder;
      closeList?.abort();
      closeList = new AbortController();
      list = folderPanel(folder, AbortSignal.any([signal, closeList.signal]), reload);
      replace(left, list.node);
      replace(breadcrumbs, breadcrumbLinks(folder));
      replace(actions);
    }
    closeDetail?.abort();
    closeDetail = new AbortController();
    if (target.key !== undefined) detail = keyPanel(target.key, reload);
    else if (target.panel === "deleted") detail = deletedPanel(folder, AbortSignal.any([signal, closeDetail.signal]));
    else detail = target.panel === "new" ? newKeyPanel(folder) : placeholder();
    replace(errors);
    replace(right, detail.node);
    page.classList.toggle("has-key", detail.focus !== undefined);
    list.select(target.key);
    if (detail.focus) detail.focus();
    else if (!isFirst) list.focus();
    reload();
  };
}

/** @type {(folder: Bytes) => HTMLElement} */
function breadcrumbLinks(folder) {
  const links = [];
  for (let at = folder; at !== ""; at = parentOf(at)) {
    links.push(element("li", {}, element("a", { href: folderLink(at) }, keyText(at.slice(parentOf(at).length)))));
  }
  return element("ol", {}, element("li", {}, element("a", { href: folderLink("") }, "All keys")), links.reverse());
}

/** @type {(folder: Bytes, scope: Scope, errors: Element, signal: AbortSignal) => unknown[]} */
function folderActions(folder, scope, errors, signal) {
  const { ranges, isPartial } = partOf(scope, prefixRange(folder));
  // A conditional write needs read permission too.
  const canWrite = ranges.some((range) => clip(scope.write, range).length > 0);
  const canDelete = folder !== "" && !isPartial && canWrite && ranges.every((range) => covers(scope.write, range));
  return [
    canWrite && element("a", { class: "button primary", href: newKeyLink(folder) }, "New key"),
    ranges.length > 0 && [
      element("a", { class: "button", href: deletedLink(folder), "data-id": "deleted" }, "Recently deleted"),
      button("Export", () => exportFolder(folder), { "data-id": "export" }),
    ],
    canWrite && button("Import", () => importDialog(scope), { "data-id": "import" }),
    canDelete &&
      button(
        "Delete folder",
        guarded(errors, () => deleteFolder(folder, signal)),
        { class: "danger", "data-id": "delete" },
      ),
  ];
}

/** @type {() => Panel} */
const placeholder = () => ({
  node: element(
    "div",
    { class: "card empty" },
    element("p", {}, "Select a key to see its value and history."),
    element("p", { class: "muted" }, "In the list, use the arrow keys and Enter."),
  ),
});
