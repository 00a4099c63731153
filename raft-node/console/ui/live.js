// Keeps the open view up to date, and marks it as stale when that fails.
//
// A request to a frozen member does not fail, so a watchdog checks a refresh that takes long:
//
//   responses keep arriving                 the link or the page is slow: "Loading"
//   none arrives, but a probe succeeds      stale, and the member is up
//   none arrives, and no probe succeeds     stale, and the member has not responded
//
// The watchdog counts its own ticks instead of time, so that a busy or suspended page does not blame the member.
//
// While the member reports a condition, such as a pause, that replaces "Live" and explains a failure on every page.

import { conditionEvents, currentCondition } from "../lib/condition.js";
import { formatTime } from "../lib/format.js";
import { describeError, memberTimeMs, slowestResponseSeconds, traffic } from "../lib/rpc.js";
import { otherConsoles, rememberMembers } from "./cluster.js";
import { button, element, patch } from "./dom.js";
import { promptLogin, session, suggestLogin } from "./session.js";

/** @typedef {import("../lib/rpc.js").CallOptions} CallOptions */

const TICK_MS = 1000;
/** Ticks without a response after which the view is stale on a fast link. */
const STALE_AFTER_TICKS = 6;
/** Ticks by which a member's last response to a probe can be later than its last response to a refresh. */
const PROBE_LEAD_TICKS = 2;
/** Bounds of the pause between refreshes. It grows with the time that a refresh takes, to limit the member's load. */
const PAUSE_MS_MIN = 1000;
const PAUSE_MS_MAX = 2000;

/**
 * Calls `refresh` repeatedly until `signal` aborts. A refresh that reads a stream calls `markFresh` for each message.
 * Returns a function that cancels the current refresh and starts the next one immediately.
 * @type {(signal: AbortSignal, refresh: (options: CallOptions, markFresh: () => void) => Promise<void>) => () => void}
 */
export function keepFresh(signal, refresh) {
  let attempt, pauseTimer, stopWatchdog, updatedMs;

  const expectUpdate = () => {
    stopWatchdog?.();
    stopWatchdog = watchdog((reason) => showState(reason ? "Stale" : "Loading", reason, updatedMs));
  };
  const markFresh = () => {
    updatedMs = memberTimeMs();
    showState("Live");
    rememberMembers();
    expectUpdate();
  };
  const run = async () => {
    attempt?.abort();
    clearTimeout(pauseTimer);
    if (signal.aborted) return;
    const own = (attempt = new AbortController());
    const startMs = performance.now();
    try {
      await refresh({ signal: own.signal, isBackground: true }, markFresh);
      if (!own.signal.aborted) markFresh();
    } catch (error) {
      if (own.signal.aborted) return;
      // The error stays on the page until a refresh succeeds.
      stopWatchdog();
      showState("Stale", describeError(error), updatedMs, error.needsLogin);
      if (error.needsLogin) suggestLogin({ hasData: updatedMs !== undefined });
    }
    if (own.signal.aborted) return;
    // Stops the remaining requests of a refresh that failed.
    own.abort();
    pauseTimer = setTimeout(run, Math.min(PAUSE_MS_MAX, PAUSE_MS_MIN + 4 * (performance.now() - startMs)));
  };

  signal.addEventListener("abort", () => {
    attempt?.abort();
    clearTimeout(pauseTimer);
    stopWatchdog();
  });
  const onCondition = () => {
    // A view that needs no quorum becomes fresh again with its next refresh.
    if (currentCondition()) showState(updatedMs ? "Stale" : "Loading", undefined, updatedMs);
    run();
  };
  conditionEvents.addEventListener("change", onCondition, { signal });
  session.addEventListener("login", run, { signal });
  showState("Loading");
  expectUpdate();
  // Deferred, so that the caller can finish setting up the view.
  pauseTimer = setTimeout(run);
  return run;
}

/**
 * Once an update is overdue, calls `report` on every tick, with a reason unless responses keep arriving. Returns a
 * function that stops it.
 * @type {(report: (reason?: string) => void) => () => void}
 */
function watchdog(report) {
  let seen = { ...traffic };
  let [ticks, ticksWithoutResponse, ticksWithoutProbe] = [0, 0, 0];
  const timer = setInterval(() => {
    ticksWithoutResponse = traffic.chunks === seen.chunks ? ticksWithoutResponse + 1 : 0;
    ticksWithoutProbe = traffic.probes === seen.probes ? ticksWithoutProbe + 1 : 0;
    seen = { ...traffic };
    const patience = STALE_AFTER_TICKS + slowestResponseSeconds();
    if (++ticks < patience) return;
    const member = `The member at ${location.host}`;
    const silence = patience - PROBE_LEAD_TICKS;
    if (ticksWithoutResponse < patience) report();
    else if (ticksWithoutProbe >= silence) report(`${member} has not responded for at least ${silence} s.`);
    else report(`${member} is up, but a request is taking long. The cluster may be overloaded or lack a quorum.`);
  }, TICK_MS);
  return () => clearInterval(timer);
}

/** @type {(state: "Loading" | "Live" | "Stale", reason?: string, updatedMs?: number, needsLogin?: boolean) => void} */
function showState(state, reason, updatedMs, needsLogin) {
  const condition = currentCondition();
  const isStale = state === "Stale";
  document.body.dataset.state = state.toLowerCase();
  document.body.classList.toggle("has-condition", condition !== undefined);
  patch(document.querySelector("#state"), condition?.name ?? (isStale && !updatedMs ? "No data" : state));
  patch(
    document.querySelector("#banner"),
    (isStale || condition) &&
      element(
        "p",
        {},
        isStale && element("strong", {}, updatedMs ? "This page is out of date. " : "This page cannot be loaded. "),
        [condition?.text, (needsLogin || !condition) && reason].map((text) => text && `${text} `),
        isStale && updatedMs && `Last update: ${formatTime(updatedMs)}. `,
        (condition ? condition.isOfMember : !needsLogin) && otherConsoles(),
        isStale && (needsLogin ? button("Log in", promptLogin) : "Retrying…"),
      ),
  );
}
