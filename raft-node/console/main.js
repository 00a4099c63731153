// Opens the view that the URL fragment names.
//
// A page cannot remove entries from the browser's history, and a fragment can name a key. Each entry therefore records
// its user, and loses all but the name of its view when another user returns to it.

import { currentUser } from "./lib/rpc.js";
import { clusterBadge, followCluster, setPageTitle } from "./ui/cluster.js";
import { replace } from "./ui/dom.js";
import { session } from "./ui/session.js";
import { confirmDiscard, hasUnsavedWork } from "./ui/unsaved.js";
import { accessView } from "./views/access.js";
import { keysView } from "./views/keys.js";
import { leasesView } from "./views/leases.js";
import { overviewView } from "./views/overview.js";
import { requestsView } from "./views/requests.js";

/**
 * Renders into `root` until `signal` aborts. May return a function that receives the rest of the fragment, at first and
 * whenever it changes within the view.
 * @typedef {(root: HTMLElement, signal: AbortSignal) => ((path: string) => void) | void} View
 */

/** @type {Map<string, View>} */
const VIEWS = new Map([
  ["overview", overviewView],
  ["keys", keysView],
  ["leases", leasesView],
  ["requests", requestsView],
  ["access", accessView],
]);

const root = document.querySelector("main");

let current;
let shownUrl = location.href;

function route() {
  shownUrl = location.href;
  const { name, path } = parseFragment();
  if (current?.name !== name) {
    closeView();
    for (const link of document.querySelectorAll("header nav a")) {
      const isCurrent = link.hash.startsWith(`#${name}`);
      link.setAttribute("aria-current", isCurrent ? "page" : "false");
      if (isCurrent) setPageTitle(link.textContent);
    }
    const controller = new AbortController();
    current = { name, controller, navigate: VIEWS.get(name)(root, controller.signal) };
  }
  current.navigate?.(path);
}

function parseFragment() {
  const [, requested, path = ""] = /^#([^/]*)\/?(.*)$/s.exec(location.hash) ?? [];
  return { name: VIEWS.has(requested) ? requested : "overview", path };
}

/** Makes the current entry of the browser's history the current user's, and returns whether it was another user's. */
function claimEntry() {
  const owner = history.state?.user;
  const isForeign = Boolean(owner) && owner !== currentUser();
  history.replaceState({ user: currentUser() }, "", isForeign ? `#${parseFragment().name}` : location.href);
  return isForeign;
}

function closeView() {
  current?.controller.abort();
  current = undefined;
  replace(root);
}

// This precedes "hashchange". It also comes when a link to the current fragment replaces the entry.
addEventListener("popstate", claimEntry);
addEventListener("hashchange", async () => {
  if (hasUnsavedWork()) {
    // A fragment change cannot be cancelled, so undo it until the user has decided.
    const target = location.href;
    history.replaceState(history.state, "", shownUrl);
    if (document.querySelector("dialog[open]") || !(await confirmDiscard())) return;
    history.replaceState(history.state, "", target);
  }
  route();
});

function reopenView() {
  closeView();
  route();
}

session.addEventListener("rejection", reopenView);
// After a reload, the entry may be that of another user.
session.addEventListener("login", () => claimEntry() && reopenView());
session.addEventListener("logout", () => {
  history.replaceState({ user: currentUser() }, "", `#${current.name}`);
  reopenView();
});

document.querySelector("#skip").onclick = () => (root.querySelector("[data-skip-target]") ?? root).focus();
document.querySelector("#state").before(clusterBadge());

followCluster();
route();
