// The dialogs that delete a key or a folder.

import { fromBase64 } from "../lib/bytes.js";
import { formatBytes, formatId, plural } from "../lib/format.js";
import { deleteIfUnchanged, deleteRangesIfUnchanged, readRanges, toEntry } from "../lib/kv.js";
import { folderLink, parentOf } from "../lib/paths.js";
import { prefixRange, toRequest } from "../lib/ranges.js";
import { partOf, readScope } from "../lib/scope.js";
import { formDialog, toast } from "../ui/dialog.js";
import { element, keyText, replace } from "../ui/dom.js";
import { movedNotices } from "../ui/moved.js";
import { REVISION_DELETIONS_MAX } from "./deleted-page.js";
import { keySample, restoreHint, SAMPLE_KEYS } from "./sample.js";

/** @type {(entry: import("../lib/kv.js").Entry, onDeleted: () => void) => Promise<void>} */
export async function deleteKey(entry, onDeleted) {
  const isDeleted = await formDialog({
    title: "Delete key?",
    content: [
      element("p", {}, keyText(entry.key)),
      element(
        "p",
        {},
        `Its value has ${formatBytes(entry.value.length)} and was written in revision ${entry.modRevision}.`,
        entry.lease && ` It is attached to lease ${formatId(entry.lease)}, so a running client may rely on it.`,
      ),
      restoreHint("it"),
    ],
    action: "Delete",
    isDangerous: true,
    async submit() {
      if (await deleteIfUnchanged(entry)) return;
      throw new Error(
        "Not deleted: the key changed after you opened this dialog. Cancel and review its current state.",
      );
    },
  });
  if (!isDeleted) return;
  toast("The key is deleted.");
  onDeleted();
}

/**
 * Counts the keys in a folder, asks, and deletes them only if none has been added or modified since the count.
 * @type {(folder: import("../lib/bytes.js").Bytes, signal: AbortSignal) => Promise<void>}
 */
export async function deleteFolder(folder, signal) {
  const [summary, action] = [element("div", { class: "stack" }), element("span")];
  let ranges, revision, first;
  const countAgain = async () => {
    const scope = await readScope({ signal });
    const part = partOf(scope, prefixRange(folder));
    if (part.isPartial) throw new Error("You have no permission to read all of this folder.");
    const sample = (range) => ({ ...toRequest(range), keys_only: true, limit: SAMPLE_KEYS, revision: scope.revision });
    const responses = await readRanges(part.ranges.map(sample), { signal });
    const count = responses.reduce((sum, response) => sum + BigInt(response.count ?? 0), 0n);
    if (count === 0n) throw new Error("There is nothing left to delete: this folder has no keys in this cluster.");
    const kvs = responses.flatMap((response) => response.kvs ?? []);
    ranges = part.ranges;
    revision = scope.revision;
    first = toEntry(fromBase64(kvs[0].key), kvs[0]);
    replace(action, `Delete ${plural(count, "key")}`);
    replace(
      summary,
      element("p", {}, keyText(folder), ` contains ${plural(count, "key")}, including those in its subfolders.`),
      keySample(
        kvs.map((kv) => fromBase64(kv.key)),
        count,
      ),
      count > REVISION_DELETIONS_MAX
        ? element("p", { class: "muted" }, "Until the history is compacted, this command can restore them:")
        : restoreHint("them", " So can this command:"),
      element("p", { class: "sample" }, element("code", {}, undoCommand(folder, revision))),
      movedNotices("Not deleted: the keys", part.moves),
    );
  };
  await countAgain();
  const startUrl = location.href;
  await formDialog({
    title: "Delete folder?",
    content: summary,
    action,
    isDangerous: true,
    async submit() {
      const deleted = await deleteRangesIfUnchanged(ranges, revision, first);
      if (deleted === undefined) {
        await countAgain();
        throw new Error("Nothing was deleted: the folder changed after the count. Review the new count.");
      }
      const hint = deleted > REVISION_DELETIONS_MAX ? "" : " Recently deleted lists them.";
      toast(`Deleted ${plural(deleted, "key")}.${hint}`);
      if (location.href === startUrl) location.hash = folderLink(parentOf(folder));
    },
  });
}

/**
 * Returns the command that restores a folder. The user fills in a name that would need quoting in a shell.
 * @type {(folder: import("../lib/bytes.js").Bytes, revision: string) => string}
 */
function undoCommand(folder, revision) {
  const prefix = /^[\w/][\w/.:@-]*$/.test(folder) ? folder : "PREFIX";
  return `dipperctl undo --prefix ${prefix} --revision ${revision} --deleted-only`;
}
