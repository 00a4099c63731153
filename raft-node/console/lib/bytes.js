// Conversions of byte strings, which hold keys and values.

/**
 * A string with one character (0 to 255) per byte. Byte strings compare in the same order as etcd's keys.
 * @typedef {string} Bytes
 */

/** Bytes per call of `String.fromCharCode`, whose argument count is limited by the stack. */
const CHUNK_BYTES = 8192;
const DECODER = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const ENCODER = new TextEncoder();

/** Matches one well-formed multi-byte UTF-8 sequence, or else one byte that is not plain printable ASCII. */
const ESCAPE_CANDIDATE = new RegExp(
  [
    "[\\xc2-\\xdf][\\x80-\\xbf]",
    "(?:\\xe0[\\xa0-\\xbf]|\\xed[\\x80-\\x9f]|[\\xe1-\\xec\\xee\\xef][\\x80-\\xbf])[\\x80-\\xbf]",
    "(?:\\xf0[\\x90-\\xbf]|\\xf4[\\x80-\\x8f]|[\\xf1-\\xf3][\\x80-\\xbf])[\\x80-\\xbf]{2}",
    "[^ -\\[\\]-~]",
  ].join("|"),
  "g",
);
/** Control, format, unassigned and separator characters. They are invisible, or reorder the text around them. */
const INVISIBLE = /[\p{C}\p{Z}]/u;
const SHORT_ESCAPES = { "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const SHORT_UNESCAPES = { "\\": "\\", n: "\n", r: "\r", t: "\t" };

/** @type {(base64: string | undefined) => Bytes} */
export const fromBase64 = (base64) => atob(base64 ?? "");

/** @type {(bytes: Bytes) => string} */
export const toBase64 = (bytes) => btoa(bytes);

/** @type {(byte: Bytes) => string} */
export const hexOfByte = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");

/** @type {(bytes: Bytes) => Uint8Array} */
export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

/** @type {(array: Uint8Array) => Bytes} */
export function fromArray(array) {
  let bytes = "";
  for (let at = 0; at < array.length; at += CHUNK_BYTES) {
    bytes += String.fromCharCode(...array.subarray(at, at + CHUNK_BYTES));
  }
  return bytes;
}

/** @type {(text: string) => Bytes} */
export const encodeUtf8 = (text) => fromArray(ENCODER.encode(text));

/**
 * Decodes UTF-8 and keeps a byte order mark. Returns undefined if the bytes are not valid UTF-8.
 * @type {(bytes: Bytes) => string | undefined}
 */
export function decodeUtf8(bytes) {
  try {
    return DECODER.decode(toArray(bytes));
  } catch {
    return undefined;
  }
}

/**
 * Returns printable text that `parseEscaped` turns back into the same bytes. Characters in `keep` are not escaped.
 * @type {(bytes: Bytes, keep?: string) => string}
 */
export function escapeBytes(bytes, keep = "") {
  return bytes.replace(ESCAPE_CANDIDATE, (match) => {
    if (match.length === 1) return keep.includes(match) ? match : (SHORT_ESCAPES[match] ?? `\\x${hexOfByte(match)}`);
    const character = decodeUtf8(match);
    return INVISIBLE.test(character) ? [...match].map((byte) => `\\x${hexOfByte(byte)}`).join("") : character;
  });
}

/**
 * Returns a key or part of a key for display. Leading and trailing spaces are escaped, so that they can be seen.
 * @type {(key: Bytes) => string}
 */
export const escapeKey = (key) => escapeBytes(key).replace(/^ | $/g, "\\x20");

/**
 * Parses text with the escapes `\xNN`, `\n`, `\r`, `\t` and `\\`. Throws on any other use of a backslash.
 * @type {(text: string) => Bytes}
 */
export function parseEscaped(text) {
  return encodeUtf8(text).replace(/\\(?:x([0-9a-fA-F]{2})|([\\nrt])|)/g, (_, hex, short, at, bytes) => {
    if (hex) return String.fromCharCode(parseInt(hex, 16));
    if (short) return SHORT_UNESCAPES[short];
    const line = bytes.slice(0, at).split("\n").length;
    const where = bytes.includes("\n") ? ` in line ${line}` : "";
    throw new Error(`Invalid escape sequence${where}. Write \\\\ for a backslash and \\xNN for a byte.`);
  });
}

/**
 * Returns a file name of at most 100 bytes. `filler` replaces everything but letters, digits and `_.-`.
 * @type {(bytes: Bytes, filler: string) => string}
 */
export const toFileName = (bytes, filler) =>
  new TextDecoder().decode(toArray(bytes.slice(0, 100))).replace(/[^\p{L}\p{M}\p{N}_.-]+/gu, filler);
