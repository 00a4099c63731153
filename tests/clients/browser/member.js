"use strict";
// Starts members, and reads and writes their data through the JSON gateway, independently of the console.

const assert = require("node:assert/strict");
const { execFile, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");

const TIMEOUT_MS = 30_000;
const TXN_OPS_MAX = 128;
const PASSWORD = "secret";
/** The URL to which Import and Recently deleted send their writes. */
const BATCH_WRITES = "**/rpc/dipper.operations.Operations/Stream";

/** @typedef {string | Buffer} Bytes Strings are encoded as UTF-8. */
/** @typedef {(cleanUp: () => unknown) => void} Defer */

/** @type {(bytes: Bytes) => string} */
const base64 = (bytes) => Buffer.from(bytes).toString("base64");

/** @type {(prefix: string) => {key: string, range_end: string}} */
function prefixRange(prefix) {
  const end = Buffer.from(prefix);
  end[end.length - 1]++;
  return { key: base64(prefix), range_end: base64(end) };
}

/**
 * Waits until `condition` returns a truthy value.
 * @type {(description: string, condition: () => unknown) => Promise<void>}
 */
async function until(description, condition) {
  const deadline = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `timed out waiting until ${description}`);
    await sleep(50);
  }
}

/** A running member. */
class Member {
  /** The root user's token, once authentication is enabled. */
  token = "";

  /** @param {string} url @param {number} pid @param {string} [directory] A directory on the member's disk. */
  constructor(url, pid, directory) {
    this.url = url;
    this.pid = pid;
    this.directory = directory;
  }

  /** @param {string} route @param {object} request */
  async call(route, request = {}) {
    const headers = this.token ? { authorization: this.token } : {};
    const response = await fetch(`${this.url}/v3/${route}`, { method: "POST", headers, body: JSON.stringify(request) });
    const body = await response.json();
    assert.ok(response.ok, `${route}: ${JSON.stringify(body)}`);
    return body;
  }

  /** Sends an RPC that only the console's endpoint offers as JSON. @param {string} method @param {object} request */
  async rpc(method, request = {}) {
    const options = { method: "POST", headers: { "x-dipper-console": "1" }, body: JSON.stringify(request) };
    const response = await fetch(`${this.url}/console/rpc/${method}`, options);
    const body = await response.json();
    assert.ok(response.ok, `${method}: ${JSON.stringify(body)}`);
    return body;
  }

  /** Returns the data of the Overview page. */
  look() {
    return this.rpc("dipper.overview.Overview/Look");
  }

  /** Runs the dipperctl that is beside the member's binary. @param {string[]} args */
  ctl(...args) {
    const program = path.join(path.dirname(process.env.BINARY), "dipperctl");
    return promisify(execFile)(program, [`--endpoints=${this.url}`, ...args], { timeout: TIMEOUT_MS });
  }

  /** Saves a snapshot, and returns a function that restores it into a running cluster, by default this one. */
  async backUp() {
    const snapshot = path.join(this.directory, "backup.db");
    await this.ctl("snapshot", "save", snapshot);
    return (target = this) => target.ctl("restore", "--yes", `--undo-dir=${target.directory}`, snapshot);
  }

  /** Moves a prefix to another cluster. @param {string} prefix @param {Member} destination @param {string[]} flags */
  move(prefix, destination, ...flags) {
    return this.ctl("move", "--yes", `--prefix=${prefix}`, ...flags, destination.url);
  }

  /** Returns the new revision. @param {Bytes} key @param {Bytes} value @param {string} [lease] */
  async put(key, value, lease) {
    return (await this.call("kv/put", { key: base64(key), value: base64(value), lease })).header.revision;
  }

  /** @param {[Bytes, Bytes][]} pairs */
  async putAll(pairs) {
    for (let at = 0; at < pairs.length; at += TXN_OPS_MAX) {
      const puts = pairs
        .slice(at, at + TXN_OPS_MAX)
        .map(([key, value]) => ({ key: base64(key), value: base64(value) }));
      await this.call("kv/txn", { success: puts.map((put) => ({ request_put: put })) });
    }
  }

  /** @param {Bytes} key */
  delete(key) {
    return this.call("kv/deleterange", { key: base64(key) });
  }

  /** Returns the key-value message, if the key exists. @param {Bytes} key */
  async entry(key) {
    return (await this.call("kv/range", { key: base64(key) })).kvs?.[0];
  }

  /**
   * Asserts the exact bytes of a value, or with undefined that the key is missing.
   * @param {Bytes} key @param {Bytes} [value]
   */
  async expect(key, value) {
    const entry = await this.entry(key);
    const latin1 = (buffer) => buffer.toString("latin1");
    assert.equal(
      entry && latin1(Buffer.from(entry.value ?? "", "base64")),
      value === undefined ? value : latin1(Buffer.from(value)),
    );
  }

  /** Returns the keys and values with a prefix, in base64. @param {string} prefix */
  async dump(prefix) {
    const { kvs = [] } = await this.call("kv/range", prefixRange(prefix));
    return kvs.map(({ key, value = "" }) => ({ key, value }));
  }

  /** Asserts that no two keys with a prefix were written in the same revision. @param {string} prefix */
  async expectOwnRevisions(prefix) {
    const { kvs } = await this.call("kv/range", { ...prefixRange(prefix), keys_only: true });
    assert.equal(new Set(kvs.map((kv) => kv.mod_revision)).size, kvs.length);
  }

  /** Adds a user with a role of the same name. @param {string} name @param {object[]} permissions */
  async addUser(name, permissions = []) {
    await this.call("auth/user/add", { name, password: PASSWORD });
    await this.call("auth/role/add", { name });
    await this.call("auth/user/grant", { user: name, role: name });
    for (const perm of permissions) await this.call("auth/role/grant", { name, perm });
  }

  async enableAuth() {
    await this.addUser("root");
    await this.call("auth/enable");
    await this.logIn();
  }

  async logIn() {
    this.token = "";
    this.token = (await this.call("auth/authenticate", { name: "root", password: PASSWORD })).token;
  }

  /** Runs `action` while the process is stopped. @param {() => Promise<unknown>} action */
  async whileFrozen(action) {
    process.kill(this.pid, "SIGSTOP");
    try {
      await action();
    } finally {
      process.kill(this.pid, "SIGCONT");
    }
  }
}

/** Returns the three members that `tests/clients/run` started. */
function sharedCluster() {
  const pids = process.env.PROCESSES.split(",");
  return process.env.ENDPOINTS.split(",").map((url, at) => new Member(url, Number(pids[at])));
}

/**
 * Starts a one-member cluster. `defer` receives the function that stops it.
 * @type {(flags: string[], defer: Defer) => Promise<Member>}
 */
const startMember = async (flags, defer) => (await startCluster([{ flags }], defer))[0];

/**
 * Starts a cluster. A member with `diskMebibytes` gets a tmpfs of that size in its own mount namespace, which needs root.
 * @type {(members: {flags?: string[], diskMebibytes?: number, otherClientUrl?: string}[], defer: Defer)
 *   => Promise<Member[]>}
 */
async function startCluster(members, defer) {
  const urls = await freeUrls(2 * members.length);
  const peers = members.map((_, at) => `m${at}=${urls[2 * at + 1]}`).join(",");
  const startOne = async ({ flags = [], diskMebibytes, otherClientUrl }, at) => {
    const directory = fs.mkdtempSync(path.join(os.tmpdir(), "console-"));
    defer(() => fs.rmSync(directory, { recursive: true }));
    const [client, peer] = urls.slice(2 * at);
    const settings = {
      name: `m${at}`,
      "data-dir": path.join(directory, "data"),
      "listen-client-urls": otherClientUrl ? `${client},${otherClientUrl}` : client,
      "advertise-client-urls": client,
      "listen-peer-urls": peer,
      "initial-advertise-peer-urls": peer,
      "initial-cluster": peers,
      "bcrypt-cost": 4,
    };
    const command = [process.env.BINARY, ...Object.entries(settings).map(([name, value]) => `--${name}=${value}`)];
    const mount = `mount -t tmpfs -o size=${diskMebibytes}m,mode=700 small-disk "$0" && exec "$@"`;
    if (diskMebibytes) command.unshift("unshare", "--mount", "sh", "-c", mount, directory);
    const pid = await runUntilHealthy([...command, ...flags], client, defer);
    return new Member(client, pid, `/proc/${pid}/root${directory}`);
  };
  return Promise.all(members.map(startOne));
}

/**
 * Returns the process ID.
 * @type {(command: string[], url: string, defer: Defer) => Promise<number>}
 */
async function runUntilHealthy([program, ...args], url, defer) {
  const child = spawn(program, args, { stdio: ["ignore", "ignore", "pipe"] });
  const exited = once(child, "close");
  const kill = () => child.kill("SIGKILL");
  let log = "";
  child.stderr.on("data", (chunk) => (log = (log + chunk).slice(-2000)));
  process.once("exit", kill);
  defer(async () => {
    kill();
    await exited;
    process.off("exit", kill);
  });
  await until("the member is healthy", () => {
    assert.equal(child.exitCode, null, `the member exited:\n${log}`);
    return fetch(`${url}/health`).then(
      ({ ok }) => ok,
      () => false,
    );
  });
  return child.pid;
}

/** @type {(count: number) => Promise<string[]>} */
async function freeUrls(count) {
  const servers = Array.from({ length: count }, () => net.createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const urls = servers.map((server) => `http://127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return urls;
}

module.exports = {
  base64,
  BATCH_WRITES,
  freeUrls,
  PASSWORD,
  prefixRange,
  sharedCluster,
  startCluster,
  startMember,
  TIMEOUT_MS,
  until,
};
