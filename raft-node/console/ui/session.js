// The login dialog, and the user's name in the header. The dialog opens over the view, so a draft survives it.
//
// The page keeps nothing that its user may no longer see:
//
//   logout, or login as another user    everything goes, including drafts and the key in the URL
//   rejected token                      the view starts anew, once no draft or dialog would be lost
//   lost permission                     dialogs close, and the view drops the data with its next refresh

import { permissionEvents } from "../lib/permissions.js";
import { currentUser, logIn, logOut, setLoginPrompt, whyRejected } from "../lib/rpc.js";
import { dismissAll, formDialog, toast } from "./dialog.js";
import { button, element, field, replace } from "./dom.js";
import { confirmDiscard, hasUnsavedWork } from "./unsaved.js";

/** Dispatches "login", "logout" and "rejection". */
export const session = new EventTarget();

/** @type {Promise<boolean> | undefined} */
let openPrompt;
let wasDeclined = false;

/**
 * Asks for a login, and resolves to whether it succeeded. Concurrent callers share one dialog.
 * @type {() => Promise<boolean>}
 */
export function promptLogin() {
  const previous = currentUser();
  openPrompt ??= loginDialog().then((isLoggedIn) => {
    openPrompt = undefined;
    wasDeclined = !isLoggedIn;
    renderUser();
    if (previous && currentUser() && currentUser() !== previous) endSession();
    else if (isLoggedIn) session.dispatchEvent(new Event("login"));
    return isLoggedIn;
  });
  return openPrompt;
}

/**
 * Handles a background refresh that needs a login, unless that would interrupt the user. A view that has data is
 * cleared first. A login that was declined is not suggested again.
 * @type {(view: {hasData: boolean}) => void}
 */
export function suggestLogin({ hasData }) {
  if (hasUnsavedWork() || document.querySelector("dialog[open]")) return;
  if (hasData) session.dispatchEvent(new Event("rejection"));
  else if (!wasDeclined) promptLogin();
}

function endSession() {
  dismissAll();
  session.dispatchEvent(new Event("logout"));
}

/** @type {() => Promise<boolean>} */
function loginDialog() {
  const previous = currentUser();
  const name = element("input", { autocomplete: "username", autocapitalize: "none", required: true, value: previous });
  const password = element("input", { type: "password", autocomplete: "current-password", autofocus: previous !== "" });
  const reason = previous
    ? `${whyRejected()} Log in again${hasUnsavedWork() ? " as the same user to keep your changes" : " to continue"}.`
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
    endSession();
  };
  const user = currentUser();
  replace(document.querySelector("#user"), user && [element("bdi", {}, user), button("Log out", leave)]);
}

setLoginPrompt(promptLogin);
permissionEvents.addEventListener("loss", () => {
  if (dismissAll()) toast("The dialog was closed, because you have lost a permission.");
});
