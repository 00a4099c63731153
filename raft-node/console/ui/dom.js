// Builds and updates DOM nodes. Strings always become text nodes, never markup.

import { escapeKey } from "../lib/bytes.js";
import { describeError } from "../lib/rpc.js";

/** @typedef {Node | string | false | undefined | Child[]} Child */

const SVG_TAGS = new Set(["svg", "path"]);
const HANDLERS = ["onclick", "onsubmit", "onchange", "onkeydown", "ontoggle"];
/** Longer keys are abbreviated in lists and messages. */
const KEY_DISPLAY_BYTES_MAX = 400;

/** @type {(children: Child[]) => (Node | string)[]} */
const flatten = (children) => children.flat(Infinity).filter(Boolean);

/**
 * Creates an element. Attributes that are functions become handlers, and false or undefined ones are left out.
 * @type {(tag: string, attributes?: Record<string, unknown>, ...children: Child[]) => HTMLElement}
 */
export function element(tag, attributes = {}, ...children) {
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") node[name] = value;
    else if (value !== undefined && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...flatten(children));
  return node;
}

/** @type {(parent: Element, ...children: Child[]) => void} */
export const replace = (parent, ...children) => parent.replaceChildren(...flatten(children));

/**
 * Updates `parent` to look like `children` while reusing its nodes, which keeps focus, selection and open <details>.
 * Elements with a `data-id` are matched by it, and others by position. The children must be new nodes without editors.
 * @type {(parent: Element, ...children: Child[]) => void}
 */
export function patch(parent, ...children) {
  patchChildren(parent, element("div", {}, children));
}

/** @type {(old: Element, wanted: Element) => void} */
function patchChildren(old, wanted) {
  const [oldNodes, wantedNodes] = [byIdentity(old), byIdentity(wanted)];
  for (const [identity, node] of oldNodes) if (!wantedNodes.has(identity)) node.remove();
  let next = old.firstChild;
  for (const [identity, node] of wantedNodes) {
    const reused = oldNodes.get(identity);
    if (reused && reused === next) next = next.nextSibling;
    else old.insertBefore(reused ?? node, next);
    if (reused) patchNode(reused, node);
  }
}

/** @type {(parent: Element) => Map<string, Node>} */
function byIdentity(parent) {
  const [nodes, counts] = [new Map(), new Map()];
  for (const node of parent.childNodes) {
    const kind = `${node.nodeName} ${node.dataset?.id ?? ""}`;
    counts.set(kind, (counts.get(kind) ?? 0) + 1);
    nodes.set(`${counts.get(kind)} ${kind}`, node);
  }
  return nodes;
}

/** @type {(old: Node, wanted: Node) => void} */
function patchNode(old, wanted) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  for (const name of old.getAttributeNames())
    if (!wanted.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const name of HANDLERS) old[name] = wanted[name];
  patchChildren(old, wanted);
}

/** @type {(label: string, onclick: (event: Event) => unknown, attributes?: Record<string, unknown>) => HTMLElement} */
export const button = (label, onclick, attributes) =>
  element("button", { type: "button", onclick, ...attributes }, label);

/** @type {(label: string, control: HTMLElement, hint?: string) => HTMLElement} */
export const field = (label, control, hint) =>
  element(
    "div",
    { class: "field" },
    element("label", {}, element("span", {}, label), control),
    hint && element("p", { class: "muted" }, hint),
  );

/**
 * Creates a group of buttons of which one is pressed.
 * @type {(label: string, names: string[], pressed: string, choose: (name: string) => void) => HTMLElement}
 */
export const segmented = (label, names, pressed, choose) =>
  element(
    "div",
    { class: "segmented", role: "group", "aria-label": label },
    names.map((name) =>
      button(name, () => choose(name), { "aria-pressed": String(name === pressed), "data-id": name }),
    ),
  );

/**
 * Creates a table that scrolls sideways on a narrow screen. A heading that starts with ">" is aligned to the right.
 * @type {(label: string, headings: string[], rows: Child) => HTMLElement}
 */
export const table = (label, headings, rows) =>
  element(
    "div",
    { class: "table", role: "group", "aria-label": label, tabindex: 0 },
    element(
      "table",
      {},
      element(
        "thead",
        {},
        element(
          "tr",
          {},
          headings.map((heading) =>
            element("th", { scope: "col", class: heading.startsWith(">") && "number" }, heading.replace(/^>/, "")),
          ),
        ),
      ),
      element("tbody", {}, rows),
    ),
  );

/** @type {(...children: Child[]) => HTMLElement} */
export const numberCell = (...children) => element("td", { class: "number" }, children);

/** @type {(key: import("../lib/bytes.js").Bytes) => string} */
export const abbreviatedKey = (key) =>
  key.length > KEY_DISPLAY_BYTES_MAX ? `${escapeKey(key.slice(0, KEY_DISPLAY_BYTES_MAX))}…` : escapeKey(key);

/** @type {(key: import("../lib/bytes.js").Bytes) => HTMLElement} */
export const keyText = (key) => element("bdi", { class: "key" }, abbreviatedKey(key));

/** @type {(kind: "bad" | "warn" | "info", ...children: Child[]) => HTMLElement} */
export const notice = (kind, ...children) =>
  element("p", { class: `notice ${kind}`, role: kind === "bad" && "alert" }, children);

/** @type {(error: Error) => HTMLElement} */
export const errorNotice = (error) => notice("bad", describeError(error));

/**
 * Wraps an action as an event handler that shows errors in `output` and ignores events while the action runs.
 * @type {(output: Element, action: () => unknown) => (event?: Event) => Promise<void>}
 */
export function guarded(output, action) {
  let isRunning = false;
  return async (event) => {
    event?.preventDefault();
    if (isRunning) return;
    const control = event?.submitter ?? event?.currentTarget;
    isRunning = true;
    control?.setAttribute("aria-busy", "true");
    replace(output);
    try {
      await action();
    } catch (error) {
      if (error.name !== "AbortError") replace(output, errorNotice(error));
    } finally {
      isRunning = false;
      control?.removeAttribute("aria-busy");
    }
  };
}

/**
 * Makes the browser save a file.
 * @type {(name: string, parts: BlobPart[]) => void}
 */
export function download(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  element("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
