// A list of links to keys and folders. It is one tab stop, and the arrow keys move within it.

import { folderLink, keyLink } from "../lib/paths.js";
import { element, keyText } from "../ui/dom.js";

/** @typedef {import("../lib/bytes.js").Bytes} Bytes */
/** @typedef {{path: Bytes, isFolder: boolean}} Row */

/** @type {(label: string, rows: Row[], folder: Bytes, selected: Bytes | undefined) => HTMLElement} */
export function keyList(label, rows, folder, selected) {
  const hrefs = rows.map(({ path, isFolder }) => (isFolder ? folderLink(path) : keyLink(path)));
  const current = selected === undefined ? undefined : keyLink(selected);
  const focused = document.activeElement?.getAttribute("href");
  const tabStop = [focused, current].find((href) => hrefs.includes(href)) ?? hrefs[0];
  return element(
    "ul",
    { class: "key-list", "aria-label": label, onkeydown: moveFocus },
    rows.map(({ path, isFolder }, at) => {
      const href = hrefs[at];
      const attributes = {
        href,
        class: isFolder ? "is-folder" : "is-key",
        tabindex: href === tabStop ? 0 : -1,
        "aria-current": href === current && "true",
      };
      // A key can have the same name as its folder.
      return element("li", { "data-id": href }, element("a", attributes, keyText(path.slice(folder.length) || path)));
    }),
  );
}

/** @type {(event: KeyboardEvent) => void} */
function moveFocus(event) {
  const links = [...event.currentTarget.querySelectorAll("a")];
  const at = links.indexOf(event.target);
  const target = links[{ ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: links.length - 1 }[event.key]];
  if (!target) return;
  event.preventDefault();
  for (const link of links) link.tabIndex = link === target ? 0 : -1;
  target.focus();
}
