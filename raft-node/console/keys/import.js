// The import dialog: choose a file, review the changes, apply them, and see the outcome for every key.

import { formatBytes, formatCount, plural } from "../lib/format.js";
import { covers, keyRange } from "../lib/ranges.js";
import { describeError } from "../lib/rpc.js";
import { DISMISSED, openDialog, toast } from "../ui/dialog.js";
import { button, element, errorNotice, field, keyText, notice, patch, replace } from "../ui/dom.js";
import { movedNotices } from "../ui/moved.js";
import { Pager } from "../ui/pager.js";
import { trackDraft } from "../ui/unsaved.js";
import { diffView, ValueViewer } from "../values/viewer.js";
import { applyWrites, planWrites } from "./batch.js";
import { FILE_BYTES_MAX, parseFile } from "./export-file.js";

/** @typedef {import("./batch.js").Step} Step */

const STEPS_PER_PAGE = 50;
const BADGES = {
  Create: "good",
  Overwrite: "warn",
  "Erase value": "bad",
  Skip: "",
  Applied: "good",
  Unknown: "warn",
  "Not applied": "bad",
};

/** @param {import("../lib/scope.js").Scope} scope */
export function importDialog({ read, write, moves }) {
  const [body, actions] = [element("div", { class: "stack" }), element("div", { class: "actions" })];
  const close = button("Close", () => dialog.close());
  const picker = element("input", {
    type: "file",
    accept: ".json,application/json",
    onchange: () => load(picker.files[0]),
  });
  const hint =
    'A file from Export or from "etcdctl get --prefix -w json". Keys keep their full names, and none is deleted.';
  const dialog = openDialog("Import", element("div", { class: "stack" }, field("File", picker, hint), body, actions));
  let running = new AbortController();
  dialog.classList.add("wide");
  dialog.addEventListener("close", () => {
    running.abort();
    // A browser may close a dialog although it refuses, but the outcome must still be shown.
    if (picker.disabled && dialog.returnValue !== DISMISSED) {
      document.body.append(dialog);
      dialog.showModal();
    }
  });
  dialog.oncancel = (event) => {
    if (picker.disabled) event.preventDefault();
  };
  replace(actions, close);

  async function load(file) {
    running.abort();
    const { signal } = (running = new AbortController());
    replace(body);
    replace(actions, close);
    if (!file) return;
    try {
      if (file.size > FILE_BYTES_MAX)
        throw new Error(`Cannot import this file: it exceeds ${formatBytes(FILE_BYTES_MAX)}.`);
      const parsed = parseFile(await file.text());
      const isAllowed = ({ key }) => covers(read, keyRange(key)) && covers(write, keyRange(key));
      const keys = parsed.keys.filter(isAllowed);
      const steps = await planWrites(keys, signal, (done) =>
        replace(body, element("p", {}, `Compared ${formatCount(done)} of ${plural(keys.length, "key")}…`)),
      );
      signal.throwIfAborted();
      const onSelect = (selected) =>
        replace(
          actions,
          close,
          selected.length > 0 &&
            button(`Import ${plural(selected.length, "key")}`, () => apply(selected, signal), {
              class: selected.some(({ base }) => base.exists) ? "primary danger" : "primary",
            }),
        );
      const leftOut = parsed.keys.filter((key) => !isAllowed(key));
      const moved = moves.filter(({ prefix }) => leftOut.some(({ key }) => key.startsWith(prefix)));
      const denied = leftOut.filter(({ key }) => !moved.some(({ prefix }) => key.startsWith(prefix)));
      const omissions = movedNotices("Left out: the keys", moved);
      replace(body, fileWarnings(parsed, denied), omissions, preview(steps, onSelect));
    } catch (error) {
      if (!signal.aborted) replace(body, errorNotice(error));
    }
  }

  async function apply(steps, signal) {
    const progress = element("progress", { max: steps.length, value: 0, "aria-label": "Imported keys" });
    const stop = button("Stop", () => running.abort());
    picker.disabled = true;
    replace(body, progress);
    replace(actions, stop);
    stop.focus();
    trackDraft(progress, () => true);
    let failure;
    try {
      await applyWrites(steps, signal, (count) => (progress.value = count));
    } catch (error) {
      failure = error.name === "AbortError" ? "You stopped the import." : describeError(error);
    }
    if (dialog.returnValue === DISMISSED) {
      const applied = steps.filter(({ outcome }) => outcome === "Applied").length;
      toast(`The import ended after at least ${formatCount(applied)} of ${plural(steps.length, "key")}.`);
      return;
    }
    picker.disabled = false;
    picker.value = "";
    replace(
      body,
      report(steps, failure),
      stepList(steps, ({ outcome = "Not applied" }) => outcome),
    );
    replace(actions, close);
    close.focus();
  }
}

/** @type {(file: ReturnType<typeof parseFile>, denied: import("./export-file.js").ExportedKey[]) => unknown[]} */
const fileWarnings = ({ keys, isTruncated, hasNoValues }, denied) => [
  keys.length === 0 && notice("warn", "This file has no keys."),
  isTruncated && notice("warn", "This file holds only the first keys of its range."),
  hasNoValues &&
    notice(
      "warn",
      'This file has no values, like the output of "get --keys-only". Every key imported from it becomes empty.',
    ),
  denied.length > 0 &&
    notice(
      "warn",
      `Left out: ${plural(denied.length, "key")} for which you lack read or write permission, starting with `,
      keyText(denied[0].key),
    ),
];

/** @type {(step: Step) => boolean} */
const erasesValue = ({ action, value }) => action === "Overwrite" && value === "";

/** @type {(selected: Step[]) => HTMLElement | false} */
function lossWarning(selected) {
  const overwritten = selected.filter(({ action }) => action === "Overwrite");
  const bytes = overwritten.reduce((sum, { base }) => sum + base.value.length, 0);
  const erased = overwritten.filter(erasesValue).length;
  const leased = overwritten.filter(({ base }) => base.lease).length;
  return (
    overwritten.length > 0 &&
    notice(
      erased > 0 ? "bad" : "warn",
      `This replaces ${plural(overwritten.length, "stored value")} (${formatBytes(bytes)})`,
      erased > 0 && ` and leaves ${plural(erased, "key")} empty`,
      ". The old values stay in the history until it is compacted.",
      leased > 0 && ` ${plural(leased, "key")} will keep the current lease, and expire with it.`,
    )
  );
}

/**
 * Shows the planned changes. `onSelect` receives the steps to apply, at first and whenever an option changes.
 * @type {(steps: Step[], onSelect: (selected: Step[]) => void) => unknown[]}
 */
function preview(steps, onSelect) {
  const changes = steps.filter(({ action }) => action !== "Unchanged");
  const count = (list, wanted) => formatCount(list.filter(({ action }) => action === wanted).length);
  const [summary, loss, list] = [element("p", { role: "status" }), element("div"), element("div")];
  const overwrite = element("input", { type: "checkbox", onchange: () => update() });
  // A leased key is usually a lock or a registration, which must not outlive its owner.
  const includeLeased = element("input", { type: "checkbox", onchange: () => update() });
  const update = () => {
    const selected = changes.filter(
      ({ action, hadLease }) => (action === "Create" || overwrite.checked) && (!hadLease || includeLeased.checked),
    );
    replace(
      summary,
      `${count(selected, "Create")} to create, ${count(selected, "Overwrite")} to overwrite, ` +
        `${count(steps, "Unchanged")} unchanged, ${formatCount(changes.length - selected.length)} skipped.`,
    );
    replace(loss, lossWarning(selected));
    const chosen = new Set(selected);
    const labelOf = (step) => (chosen.has(step) ? (erasesValue(step) ? "Erase value" : step.action) : "Skip");
    replace(list, stepList(changes, labelOf));
    onSelect(selected);
  };
  update();
  const option = (input, label) => element("label", { class: "check" }, input, label);
  return [
    changes.some(({ action }) => action === "Overwrite") &&
      option(overwrite, `Overwrite existing keys (${count(changes, "Overwrite")} with another value)`),
    changes.some(({ hadLease }) => hadLease) &&
      option(includeLeased, "Include keys that had a lease. New ones will not expire."),
    summary,
    loss,
    list,
  ];
}

/** @type {(steps: Step[], failure: string | undefined) => HTMLElement} */
function report(steps, failure) {
  if (!failure) return notice("info", `Imported ${plural(steps.length, "key")}.`);
  const [applied, unknown, rest] = ["Applied", "Unknown", undefined].map((wanted) =>
    steps.filter(({ outcome }) => outcome === wanted),
  );
  const group = (label, list) =>
    list.length > 0 &&
    element(
      "li",
      {},
      `${label}: ${plural(list.length, "key")}, `,
      list.length > 1 && "starting with ",
      keyText(list[0].base.key),
    );
  return element(
    "div",
    { class: "notice bad stack", role: "alert" },
    element(
      "p",
      {},
      `The import stopped after ${formatCount(applied.length)} of ${plural(steps.length, "key")}. ${failure}`,
    ),
    element("ul", {}, group("Applied", applied), group("Outcome unknown", unknown), group("Not applied", rest)),
    element("p", {}, "Choose the file again to see and apply what remains."),
  );
}

/** @type {(steps: Step[], labelOf: (step: Step) => string) => HTMLElement} */
function stepList(steps, labelOf) {
  const [rows, buttons] = [element("div", { class: "steps" }), element("div")];
  const render = () => {
    replace(
      rows,
      pager.slice(steps).map((step) => stepView(step, labelOf(step))),
    );
    patch(buttons, pager.buttons("keys"));
  };
  const pager = new Pager(STEPS_PER_PAGE, render);
  render();
  return element("div", {}, rows, buttons);
}

/** @type {(step: Step, label: string) => HTMLElement} */
function stepView({ base, value }, label) {
  const body = element("div", { class: "version" });
  const content = () => {
    if (base.exists)
      return diffView({ label: `revision ${base.modRevision}`, value: base.value }, { label: "file", value });
    const viewer = new ValueViewer("Value in the file");
    viewer.show(value);
    return viewer.node;
  };
  return element(
    "details",
    { ontoggle: ({ target }) => replace(body, target.open && content()) },
    element(
      "summary",
      { class: "change" },
      element("span", { class: "grow" }, keyText(base.key)),
      element("span", { class: "muted" }, formatBytes(value.length)),
      element("span", { class: `badge ${BADGES[label]}` }, label),
    ),
    body,
  );
}
