// Writes a tree as YAML for display. Invisible characters are escaped, so the text is safe to show and to compare.

/**
 * A string, a list, a map whose keys are YAML already, or a literal, which is one line of YAML.
 * @typedef {null | string | Node[] | {entries: [string, Node][]} | {literal: string}} Node
 */

/** Maximum size of all indentation, which can be far larger than the input. */
const INDENT_BYTES_MAX = 16 << 20;
const INVISIBLE = /\p{C}|[^\P{Z} ]/gu;
/** Words that some version of YAML does not read as strings. */
const RESERVED = /^(true|false|null|yes|no|on|off|y|n)$/i;
const SHORT_ESCAPES = { '"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/**
 * Returns the YAML of a map, or undefined if it is too large.
 * @type {(root: Node) => string | undefined}
 */
export function toYaml(root) {
  const lines = [];
  let indentBytes = 0;
  const push = (indent, text) => {
    indentBytes += indent;
    if (indentBytes <= INDENT_BYTES_MAX) lines.push(" ".repeat(indent) + text);
  };
  /** Writes the children of a list or map. `dashes` start the first line, and count as part of `indent`. */
  const writeChildren = (node, indent, dashes) => {
    for (const [at, child] of childrenOf(node).entries()) {
      const lead = at === 0 ? dashes : "";
      if (!Array.isArray(node)) write(child[1], indent - lead.length, `${lead}${child[0]}:`, indent + 2);
      else if (hasChildren(child)) writeChildren(child, indent + 2, `${lead}- `);
      else write(child, indent - lead.length, `${lead}-`, indent + 2);
    }
  };
  const write = (node, indent, label, innerIndent) => {
    if (hasChildren(node)) {
      push(indent, label);
      writeChildren(node, innerIndent, "");
    } else if (typeof node === "string" && isBlock(node)) {
      push(indent, `${label} ${node.endsWith("\n") ? "|" : "|-"}`);
      for (const line of node.replace(/\n$/, "").split("\n")) push(innerIndent, line);
    } else {
      push(indent, `${label} ${scalar(node)}`);
    }
  };
  writeChildren(root, 0, "");
  return indentBytes <= INDENT_BYTES_MAX ? lines.join("\n") : undefined;
}

/**
 * Returns a node without children as one line.
 * @type {(node: Node) => string}
 */
export function scalar(node) {
  if (node === null) return "null";
  if (typeof node !== "string") return node.literal ?? (Array.isArray(node) ? "[]" : "{}");
  const isPlain = /^[A-Za-z/][\w ./:@=+,-]*$/.test(node) && !/: |[: ]$/.test(node) && !RESERVED.test(node);
  return isPlain ? node : `"${escapeInvisible(node.replace(/["\\\n\r\t]/g, (match) => SHORT_ESCAPES[match]))}"`;
}

/**
 * Returns valid JSON as one line, which is also YAML.
 * @type {(json: string) => Node}
 */
export const jsonLiteral = (json) => ({ literal: escapeInvisible(json.replace(/[\t\r\n]/g, " ")) });

/** @type {(node: Node) => Node[] | [string, Node][]} */
const childrenOf = (node) => (Array.isArray(node) ? node : (node?.entries ?? []));

/** @type {(node: Node) => boolean} */
const hasChildren = (node) => childrenOf(node).length > 0;

/** Returns whether `text` has several lines, and a block shows it exactly. @type {(text: string) => boolean} */
const isBlock = (text) =>
  text.includes("\n") && !/^[ \t\n]|\n\n$/.test(text) && text.replace(/[\t\n]/g, "").search(INVISIBLE) < 0;

/** @type {(text: string) => string} */
const escapeInvisible = (text) =>
  text.replace(INVISIBLE, (character) => {
    const hex = character.codePointAt(0).toString(16);
    return hex.length > 4 ? `\\U${hex.padStart(8, "0")}` : `\\u${hex.padStart(4, "0")}`;
  });
