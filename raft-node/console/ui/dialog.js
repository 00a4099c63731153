// Modal dialogs and short confirmations of success.

import { clusterBadge } from "./cluster.js";
import { button, element, guarded, replace } from "./dom.js";

/** @typedef {import("./dom.js").Child} Child */

const TOAST_MS = 6000;
/** The `returnValue` of a dialog that `dismissAll` has closed. */
export const DISMISSED = "dismissed";

let toastTimer;

/**
 * Opens a modal dialog, which names the cluster and removes itself when it closes.
 * @type {(title: string, ...content: Child[]) => HTMLDialogElement}
 */
export function openDialog(title, ...content) {
  const dialog = element("dialog", { "aria-label": title }, element("h2", {}, title), clusterBadge(), content);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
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
          element("button", { class: isDangerous ? "primary danger" : "primary" }, action),
        ),
      ),
    );
    dialog.oncancel = (event) => {
      if (cancelButton.disabled) event.preventDefault();
    };
    dialog.addEventListener("close", () => resolve(false));
  });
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
