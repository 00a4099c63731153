// Modal dialogs and short confirmations of success.

import { clusterBadge } from "./cluster.js";
import { button, element, guarded, replace } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */

const TOAST_MS = 6000;
/** The `returnValue` of a dialog that `dismissAll` has closed. */
export const DISMISSED = "dismissed";

let toastTimer;
/** @type {MutationObserver | undefined} */
let focusObserver;

/**
 * Opens a modal dialog, which names the cluster and removes itself when it closes.
 * @type {(title: string, ...content: Child[]) => HTMLDialogElement}
 */
export function openDialog(title, ...content) {
  const dialog = element("dialog", { "aria-label": title }, element("h2", {}, title), clusterBadge(), content);
  const opener = focusPath();
  dialog.addEventListener("close", () => {
    dialog.remove();
    returnFocus(opener);
  });
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Returns the focused element and its ancestors, innermost first. */
function focusPath() {
  const path = [];
  for (let node = document.activeElement; node && node !== document.body; node = node.parentElement) path.push(node);
  return path;
}

/**
 * Unless an element has the focus, gives it to the first one of `path` that can take it, or else to the page's content.
 * Does so again if that element disappears, as a row's button does with the refresh after its dialog.
 * @type {(path: HTMLElement[]) => void}
 */
function returnFocus(path) {
  const hasFocus = () => document.activeElement !== document.body && document.activeElement?.checkVisibility();
  for (const node of [...path, document.querySelector("main")]) {
    if (!hasFocus()) node.focus({ preventScroll: true });
  }
  const held = focusPath();
  focusObserver?.disconnect();
  if (held.length === 0) return;
  focusObserver = new MutationObserver(() => {
    if (hasFocus() && document.activeElement === held[0]) return;
    focusObserver.disconnect();
    if (!hasFocus() && !held[0].checkVisibility()) returnFocus(held);
  });
  focusObserver.observe(document.body, { childList: true, subtree: true });
}

/**
 * Opens a dialog with a form, and resolves to whether it was submitted. If `submit` throws, the dialog shows the error
 * and stays open. It cannot be cancelled while `submit` runs, because a request that was sent cannot be taken back.
 * @type {(form: {title: string, content: Child, action: string | Node, cancel?: string, isDangerous?: boolean,
 *   submit?: () => unknown}) => Promise<boolean>}
 */
export function formDialog({ title, content, action, cancel = "Cancel", isDangerous, submit }) {
  return new Promise((resolve) => {
    const errors = element("div");
    const finish = (isSubmitted) => {
      dialog.close();
      resolve(isSubmitted);
    };
    const cancelButton = button(cancel, () => finish(false), { autofocus: isDangerous });
    const onsubmit = guarded(errors, async () => {
      cancelButton.disabled = true;
      try {
        await submit?.();
      } finally {
        cancelButton.disabled = false;
      }
      finish(true);
    });
    const dialog = openDialog(
      title,
      element(
        "form",
        { class: "stack", onsubmit },
        content,
        errors,
        element(
          "div",
          { class: "actions" },
          cancelButton,
          element(
            "button",
            { class: isDangerous ? "primary danger" : "primary", onclick: ignoreRepeat, onkeydown: ignoreRepeat },
            action,
          ),
        ),
      ),
    );
    dialog.oncancel = (event) => {
      if (cancelButton.disabled) event.preventDefault();
    };
    dialog.addEventListener("close", () => resolve(false));
  });
}

/**
 * Cancels the second click of a double click, and a held Enter. Either could confirm what the first attempt has just
 * added to the dialog.
 * @type {(event: MouseEvent | KeyboardEvent) => void}
 */
function ignoreRepeat(event) {
  if (event.detail > 1 || (event.repeat && event.key === "Enter")) event.preventDefault();
}

/** Removes all dialogs and confirmations, and returns whether a dialog was open. */
export function dismissAll() {
  const dialogs = document.querySelectorAll("dialog[open]");
  for (const dialog of dialogs) dialog.close(DISMISSED);
  replace(document.querySelector("#toast"));
  return dialogs.length > 0;
}

/** @type {(text: string) => void} */
export function toast(text) {
  const region = document.querySelector("#toast");
  replace(region, element("p", {}, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => replace(region), TOAST_MS);
}
