// The CodeMirror editor as a custom element, for viewing, editing and comparing values.
//
// It lives in a shadow root, where CodeMirror uses constructable stylesheets. The Content-Security-Policy forbids the
// <style> element that it would use otherwise.

import * as cm from "../vendor/codemirror.min.js";
import { languageOf } from "./formats.js";

/**
 * @typedef {object} EditorOptions
 * @property {string} label The accessible name.
 * @property {import("./formats.js").Language | "auto"} [language] With "auto", it is guessed while the user types.
 * @property {string} [original] Text to show the differences from.
 * @property {boolean} [isEditable]
 * @property {boolean} [isHexDump] Omits line numbers and wrapping.
 * @property {boolean} [keepsPastedCr]
 */

const LANGUAGES = { json: cm.json(), yaml: cm.yaml() };
/** Bidirectional controls, which CodeMirror marks only in part. */
const BIDI_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/;

/** Length of the text by which the first visible line is found again after an update. */
const ANCHOR_LENGTH = 100;

const HIGHLIGHTING = cm.HighlightStyle.define([
  { tag: cm.tags.propertyName, color: "var(--syntax-name)" },
  { tag: cm.tags.string, color: "var(--syntax-string)" },
  { tag: [cm.tags.number, cm.tags.bool, cm.tags.null, cm.tags.keyword], color: "var(--syntax-literal)" },
  { tag: [cm.tags.comment, cm.tags.meta], color: "var(--muted)" },
]);

const THEME = cm.EditorView.theme({
  "&": { maxHeight: "var(--editor-height)", fontSize: "var(--editor-font-size)" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--mono)", lineHeight: "1.6", overflow: "auto" },
  ".cm-content": { padding: "8px 0", caretColor: "var(--text)", minHeight: "var(--editor-min-height)" },
  ".cm-line": { padding: "0 12px" },
  ".cm-gutters": { background: "var(--inset)", color: "var(--muted)", border: "none" },
  ".cm-lineNumbers .cm-gutterElement": { padding: "0 4px 0 12px" },
  ".cm-specialChar": { color: "var(--bad)" },
  ".cm-panels": { background: "var(--surface)", color: "var(--text)", borderColor: "var(--border)" },
  ".cm-button, .cm-textfield": { background: "var(--surface)", color: "var(--text)", fontSize: "inherit" },
  ".cm-panel.cm-search [name=close]": { color: "var(--text)" },
  ".cm-searchMatch": { background: "var(--warn-tint)", outline: "1px solid var(--warn)" },
  "&.cm-merge-b .cm-changedLine": { background: "var(--good-tint)" },
  "&.cm-merge-b .cm-changedText": { background: "var(--added)", color: "var(--text)" },
  ".cm-deletedChunk": { background: "var(--bad-tint)", padding: "0 12px" },
  "&.cm-merge-b .cm-deletedChunk .cm-deletedText": { background: "var(--removed)", color: "var(--text)" },
  ".cm-changedLine, .cm-deletedLine": { position: "relative" },
  ".cm-changedLine::before": { content: '"+"', position: "absolute", left: "2px" },
  ".cm-deletedLine::before": { content: '"−"', position: "absolute", left: "-10px" },
  ".cm-changedText *": { color: "inherit" },
  ".cm-collapsedLines": { background: "var(--hover)", color: "var(--muted)", fontFamily: "var(--sans)" },
});

/** CodeMirror handles keys such as Backspace, and pasting, without the browser's own "input" event. */
const REPORT_EDITS = cm.EditorView.updateListener.of(({ docChanged, view }) => {
  if (docChanged) view.dom.dispatchEvent(new Event("input", { bubbles: true, composed: true }));
});

/** A text editor that keeps every character of its text. An editable one dispatches "input" for every edit. */
export class CodeEditor extends HTMLElement {
  #state;
  #view;
  #options;

  /** @param {string} text @param {EditorOptions} options */
  constructor(text, options) {
    super();
    this.attachShadow({ mode: "open" });
    this.show(text, options);
  }

  /**
   * Replaces the content. If the options are the same as before, the lines in view stay in view.
   * @param {string} text @param {EditorOptions} options
   */
  show(text, options) {
    const hasSameOptions = JSON.stringify(options) === JSON.stringify(this.#options);
    this.#options = options;
    if (this.#view && hasSameOptions) {
      this.#view.dispatch({ changes: changesAroundTopLine(this.#view, text) });
      return;
    }
    this.#state = cm.EditorState.create({ doc: text, extensions: extensions(text, options) });
    this.#view?.setState(this.#state);
  }

  /** @returns {string} */
  get text() {
    return (this.#view?.state ?? this.#state).doc.toString();
  }

  /** Replaces the text as an edit that can be undone. */
  set text(text) {
    this.#view.dispatch({ changes: { from: 0, to: this.#view.state.doc.length, insert: text } });
  }

  focus() {
    this.#view?.focus();
  }

  connectedCallback() {
    this.#view = new cm.EditorView({ state: this.#state, parent: this.shadowRoot, root: this.shadowRoot });
  }

  disconnectedCallback() {
    this.#state = this.#view.state;
    this.#view.destroy();
    this.#view = undefined;
  }
}

customElements.define("code-editor", CodeEditor);

/**
 * Returns the changes that turn the document into `text`: one above the first visible line and one below its start.
 * CodeMirror then keeps that line in place, whereas a single change that spans it would scroll to the change's start.
 * @type {(view: any, text: string) => {from: number, to: number, insert: string}[]}
 */
function changesAroundTopLine(view, text) {
  const old = view.state.doc.toString();
  const top = view.lineBlockAtHeight(view.scrollDOM.getBoundingClientRect().top - view.documentTop).from;
  const linesAbove = text.split("\n", view.state.doc.lineAt(top).number - 1);
  const sameLine = Math.min(text.length, linesAbove.map((line) => `${line}\n`).join("").length);
  const anchor = old.slice(top, top + ANCHOR_LENGTH);
  const [nearest = sameLine] = [text.indexOf(anchor, sameLine), text.lastIndexOf(anchor, sameLine)]
    .filter((at) => at >= 0 && top > 0)
    .sort((a, b) => Math.abs(a - sameLine) - Math.abs(b - sameLine));
  return [change(old.slice(0, top), text.slice(0, nearest), 0), change(old.slice(top), text.slice(nearest), top)];
}

/**
 * Returns the smallest single change from `old`, which starts at `offset` in the document, to `text`.
 * @type {(old: string, text: string, offset: number) => {from: number, to: number, insert: string}}
 */
function change(old, text, offset) {
  const shorter = Math.min(old.length, text.length);
  let [head, tail] = [0, 0];
  while (head < shorter && old[head] === text[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === text.at(-1 - tail)) tail++;
  return { from: offset + head, to: offset + old.length - tail, insert: text.slice(head, text.length - tail) };
}

/** @type {(text: string, options: EditorOptions) => unknown[]} */
function extensions(text, { label, language, original, isEditable, isHexDump, keepsPastedCr }) {
  const attributes = { "aria-label": label, tabindex: "0", ...(!isEditable && { inputmode: "none" }) };
  return [
    // By default CodeMirror also splits lines at CR, and then drops the CRs.
    cm.EditorState.lineSeparator.of("\n"),
    cm.EditorState.readOnly.of(!isEditable),
    cm.EditorView.contentAttributes.of(attributes),
    cm.highlightSpecialChars({ addSpecialChars: BIDI_CONTROLS }),
    cm.syntaxHighlighting(HIGHLIGHTING),
    cm.search({ top: true }),
    cm.keymap.of([...cm.defaultKeymap.filter(({ key }) => key !== "Mod-Enter"), ...cm.searchKeymap]),
    THEME,
    !isHexDump && [cm.lineNumbers(), cm.EditorView.lineWrapping],
    language === "auto" ? guessedLanguage(text) : LANGUAGES[language],
    isEditable && [cm.history(), cm.keymap.of(cm.historyKeymap), cm.bracketMatching(), REPORT_EDITS],
    !keepsPastedCr && cm.EditorView.clipboardInputFilter.of((pasted) => pasted.replaceAll("\r\n", "\n")),
    original !== undefined &&
      cm.unifiedMergeView({
        original: cm.Text.of(original.split("\n")),
        mergeControls: false,
        syntaxHighlightDeletions: false,
        collapseUnchanged: { margin: 3 },
      }),
  ].filter(Boolean);
}

/**
 * Returns extensions that choose the language again after every edit.
 * @type {(text: string) => unknown[]}
 */
function guessedLanguage(text) {
  const compartment = new cm.Compartment();
  const plain = [];
  const guess = (start) => LANGUAGES[languageOf(start)] ?? plain;
  const update = ({ docChanged, newDoc, startState }) => {
    const language = guess(newDoc.sliceString(0, 2000));
    return docChanged && language !== compartment.get(startState)
      ? { effects: compartment.reconfigure(language) }
      : null;
  };
  return [compartment.of(guess(text)), cm.EditorState.transactionExtender.of(update)];
}
