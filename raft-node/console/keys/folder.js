// The contents of a folder, one page at a time, with a search box.

import { plural } from "../lib/format.js";
import { countKeys, isCompacted, readChanges } from "../lib/kv.js";
import { deletedLink, folderLink } from "../lib/paths.js";
import { clip, END, prefixRange } from "../lib/ranges.js";
import { Code } from "../lib/rpc.js";
import { isSame, partOf } from "../lib/scope.js";
import { element, notice, patch } from "../ui/dom.js";
import { movedNotices } from "../ui/moved.js";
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
 *   poll: (scope: import("../lib/scope.js").Scope, options: object) => Promise<void>}}
 */
export function folderPanel(folder, signal, reload) {
  const listing = element("div");
  const omissions = element("div");
  const search = searchPanel(folder, signal, (isActive) => (listing.hidden = isActive));
  const attributes = { class: "card flush", "aria-label": "Folder", tabindex: -1 };
  const node = element("section", attributes, search.form, omissions, search.results, listing);
  /** The first key of each page up to the wanted one. */
  let starts = [""];
  let part, loaded, selected;
  let nextHistoryMs = 0;

  const turnTo = (wanted) => () => {
    starts = wanted;
    reload();
  };
  const render = () => {
    if (!loaded) return patch(listing, element("p", { class: "muted pad" }, "Loading…"));
    const { rows, next, count, pages } = loaded;
    const { ranges, isPartial, isDenied } = part;
    patch(
      listing,
      isDenied &&
        notice(
          "warn",
          "You have no permission to read this folder. ",
          folder && element("a", { href: folderLink("") }, "Show the keys that you can read."),
        ),
      ranges.length > 0 &&
        element("p", { class: "list-status" }, plural(count, "key"), isPartial && " that you can read"),
      ranges.length > 0 &&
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
    const { isUnchanged, bytes } = await compareNames(shown, loaded.revision, options);
    nextHistoryMs = performance.now() + (1000 * bytes) / HISTORY_BYTES_PER_SECOND;
    if (isUnchanged) loaded.revision = revision;
    return isUnchanged;
  };
  /** Drops the names on display before it reads any, because they may have moved or be forbidden by now. */
  const showPart = (latest) => {
    if (!isSame(latest.ranges, part?.ranges)) loaded = undefined;
    part = latest;
    patch(omissions, movedNotices("Not listed: the keys", part.moves));
    search.setPart(part);
    render();
  };

  render();
  return {
    node,
    focus,
    hasResult: search.hasResult,
    select(key) {
      selected = key;
      search.select(key);
      render();
    },
    async poll(scope, options) {
      const latest = partOf(scope, prefixRange(folder));
      if (!isSame(latest, part)) showPart(latest);
      const isSameView = loaded?.pages === starts;
      if (isSameView && loaded.revision === scope.revision) return;
      const { ranges } = part;
      const { count } = await countKeys(ranges, options);
      if (isSameView && count === loaded.count && (await isStillCurrent(ranges, scope.revision, options))) return;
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
        revision: scope.revision,
      };
      render();
      if (isOtherPage) listing.querySelector("ul")?.scrollTo(0, 0);
      if (document.activeElement === node) focus();
    },
  };
}

/**
 * Checks that no key in `ranges` was created or deleted after `revision`. `bytes` is about how much that downloaded.
 * @type {(ranges: KeyRange[], revision: string, options: object) => Promise<{isUnchanged: boolean, bytes: number}>}
 */
async function compareNames(ranges, revision, options) {
  const read = (range) => readChanges(range, BigInt(revision) + 1n, { ...options, bytesMax: HISTORY_BYTES_MAX });
  const isUpdate = ({ event }) => event.type !== "DELETE" && event.kv.version !== "1";
  try {
    const pages = await Promise.all(ranges.map(read));
    const isUnchanged = pages.every(({ changes, next }) => next === undefined && changes.every(isUpdate));
    return { isUnchanged, bytes: JSON.stringify(pages.map(({ changes }) => changes)).length };
  } catch (error) {
    if (error.code === Code.RESOURCE_EXHAUSTED) return { isUnchanged: false, bytes: HISTORY_BYTES_MAX };
    if (isCompacted(error)) return { isUnchanged: false, bytes: 0 };
    throw error;
  }
}
