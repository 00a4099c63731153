// The Leases page: all leases with their TTLs and keys. `#leases/ID` shows one lease with all of its keys.

import { fromBase64 } from "../lib/bytes.js";
import { formatCount, formatDuration, formatId, parseLeaseId, plural } from "../lib/format.js";
import { keyLink, leaseLink } from "../lib/paths.js";
import { call, Code, write } from "../lib/rpc.js";
import { readScope } from "../lib/scope.js";
import { keySample, restoreHint } from "../keys/sample.js";
import { formDialog, toast } from "../ui/dialog.js";
import {
  button,
  element,
  errorNotice,
  field,
  guarded,
  keyText,
  notice,
  numberCell,
  patch,
  replace,
  table,
} from "../ui/dom.js";
import { keepFresh } from "../ui/live.js";
import { movedNotices } from "../ui/moved.js";
import { Pager } from "../ui/pager.js";

/** @typedef {import("../lib/format.js").Int64} Int64 */
/** @typedef {import("../lib/rpc.js").CallOptions} CallOptions */

/**
 * @typedef {object} Lease
 * @property {Int64} id
 * @property {number} remainingSeconds
 * @property {number} grantedSeconds
 * @property {import("../lib/bytes.js").Bytes[]} keys Sorted.
 */

const SERVICE = "etcdserverpb.Lease";
/** Each lease on the page costs one request per refresh. */
const LEASES_PER_PAGE = 20;
const KEYS_PER_PAGE = 100;

/** @type {import("../main.js").View} */
export function leasesView(root, signal) {
  const [errors, body] = [element("div"), element("div", { class: "stack" })];
  let [path, pager] = ["", undefined];
  const revoke = (id) =>
    button(
      "Revoke",
      guarded(errors, () => revokeLease(id).then(refreshNow)),
      { class: "danger" },
    );
  root.append(
    element(
      "div",
      { class: "stack" },
      element(
        "div",
        { class: "page-head" },
        element("h1", {}, "Leases"),
        button("Grant lease", grantLease, { class: "primary" }),
      ),
      errors,
      body,
    ),
  );

  const refreshNow = keepFresh(signal, async (options) => {
    let id;
    try {
      id = path === "" ? undefined : parseLeaseId(path);
    } catch (error) {
      patch(body, errorNotice(error));
      return;
    }
    const { moves } = await readScope(options);
    try {
      const omissions = movedNotices("Not in this cluster: the leases of the keys", moves);
      if (id) {
        const lease = await readLease(id, options);
        patch(body, leaseView(id, lease, pager, revoke), !lease && omissions);
      } else {
        patch(body, omissions, await leaseList(pager, revoke, options));
      }
    } catch (error) {
      if (error.code !== Code.PERMISSION_DENIED) throw error;
      const needed = id
        ? "Viewing a lease requires read permission on all of its keys."
        : "Listing leases requires read permission on all leased keys. Open a lease from one of its keys instead.";
      patch(body, notice("warn", needed));
    }
  });
  return (wanted) => {
    path = wanted;
    pager = new Pager(path === "" ? LEASES_PER_PAGE : KEYS_PER_PAGE, refreshNow);
    replace(errors);
    replace(body);
    refreshNow();
  };
}

/**
 * Returns undefined if the lease has expired or was revoked.
 * @type {(id: Int64, options?: CallOptions) => Promise<Lease | undefined>}
 */
async function readLease(id, options) {
  const {
    TTL = "0",
    grantedTTL = "0",
    keys = [],
  } = await call(`${SERVICE}/LeaseTimeToLive`, { ID: id, keys: true }, options);
  if (Number(TTL) < 0) return undefined;
  return { id, remainingSeconds: Number(TTL), grantedSeconds: Number(grantedTTL), keys: keys.map(fromBase64).sort() };
}

/** @type {(pager: Pager, revoke: (id: Int64) => HTMLElement, options: CallOptions) => Promise<HTMLElement>} */
async function leaseList(pager, revoke, options) {
  // A member lists the leases that it has seen, so make it catch up first.
  await call("etcdserverpb.Cluster/MemberList", { linearizable: true }, options);
  const { leases: all = [] } = await call(`${SERVICE}/LeaseLeases`, {}, options);
  const found = await Promise.all(pager.slice(all).map(({ ID }) => readLease(ID, options)));
  const leases = found.filter(Boolean);
  // A lease can expire or move after it was listed.
  const count = all.length - (found.length - leases.length);
  const durationCell = (label, seconds) =>
    element("td", { class: "number", "data-label": label }, formatDuration(seconds));
  if (count === 0) return element("p", { class: "card empty" }, "The cluster has no leases.");
  return element(
    "section",
    { class: "card flush records" },
    element("h2", {}, plural(count, "lease")),
    table(
      "Leases",
      ["ID", "Keys", ">Remaining", ">Granted TTL", ">Actions"],
      leases.map(({ id, keys, ...lease }) =>
        element(
          "tr",
          { "data-id": id },
          element("td", {}, element("a", { href: leaseLink(id), class: "key" }, formatId(id))),
          element(
            "td",
            { class: "wrap" },
            keys.length > 0
              ? element("a", { href: keyLink(keys[0]) }, keyText(keys[0]))
              : element("span", { class: "muted" }, "None"),
            keys.length > 1 && element("span", { class: "muted" }, ` and ${formatCount(keys.length - 1)} more`),
          ),
          durationCell("Remaining", lease.remainingSeconds),
          durationCell("Granted TTL", lease.grantedSeconds),
          numberCell(revoke(id)),
        ),
      ),
    ),
    pager.buttons("leases"),
  );
}

/** @type {(id: Int64, lease: Lease | undefined, pager: Pager, revoke: (id: Int64) => HTMLElement) => HTMLElement} */
function leaseView(id, lease, pager, revoke) {
  const fact = (name, value) => element("div", {}, element("dt", {}, name), element("dd", {}, value));
  return element(
    "section",
    { class: "card stack" },
    element(
      "div",
      { class: "toolbar" },
      element("h2", {}, "Lease ", element("span", { class: "key" }, formatId(id))),
      lease && revoke(id),
    ),
    lease
      ? [
          element(
            "dl",
            { class: "facts" },
            fact("Remaining", formatDuration(lease.remainingSeconds)),
            fact("Granted TTL", formatDuration(lease.grantedSeconds)),
            fact("Keys", formatCount(lease.keys.length)),
          ),
          lease.keys.length > 0 &&
            element(
              "ul",
              { class: "sample" },
              pager
                .slice(lease.keys)
                .map((key) =>
                  element("li", { "data-id": keyLink(key) }, element("a", { href: keyLink(key) }, keyText(key))),
                ),
            ),
          lease.keys.length > 0 && pager.buttons("keys"),
        ]
      : element("p", {}, "This lease does not exist in this cluster. It may have expired or been revoked."),
  );
}

function grantLease() {
  const ttl = element("input", { required: true, inputmode: "numeric", pattern: "[1-9][0-9]{0,9}", value: "60" });
  // The page chooses the ID, so that a request that is sent again cannot grant a second lease.
  const id = String(crypto.getRandomValues(new BigUint64Array(1))[0] >> 1n);
  formDialog({
    title: "Grant lease",
    content: field(
      "TTL in seconds",
      ttl,
      "The console does not renew the lease. When it expires, its keys are deleted.",
    ),
    action: "Grant",
    async submit() {
      try {
        await write(`${SERVICE}/LeaseGrant`, { ID: id, TTL: ttl.value });
      } catch (error) {
        if (!/lease already exists/.test(error.message)) throw error;
      }
      location.hash = leaseLink(id);
    },
  });
}

/**
 * A revocation cannot compare anything, so the lease is read again just before it. A key that a client attaches between
 * those two requests is still deleted.
 * @type {(id: Int64) => Promise<void>}
 */
async function revokeLease(id) {
  const readKeys = async () => {
    const lease = await readLease(id);
    if (!lease) throw new Error("This lease has already expired or been revoked.");
    return lease.keys;
  };
  const content = element("div", { class: "stack" });
  let shown;
  const show = (keys) => {
    shown = new Set(keys);
    replace(
      content,
      element("p", {}, `Revoking lease ${formatId(id)} deletes ${plural(keys.length, "key")}.`),
      keySample(keys, keys.length),
      element("p", {}, "A client that renews this lease loses it, with any lock or leadership that it holds."),
      keys.length > 0 && restoreHint("them", " They do not get this lease back."),
    );
  };
  const refuseNewKeys = async () => {
    const keys = await readKeys();
    const added = keys.filter((key) => !shown.has(key));
    if (added.length === 0) return;
    // The new keys come first, so that the sample has them.
    show([...added, ...keys.filter((key) => shown.has(key))]);
    const gained = plural(added.length, "key");
    throw new Error(`The lease was not revoked, because it has gained ${gained}. Check the list, and confirm again.`);
  };
  show(await readKeys());
  await formDialog({
    title: "Revoke lease?",
    content,
    action: "Revoke",
    isDangerous: true,
    async submit() {
      await write(`${SERVICE}/LeaseRevoke`, { ID: id }, refuseNewKeys);
      toast(`Revoked lease ${formatId(id)}.`);
    },
  });
}
