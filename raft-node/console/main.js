// Opens the view that the URL fragment names.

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
  const [, requested, path = ""] = /^#([^/]*)\/?(.*)$/s.exec(location.hash) ?? [];
  const name = VIEWS.has(requested) ? requested : "overview";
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

function closeView() {
  current?.controller.abort();
  current = undefined;
  replace(root);
}

addEventListener("hashchange", async () => {
  if (hasUnsavedWork()) {
    // A fragment change cannot be cancelled, so undo it until the user has decided.
    const target = location.href;
    history.replaceState(null, "", shownUrl);
    if (document.querySelector("dialog[open]") || !(await confirmDiscard())) return;
    history.replaceState(null, "", target);
  }
  route();
});

function reopenView() {
  closeView();
  route();
}

session.addEventListener("rejection", reopenView);
session.addEventListener("logout", () => {
  history.replaceState(null, "", `#${current.name}`);
  reopenView();
});

document.querySelector("#skip").onclick = () => (root.querySelector("[data-skip-target]") ?? root).focus();
document.querySelector("#state").before(clusterBadge());

followCluster();
route();
