// RPCs to the member that serves the page, in the JSON gateway's format.

import { toBase64 } from "./bytes.js";
import { readLabel } from "./cluster.js";
import { currentCondition, setCondition } from "./condition.js";
import { explainError } from "./errors.js";
import { encodeTxn } from "./txn-encoding.js";

/**
 * @typedef {object} CallOptions
 * @property {AbortSignal} [signal] Cancels the call.
 * @property {boolean} [isBackground] If a login is required, fail instead of prompting and retrying.
 * @property {boolean} [isForStatus] For a login: without a quorum, accept a token that only shows the Overview.
 * @property {number} [timeoutMs] Maximum time without any bytes from the member.
 * @property {number} [bytesMax] Size of the response beyond which the call fails with RESOURCE_EXHAUSTED.
 */

/** @typedef {{response?: any, error?: RpcError}} TxnResult */

/** gRPC status codes. */
export const Code = {
  CANCELLED: 1,
  UNKNOWN: 2,
  DEADLINE_EXCEEDED: 4,
  PERMISSION_DENIED: 7,
  RESOURCE_EXHAUSTED: 8,
  INTERNAL: 13,
  UNAVAILABLE: 14,
  UNAUTHENTICATED: 16,
};

const READ_TIMEOUT_MS = 15_000;
/** Longer than for reads, because it includes the upload of a large value. */
const WRITE_TIMEOUT_MS = 60_000;
/** A member that has sent anything within this time is not called unreachable. */
const ALIVE_FOR_MS = 6000;
/** A write that fails with one of these codes may have been applied. */
const AMBIGUOUS = new Set([Code.CANCELLED, Code.UNKNOWN, Code.DEADLINE_EXCEEDED, Code.INTERNAL, Code.UNAVAILABLE]);
const AUTH_STATUS = "etcdserverpb.Auth/AuthStatus";
const OPERATIONS = "dipper.operations.Operations/Stream";
/** The revision in a response to one of these methods never decreases within a cluster. */
const LINEARIZABLE = new Set([AUTH_STATUS, "etcdserverpb.KV/Range", "etcdserverpb.KV/Txn"]);
/** The header with a mark of the history that the page has seen. A member that lacks the mark responds with "other". */
const HISTORY = "dipper-history";
/** The header of a rejection whose token predates its user's password. */
const PASSWORD_CHANGED = "x-dipper-password-changed";
/** Time for which a slow response is remembered. */
const SLOW_FOR_MS = 30_000;
const ANONYMOUS = { user: "", token: "", isForStatus: false };

/** The token is kept only here, never in storage or a cookie, so closing or reloading the page logs out. */
let credentials = ANONYMOUS;
/** Increases when a user logs out or is replaced by another. */
let sessionNumber = 0;
/** The latest token that was rejected because its user has a new password. */
let outdatedToken;
let promptLogin = async () => false;
let clockOffsetMs = 0;
/** The ID of the cluster that the page shows, once it is known. */
let clusterId = "";
let newestRevision = 0n;
let historyMark = "";
/** Describes the cluster that has replaced the page's. Once this is set, the page sends no more RPCs. */
let switchedTo = "";
/** The successful responses that took at least 1 s. @type {{seconds: number, atMs: number}[]} */
let slowResponses = [];
let lastHeardMs = -Infinity;

/** Counts the received parts of responses, and the successful probes. */
export const traffic = { chunks: 0, probes: 0 };

/** An error from the member, or a failure to reach it. */
export class RpcError extends Error {
  /** Whether the request was a write that may have been applied. */
  isOutcomeUnknown = false;

  /** @param {number} code @param {string} message */
  constructor(code, message) {
    super(message);
    this.code = code;
  }

  get needsLogin() {
    return this.code === Code.UNAUTHENTICATED || /user name is empty|revision of auth store is old/.test(this.message);
  }

  /** Whether the member rejected the request for its size, without executing it. */
  get isTooLarge() {
    return /too many operations in txn|request is too large|message larger than max/.test(this.message);
  }
}

/**
 * Sends a read and returns its response.
 * @type {(method: string, request?: object, options?: CallOptions) => Promise<any>}
 */
export const call = (method, request = {}, options = {}) =>
  withLogin(() => callOnce(method, request, options), options.isBackground);

/**
 * Checks the cluster and sends a write. It cannot be cancelled, and is never retried if it may have been applied.
 * `check` runs just before each attempt, so also after a login, and throws to prevent the write.
 * @type {(method: string, request: object, check?: () => Promise<void>) => Promise<any>}
 */
export const write = (method, request, check) =>
  withLogin(async () => {
    await callOnce(AUTH_STATUS, {}, {});
    await check?.();
    return writeOnce(method, request);
  });

/**
 * Sends a write like `write`, for a caller that has just checked the cluster with a linearizable request.
 * @type {(method: string, request: object) => Promise<any>}
 */
export const writeChecked = (method, request) => withLogin(() => writeOnce(method, request));

/**
 * Sends independent transactions in one request, like `writeChecked`. The member runs them concurrently, each in a
 * revision of its own. Returns the result of each, or throws if the member has rejected the whole request.
 * @type {(txns: object[]) => Promise<TxnResult[]>}
 */
export const writeEachChecked = (txns) =>
  withLogin(async () => {
    throwIfSwitched();
    const operations = txns.map((txn, id) => ({ id, txn: toBase64(encodeTxn(txn)) }));
    const results = new Map();
    let interruption;
    try {
      for await (const { outcomes = [] } of stream(OPERATIONS, { operations }, { timeoutMs: WRITE_TIMEOUT_MS })) {
        for (const { id = 0, txn, failure } of outcomes) {
          const error = failure && asWriteError(new RpcError(failure.code, failure.message));
          results.set(Number(id), { response: txn, error });
        }
        if (results.size === txns.length) break;
      }
    } catch (error) {
      if (!asWriteError(error).isOutcomeUnknown && results.size === 0) throw error;
      error.isOutcomeUnknown = true;
      interruption = error;
    }
    return txns.map((_, id) => results.get(id) ?? { error: interruption });
  });

/** @type {(method: string, request: object) => Promise<any>} */
async function writeOnce(method, request) {
  throwIfSwitched();
  try {
    return await callOnce(method, request, { timeoutMs: WRITE_TIMEOUT_MS });
  } catch (error) {
    throw asWriteError(error);
  }
}

/** @type {(error: Error) => Error & {isOutcomeUnknown: boolean}} */
const asWriteError = (error) =>
  Object.assign(error, { isOutcomeUnknown: !(error instanceof RpcError) || AMBIGUOUS.has(error.code) });

/** @type {(send: () => Promise<any>, isBackground?: boolean) => Promise<any>} */
async function withLogin(send, isBackground) {
  // One user's request is not sent in the name of the next, who does not see its response either.
  const ownNumber = sessionNumber;
  const throwIfReplaced = () => {
    if (sessionNumber !== ownNumber) throw new DOMException("The user has changed.", "AbortError");
  };
  for (;;) {
    try {
      return await send().finally(throwIfReplaced);
    } catch (error) {
      // An unauthenticated request was not executed, so retrying is safe.
      if (!error.needsLogin || isBackground || !(await promptLogin())) throw error;
      throwIfReplaced();
    }
  }
}

/**
 * Sends a request, and checks that the response comes from the page's cluster.
 * @type {(method: string, request: object, options: CallOptions) => Promise<any>}
 */
async function callOnce(method, request, options) {
  // Responses can overtake each other, so only a revision seen before the request is a lower bound.
  const revisionMin = newestRevision;
  let body = "";
  for await (const chunk of post(method, request, options)) body += chunk;
  const response = JSON.parse(body);
  const { cluster_id, revision } = response.header ?? {};
  if (cluster_id && !expectCluster(cluster_id)) {
    // The member cannot check the expected cluster if a proxy drops the header, or the page was not bound yet.
    switchedTo ||= "another cluster";
  } else if (revision && LINEARIZABLE.has(method)) {
    // A cluster that is founded again with the same flags has the same ID.
    if (BigInt(revision) < revisionMin) switchedTo ||= "another cluster, or a restored one: its revision went back";
    if (BigInt(revision) > newestRevision) newestRevision = BigInt(revision);
  }
  throwIfSwitched();
  return response;
}

/**
 * Throws, and makes every later RPC fail too, because the page's address now leads to `other`.
 * @type {(other: string) => never}
 */
export function abandonCluster(other) {
  switchedTo ||= other;
  throwIfSwitched();
}

function throwIfSwitched() {
  if (!switchedTo) return;
  throw new RpcError(Code.UNKNOWN, `This address now leads to ${switchedTo}. Reload the page to use it.`);
}

/**
 * Yields the responses of a server stream.
 * @type {(method: string, request: object, options: CallOptions) => AsyncGenerator<any>}
 */
export async function* stream(method, request, options) {
  let partial = "";
  for await (const chunk of post(method, request, options)) {
    const lines = chunk.split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop();
    for (const line of lines.filter(Boolean)) {
      const { result, error } = JSON.parse(line);
      if (error) throw new RpcError(error.code, error.message);
      yield result;
    }
  }
  throw new RpcError(Code.UNAVAILABLE, "The member closed the connection.");
}

/**
 * Yields the body of a successful response as it arrives.
 * @type {(method: string, request: object, options: CallOptions) => AsyncGenerator<string>}
 */
async function* post(method, request, { signal, isForStatus, timeoutMs = READ_TIMEOUT_MS, bytesMax = Infinity }) {
  signal?.throwIfAborted();
  throwIfSwitched();
  const headers = { "content-type": "application/json", "x-dipper-console": "1" };
  if (credentials.token) headers.authorization = credentials.token;
  if (isForStatus) headers["grpc-metadata-dipper-status-login"] = "true";
  if (clusterId) headers["x-dipper-cluster"] = clusterId;
  // In response to other methods, a member may lack the mark because it lags.
  if (LINEARIZABLE.has(method)) headers[HISTORY] = historyMark || "none";
  const connection = new AbortController();
  const abort = () => connection.abort();
  signal?.addEventListener("abort", abort);
  let timer = setTimeout(abort, timeoutMs);
  try {
    const body = JSON.stringify(request);
    const startMs = performance.now();
    const response = await fetch(`rpc/${method}`, { method: "POST", headers, body, signal: connection.signal });
    clockOffsetMs = Date.parse(response.headers.get("date")) - Date.now() || 0;
    if (response.headers.has(PASSWORD_CHANGED)) outdatedToken = headers.authorization;
    if (!response.ok) throw parseError(response.status, await response.text());
    const mark = response.headers.get(HISTORY);
    if (mark !== "other") historyMark = mark ?? historyMark;
    else if (historyMark) switchedTo ||= "another cluster, or a restored one: its history differs";
    const seconds = Math.floor((performance.now() - startMs) / 1000);
    if (seconds > 0) slowResponses.push({ seconds, atMs: performance.now() });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let bytes = 0; ;) {
      const { value, done } = await reader.read();
      signal?.throwIfAborted();
      if (done) return;
      bytes += value.length;
      if (bytes > bytesMax) throw new RpcError(Code.RESOURCE_EXHAUSTED, "The response is too large.");
      traffic.chunks++;
      lastHeardMs = performance.now();
      clearTimeout(timer);
      timer = setTimeout(abort, timeoutMs);
      yield value;
    }
  } catch (error) {
    signal?.throwIfAborted();
    if (error instanceof RpcError) throw error;
    if (connection.signal.aborted && performance.now() - lastHeardMs < ALIVE_FOR_MS) {
      const text = `The member at ${location.host} is up, but the request timed out after ${timeoutMs / 1000} s.`;
      throw new RpcError(Code.UNAVAILABLE, text);
    }
    const cause = connection.signal.aborted ? "timed out" : "connection failed";
    throw new RpcError(Code.UNAVAILABLE, `The member at ${location.host} is unreachable (${cause}).`);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
    abort();
  }
}

/** Returns the whole seconds that the slowest recent successful response took. */
export function slowestResponseSeconds() {
  slowResponses = slowResponses.filter(({ atMs }) => performance.now() - atMs < SLOW_FOR_MS);
  return Math.max(0, ...slowResponses.map(({ seconds }) => seconds));
}

/**
 * Checks whether the member responds at all, counts a success in `traffic`, and updates the member's condition.
 * Returns the label if it is that of the page's cluster.
 * @type {() => Promise<import("./cluster.js").ClusterLabel | undefined>}
 */
export async function probe() {
  let label;
  try {
    const found = await readLabel(AbortSignal.timeout(READ_TIMEOUT_MS));
    traffic.probes++;
    lastHeardMs = performance.now();
    if (found && expectCluster(found.id)) label = found;
  } catch {
    // The missing success is the result.
  }
  setCondition(label?.condition);
  return label;
}

/**
 * Binds the page to the first cluster that responds, and returns whether `id` is that cluster.
 * @type {(id: import("./format.js").Int64) => boolean}
 */
const expectCluster = (id) => (clusterId ||= id) === id;

/** @type {(status: number, body: string) => RpcError} */
function parseError(status, body) {
  try {
    const parsed = JSON.parse(body);
    const { code, message } = parsed.error ?? parsed;
    if (Number.isInteger(code) && message) return new RpcError(code, message);
  } catch {
    // Not the gateway's format, so the response probably comes from a proxy.
  }
  if (status === 413) return new RpcError(Code.RESOURCE_EXHAUSTED, "HTTP 413 from a proxy: request is too large");
  return new RpcError(Code.UNAVAILABLE, `Unexpected HTTP ${status} response from ${location.host}.`);
}

/** @type {(user: string, password: string) => Promise<void>} */
export async function logIn(user, password) {
  const request = { name: user, password };
  const attempt = async (isForStatus) => {
    const { token } = await call("etcdserverpb.Auth/Authenticate", request, { isBackground: true, isForStatus });
    if (credentials.user && credentials.user !== user) sessionNumber++;
    credentials = { user, token, isForStatus };
  };
  try {
    await attempt(false).catch((error) => {
      if (!/lack a quorum/.test(error.message)) throw error;
      return attempt(true);
    });
  } catch (error) {
    if (!/authentication is not enabled/.test(error.message)) throw error;
    credentials = ANONYMOUS;
  }
}

export function logOut() {
  sessionNumber++;
  credentials = ANONYMOUS;
}

/** Explains why the member has rejected the logged-in user's token. */
export function whyRejected() {
  if (credentials.isForStatus) return "A login without a quorum is valid only for the Overview.";
  if (credentials.token === outdatedToken) return "Your password has been changed.";
  return "Your session has expired, or your user was deleted.";
}

/** Returns the name of the logged-in user, or "". */
export const currentUser = () => credentials.user;

/**
 * Sets the function that asks for a login when a call needs one. It resolves to whether the user logged in.
 * @type {(prompt: () => Promise<boolean>) => void}
 */
export function setLoginPrompt(prompt) {
  promptLogin = prompt;
}

/** Returns the member's Unix time in milliseconds, accurate to about 1 s even if the browser's clock is wrong. */
export const memberTimeMs = () => Date.now() + clockOffsetMs;

/**
 * Returns the text to show for an error, with the next step where one is known.
 * @type {(error: Error & Partial<RpcError>) => string}
 */
export function describeError(error) {
  // etcd's texts do not tell a restore from an election, or a move from corruption.
  const cause = /no leader|corrupt cluster|request timed out$/.test(error.message) && currentCondition()?.text;
  const text = cause || error.message.replace(/^(etcdserver|dipper): /, "").replace(/\.?$/, ".");
  const sentence = text[0].toUpperCase() + text.slice(1);
  if (error.needsLogin) return currentUser() ? whyRejected() : "You are not logged in.";
  if (error.isOutcomeUnknown) return `${sentence} The change may or may not have been applied.`;
  if (error.isTooLarge) return `${sentence} The member's limit is set by --max-request-bytes.`;
  if (/not supported for learner/.test(text)) return "This member is a learner. Open the console of a voting member.";
  return explainError(error.message) ?? sentence;
}
