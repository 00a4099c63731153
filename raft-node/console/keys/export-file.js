// The format of exported keys, which is that of `etcdctl get --prefix -w json`:
//
//   {"header":{"revision":7},
//    "kvs":[{"key":"BASE64","create_revision":2,"mod_revision":7,"version":3,"value":"BASE64"}]}

import { escapeKey, fromBase64, toBase64 } from "../lib/bytes.js";
import { locateJsonError } from "../values/json-error.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {{key: Bytes, value: Bytes, hadLease: boolean}} ExportedKey */

/** Maximum size of a file. The browser holds several copies of it in memory. */
export const FILE_BYTES_MAX = 100_000_000;

/**
 * Formats a key-value pair from the gateway. Integers are copied as digits, never converted to numbers.
 * @type {(kv: any) => string}
 */
export const formatPair = ({ key, value = "", create_revision, mod_revision, version, lease }) =>
  `{"key":"${key}","create_revision":${create_revision},"mod_revision":${mod_revision},"version":${version},` +
  `"value":"${value}"${lease ? `,"lease":${lease}` : ""}}`;

/** @type {(pairs: string[], revision: string) => string} */
export const formatFile = (pairs, revision) =>
  `{"header":{"revision":${revision}},"kvs":[\n${pairs.join(",\n")}\n],"count":${pairs.length}}\n`;

/**
 * Parses and validates a whole file, and sorts its keys. `isTruncated` is set if it was written with `--limit`.
 * `hasNoValues` is set if it was written with `--keys-only`, or from empty values, which looks the same.
 * @type {(text: string) => {keys: ExportedKey[], isTruncated: boolean, hasNoValues: boolean}}
 */
export function parseFile(text) {
  const invalid = (why) =>
    new Error(`Cannot import this file: ${why}. Use a file from Export or from "etcdctl get --prefix -w json".`);
  let file;
  try {
    file = JSON.parse(text);
  } catch {
    throw invalid(`it is not valid JSON${locateJsonError(text)}`);
  }
  if (!Array.isArray(file?.kvs)) throw invalid('it has no "kvs" list');
  const keys = file.kvs.map((kv, at) => {
    const [key, value] = [strictBase64(kv?.key), strictBase64(kv?.value ?? "")];
    if (!key || value === undefined) throw invalid(`entry ${at + 1} needs a key and a value in base64`);
    return { key, value, hadLease: String(kv.lease ?? 0) !== "0" };
  });
  keys.sort((a, b) => (a.key < b.key ? -1 : 1));
  const repeated = keys.find(({ key }, at) => key === keys[at - 1]?.key);
  if (repeated) throw invalid(`the key ${escapeKey(repeated.key)} appears twice`);
  const hasNoValues = keys.length > 0 && keys.every(({ value }) => value === "");
  return { keys, isTruncated: file.more === true, hasNoValues };
}

/**
 * Decodes canonical base64 only. `atob` alone would accept most plain words.
 * @type {(text: unknown) => Bytes | undefined}
 */
function strictBase64(text) {
  try {
    const bytes = fromBase64(text);
    return toBase64(bytes) === text ? bytes : undefined;
  } catch {
    return undefined;
  }
}
