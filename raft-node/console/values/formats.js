// The formats in which a value is viewed, compared and edited. Editing always uses a lossless one.

import { decodeUtf8, encodeUtf8, escapeBytes, hexOfByte, parseEscaped } from "../lib/bytes.js";
import { indentJson, isJson } from "./json.js";
import { decodeKubernetes, isKubernetesBinary } from "./kubernetes.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {"json" | "yaml" | undefined} Language */
/** @typedef {{name: string, language?: Language, note?: string, render: () => string}} Format */

/**
 * Editable text for a value. `toBytes(text)` is the original value.
 * @typedef {object} Editable
 * @property {string} text
 * @property {(text: string) => Bytes} toBytes
 * @property {Language} [language]
 * @property {boolean} keepsPastedCr Whether pasted line ends stay as they are, instead of matching the value's.
 * @property {string} note Tells the user how the text is stored.
 */

/** Characters that a diff of plain text would not show. */
const INVISIBLE = /[^\P{C}\t\n]|[^\P{Z} ]/u;
/** `metadata.managedFields` in an object's YAML. The group is the metadata before it. */
const MANAGED_FIELDS = /^(metadata:(?:\n(?: .*)?)*?)\n {2}managedFields:(?:\n {3}.*)+/m;

/**
 * Returns the formats that apply to a value, the most readable first. Like kubectl, that omits `managedFields`.
 * @type {(value: Bytes, options?: {hasAllFields?: boolean}) => Format[]}
 */
export function formatsOf(value, { hasAllFields } = {}) {
  const { contents, yaml, reason } = decodeKubernetes(value);
  const note = reason && `Not decoded: ${reason}.`;
  const text = isKubernetesBinary(contents) ? undefined : decodeUtf8(contents);
  const escaped = { name: "Escaped", note, render: () => escapeBytes(value, "\n") };
  const hex = { name: "Hex", note, render: () => hexDump(value) };
  const brief = hasAllFields ? yaml : yaml?.replace(MANAGED_FIELDS, "$1");
  return [
    yaml !== undefined && { name: "Kubernetes", language: "yaml", render: () => brief },
    yaml !== brief && { name: "All fields", language: "yaml", render: () => yaml },
    text !== undefined && isJson(text) && { name: "JSON", language: "json", render: () => indentJson(text) },
    text !== undefined && { name: "Text", language: languageOf(text), render: () => text },
    ...(text === undefined && value.includes("\0") ? [hex, escaped] : [escaped, hex]),
  ].filter(Boolean);
}

/**
 * Renders two different values in the most readable format that shows a difference.
 * @type {(before: Bytes, after: Bytes)
 *   => {name: string, language?: Language, note?: string, before: string, after: string}}
 */
export function renderForDiff(before, after) {
  // `managedFields` tells which client made the change.
  const [beforeFormats, afterFormats] = [before, after].map((value) => formatsOf(value, { hasAllFields: true }));
  for (const { name, language, note, render } of beforeFormats) {
    const other = afterFormats.find((format) => format.name === name);
    if (!other || name === "Hex") continue;
    const texts = { before: render(), after: other.render() };
    const isReadable = name === "Escaped" || !INVISIBLE.test(texts.before + texts.after);
    if (isReadable && texts.before !== texts.after) return { name, language, note: other.note ?? note, ...texts };
  }
  throw new Error("The values are identical.");
}

/**
 * Prepares a value for editing as text if that is lossless, and otherwise, or on request, with escapes.
 * @type {(value: Bytes, formatName?: string) => Editable}
 */
export function editableOf(value, formatName) {
  const text = decodeUtf8(value);
  // CodeMirror uses U+FFFF internally to stand for a line break.
  if (text === undefined || text.includes("\uffff") || formatName === "Escaped" || formatName === "Hex") {
    const note = "Escaped bytes: write \\xNN for a byte and \\\\ for a backslash.";
    return { text: escapeBytes(value, "\n"), toBytes: parseEscaped, keepsPastedCr: false, note };
  }
  const language = languageOf(text);
  const hasCr = text.includes("\r");
  if (hasCr && !/[\r\n]/.test(text.replaceAll("\r\n", ""))) {
    const toBytes = (edited) => encodeUtf8(edited.replaceAll("\n", "\r\n"));
    const note = "UTF-8 with CRLF line endings.";
    return { text: text.replaceAll("\r\n", "\n"), toBytes, language, keepsPastedCr: false, note };
  }
  const note = hasCr ? "UTF-8 with mixed line endings. Each CR is shown and kept." : "UTF-8 with LF line endings.";
  return { text, toBytes: encodeUtf8, language, keepsPastedCr: hasCr, note };
}

/** @type {(text: string) => Language} */
export function languageOf(text) {
  const start = text.slice(0, 2000);
  if (/^\s*[[{]/.test(start)) return "json";
  return /^(---|[\w./-]+:)(\s|$)/m.test(start) ? "yaml" : undefined;
}

/** @type {(value: Bytes) => string} */
function hexDump(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const row = value.slice(at, at + 16);
    const codes = [...row].map(hexOfByte).join(" ").padEnd(47);
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes}  ${row.replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}
