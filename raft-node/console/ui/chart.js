// A line chart over time, with axes and a legend. The labels are HTML, so they keep their size on any screen.

import { WINDOW_SECONDS } from "../lib/load.js";
import { element } from "./dom.js";

/**
 * @typedef {object} Series
 * @property {string} name
 * @property {string} color The class that sets the line's colour.
 * @property {{ageSeconds: number, value: number | undefined}[]} points Oldest first. Undefined values are gaps.
 */

/** Lengths of the time axis. The shortest that holds all points is used. */
const WINDOWS_SECONDS = [60, 180, 360, WINDOW_SECONDS];
/** Points further apart than this are not connected, and an older point is not the current value. */
const GAP_SECONDS = 12;
const X_INTERVALS = 3;
const Y_INTERVALS = 4;

/** @type {(chart: {title: string, unit: string, series: Series[], empty?: string}) => HTMLElement} */
export function lineChart({ title, unit, series, empty }) {
  const points = series.flatMap((line) => line.points);
  const values = points.map(({ value }) => value).filter((value) => value !== undefined);
  const oldest = Math.max(0, ...points.map(({ ageSeconds }) => ageSeconds));
  const window = WINDOWS_SECONDS.find((seconds) => seconds >= oldest) ?? WINDOW_SECONDS;
  const step = roundUp(Math.max(0, ...values) / Y_INTERVALS);
  const ticks = Array.from({ length: Y_INTERVALS + 1 }, (_, at) => Y_INTERVALS - at);
  const ago = (seconds) => (seconds % 60 === 0 ? `−${seconds / 60} min` : `−${seconds} s`);
  const times = Array.from({ length: X_INTERVALS }, (_, at) => ago(window - (at * window) / X_INTERVALS));
  const latest = (line) => {
    const { ageSeconds, value } = line.points.at(-1) ?? {};
    return value === undefined || ageSeconds > GAP_SECONDS ? "–" : formatValue(value);
  };
  return element(
    "figure",
    { class: "card chart" },
    element("figcaption", {}, title, " ", element("span", { class: "muted" }, `(${unit})`)),
    element(
      "div",
      { class: "plot" },
      element(
        "div",
        { class: "y-axis" },
        ticks.map((tick) => element("span", {}, formatValue(tick * step))),
      ),
      element(
        "svg",
        { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title} in ${unit}` },
        element("path", { class: "grid", d: ticks.map((tick) => `M0 ${(100 * tick) / Y_INTERVALS}H100`).join("") }),
        series.map((line) =>
          element("path", { class: `line ${line.color}`, d: trace(line, window, step * Y_INTERVALS) }),
        ),
      ),
      values.length === 0 && element("p", { class: "muted" }, points.length > 0 ? empty : "No samples yet"),
      element(
        "div",
        { class: "x-axis" },
        [...times, "now"].map((text) => element("span", {}, text)),
      ),
    ),
    element(
      "ul",
      { class: "legend", "aria-label": "Legend" },
      series.map((line) =>
        element(
          "li",
          {},
          element("span", { class: `swatch ${line.color}` }),
          `${line.name} `,
          element("b", {}, latest(line)),
        ),
      ),
    ),
  );
}

/**
 * Returns the SVG path of a series.
 * @type {(series: Series, windowSeconds: number, top: number) => string}
 */
function trace({ points }, windowSeconds, top) {
  const segments = points.map(({ ageSeconds, value }, at) => {
    if (value === undefined) return "";
    const previous = points[at - 1];
    const position = [ageSeconds / windowSeconds, value / top].map((share) => (100 - 100 * share).toFixed(2)).join(" ");
    const isConnected = previous?.value !== undefined && previous.ageSeconds - ageSeconds <= GAP_SECONDS;
    // A segment of length 0 draws an isolated point as a dot.
    return isConnected ? `L${position}` : `M${position}h0`;
  });
  return segments.join("");
}

/**
 * Rounds up to 1, 2, 2.5 or 5 times a power of 10.
 * @type {(value: number) => number}
 */
function roundUp(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 2.5, 5, 10].find((factor) => factor * power >= value * (1 - 1e-9));
}

/** @type {(value: number) => string} */
const formatValue = (value) =>
  value.toLocaleString("en", value >= 100 ? { maximumFractionDigits: 0 } : { maximumSignificantDigits: 3 });
