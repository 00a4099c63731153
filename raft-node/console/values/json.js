// Indents JSON by changing only whitespace. Parsing and serializing it would round integers and drop duplicate keys.

/** Maximum nesting depth. The indentation grows with the square of the depth. */
const DEPTH_MAX = 64;

/**
 * Returns whether `text` is a JSON object or array.
 * @type {(text: string) => boolean}
 */
export function isJson(text) {
  if (!/^\s*[[{]/.test(text)) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Indents valid JSON. Returns it unchanged if it is nested too deeply.
 * @type {(text: string) => string}
 */
export function indentJson(text) {
  let [result, depth, previous] = ["", 0, ""];
  for (let at = 0; at < text.length; at++) {
    const character = text[at];
    if (" \t\r\n".includes(character)) continue;
    const [isAfterOpening, isClosing] = [previous === "{" || previous === "[", character === "}" || character === "]"];
    if (isAfterOpening) depth++;
    if (isClosing) depth--;
    if (depth > DEPTH_MAX) return text;
    if (previous === "," || isAfterOpening !== isClosing) result += `\n${"  ".repeat(depth)}`;
    if (character === '"') {
      const start = at;
      for (at++; at < text.length && text[at] !== '"'; at++) if (text[at] === "\\") at++;
      result += text.slice(start, at + 1);
    } else {
      result += character === ":" ? ": " : character;
    }
    previous = character;
  }
  return result;
}
