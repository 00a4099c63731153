// Requests the label of the cluster that serves the page. The member responds without a login, a quorum or a disk, so
// the request also tells a slow member from a dead one.

/**
 * @typedef {object} ClusterLabel
 * @property {import("./format.js").Int64} id
 * @property {string | null} name The cluster's token, if that reads as a name.
 * @property {string[]} members The members' names, sorted.
 * @property {string} condition A name of `dipper.overview.Condition`.
 */

/**
 * Resolves to the label, or to undefined if the member responds without one. Rejects if the member does not respond.
 * @type {(signal?: AbortSignal) => Promise<ClusterLabel | undefined>}
 */
export async function readLabel(signal) {
  const response = await fetch("cluster", { signal });
  if (response.status >= 500) throw new Error(`HTTP ${response.status} from a proxy`);
  return response.ok ? response.json() : undefined;
}
