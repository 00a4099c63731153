// Saves the keys of a folder to a file, as they were at one revision.

import { toFileName } from "../lib/bytes.js";
import { formatBytes, formatCount, plural } from "../lib/format.js";
import { countKeys, readPage } from "../lib/kv.js";
import { END, prefixRange } from "../lib/ranges.js";
import { Code } from "../lib/rpc.js";
import { isSame, partOf, readScope } from "../lib/scope.js";
import { openDialog, toast } from "../ui/dialog.js";
import { button, download, element, errorNotice, replace } from "../ui/dom.js";
import { movedNotices } from "../ui/moved.js";
import { FILE_BYTES_MAX, formatFile, formatPair } from "./export-file.js";

/** @typedef {import("../lib/ranges.js").KeyRange} KeyRange */

/** Keys per request. The limit starts low and adapts to the size of the values. */
const KEYS_PER_REQUEST_FIRST = 16;
const KEYS_PER_REQUEST_MAX = 1000;
const RESPONSE_BYTES_WANTED = 4_000_000;
/** Upper bound of the file's bytes outside its list of keys. */
const HEADER_BYTES_MAX = 100;

/** @type {(folder: import("../lib/bytes.js").Bytes) => Promise<void>} */
export async function exportFolder(folder) {
  const running = new AbortController();
  const status = element("div", { class: "stack" }, element("p", {}, "Counting keys…"));
  const close = button("Cancel", () => dialog.close());
  const dialog = openDialog(
    "Export",
    element("div", { class: "stack" }, status, element("div", { class: "actions" }, close)),
  );
  dialog.addEventListener("close", () => running.abort());
  try {
    const options = { signal: running.signal };
    const readPart = async () => partOf(await readScope(options), prefixRange(folder));
    const { ranges, isPartial, moves } = await readPart();
    const { count, revision } = await countKeys(ranges, options);
    const pairs = await readPairs(ranges, revision, options, (done) =>
      replace(status, element("p", {}, `Read ${formatCount(done)} of ${plural(count, "key")}…`)),
    );
    // The member leaves a moved prefix out of a range without an error, even at an earlier revision.
    if (ranges.length === 0 || !isSame(ranges, (await readPart()).ranges)) {
      throw new Error("Nothing was exported: keys of this folder have moved, or your permissions changed. Try again.");
    }
    const name = toFileName(folder, "-").replace(/[.-]+/g, "-").replace(/^-|-$/g, "") || "keys";
    download(`${name}-${revision}.json`, [formatFile(pairs, revision)]);
    const omission = isPartial ? " Keys that you cannot read are not included." : "";
    const result = `Exported ${plural(pairs.length, "key")} at revision ${revision}.${omission}`;
    if (moves.length > 0) {
      replace(status, element("p", {}, result), movedNotices("Not exported: the keys", moves));
    } else {
      toast(result);
      dialog.close();
    }
  } catch (error) {
    if (error.name === "AbortError") return;
    replace(status, errorNotice(error));
  }
  close.textContent = "Close";
}

/**
 * Returns the formatted key-value pairs.
 * @type {(ranges: KeyRange[], revision: string, options: object, onProgress: (count: number) => void)
 *   => Promise<string[]>}
 */
async function readPairs(ranges, revision, options, onProgress) {
  const pairs = [];
  let [from, limit, fileBytes] = ["", KEYS_PER_REQUEST_FIRST, HEADER_BYTES_MAX];
  while (from !== END) {
    let page;
    try {
      page = await readPage(ranges, from, { limit, revision }, options);
    } catch (error) {
      if (error.code !== Code.RESOURCE_EXHAUSTED || limit === 1) throw error;
      limit = Math.ceil(limit / 4);
      continue;
    }
    const formatted = page.kvs.map(formatPair);
    const pageBytes = formatted.reduce((sum, pair) => sum + pair.length + ",\n".length, 0);
    fileBytes += pageBytes;
    if (fileBytes > FILE_BYTES_MAX) {
      throw new Error(
        `Nothing was exported: the file would exceed ${formatBytes(FILE_BYTES_MAX)}. ` +
          'Export a subfolder, or use "dipperctl get --prefix -w json".',
      );
    }
    pairs.push(...formatted);
    onProgress(pairs.length);
    limit = pageBytes < RESPONSE_BYTES_WANTED ? Math.min(2 * limit, KEYS_PER_REQUEST_MAX) : Math.ceil(limit / 2);
    from = page.next;
  }
  return pairs;
}
