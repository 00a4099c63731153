// Encodes a transaction in protobuf. The Operations service takes it in that form even through the JSON gateway.

import { fromBase64 } from "./bytes.js";

/** @typedef {import("./bytes.js").Bytes} Bytes */

/**
 * The fields that the console uses, each with its number and its type: a message, "bytes", "integer", which includes
 * booleans, or the names of an enum. See proto/etcd/rpc.proto.
 * @typedef {Record<string, [number, Schema | "bytes" | "integer" | string[]]>} Schema
 */

const COMPARE = {
  result: [1, ["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]],
  target: [2, ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]],
  key: [3, "bytes"],
  mod_revision: [6, "integer"],
};
const RANGE = { key: [1, "bytes"], revision: [4, "integer"], count_only: [9, "integer"] };
const PUT = { key: [1, "bytes"], value: [2, "bytes"], lease: [3, "integer"], ignore_lease: [6, "integer"] };
const OPERATION = { request_range: [1, RANGE], request_put: [2, PUT] };
const TXN = { compare: [1, COMPARE], success: [2, OPERATION], failure: [3, OPERATION] };

const WIRE_VARINT = 0;
const WIRE_LENGTH_DELIMITED = 2;

/**
 * Encodes a request that is in the JSON gateway's format.
 * @type {(txn: object) => Bytes}
 */
export const encodeTxn = (txn) => encodeMessage(txn, TXN);

/** @type {(message: object, schema: Schema) => Bytes} */
const encodeMessage = (message, schema) =>
  Object.entries(message)
    .flatMap(([name, values = []]) => [values].flat().map((value) => encodeField(schema[name], value)))
    .join("");

/** @type {(field: Schema[string], value: any) => Bytes} */
function encodeField([number, type], value) {
  const tag = (wireType) => varint((number << 3) | wireType);
  if (type === "integer") return tag(WIRE_VARINT) + varint(value);
  if (Array.isArray(type)) return tag(WIRE_VARINT) + varint(type.indexOf(value));
  const bytes = type === "bytes" ? fromBase64(value) : encodeMessage(value, type);
  return tag(WIRE_LENGTH_DELIMITED) + varint(bytes.length) + bytes;
}

/** @type {(value: number | boolean | import("./format.js").Int64) => Bytes} */
function varint(value) {
  let bytes = "";
  let rest = BigInt.asUintN(64, BigInt(value));
  for (; rest >= 0x80n; rest >>= 7n) bytes += String.fromCharCode(Number(rest & 0x7fn) | 0x80);
  return bytes + String.fromCharCode(Number(rest));
}
