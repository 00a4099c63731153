// Formats numbers, sizes, durations and IDs for display.

/**
 * A 64-bit integer in decimal, as the JSON gateway sends it. A JavaScript number would round it.
 * @typedef {string} Int64
 */

/** @type {(count: Int64 | bigint | number | undefined) => string} */
export const formatCount = (count = 0) =>
  BigInt(typeof count === "number" ? Math.round(count) : count).toLocaleString("en");

/** @type {(count: Int64 | bigint | number | undefined, noun: string) => string} */
export function plural(count, noun) {
  const digits = formatCount(count);
  return `${digits} ${noun}${digits === "1" ? "" : "s"}`;
}

/** @type {(rate: number) => string} */
export const formatRate = (rate) => (rate > 0 && rate < 10 ? rate.toFixed(1) : formatCount(rate));

/** @type {(count: Int64 | number | undefined) => string} */
export function formatBytes(count = 0) {
  let value = Number(count);
  for (const unit of ["B", "kB", "MB", "GB"]) {
    if (value < 999.5) return `${value < 10 && unit !== "B" ? value.toFixed(1) : Math.round(value)} ${unit}`;
    value /= 1000;
  }
  return `${value.toFixed(1)} TB`;
}

/**
 * Formats a latency. Members report 0 if they have no samples.
 * @type {(seconds: number | undefined) => string}
 */
export function formatLatency(seconds) {
  if (!seconds) return "–";
  if (seconds >= 1) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  return `${(seconds * 1000).toFixed(seconds < 0.001 ? 2 : seconds < 0.01 ? 1 : 0)} ms`;
}

/**
 * Formats a duration in its two largest units, rounded down: "3 h 20 min".
 * @type {(seconds: number) => string}
 */
export function formatDuration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const parts = [
    [Math.floor(whole / 86400), "d"],
    [Math.floor(whole / 3600) % 24, "h"],
    [Math.floor(whole / 60) % 60, "min"],
    [whole % 60, "s"],
  ];
  const first = parts.findIndex(([count]) => count > 0);
  if (first < 0) return "0 s";
  const shown = parts.slice(first, first + 2).filter(([count]) => count > 0);
  return shown.map(([count, unit]) => `${formatCount(count)} ${unit}`).join(" ");
}

/** @type {(unixMs: number) => string} */
export const formatTime = (unixMs) => `${new Date(unixMs).toISOString().slice(0, 19).replace("T", " ")} UTC`;

/**
 * Formats a lease or member ID in hex, as dipperctl does.
 * @type {(id: Int64) => string}
 */
export const formatId = (id) => BigInt(id).toString(16);

/** @type {(hex: string) => Int64} */
export function parseLeaseId(hex) {
  const [, sign, digits] = /^(-?)([0-9a-f]{1,16})$/i.exec(hex.trim()) ?? [];
  const id = digits ? BigInt(`0x${digits}`) * (sign ? -1n : 1n) : 0n;
  if (id === 0n || id !== BigInt.asIntN(64, id)) {
    throw new Error("Invalid lease ID. Enter it in hex, as the Leases page shows it.");
  }
  return id.toString();
}
