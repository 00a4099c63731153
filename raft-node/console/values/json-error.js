// Locates a syntax error in JSON. The messages of `JSON.parse` differ between browsers, and often have no position.

import { formatCount } from "../lib/format.js";
import { json } from "../vendor/codemirror.min.js";

const PARSER = json().language.parser.configure({ strict: true });
/** Only the start of a longer text is parsed, because that blocks the page. */
const LENGTH_MAX = 5_000_000;

/**
 * Returns the position of the first error for a message, as in " (line 2, column 7)", or "" if none is found.
 * @type {(text: string) => string}
 */
export function locateJsonError(text) {
  const start = text.slice(0, LENGTH_MAX);
  try {
    PARSER.parse(start);
    return "";
  } catch (error) {
    const lines = start.slice(0, Number(/\d+$/.exec(error.message)?.[0] ?? 0)).split("\n");
    // An error in the last line may be only the result of the cut.
    if (start.length < text.length && lines.length === start.split("\n").length) return "";
    return ` (line ${formatCount(lines.length)}, column ${formatCount(lines.at(-1).length + 1)})`;
  }
}
