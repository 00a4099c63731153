// Read-only displays of one value and of the differences between two.

import { element, patch, segmented } from "../ui/dom.js";
import { CodeEditor } from "./editor.js";
import { formatsOf, renderForDiff } from "./formats.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */

const DIFF_NOTES = { JSON: "Compared as indented JSON", Kubernetes: "Compared decoded", Escaped: "Shown with escapes" };

/** A value with a choice of formats. */
export class ValueViewer {
  #value;
  #formats = [];
  #chosenName;
  #shownName;
  #label;
  #editor;
  #switcher = element("div");
  #note = element("p", { class: "muted" });

  /** @param {string} label The accessible name. @param {...Node} tools Shown beside the choice of formats. */
  constructor(label, ...tools) {
    this.#label = label;
    this.#editor = new CodeEditor("", { label });
    this.node = element(
      "div",
      { class: "stack" },
      element("div", { class: "toolbar" }, this.#switcher, tools),
      this.#note,
      this.#editor,
    );
  }

  /** The name of the format on display. */
  get formatName() {
    return this.#shownName;
  }

  /** @param {Bytes} value */
  show(value) {
    if (value === this.#value) return;
    this.#value = value;
    this.#formats = formatsOf(value);
    this.#render();
  }

  #render() {
    const format = this.#formats.find(({ name }) => name === this.#chosenName) ?? this.#formats[0];
    const choose = (name) => {
      this.#chosenName = name;
      this.#render();
    };
    this.#shownName = format.name;
    this.#note.textContent = format.note ?? "";
    this.#note.hidden = !format.note;
    patch(
      this.#switcher,
      segmented(
        "Format",
        this.#formats.map(({ name }) => name),
        format.name,
        choose,
      ),
    );
    this.#editor.show(format.render(), {
      label: this.#label,
      language: format.language,
      isHexDump: format.name === "Hex",
    });
  }
}

/**
 * Shows the differences between two values.
 * @type {(before: {label: string, value: Bytes}, after: {label: string, value: Bytes}) => HTMLElement}
 */
export function diffView(before, after) {
  if (before.value === after.value) {
    return element("p", { class: "muted" }, `No differences between ${before.label} and ${after.label}.`);
  }
  const diff = renderForDiff(before.value, after.value);
  return element(
    "div",
    { class: "stack" },
    element(
      "p",
      { class: "row" },
      element("span", { class: "badge bad" }, `− ${before.label}`),
      element("span", { class: "badge good" }, `+ ${after.label}`),
      element("span", { class: "muted" }, DIFF_NOTES[diff.name]),
    ),
    diff.note && element("p", { class: "muted" }, diff.note),
    new CodeEditor(diff.after, { label: "Differences", language: diff.language, original: diff.before }),
  );
}
