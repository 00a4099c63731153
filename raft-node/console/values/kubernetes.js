// Decodes the protobuf objects that Kubernetes stores, with the names and values that `kubectl get -o yaml` shows.
//
// The crate dipper-kubernetes does the same for dipperctl. Both must produce the texts in its fixtures.

import { decodeUtf8, fromArray, toArray, toBase64 } from "../lib/bytes.js";
import { inflate } from "./inflate.js";
import { isJson } from "./json.js";
// The member serves proto/kubernetes/schema.js under this name.
import SCHEMA_TEXT from "./kubernetes-schema.js";
import { jsonLiteral, scalar, toYaml } from "./yaml.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {import("./yaml.js").Node} Node */
/** @typedef {bigint | Bytes | {fixed: Bytes}} Wire A varint, a length-delimited value, or one of 4 or 8 bytes. */
/** @typedef {{name: string, prefix: string, type: string}} Field */

const MAGIC = "k8s\0";
const ENCRYPTED_MAGIC = "k8s:enc:";
const COMPRESSED_MAGIC = "\0k8s";
const CBOR_MAGIC = "\xd9\xd9\xf7";
/** The algorithms of a compressed value. */
const [STORED, DEFLATE] = [0, 1];
const CRC32C_POLYNOMIAL = 0x82f63b78;

// These limits bound time and memory. etcd's default limit for a request is 1.5 MiB.
const VALUE_BYTES_MAX = 4 << 20;
const FIELDS_MAX = 250_000;
const DEPTH_MAX = 100;
/** Maximum depth at which the bytes of an unknown field are tried as a message. */
const GUESS_DEPTH_MAX = 20;
const FIELD_NUMBER_MAX = 536870911n;
/** The first second of the year 1, and a day at the end of the year 9999. */
const [UNIX_SECONDS_MIN, UNIX_SECONDS_MAX] = [-62135596800, 253402128000];

const TOO_LARGE = "this Kubernetes object is too large or too deeply nested";
const MALFORMED = "the value starts like a Kubernetes object, but is truncated or malformed";

/** The reason why a value is not decoded. */
class Undecodable extends Error {}

/** @type {(reason: string) => never} */
function fail(reason) {
  throw new Undecodable(reason);
}

/** @type {ReturnType<typeof parseSchema> | undefined} */
let schema;

/**
 * Returns whether a value is a protobuf, encrypted or compressed object of Kubernetes. Editing would corrupt it.
 * @type {(value: Bytes) => boolean}
 */
export const isKubernetesBinary = (value) =>
  [MAGIC, ENCRYPTED_MAGIC, COMPRESSED_MAGIC].some((magic) => value.startsWith(magic));

/**
 * Returns a value's contents, which differ from it only if it is compressed. Also returns an object as YAML, or the reason
 * why it cannot be decoded, but neither for any other value, including JSON.
 * @type {(value: Bytes) => {contents: Bytes, yaml?: string, reason?: string}}
 */
export function decodeKubernetes(value) {
  try {
    const contents = value.startsWith(COMPRESSED_MAGIC) ? decompress(value) : value;
    return { contents, yaml: yamlOf(contents) };
  } catch (error) {
    if (error instanceof Undecodable) return { contents: value, reason: error.message };
    throw error;
  }
}

/** Unpacks a frame, whose format is in `compression.rs` of dipper-kubernetes. @type {(frame: Bytes) => Bytes} */
function decompress(frame) {
  if (frame.length < 9) fail(MALFORMED);
  const algorithm = frame.charCodeAt(4);
  const checksum = new DataView(toArray(frame.slice(5, 9)).buffer).getUint32(0, true);
  const body = frame.slice(9);
  if (crc32c(frame.slice(0, 5) + body) !== checksum) fail("this compressed Kubernetes object has a wrong checksum");
  if (algorithm !== STORED && algorithm !== DEFLATE) {
    fail("this Kubernetes object is compressed with an unknown algorithm; read it with kubectl");
  }
  const contents = algorithm === STORED ? body : inflateSized(body);
  return contents.startsWith(COMPRESSED_MAGIC) ? fail(MALFORMED) : contents;
}

/** Decompresses a stream that follows its size as a varint. @type {(body: Bytes) => Bytes} */
function inflateSized(body) {
  const [varint] = /^[\x80-\xff]{0,9}[^\x80-\xff]/.exec(body) ?? fail(MALFORMED);
  const size = toArray(varint).reduceRight((higher, byte) => higher * 128 + (byte & 127), 0);
  if (size > VALUE_BYTES_MAX) fail(TOO_LARGE);
  return fromArray(inflate(body.slice(varint.length), size) ?? fail(MALFORMED));
}

/** @type {(bytes: Bytes) => number} */
function crc32c(bytes) {
  let crc = ~0;
  for (let at = 0; at < bytes.length; at++) {
    crc ^= bytes.charCodeAt(at);
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? CRC32C_POLYNOMIAL : 0);
  }
  return ~crc >>> 0;
}

/** @type {(contents: Bytes) => string | undefined} */
function yamlOf(contents) {
  if (contents.startsWith(ENCRYPTED_MAGIC)) {
    const provider = /^k8s:enc:([a-z]{1,20}):/.exec(contents)?.[1] ?? "an unknown provider";
    fail(`the API server encrypted this Kubernetes object with ${provider}; read it with kubectl`);
  }
  if (contents.startsWith(CBOR_MAGIC)) fail("the value is CBOR; if it is a Kubernetes object, read it with kubectl");
  if (!contents.startsWith(MAGIC)) return undefined;
  if (contents.length > VALUE_BYTES_MAX) fail(TOO_LARGE);
  schema ??= parseSchema();
  const decoder = new Decoder();
  const yaml = toYaml(decoder.object(contents.slice(MAGIC.length))) ?? fail(TOO_LARGE);
  const note = `\n# Numbered fields are not in the schema of Kubernetes ${schema.version}.`;
  return decoder.hasUnknownFields ? yaml + note : yaml;
}

/**
 * Parses the table, whose file describes the format.
 * @type {() => {version: string, kinds: Map<string, string>,
 *   messages: Map<string, {isUnion: boolean, fields: Map<number, Field>}>}}
 */
function parseSchema() {
  const parsed = { version: "", kinds: new Map(), messages: new Map() };
  // Like every stored kind, an unknown one has its metadata in field 1.
  for (const line of `${SCHEMA_TEXT.trim()}\nmessage ? 1:metadata:ObjectMeta`.split("\n")) {
    const [form, name, ...words] = line.split(" ");
    if (form === "version") parsed.version = name;
    else if (form === "kind") parsed.kinds.set(`${name} ${words[0]}`, words[1]);
    else {
      const matches = words.map((word) => /^(\d+):(.*):([*%?]?)(.*)$/.exec(word));
      const fields = new Map(matches.map(([, number, name, prefix, type]) => [Number(number), { name, prefix, type }]));
      parsed.messages.set(name, { isUnion: form === "union", fields });
    }
  }
  return parsed;
}

/** The state of decoding one object. */
class Decoder {
  hasUnknownFields = false;
  #fieldsLeft = FIELDS_MAX;

  /** Decodes Kubernetes' envelope, `runtime.Unknown`. @type {(envelope: Bytes) => Node} */
  object(envelope) {
    const bytesOf = (fields, number) => {
      const [wire = "", ...others] = fields.get(number) ?? [];
      return typeof wire === "string" && others.length === 0 ? wire : fail(MALFORMED);
    };
    const fields = this.#parse(envelope) ?? fail(MALFORMED);
    const type = this.#parse(bytesOf(fields, 1)) ?? fail(MALFORMED);
    const [apiVersion, kind] = [1, 2].map((number) => decodeUtf8(bytesOf(type, number)) || fail(MALFORMED));
    if (!fields.has(2) || bytesOf(fields, 3) !== "") fail(MALFORMED);
    const { entries } = this.#message(schema.kinds.get(`${apiVersion} ${kind}`) ?? "?", bytesOf(fields, 2), 0);
    return { entries: [["apiVersion", apiVersion], ["kind", kind], ...entries] };
  }

  /** @type {(type: string, bytes: Bytes, depth: number) => Node} */
  #message(type, bytes, depth) {
    if (depth > DEPTH_MAX) fail(TOO_LARGE);
    const { isUnion, fields } = schema.messages.get(type);
    const parts = [];
    let isKnown = true;
    for (const [number, wires] of this.#parse(bytes) ?? fail(MALFORMED)) {
      const field = fields.get(number);
      const node = field ? this.#field(field, wires, depth + 1) : this.#unknown(wires, 0);
      if (!field) [isKnown, this.hasUnknownFields] = [false, true];
      if (node !== null) parts.push(field?.name === "" ? node.entries : [[field?.name ?? String(number), node]]);
    }
    const entries = parts.flat();
    if (!isKnown) return { entries };
    if (isUnion) return entries.at(-1)?.[1] ?? null;
    const get = (name) => entries.find(([key]) => key === name)?.[1];
    const integer = (name) => Number(get(name)?.literal ?? 0);
    if (type === "IntOrString") return integer("type") === 1 ? (get("strVal") ?? "") : (get("intVal") ?? literal(0));
    if (type !== "Time" && type !== "MicroTime") return { entries };
    if (entries.length === 0) return null;
    return formatTime(integer("seconds"), integer("nanos"), type) ?? { entries };
  }

  /** Returns null if JSON omits the field. @type {(field: Field, wires: Wire[], depth: number) => Node} */
  #field({ prefix, type }, wires, depth) {
    if (prefix === "*") return wires.map((wire) => this.#value(type, wire, depth));
    if (prefix === "%") return { entries: wires.map((wire) => this.#mapEntry(type, wire, depth)) };
    if (wires.length > 1) fail(MALFORMED);
    const node = this.#value(type, wires[0], depth);
    return prefix === "?" && (wires[0] === "" || wires[0] === 0n) ? null : node;
  }

  /** @type {(type: string, wire: Wire, depth: number) => [string, Node]} */
  #mapEntry(type, wire, depth) {
    const fields = (typeof wire === "string" && this.#parse(wire)) || fail(MALFORMED);
    if ([...fields].some(([number, wires]) => number > 2 || wires.length > 1)) fail(MALFORMED);
    const [key, value] = [1, 2].map((number) => fields.get(number)?.[0] ?? "");
    return [scalar(this.#value("string", key, depth)), this.#value(type, value, depth)];
  }

  /** @type {(type: string, wire: Wire, depth: number) => Node} */
  #value(type, wire, depth) {
    if (type === "int" || type === "bool") {
      if (typeof wire !== "bigint") fail(MALFORMED);
      return literal(type === "int" ? wire : wire !== 0n);
    }
    if (type === "double") {
      if (wire.fixed?.length !== 8) fail(MALFORMED);
      const array = Uint8Array.from(wire.fixed, (byte) => byte.charCodeAt(0));
      const number = new DataView(array.buffer).getFloat64(0, true);
      return Number.isFinite(number) ? literal(number) : fail(MALFORMED);
    }
    if (typeof wire !== "string") fail(MALFORMED);
    if (type === "bytes") return toBase64(wire);
    if (type !== "string" && type !== "json") return this.#message(type, wire, depth);
    const text = decodeUtf8(wire);
    if (type === "string" && text !== undefined) return text;
    return text !== undefined && isJsonValue(text) ? jsonLiteral(text) : binary(wire);
  }

  /** Guesses the type of a field that is not in the schema. @type {(wires: Wire[], depth: number) => Node} */
  #unknown(wires, depth) {
    const nodes = wires.map((wire) => {
      if (typeof wire === "bigint") return literal(wire);
      if (typeof wire !== "string") return binary(wire.fixed);
      const text = decodeUtf8(wire);
      const isText = text !== undefined && !/[^\P{Cc}\t\r\n]/u.test(text);
      // A message starts with the byte of a line feed if its first field is a string.
      const fields = depth < GUESS_DEPTH_MAX && (!isText || wire[0] === "\n") && this.#parse(wire);
      if (!fields) return isText ? text : binary(wire);
      return { entries: [...fields].map(([number, inner]) => [String(number), this.#unknown(inner, depth + 1)]) };
    });
    return nodes.length === 1 ? nodes[0] : nodes;
  }

  /**
   * Returns the values of a protobuf message by ascending field number, or undefined if `message` is not one.
   * @type {(message: Bytes) => Map<number, Wire[]> | undefined}
   */
  #parse(message) {
    let at = 0;
    const varint = () => {
      for (let [value, shift] = [0n, 0n]; shift < 70n && at < message.length; shift += 7n) {
        const byte = BigInt(message.charCodeAt(at++));
        value |= (byte & 127n) << shift;
        if (byte < 128n) return BigInt.asIntN(64, value);
      }
      return undefined;
    };
    const slice = (length) =>
      length >= 0 && at + length <= message.length ? message.slice(at, (at += length)) : undefined;
    const fixed = (bytes) => bytes && { fixed: bytes };
    const readers = { 0: varint, 1: () => fixed(slice(8)), 2: () => slice(Number(varint())), 5: () => fixed(slice(4)) };
    const fields = new Map();
    while (at < message.length) {
      if (this.#fieldsLeft-- === 0) fail(TOO_LARGE);
      const tag = varint() ?? 0n;
      const wire = readers[tag & 7n]?.();
      if (tag >> 3n <= 0n || tag >> 3n > FIELD_NUMBER_MAX || wire === undefined) return undefined;
      const number = Number(tag >> 3n);
      if (!fields.has(number)) fields.set(number, []);
      fields.get(number).push(wire);
    }
    return new Map([...fields].sort(([a], [b]) => a - b));
  }
}

/** @type {(value: bigint | number | boolean) => Node} */
const literal = (value) => ({ literal: String(value) });

/** @type {(bytes: Bytes) => Node} */
const binary = (bytes) => ({ literal: `!!binary "${toBase64(bytes)}"` });

/** Returns whether `text` is exactly one JSON value. @type {(text: string) => boolean} */
const isJsonValue = (text) => isJson(`[${text}]`) && isJson(`{"":${text}}`);

/**
 * Formats a time as Kubernetes does. Returns undefined if it is out of range.
 * @type {(seconds: number, nanos: number, type: string) => string | undefined}
 */
function formatTime(seconds, nanos, type) {
  if (seconds < UNIX_SECONDS_MIN || seconds > UNIX_SECONDS_MAX || nanos < 0 || nanos >= 1e9) return undefined;
  const fraction = type === "MicroTime" ? `.${String(Math.floor(nanos / 1000)).padStart(6, "0")}` : "";
  return new Date(seconds * 1000).toISOString().replace(".000", fraction);
}
