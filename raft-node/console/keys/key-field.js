// The form field for a key, in which a backslash starts an escape.

import { element, field, notice, patch } from "../ui/dom.js";

const CONTROLS = { "\\t": "a tab", "\\n": "a line feed", "\\r": "a carriage return" };
const HINT = "Write \\\\ for a backslash, \\xNN for a byte, and \\t, \\n or \\r for a tab or line break.";

/**
 * Creates a field that warns of escapes that are easily typed by accident, as in C:\temp\new.
 * @type {(label: string, input: HTMLInputElement) => HTMLElement}
 */
export function keyField(label, input) {
  const warning = element("div", { role: "status" });
  input.addEventListener("input", () => {
    const escapes = [...new Set(input.value.match(/\\./g))].filter((escape) => escape in CONTROLS);
    const meanings = escapes.map((escape) => `${escape} is ${CONTROLS[escape]}`).join(" and ");
    patch(warning, meanings && notice("warn", `In this key, ${meanings}. For a backslash, write \\\\.`));
  });
  const node = field(label, input, HINT);
  node.append(warning);
  return node;
}
