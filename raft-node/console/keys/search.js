// Finds keys by a part of their name. There is no index for that, so it scans the names in the folder.

import { fromBase64, parseEscaped } from "../lib/bytes.js";
import { formatCount, formatTime, plural } from "../lib/format.js";
import { readPage } from "../lib/kv.js";
import { END } from "../lib/ranges.js";
import { memberTimeMs } from "../lib/rpc.js";
import { isSame } from "../lib/scope.js";
import { button, element, errorNotice, patch } from "../ui/dom.js";
import { pageButtons } from "../ui/pager.js";
import { keyList } from "./list.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */

const MATCHES_PER_PAGE = 100;
const KEYS_PER_REQUEST = 1000;

/**
 * `onToggle` is told whether results are on display.
 * @type {(folder: Bytes, signal: AbortSignal, onToggle: (isActive: boolean) => void) => {form: HTMLElement,
 *   results: HTMLElement, select: (key?: Bytes) => void, hasResult: (key?: Bytes) => boolean,
 *   setPart: (part: import("../lib/scope.js").Part) => void}}
 */
export function searchPanel(folder, signal, onToggle) {
  const results = element("div");
  const input = element("input", {
    type: "search",
    placeholder: "Search key names",
    "aria-label": "Search key names",
    autocapitalize: "none",
    spellcheck: "false",
    oninput: () => input.value === "" && clear(),
  });
  let ranges, isPartial, selected, page, running, onRanges;
  const hasRanges = new Promise((resolve) => (onRanges = resolve));

  const clear = () => {
    running?.abort();
    page = undefined;
    render();
  };
  const render = () => {
    onToggle(page !== undefined);
    patch(results, page && resultsView(page, { folder, isPartial, selected, scan, stop: () => running.abort() }));
  };
  /** Fills the page of results that begins at the last of `starts`. */
  const scan = async (query, starts) => {
    running?.abort();
    running = new AbortController();
    const options = { signal: AbortSignal.any([signal, running.signal]) };
    const own = (page = { query, starts, matches: [], scanned: 0, timeMs: memberTimeMs(), state: "running" });
    render();
    try {
      const part = parseEscaped(query);
      // A match must reach beyond the folder's own name, which all keys share. A pasted full name still matches.
      const offset = Math.max(0, folder.length - part.length + 1);
      await hasRanges;
      for (let from = starts.at(-1); from !== END && own.next === undefined;) {
        const { kvs, next } = await readPage(ranges, from, { limit: KEYS_PER_REQUEST, keys_only: true }, options);
        const found = kvs.map((kv) => fromBase64(kv.key)).filter((key) => key.includes(part, offset));
        own.next = found[MATCHES_PER_PAGE - own.matches.length];
        own.matches.push(...found.slice(0, MATCHES_PER_PAGE - own.matches.length));
        own.scanned += kvs.length;
        from = next;
        render();
      }
      own.state = "done";
    } catch (error) {
      own.state = "stopped";
      if (error.name !== "AbortError") own.error = error;
    }
    render();
  };
  const onsubmit = (event) => {
    event.preventDefault();
    if (input.value === "") clear();
    else scan(input.value, [""]);
  };

  const form = element("form", { class: "search", role: "search", onsubmit }, input, element("button", {}, "Search"));
  return {
    form,
    results,
    select(key) {
      selected = key;
      render();
    },
    hasResult: (key) => page?.matches.includes(key) ?? false,
    setPart(part) {
      const isOutdated = ranges !== undefined && !isSame(ranges, part.ranges);
      ({ ranges, isPartial } = part);
      onRanges();
      if (isOutdated && page) scan(page.query, [""]);
    },
  };
}

/**
 * @type {(page: any, context: {folder: Bytes, isPartial: boolean, selected?: Bytes, scan: Function, stop: () => void})
 *   => unknown[]}
 */
function resultsView(
  { query, starts, matches, next, scanned, timeMs, state, error },
  { folder, isPartial, selected, scan, stop },
) {
  const before = (starts.length - 1) * MATCHES_PER_PAGE;
  const total = next === undefined ? ` of ${formatCount(before + matches.length)}` : "";
  const span =
    matches.length > 0
      ? `Matches ${formatCount(before + 1)}–${formatCount(before + matches.length)}${total}`
      : "No matches";
  const status = {
    running: `Searching… ${plural(scanned, "key")} scanned`,
    stopped: `Stopped after ${plural(scanned, "key")}; the results are incomplete`,
    done: `${span}${isPartial ? " among the keys that you can read" : ""}, as of ${formatTime(timeMs).slice(11)}`,
  }[state];
  return [
    element(
      "div",
      { class: "list-status" },
      element("span", { role: "status" }, status),
      state === "running" && button("Stop", stop),
    ),
    error && errorNotice(error),
    state === "done" &&
      before + matches.length === 0 &&
      element(
        "p",
        { class: "list-status" },
        `Searched ${plural(scanned, "name")} below this folder for this exact text. ` +
          "Case matters, there are no wildcards, and values are not searched.",
      ),
    matches.length > 0 &&
      keyList(
        "Search results",
        matches.map((path) => ({ path, isFolder: false })),
        folder,
        selected,
      ),
    pageButtons(
      "results",
      `Page ${starts.length}`,
      starts.length > 1 && (() => scan(query, starts.slice(0, -1))),
      next !== undefined && (() => scan(query, [...starts, next])),
    ),
  ];
}
