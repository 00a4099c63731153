"use strict";
// Starts members, and reads and writes their data through the JSON gateway, independently of the console.

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const path = require("node:path");
const { setTimeout: sleep } = require("node:timers/promises");

const TIMEOUT_MS = 30_000;
const TXN_OPS_MAX = 128;
const PASSWORD = "secret";

/** @typedef {string | Buffer} Bytes Strings are encoded as UTF-8. */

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

  /** @param {string} url @param {number} pid */
  constructor(url, pid) {
    this.url = url;
    this.pid = pid;
  }

  /** @param {string} route @param {object} request */
  async call(route, request = {}) {
    const headers = this.token ? { authorization: this.token } : {};
    const response = await fetch(`${this.url}/v3/${route}`, { method: "POST", headers, body: JSON.stringify(request) });
    const body = await response.json();
    assert.ok(response.ok, `${route}: ${JSON.stringify(body)}`);
    return body;
  }

  /** Returns the data of the Overview page. */
  async look() {
    const request = { method: "POST", headers: { "x-dipper-console": "1" }, body: "{}" };
    return (await fetch(`${this.url}/console/rpc/dipper.overview.Overview/Look`, request)).json();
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
 * @type {(flags: string[], defer: (cleanUp: () => unknown) => void) => Promise<Member>}
 */
async function startMember(flags, defer) {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "console-"));
  const [client, peer] = await freeUrls(2);
  const settings = {
    name: "m0",
    "data-dir": path.join(directory, "data"),
    "listen-client-urls": client,
    "advertise-client-urls": client,
    "listen-peer-urls": peer,
    "initial-advertise-peer-urls": peer,
    "initial-cluster": `m0=${peer}`,
    "bcrypt-cost": 4,
  };
  const args = [...Object.entries(settings).map(([name, value]) => `--${name}=${value}`), ...flags];
  const child = spawn(process.env.BINARY, args, { stdio: ["ignore", "ignore", "pipe"] });
  const exited = once(child, "close");
  const kill = () => child.kill("SIGKILL");
  let log = "";
  child.stderr.on("data", (chunk) => (log = (log + chunk).slice(-2000)));
  process.once("exit", kill);
  defer(async () => {
    kill();
    await exited;
    process.off("exit", kill);
    fs.rmSync(directory, { recursive: true });
  });
  await until("the member is healthy", () => {
    assert.equal(child.exitCode, null, `the member exited:\n${log}`);
    return fetch(`${client}/health`).then(
      ({ ok }) => ok,
      () => false,
    );
  });
  return new Member(client, child.pid);
}

/** @type {(count: number) => Promise<string[]>} */
async function freeUrls(count) {
  const servers = Array.from({ length: count }, () => net.createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const urls = servers.map((server) => `http://127.0.0.1:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return urls;
}

module.exports = { base64, freeUrls, PASSWORD, prefixRange, sharedCluster, startMember, TIMEOUT_MS, until };
