// The folder structure of keys, and the URL fragments of folders, keys and leases.
//
//   #keys/a/b/      the folder a/b/           #keys/a/b%2f     the key a/b/
//   #keys/a/b       the key a/b               #keys/a/?new     the form for a new key in a/
//                                             #keys/a/?deleted the recently deleted keys of a/
//
// A slash ends a folder name, except at the start of a key: /registry/ is a top-level folder.

import { hexOfByte } from "./bytes.js";
import { formatId } from "./format.js";

/** @typedef {import("./bytes.js").Bytes} Bytes */

/** @type {(bytes: Bytes) => string} */
const encode = (bytes) => bytes.replace(/[^\w.:/-]/g, (byte) => `%${hexOfByte(byte)}`);

/** @type {(path: string) => Bytes} */
const decode = (path) => path.replace(/%([0-9a-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));

/** @type {(folder: Bytes) => string} */
export const folderLink = (folder) => `#keys/${encode(folder)}`;

/** @type {(key: Bytes) => string} */
export const keyLink = (key) => `#keys/${encode(key).replace(/\/$/, "%2f")}`;

/** @type {(folder: Bytes) => string} */
export const newKeyLink = (folder) => `${folderLink(folder)}?new`;

/** @type {(folder: Bytes) => string} */
export const deletedLink = (folder) => `${folderLink(folder)}?deleted`;

/** @type {(id: import("./format.js").Int64) => string} */
export const leaseLink = (id) => `#leases/${formatId(id)}`;

/**
 * Parses the part of a fragment after `#keys/`.
 * @type {(path: string) => {folder: Bytes, key?: Bytes, panel?: "new" | "deleted"}}
 */
export function parseKeysPath(path) {
  const [, folder, panel] = /^(|.*\/)\?(new|deleted)$/s.exec(path) ?? [];
  if (panel) return { folder: decode(folder), panel };
  if (path === "" || path.endsWith("/")) return { folder: decode(path) };
  const key = decode(path);
  return { folder: folderOf(key), key };
}

/** @type {(key: Bytes) => Bytes} */
export function folderOf(key) {
  const slash = key.lastIndexOf("/");
  return slash > 0 ? key.slice(0, slash + 1) : "";
}

/** @type {(folder: Bytes) => Bytes} */
export const parentOf = (folder) => folderOf(folder.slice(0, -1));

/**
 * Returns the subfolder of `folder` that contains `key`, or undefined if the key is directly in `folder`.
 * @type {(folder: Bytes, key: Bytes) => Bytes | undefined}
 */
export function subfolderOf(folder, key) {
  const slash = key.indexOf("/", Math.max(1, folder.length));
  return slash < 0 ? undefined : key.slice(0, slash + 1);
}
