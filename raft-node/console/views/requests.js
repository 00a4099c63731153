// The Requests page: live request statistics of all members. They are collected only while the page is open.

import { fromBase64 } from "../lib/bytes.js";
import { formatBytes, formatCount, formatLatency, formatRate, formatTime } from "../lib/format.js";
import { Code, memberTimeMs, stream } from "../lib/rpc.js";
import { button, element, keyText, notice, numberCell, patch, segmented, table } from "../ui/dom.js";
import { keepFresh } from "../ui/live.js";

const ROWS = 8;
/** The length at which members cut a key or a name. */
const NAME_BYTES_MAX = 256;
/** The response's lists: field, column heading, and the label of a row without a name. */
const LISTS = [
  ["clients", "Client", "(unknown)"],
  ["prefixes", "Prefix", "(none)"],
  ["methods", "Method", "(unknown)"],
  ["keys", "Key", "(none)"],
  ["users", "User", "(anonymous)"],
];
const ORDERS = {
  Operations: { order: "OPERATIONS", weigh: (row) => Number(row.operations ?? 0) },
  Bytes: { order: "BYTES", weigh: (row) => Number(row.received_bytes ?? 0) + Number(row.sent_bytes ?? 0) },
  Time: { order: "TIME", weigh: (row) => Number(row.micros ?? 0) },
};

/** @type {import("../main.js").View} */
export function requestsView(root, signal) {
  const [controls, body] = [element("div", { class: "row" }), element("div", { class: "stack" })];
  let sortBy = "Operations";
  let isPaused = false;
  /** The time of the figures on the page. */
  let shownMs;
  const renderControls = () =>
    patch(
      controls,
      element(
        "span",
        { class: isPaused ? "badge warn frozen" : "", role: "status" },
        isPaused && `Paused at ${formatTime(shownMs)}`,
      ),
      button(
        isPaused ? "Resume" : "Pause",
        () => {
          isPaused = !isPaused;
          renderControls();
        },
        { disabled: !shownMs },
      ),
      element("span", { class: "muted" }, "Sort by"),
      segmented("Sort by", Object.keys(ORDERS), sortBy, (name) => {
        sortBy = name;
        // The members choose the rows by this order, so it needs new figures.
        isPaused = false;
        renderControls();
        restart();
      }),
    );
  root.append(
    element(
      "div",
      { class: "stack" },
      element("div", { class: "page-head" }, element("h1", {}, "Requests"), controls),
      body,
    ),
  );
  renderControls();
  const restart = keepFresh(signal, async (options, markFresh) => {
    const { order, weigh } = ORDERS[sortBy];
    // The extra row shows whether a list is complete.
    const request = { interval_ms: 1000, rows: ROWS + 1, order, everyone: true };
    try {
      // The other members start counting only after the first response, which therefore lacks their traffic.
      let isFirst = true;
      for await (const top of stream("dipper.usage.Usage/Top", request, options)) {
        // The stream continues during a pause, so that the page still notices a lost permission or member.
        if (!isFirst && !isPaused) {
          shownMs = memberTimeMs();
          patch(body, statistics(top, weigh));
          renderControls();
        }
        if (!isFirst) markFresh();
        isFirst = false;
      }
    } catch (error) {
      if (error.code !== Code.PERMISSION_DENIED) throw error;
      isPaused = false;
      shownMs = undefined;
      renderControls();
      patch(body, notice("warn", "Request statistics require the root role."));
    }
  });
}

/** @type {(top: any, weigh: (row: any) => number) => unknown[]} */
function statistics(top, weigh) {
  const { all = {}, behind = [], missing = [] } = top;
  const rate = (count = 0) => Number(count) / (Number(top.micros ?? 1e6) / 1e6);
  const tiles = [
    ["Operations/s", formatRate(rate(all.operations))],
    ["Errors/s", formatRate(rate(all.failures))],
    ["Received", `${formatBytes(rate(all.received_bytes))}/s`],
    ["Sent", `${formatBytes(rate(all.sent_bytes))}/s`],
    ["Watches", formatCount(top.watches)],
    ["Lagging watches", behind.length > ROWS ? `Over ${ROWS}` : String(behind.length)],
    ["Leases", formatCount(top.leases)],
  ];
  const list = ([name, heading, unnamed]) =>
    element(
      "div",
      { class: "card flush usage", "data-id": name },
      table(
        `Requests by ${heading.toLowerCase()}`,
        [heading, ">Share", ">Operations/s", ">Errors/s", ">Received/s", ">Sent/s", ">Mean latency"],
        top[name].slice(0, ROWS).map((row) =>
          element(
            "tr",
            {},
            element("td", { class: "wrap" }, row.name ? rowName(row.name) : unnamed, clientDetails(row)),
            numberCell(
              element("progress", {
                max: Math.max(1, weigh(all)),
                value: weigh(row),
                "aria-label": "Share of the total",
              }),
            ),
            numberCell(formatRate(rate(row.operations))),
            numberCell(formatRate(rate(row.failures))),
            numberCell(formatBytes(rate(row.received_bytes))),
            numberCell(formatBytes(rate(row.sent_bytes))),
            numberCell(formatLatency(Number(row.micros ?? 0) / 1e6 / Math.max(1, Number(row.operations ?? 0)))),
          ),
        ),
      ),
      moreRows(top[name]),
    );
  const where = missing.length > 0 ? " on the other members" : "";
  const lists = LISTS.filter(([name]) => top[name]?.length > 0).map(list);
  return [
    missing.map(({ name, cause }) => notice("warn", `These figures lack the traffic of ${name}: ${cause}.`)),
    element(
      "dl",
      { class: "tiles" },
      tiles.map(([name, value]) =>
        element("div", { class: "card" }, element("dt", {}, name), element("dd", {}, value)),
      ),
    ),
    behind.length > 0 && laggingWatches(behind),
    lists.length > 0 ? lists : element("p", { class: "card empty" }, `No requests${where} in the last second.`),
  ];
}

/** @type {(base64: string) => import("../ui/dom.js").Child} */
function rowName(base64) {
  const name = fromBase64(base64);
  return [keyText(name), name.length >= NAME_BYTES_MAX && "…"];
}

/**
 * Shows a client's user, and what it mostly does. Other rows have neither.
 * @type {(row: any) => import("../ui/dom.js").Child}
 */
const clientDetails = ({ user, method, prefix }) => [
  user && [" as ", rowName(user)],
  method && element("small", {}, `Mostly ${method}`, prefix && [" ", rowName(prefix)]),
];

/** @type {(rows: any[]) => import("../ui/dom.js").Child} */
const moreRows = (rows) =>
  rows.length > ROWS &&
  element(
    "p",
    { class: "more-rows muted" },
    `Only the top ${ROWS} are shown. For more, run `,
    element("code", {}, "dipperctl top --rows 100"),
  );

/** @type {(watches: any[]) => HTMLElement} */
const laggingWatches = (watches) =>
  element(
    "section",
    { class: "card flush" },
    element("h2", {}, "Lagging watches"),
    table(
      "Lagging watches",
      ["Client", "Key", ">Lag (revisions)"],
      watches.slice(0, ROWS).map(({ client, key, revisions }) =>
        element(
          "tr",
          {},
          element("td", {}, client),
          element("td", { class: "wrap" }, keyText(fromBase64(key))),
          numberCell(formatCount(revisions)),
        ),
      ),
    ),
    moreRows(watches),
  );
