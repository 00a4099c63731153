// Shows which cluster this is: in the header, the tab's title, and every dialog. Also links to its other consoles.

import { formatId } from "../lib/format.js";
import { call, probe } from "../lib/rpc.js";
import { element, replace } from "./dom.js";

const PROBE_PAUSE_MS = 1000;
const MEMBER_NAMES_MAX = 3;
const MEMBER_LIST_EVERY_MS = 30_000;

/** @type {import("../lib/cluster.js").ClusterLabel | undefined} */
let label;
let pageTitle = "";
/** The other voters that a browser can reach. @type {{name: string, url: string}[]} */
let otherMembers = [];
let listedMs = -Infinity;

/** Probes the member as long as the page is open. Until it sends a label, the address stands for the cluster. */
export async function followCluster() {
  const loaded = await probe();
  setTimeout(followCluster, PROBE_PAUSE_MS);
  if (label || !loaded) return;
  label = loaded;
  document.documentElement.style.setProperty("--cluster-hue", String(BigInt(label.id) % 360n));
  document.documentElement.classList.add("has-cluster");
  for (const node of document.querySelectorAll(".cluster")) replace(node, describe());
  setPageTitle(pageTitle);
}

/**
 * Lists the members, unless that was done recently, for the time when this one no longer responds. The list needs a
 * login, so call this after a request has succeeded.
 */
export async function rememberMembers() {
  if (performance.now() - listedMs < MEMBER_LIST_EVERY_MS) return;
  listedMs = performance.now();
  try {
    const { header, members } = await call("etcdserverpb.Cluster/MemberList", {}, { isBackground: true });
    otherMembers = members
      .filter(({ ID, isLearner }) => ID !== header.member_id && !isLearner)
      .map(({ name, clientURLs = [] }) => ({ name, url: clientURLs.find((url) => /^https?:\/\//.test(url)) }))
      .filter(({ url }) => url)
      .sort((a, b) => a.name.localeCompare(b.name));
  } catch {
    // The previous list is the best there is, and the view reports the member's trouble.
  }
}

/** @type {() => import("./dom.js").Child} */
export const otherConsoles = () =>
  otherMembers.length > 0 && [
    "Consoles of the other members: ",
    otherMembers.map(({ name, url }, at) => [
      at > 0 && ", ",
      element("a", { href: `${url.replace(/\/$/, "")}/console/`, title: url }, name),
    ]),
    ". ",
  ];

/** @type {() => HTMLElement} */
export const clusterBadge = () => element("p", { class: "cluster" }, describe());

/**
 * Sets the tab's title. The cluster comes first, because a narrow tab shows only the start.
 * @type {(title: string) => void}
 */
export function setPageTitle(title) {
  pageTitle = title;
  // Member names such as m1 are often the same in all clusters.
  const name = label && !label.name ? `${location.host} (${formatId(label.id).slice(0, 6)})` : clusterName();
  document.title = `${name} · ${title} · Dipper`;
}

/** @type {() => string} */
function clusterName() {
  if (label?.name) return label.name;
  if (!label?.members.length) return location.host;
  const more = label.members.length - MEMBER_NAMES_MAX;
  return label.members.slice(0, MEMBER_NAMES_MAX).join(", ") + (more > 0 ? ` and ${more} more` : "");
}

/** @type {() => import("./dom.js").Child} */
const describe = () => [
  element("b", { title: clusterName() }, element("bdi", {}, clusterName())),
  " ",
  element("small", {}, label ? `Cluster ${formatId(label.id)} at ${location.host}` : "Cluster not identified yet"),
];
