// The parts of a dialog that show which keys it is about to delete or restore.

import { formatCount } from "../lib/format.js";
import { element, keyText } from "../ui/dom.js";

export const SAMPLE_KEYS = 5;

/** @type {(keys: import("../lib/bytes.js").Bytes[], total: bigint | number) => HTMLElement | false} */
export function keySample(keys, total) {
  const shown = keys.slice(0, SAMPLE_KEYS);
  const rest = BigInt(total) - BigInt(shown.length);
  return (
    shown.length > 0 &&
    element(
      "ul",
      { class: "sample" },
      shown.map((key) => element("li", {}, keyText(key))),
      rest > 0n && element("li", { class: "muted" }, `and ${formatCount(rest)} more`),
    )
  );
}

/** @type {(object: "it" | "them", more?: string) => HTMLElement} */
export const restoreHint = (object, more) =>
  element(
    "p",
    { class: "muted" },
    `“Recently deleted” on the Keys page can restore ${object} until the history is compacted.`,
    more,
  );
