// The Overview page: the doctor's findings, the members, and charts of the last 15 minutes.

import { CONDITIONS } from "../lib/condition.js";
import { formatBytes, formatCount, formatDuration, formatId, formatLatency, plural } from "../lib/format.js";
import { updateLoad, WINDOW_SECONDS } from "../lib/load.js";
import { call, memberTimeMs } from "../lib/rpc.js";
import { readMoves } from "../lib/scope.js";
import { lineChart } from "../ui/chart.js";
import { toast } from "../ui/dialog.js";
import { button, element, numberCell, patch, table } from "../ui/dom.js";
import { keepFresh } from "../ui/live.js";
import { movedNotices } from "../ui/moved.js";

/** @typedef {{preferred: string[], drained: string[]}} Zones Undefined if no member has a zone. */

const SERIES_COLORS = 6;
/** A latency of 0 means that nothing was written. */
const milliseconds = (seconds) => (seconds ? seconds * 1000 : undefined);
const CHARTS = [
  { title: "Requests", unit: "requests/s", valueOf: (sample) => sample.calls_per_second },
  {
    title: "Write latency p99",
    unit: "ms",
    valueOf: (sample) => milliseconds(sample.write_seconds),
    empty: "No writes",
  },
  { title: "WAL fsync p99", unit: "ms", valueOf: (sample) => milliseconds(sample.sync_seconds), empty: "No writes" },
  { title: "CPU", unit: "cores", valueOf: (sample) => sample.processor },
];
/** Marks a command that needs a decision, a value or another host. */
const COMMENTED_COMMAND = /^# {3}/;

/** @type {import("../main.js").View} */
export function overviewView(root, signal) {
  const head = (...children) => element("div", { class: "page-head" }, element("h1", {}, "Overview"), children);
  patch(root, element("div", { class: "stack" }, head()));
  keepFresh(signal, async (options) => {
    const look = call("dipper.overview.Overview/Look", {}, options);
    // A login without a quorum cannot list the moves, and sees only the findings about them.
    const listed = readMoves(options).catch((error) => (error.needsLogin ? { moves: [] } : Promise.reject(error)));
    const [overview, { moves }] = await Promise.all([look, listed]);
    const { findings = [], members = [], asked, preferred_zones = [], drained_zones = [] } = overview;
    const zones = members.some(({ zone }) => zone) ? { preferred: preferred_zones, drained: drained_zones } : undefined;
    const atMs = performance.now();
    const load = updateLoad(members, atMs);
    patch(
      root,
      element(
        "div",
        { class: "stack" },
        head(totals(members, zones, moves)),
        movedNotices("Not served here: the keys", moves),
        health(findings, members),
        element("section", { class: "card flush" }, element("h2", {}, "Members"), memberTable(members, asked, zones)),
        element(
          "div",
          { class: "charts" },
          CHARTS.map((chart) => memberChart(chart, members, load, atMs)),
        ),
        chartGaps(members),
      ),
    );
  });
}

/** @type {(members: any[], zones: Zones | undefined, moves: import("../lib/scope.js").Move[]) => unknown} */
function totals(members, zones, moves) {
  const source = members.find((member) => member.is_leader) ?? members.find((member) => !member.silent);
  const parts = source && [
    plural(members.length, "member"),
    plural(source.keys, "key"),
    plural(source.leases, "lease"),
    moves.some(({ hasCopy }) => hasCopy) && "including the copy of moved keys",
    !source.is_leader && `as last applied by ${source.name}`,
    zones?.preferred.length > 0 && `Preferred zones: ${zones.preferred.join(", ")}`,
    zones?.drained.length > 0 && `Drained zones: ${zones.drained.join(", ")}`,
  ];
  return parts && element("p", { class: "muted" }, parts.filter(Boolean).join(" · "));
}

/** @type {(findings: any[], members: any[]) => HTMLElement} */
function health(findings, members) {
  const [problems, advice, passed] = ["BAD", "ADVICE", undefined].map((wanted) =>
    findings.filter(({ verdict }) => verdict === wanted),
  );
  const unchecked = namesOf(members, ({ silent }) => silent);
  const summary = problems.length > 0 ? `${plural(problems.length, "problem")} found` : "No problems found";
  return element(
    "section",
    { class: "card flush health", "aria-label": "Health" },
    element(
      "h2",
      { "aria-live": "polite" },
      element("span", { class: `verdict when-live ${problems.length > 0 ? "bad" : "good"}` }, summary),
      element("span", { class: "verdict when-stale" }, "Health unknown"),
    ),
    element(
      "div",
      {},
      problems.map((finding) => findingView(finding, "bad", "Problem")),
      advice.map((finding) =>
        finding.mend ? findingView(finding, "warn", "Advice") : findingView(finding, "info", "Note"),
      ),
    ),
    element(
      "details",
      { class: "when-live" },
      element("summary", {}, `${plural(passed.length, "check")} passed`, unchecked && `, without the status of ${unchecked}`),
      passed.map((finding) => findingView(finding, "good", "Passed")),
    ),
  );
}

/** @type {(finding: any, kind: string, label: string) => HTMLElement} */
function findingView({ about, text, mend = [] }, kind, label) {
  return element(
    "div",
    { class: "finding" },
    element("p", {}, element("span", { class: `badge ${kind}` }, label)),
    element(
      "div",
      {},
      element("p", {}, element("b", {}, `${about}: `), text),
      mend.map(fixView),
    ),
  );
}

/**
 * Shows one step of a fix, which is a line of a shell script: a comment as prose, and a command as code.
 * @type {(fix: string) => HTMLElement}
 */
function fixView(fix) {
  const command = fix.replace(COMMENTED_COMMAND, "");
  if (command.startsWith("#")) return element("p", { class: "advice" }, fix.replace(/^# ?/, ""));
  const copy = async ({ currentTarget }) => {
    try {
      await navigator.clipboard.writeText(command);
      toast("Copied the command.");
    } catch {
      // Browsers provide the clipboard only over TLS and on loopback.
      getSelection().selectAllChildren(currentTarget.previousSibling);
      toast("The command is selected. Copy it with your keyboard or the context menu.");
    }
  };
  return element("div", { class: "commands" }, element("div", {}, element("code", {}, command), button("Copy", copy)));
}

/** @type {(members: any[], servingId: string, zones?: Zones) => HTMLElement} */
function memberTable(members, servingId, zones) {
  const statusHeadings = [
    "Role",
    "Storage",
    ">Memory",
    ">Watches",
    ">Revision",
    ">Peer RTT p99",
    ">Uptime",
    ">Certificate",
    ">Last backup",
  ];
  return table(
    "Members",
    ["Member", ...(zones ? ["Zone"] : []), ...statusHeadings],
    members.map((member, at) =>
      element(
        "tr",
        { "data-id": member.ID },
        element(
          "td",
          {},
          element("span", { class: `swatch series-${at % SERIES_COLORS}` }),
          element("b", {}, member.name),
          member.ID === servingId && element("span", { class: "muted" }, " (serves this page)"),
          element("small", {}, [formatId(member.ID), member.version].filter(Boolean).join(" · ")),
        ),
        zones && zoneCell(member.zone, zones),
        member.silent
          ? [
              element("td", {}, element("span", { class: "badge bad" }, "No status")),
              element("td", { colspan: statusHeadings.length - 1, class: "wrap" }, member.silent),
            ]
          : statusCells(member),
      ),
    ),
  );
}

/** @type {(zone: string | undefined, zones: Zones) => HTMLElement} */
function zoneCell(zone, { drained }) {
  const badge = drained.includes(zone) && [" ", element("span", { class: "badge warn" }, "Drained")];
  return element("td", {}, zone || "–", badge);
}

/**
 * Shows a member's role and condition. A voter with a condition does not follow the leader, so it has no role.
 * @type {(member: any) => HTMLElement}
 */
function roleCell({ is_leader, is_learner, condition }) {
  const role = is_leader ? "Leader" : is_learner ? "Learner" : !condition && "Follower";
  return element(
    "td",
    {},
    role && element("span", { class: is_leader ? "badge info" : "badge" }, role),
    role && condition && " ",
    condition && element("span", { class: "badge bad" }, CONDITIONS[condition]?.name ?? condition),
  );
}

/** @type {(member: any) => HTMLElement[]} */
function statusCells(member) {
  const now = memberTimeMs() / 1000;
  const [used, quota] = [Number(member.used_bytes ?? 0), Number(member.quota_bytes ?? 0)];
  const validFor = member.certificate_ends - now;
  return [
    roleCell(member),
    element(
      "td",
      {},
      formatBytes(used),
      quota > 0 && [
        element("span", { class: "muted" }, ` of ${formatBytes(quota)}`),
        element("progress", { max: quota, value: used, "aria-label": "Storage quota used" }),
      ],
    ),
    numberCell(formatBytes(member.memory_bytes)),
    numberCell(formatCount(member.watches)),
    numberCell(member.revision ?? "–"),
    numberCell(formatLatency(member.round_trip_seconds)),
    numberCell(member.started ? formatDuration(now - member.started) : "–"),
    numberCell(member.certificate_ends ? (validFor > 0 ? `${formatDuration(validFor)} left` : "Expired") : "No TLS"),
    numberCell(member.backup_age_seconds ? `${formatDuration(member.backup_age_seconds)} ago` : "None"),
  ];
}

/**
 * @type {(chart: (typeof CHARTS)[number], members: any[], load: Map<string, import("../lib/load.js").Sample[]>,
 *   nowMs: number) => HTMLElement}
 */
function memberChart({ title, unit, valueOf, empty }, members, load, nowMs) {
  const series = members.map(({ ID, name }, at) => ({
    name,
    color: `series-${at % SERIES_COLORS}`,
    points: load.get(ID).map((sample) => ({ ageSeconds: (nowMs - sample.atMs) / 1000, value: valueOf(sample) })),
  }));
  return lineChart({ title, unit, series, empty });
}

/**
 * Says why the charts lack a member's samples.
 * @type {(members: any[]) => HTMLElement}
 */
function chartGaps(members) {
  const now = memberTimeMs() / 1000;
  const reasons = [
    [({ silent }) => silent, (names) => `No current samples from ${names}.`],
    [
      ({ load, started }) => load && now - started < WINDOW_SECONDS,
      (names) => `Samples begin at a member's last start, which was less than 15 minutes ago for ${names}.`,
    ],
  ];
  const sentences = reasons.map(([applies, describe]) => members.some(applies) && describe(namesOf(members, applies)));
  return element("p", { class: "muted" }, sentences.filter(Boolean).join(" "));
}

/** @type {(members: any[], isWanted: (member: any) => unknown) => string} */
const namesOf = (members, isWanted) =>
  members
    .filter(isWanted)
    .map(({ name }) => name)
    .join(", ");
