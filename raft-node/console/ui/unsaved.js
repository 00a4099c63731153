// Asks before unsaved work is lost.

import { formDialog } from "./dialog.js";
import { element } from "./dom.js";

/** @type {Map<Element, () => boolean>} */
const drafts = new Map();

/**
 * Registers a draft for as long as `node` is in the document. Call it after the node has been inserted, or just before.
 * @type {(node: Element, isModified: () => boolean) => void}
 */
export function trackDraft(node, isModified) {
  for (const other of drafts.keys()) if (!other.isConnected) drafts.delete(other);
  drafts.set(node, isModified);
}

export const hasUnsavedWork = () => [...drafts].some(([node, isModified]) => node.isConnected && isModified());

/**
 * Resolves to whether unsaved work, if there is any, may be discarded.
 * @type {() => Promise<boolean>}
 */
export async function confirmDiscard() {
  if (!hasUnsavedWork()) return true;
  const content = element("p", {}, "Your changes have not been saved.");
  return formDialog({
    title: "Discard changes?",
    content,
    action: "Discard",
    cancel: "Keep editing",
    isDangerous: true,
  });
}

addEventListener("beforeunload", (event) => {
  if (hasUnsavedWork()) event.preventDefault();
});
