// The contents of a folder, one page at a time, with a search box.

import { plural } from "../lib/format.js";
import { countKeys, isCompacted, readChanges } from "../lib/kv.js";
import { deletedLink, folderLink } from "../lib/paths.js";
import { clip, covers, END, prefixRange } from "../lib/ranges.js";
import { Code } from "../lib/rpc.js";
import { element, notice, patch } from "../ui/dom.js";
import { pageButtons } from "../ui/pager.js";
import { readRows } from "./folder-rows.js";
import { keyList } from "./list.js";
import { searchPanel } from "./search.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/ranges.js").KeyRange} KeyRange */

/** The history includes values, so reading it for a busy folder is paced to this rate. */
const HISTORY_BYTES_PER_SECOND = 100_000;
/** Twice the size of a full page of history in base64. Only a page with a very large revision exceeds it. */
const HISTORY_BYTES_MAX = 3_000_000;

/**
 * `poll` is called for every refresh of the page, and lists the folder again only if its key names may have changed.
 * @type {(folder: Bytes, signal: AbortSignal, reload: () => void) => {node: HTMLElement, focus: () => void,
 *   select: (key?: Bytes) => void, hasResult: (key: Bytes) => boolean,
 *   poll: (status: import("../lib/permissions.js").AuthStatus, read: KeyRange[], options: object) => Promise<void>}}
 */
export function folderPanel(folder, signal, reload) {
  const listing = element("div", {}, element("p", { class: "muted pad" }, "Loading…"));
  const search = searchPanel(folder, signal, (isActive) => (listing.hidden = isActive));
  const node = element("section", { class: "card flush", "aria-label": "Folder", tabindex: -1 }, search.node, listing);
  /** The first key of each page up to the wanted one. */
  let starts = [""];
  let loaded, selected;
  let nextHistoryMs = 0;

  const turnTo = (wanted) => () => {
    starts = wanted;
    reload();
  };
  const render = () => {
    if (!loaded) return;
    const { rows, next, count, isPartial, isDenied, pages } = loaded;
    patch(
      listing,
      isDenied
        ? notice(
            "warn",
            "You have no permission to read this folder. ",
            folder && element("a", { href: folderLink("") }, "Show the keys that you can read."),
          )
        : element("p", { class: "list-status" }, plural(count, "key"), isPartial && " that you can read"),
      !isDenied &&
        rows.length === 0 &&
        element("p", { class: "pad" }, element("a", { href: deletedLink(folder) }, "Look for deleted keys")),
      rows.length > 0 && keyList("Keys and folders", rows, folder, selected),
      pageButtons(
        "keys",
        `Page ${pages.length}`,
        pages.length > 1 && turnTo(pages.slice(0, -1)),
        next !== undefined && turnTo([...pages, next]),
      ),
    );
  };
  const focus = () => (node.querySelector(":not([hidden]) > .key-list [tabindex='0']") ?? node).focus();

  /** Returns whether the page on display is still right, given that the folder has as many keys as before. */
  const isStillCurrent = async (ranges, revision, options) => {
    if (performance.now() < nextHistoryMs) return true;
    const shown = clip(ranges, { from: starts.at(-1), to: loaded.next ?? END });
    const { isSame, bytes } = await compareNames(shown, loaded.revision, options);
    nextHistoryMs = performance.now() + (1000 * bytes) / HISTORY_BYTES_PER_SECOND;
    if (isSame) loaded.revision = revision;
    return isSame;
  };

  return {
    node,
    focus,
    hasResult: search.hasResult,
    select(key) {
      selected = key;
      search.select(key);
      render();
    },
    async poll(status, read, options) {
      const isSameView = loaded?.pages === starts && loaded.authVersion === status.version;
      if (isSameView && loaded.revision === status.revision) return;
      const ranges = clip(read, prefixRange(folder));
      const isPartial = !covers(read, prefixRange(folder));
      search.setRanges(ranges, isPartial);
      const { count } = await countKeys(ranges, options);
      if (isSameView && count === loaded.count && (await isStillCurrent(ranges, status.revision, options))) return;
      const readPage = (expected) => readRows(folder, ranges, { start: starts.at(-1), expected }, options);
      let page = await readPage(isSameView ? loaded.rows : []);
      // The keys of a later page may all have been deleted.
      while (page.rows.length === 0 && starts.length > 1) {
        starts = starts.slice(0, -1);
        page = await readPage([]);
      }
      const isOtherPage = loaded && loaded.pages !== starts;
      loaded = {
        ...page,
        count,
        pages: starts,
        // The rows are read later, so a change in between is found by the next poll.
        revision: status.revision,
        authVersion: status.version,
        isDenied: ranges.length === 0,
        isPartial,
      };
      render();
      if (isOtherPage) listing.querySelector("ul")?.scrollTo(0, 0);
      if (document.activeElement === node) focus();
    },
  };
}

/**
 * Checks that no key in `ranges` was created or deleted after `revision`. `bytes` is about how much that downloaded.
 * @type {(ranges: KeyRange[], revision: string, options: object) => Promise<{isSame: boolean, bytes: number}>}
 */
async function compareNames(ranges, revision, options) {
  const read = (range) => readChanges(range, BigInt(revision) + 1n, { ...options, bytesMax: HISTORY_BYTES_MAX });
  const isUpdate = ({ event }) => event.type !== "DELETE" && event.kv.version !== "1";
  try {
    const pages = await Promise.all(ranges.map(read));
    const isSame = pages.every(({ changes, next }) => next === undefined && changes.every(isUpdate));
    return { isSame, bytes: JSON.stringify(pages.map(({ changes }) => changes)).length };
  } catch (error) {
    if (error.code === Code.RESOURCE_EXHAUSTED) return { isSame: false, bytes: HISTORY_BYTES_MAX };
    if (isCompacted(error)) return { isSame: false, bytes: 0 };
    throw error;
  }
}
