// The forms that edit a value and create a key.

import { escapeKey, parseEscaped } from "../lib/bytes.js";
import { parseLeaseId } from "../lib/format.js";
import { putOneIfUnchanged, toEntry } from "../lib/kv.js";
import { folderLink, keyLink } from "../lib/paths.js";
import { formDialog, toast } from "../ui/dialog.js";
import { button, element, field, guarded, notice, replace } from "../ui/dom.js";
import { confirmDiscard, trackDraft } from "../ui/unsaved.js";
import { CodeEditor } from "../values/editor.js";
import { editableOf } from "../values/formats.js";
import { locateJsonError } from "../values/json-error.js";
import { indentJson, isJson } from "../values/json.js";
import { isKubernetesBinary } from "../values/kubernetes.js";
import { diffView } from "../values/viewer.js";
import { keyField } from "./key-field.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("../lib/kv.js").Entry} Entry */

/**
 * Creates the form that edits `base`. `notify` tells it the key's latest state.
 * @type {(base: Entry, formatName: string, callbacks: {onSaved: () => void, onCancel: () => void})
 *   => {node: HTMLElement, focus: () => void, notify: (latest: Entry) => void}}
 */
export function editForm(base, formatName, { onSaved, onCancel }) {
  const { text, toBytes, language, keepsPastedCr, note } = editableOf(base.value, formatName);
  const editor = new CodeEditor(text, { label: "Value", language, keepsPastedCr, isEditable: true });
  const warning = element("div", { role: "status" });
  const errors = element("div");
  // A conflict stays while the user types, because the draft is merged with its differences.
  const conflicts = element("div", { class: "stack" });
  const wasJson = isJson(text);
  let isSaving = false;

  /** Saves the draft if the key is still as in `expected`. The draft cannot be changed meanwhile. */
  const saveOver = async (expected) => {
    const value = toBytes(editor.text);
    if (isSaving) return;
    if (expected === base && value === base.value) {
      toast("Nothing was saved, because you have not changed the value.");
      onCancel();
      return;
    }
    if (wasJson && !isJson(editor.text) && !(await confirmInvalidJson(editor.text))) return;
    replace(conflicts);
    const hadFocus = document.activeElement === editor;
    isSaving = editor.inert = cancel.disabled = true;
    try {
      const { conflict, revision, isRepeat } = await putOneIfUnchanged({ base: expected, value });
      if (conflict) {
        replace(warning);
        replace(
          conflicts,
          conflictView(
            conflict,
            value,
            guarded(errors, () => saveOver(conflict)),
          ),
        );
        return;
      }
      toast(`${isRepeat ? "The key has this value since" : "Saved in"} revision ${revision}.`);
      onSaved();
    } finally {
      isSaving = editor.inert = cancel.disabled = false;
      if (hadFocus) editor.focus();
    }
  };
  const indent = guarded(errors, () => {
    if (!isJson(editor.text)) throw new Error(`The value is not valid JSON${locateJsonError(editor.text)}.`);
    editor.text = indentJson(editor.text);
  });
  const cancel = button("Cancel", async () => (await confirmDiscard()) && onCancel());
  const node = element(
    "form",
    {
      class: "stack editing",
      onsubmit: guarded(errors, () => saveOver(base)),
      oninput: () => replace(errors),
      onkeydown: submitOnShortcut,
    },
    warning,
    editor,
    element(
      "div",
      { class: "toolbar" },
      element(
        "div",
        { class: "row" },
        element("button", { class: "primary" }, "Save"),
        cancel,
        wasJson && button("Indent JSON", indent),
      ),
      element("p", { class: "muted" }, note),
    ),
    errors,
    conflicts,
  );
  trackDraft(node, () => editor.text !== text);

  let notifiedRevision = base.modRevision;
  const notify = (latest) => {
    if (isSaving || latest.modRevision === notifiedRevision) return;
    notifiedRevision = latest.modRevision;
    const change = latest.exists ? `modified in revision ${latest.modRevision}` : "deleted";
    replace(
      warning,
      notice("warn", `The key was ${change} after you started editing. Save will ask before overwriting.`),
    );
  };
  return { node, notify, focus: () => editor.focus() };
}

/** @type {(latest: Entry, draft: Bytes, overwrite: () => void) => unknown[]} */
function conflictView(latest, draft, overwrite) {
  if (!latest.exists) {
    return [
      notice("bad", "Not saved: the key was deleted while you were editing. If you create it again, it has no lease."),
      element("div", {}, button("Create the key again", overwrite)),
    ];
  }
  const revision = `revision ${latest.modRevision}`;
  return [
    notice("bad", `Not saved: the key was modified in ${revision} while you were editing.`),
    diffView({ label: revision, value: latest.value }, { label: "your draft", value: draft }),
    !isKubernetesBinary(latest.value) &&
      element("div", {}, button(`Overwrite ${revision}`, overwrite, { class: "danger" })),
  ];
}

/** @type {(draft: string) => Promise<boolean>} */
const confirmInvalidJson = (draft) =>
  formDialog({
    title: "Save invalid JSON?",
    content: element("p", {}, `The stored value is valid JSON, but your draft is not${locateJsonError(draft)}.`),
    action: "Save anyway",
    cancel: "Keep editing",
    isDangerous: true,
  });

/** @type {(folder: Bytes) => import("../views/keys.js").Panel} */
export function newKeyPanel(folder) {
  const plain = { class: "key", autocapitalize: "none", autocomplete: "off", spellcheck: "false" };
  const name = element("input", { ...plain, required: true, value: escapeKey(folder) });
  const lease = element("input", plain);
  const { toBytes, note } = editableOf("");
  const editor = new CodeEditor("", { label: "Value", language: "auto", isEditable: true });
  const output = element("div");
  let isCreated = false;

  const create = guarded(output, async () => {
    const key = parseEscaped(name.value);
    const put = {
      base: toEntry(key),
      value: toBytes(editor.text),
      lease: lease.value ? parseLeaseId(lease.value) : undefined,
    };
    editor.inert = true;
    const { conflict, revision, isRepeat } = await putOneIfUnchanged(put).finally(() => (editor.inert = false));
    if (conflict) throw new Error("Not created: this key already exists.");
    isCreated = true;
    toast(`${isRepeat ? "The key has this value since" : "Created in"} revision ${revision}.`);
    if (node.isConnected) location.hash = keyLink(key);
  });
  const node = element(
    "form",
    {
      class: "card stack editing",
      "aria-label": "New key",
      onsubmit: create,
      oninput: () => replace(output),
      onkeydown: submitOnShortcut,
    },
    element("h2", {}, "New key"),
    keyField("Key", name),
    element("div", { class: "field" }, element("span", {}, "Value"), editor, element("p", { class: "muted" }, note)),
    field("Lease ID (optional)", lease),
    element(
      "div",
      { class: "row" },
      element("button", { class: "primary" }, "Create"),
      element("a", { class: "button", href: folderLink(folder) }, "Cancel"),
    ),
    output,
  );
  trackDraft(node, () => !isCreated && (editor.text !== "" || name.value !== name.defaultValue));
  return {
    node,
    focus() {
      name.focus();
      name.setSelectionRange(name.value.length, name.value.length);
    },
  };
}

/** @type {(event: KeyboardEvent) => void} */
function submitOnShortcut(event) {
  if (!(event.ctrlKey || event.metaKey) || event.altKey || !["s", "Enter"].includes(event.key)) return;
  event.preventDefault();
  event.currentTarget.requestSubmit();
}
