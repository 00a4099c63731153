// Keeps the open view up to date, and marks it as stale when that fails.
//
// A request to a frozen member does not fail, so a watchdog checks a refresh that takes long:
//
//   responses keep arriving                 the link or the page is slow: "Loading"
//   none arrives, but a probe succeeds      stale, and the member is up
//   none arrives, and no probe succeeds     stale, and the member has not responded
//
// The watchdog counts its own ticks instead of time, so that a busy or suspended page does not blame the member.

import { formatTime } from "../lib/format.js";
import { describeError, memberTimeMs, probe, slowestResponseSeconds, traffic } from "../lib/rpc.js";
import { button, element, patch } from "./dom.js";
import { promptLogin, session, suggestLogin } from "./session.js";

/** @typedef {import("../lib/rpc.js").CallOptions} CallOptions */

const TICK_MS = 1000;
/** Ticks without a response after which the member is probed, and after which the view is stale on a fast link. */
const PROBE_AFTER_TICKS = 2;
const STALE_AFTER_TICKS = 6;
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
      // The error stays on the page until a refresh succeeds. The watchdog only probes until then.
      stopWatchdog();
      stopWatchdog = watchdog(() => {});
      showState("Stale", describeError(error), updatedMs, error.needsLogin);
      if (error.needsLogin) suggestLogin();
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
    if (ticksWithoutResponse >= PROBE_AFTER_TICKS) probe();
    const patience = STALE_AFTER_TICKS + slowestResponseSeconds();
    if (++ticks < patience) return;
    const member = `The member at ${location.host}`;
    if (ticksWithoutResponse < patience) report();
    else if (ticksWithoutProbe >= patience) report(`${member} has not responded for at least ${patience} s.`);
    else report(`${member} is up, but a request is taking long. The cluster may be overloaded or lack a quorum.`);
  }, TICK_MS);
  return () => clearInterval(timer);
}

/** @type {(state: "Loading" | "Live" | "Stale", reason?: string, updatedMs?: number, needsLogin?: boolean) => void} */
function showState(state, reason, updatedMs, needsLogin) {
  document.body.dataset.state = state.toLowerCase();
  patch(document.querySelector("#state"), state === "Stale" && !updatedMs ? "No data" : state);
  patch(
    document.querySelector("#banner"),
    reason &&
      element(
        "p",
        {},
        element("strong", {}, updatedMs ? "This page is out of date. " : "This page cannot be loaded. "),
        `${reason} `,
        updatedMs && `Last update: ${formatTime(updatedMs)}. `,
        needsLogin ? button("Log in", promptLogin) : "Retrying…",
      ),
  );
}
