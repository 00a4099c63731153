// The condition of the member that serves the page, if that keeps it from serving current data or accepting writes.

/**
 * @typedef {object} Condition
 * @property {string} name Replaces "Live".
 * @property {string} text The state and the next step.
 * @property {boolean} [isOfMember] Whether another member may be unaffected.
 * @property {boolean} [hasNoData] Whether the stored data must not be shown, even where the member would serve it.
 */

/** By the names of `dipper.overview.Condition`. @type {Record<string, Condition>} */
export const CONDITIONS = {
  PAUSED: {
    name: "Paused",
    text: "This member is paused, because its disk is full. Free space, or open the console of another member.",
    isOfMember: true,
  },
  NO_LEADER: {
    name: "No leader",
    text: "This member has no leader: it is cut off, or the cluster lacks a quorum. Try the console of another member.",
    isOfMember: true,
  },
  CATCHING_UP: {
    name: "Catching up",
    text: "This member is catching up with the leader. Wait, or open the console of another member.",
    isOfMember: true,
  },
  CORRUPT: {
    name: "Corrupt",
    text: "A CORRUPT alarm says that this member's data cannot be trusted. Overview has the next step.",
    hasNoData: true,
  },
  MOVED: {
    name: "Moved",
    text: '"dipperctl move" has closed this cluster. Open the console of the new one. Overview has the details.',
    hasNoData: true,
  },
  CLOSED: {
    name: "Read-only",
    text: "A restore has closed the cluster to writes, and is about to replace its keys. Overview has the details.",
  },
  RESTORING: {
    name: "Restoring",
    text: "The cluster serves no data until a restore has finished. Overview has the next step.",
    hasNoData: true,
  },
  STANDBY: {
    name: "Standby",
    text: "This cluster follows another one. It rejects writes, and its copy may lag behind.",
  },
};

/** Dispatches "change". */
export const conditionEvents = new EventTarget();

/** @type {Condition | undefined} */
let current;

/** Returns the member's condition, or undefined if that is normal or the member does not respond. */
export const currentCondition = () => current;

/** @type {(name: string | undefined) => void} */
export function setCondition(name) {
  if (CONDITIONS[name] === current) return;
  current = CONDITIONS[name];
  conditionEvents.dispatchEvent(new Event("change"));
}
