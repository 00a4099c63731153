// The login dialog, and the user's name in the header. The dialog opens over the view, so a draft survives it.

import { currentUser, logIn, logOut, setLoginPrompt, whyRejected } from "../lib/rpc.js";
import { formDialog } from "./dialog.js";
import { button, element, field, replace } from "./dom.js";
import { confirmDiscard, hasUnsavedWork } from "./unsaved.js";

/** Dispatches "login" and "logout". */
export const session = new EventTarget();

/** @type {Promise<boolean> | undefined} */
let openPrompt;
let wasDeclined = false;

/**
 * Asks for a login, and resolves to whether it succeeded. Concurrent callers share one dialog.
 * @type {() => Promise<boolean>}
 */
export function promptLogin() {
  openPrompt ??= loginDialog().then((isLoggedIn) => {
    openPrompt = undefined;
    wasDeclined = !isLoggedIn;
    renderUser();
    if (isLoggedIn) session.dispatchEvent(new Event("login"));
    return isLoggedIn;
  });
  return openPrompt;
}

/** Asks for a login on behalf of a background refresh, unless that would interrupt the user or was declined before. */
export function suggestLogin() {
  if (!wasDeclined && !hasUnsavedWork() && !document.querySelector("dialog[open]")) promptLogin();
}

/** @type {() => Promise<boolean>} */
function loginDialog() {
  const previous = currentUser();
  const name = element("input", { autocomplete: "username", autocapitalize: "none", required: true, value: previous });
  const password = element("input", { type: "password", autocomplete: "current-password", autofocus: previous !== "" });
  const reason = previous
    ? `${whyRejected()} Log in again to continue${hasUnsavedWork() ? "; your changes are kept" : ""}.`
    : "This cluster requires authentication.";
  return formDialog({
    title: "Log in",
    content: [element("p", { class: "muted" }, reason), field("User name", name), field("Password", password)],
    action: "Log in",
    submit: () => logIn(name.value, password.value),
  });
}

function renderUser() {
  const leave = async () => {
    if (!(await confirmDiscard())) return;
    logOut();
    renderUser();
    session.dispatchEvent(new Event("logout"));
  };
  const user = currentUser();
  replace(document.querySelector("#user"), user && [element("bdi", {}, user), button("Log out", leave)]);
}

setLoginPrompt(promptLogin);
