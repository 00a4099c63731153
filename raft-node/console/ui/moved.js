// Says which keys a page or dialog leaves out because they have moved, and where they are.

import { formatCount } from "../lib/format.js";
import { element, keyText, notice } from "./dom.js";

/** @typedef {import("../lib/scope.js").Move} Move */

const PREFIXES_MAX = 10;
const WHEREABOUTS = { moved: "have moved to", closed: "are moving to", arriving: "are still moving here from" };

/**
 * Creates one notice for each other cluster. It begins with `omission`, such as "Not listed: the keys".
 * @type {(omission: string, moves: Move[]) => HTMLElement[]}
 */
export function movedNotices(omission, moves) {
  const groups = new Map();
  for (const move of moves) {
    const id = `${move.state} ${move.destination}`;
    groups.set(id, [...(groups.get(id) ?? []), move]);
  }
  return [...groups.values()].map((group) => {
    const [{ state, destination }] = group;
    return notice(
      state === "moved" ? "info" : "warn",
      `${omission} with the ${group.length > 1 ? "prefixes" : "prefix"} `,
      group.slice(0, PREFIXES_MAX).map(({ prefix }, at) => [at > 0 && ", ", keyText(prefix)]),
      group.length > PREFIXES_MAX && ` and ${formatCount(group.length - PREFIXES_MAX)} more`,
      `, which ${WHEREABOUTS[state]} the cluster at `,
      element("code", {}, destination),
      ".",
    );
  });
}

/** @type {(arrival: import("../lib/scope.js").Arrival) => HTMLElement} */
export const describeArrival = ({ prefix, revision }) =>
  element(
    "p",
    { class: "muted" },
    "The keys with the prefix ",
    keyText(prefix),
    ` moved here at revision ${revision}. Their earlier history stayed in the other cluster.`,
  );
