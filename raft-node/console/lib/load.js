// The members' load over time, for the charts.
//
// Each member keeps its own samples in memory. The page remembers those that it has seen, so that a line survives the
// member's restart or outage. Samples are placed by their age, so that no wall clock matters.

/**
 * A latency is 0 if nothing was written.
 * @typedef {{atMs: number, calls_per_second: number, processor: number, write_seconds: number, sync_seconds: number}}
 *   Sample
 */

export const WINDOW_SECONDS = 900;
/** Two reports of one sample can differ this much in time, because of caching and network delay. */
const SAME_SAMPLE_MS = 4000;

/** @type {Map<string, Sample[]>} */
let samplesById = new Map();
let clockDifferenceMs = Date.now() - performance.now();

/**
 * Adds the members' statuses that arrived at `nowMs`, and returns each member's samples, oldest first.
 * @type {(members: any[], nowMs: number) => Map<string, Sample[]>}
 */
export function updateLoad(members, nowMs) {
  // The monotonic clock may stop while the computer sleeps, which would make old samples look recent.
  const difference = Date.now() - nowMs;
  if (Math.abs(difference - clockDifferenceMs) > SAME_SAMPLE_MS) samplesById.clear();
  clockDifferenceMs = difference;

  const merge = (member) => {
    const reported = reportedSamples(member, nowMs);
    const replacedFromMs = (reported[0]?.atMs ?? Infinity) - SAME_SAMPLE_MS;
    const earlier = (samplesById.get(member.ID) ?? []).filter(({ atMs }) => atMs < replacedFromMs);
    return [...earlier, ...reported].filter(({ atMs }) => nowMs - atMs <= WINDOW_SECONDS * 1000);
  };
  samplesById = new Map(members.map((member) => [member.ID, merge(member)]));
  return samplesById;
}

/** @type {(member: any, nowMs: number) => Sample[]} */
function reportedSamples(member, nowMs) {
  const { load } = member;
  return (load?.age_seconds ?? []).map((ageSeconds, at) => ({
    atMs: nowMs - ageSeconds * 1000,
    calls_per_second: load.calls_per_second[at] ?? 0,
    processor: load.processor[at] ?? 0,
    write_seconds: load.write_seconds[at] ?? 0,
    sync_seconds: load.sync_seconds[at] ?? 0,
  }));
}
