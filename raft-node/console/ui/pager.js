// Previous and Next buttons for long lists.

import { formatCount } from "../lib/format.js";
import { button, element } from "./dom.js";

/**
 * Creates the buttons, or nothing if there is only one page. A button is disabled if it has no handler.
 * @type {(label: string, position: string, previous?: (() => void) | false, next?: (() => void) | false)
 *   => HTMLElement | undefined}
 */
export function pageButtons(label, position, previous, next) {
  if (!previous && !next) return undefined;
  // With `disabled`, the button would lose the keyboard focus on the last page.
  const step = (name, handler) => button(name, handler || undefined, { "aria-disabled": !handler && "true" });
  return element(
    "div",
    { class: "pager", role: "group", "aria-label": `Pages of ${label}` },
    element("span", { class: "muted" }, position),
    step("Previous", previous),
    step("Next", next),
  );
}

/** The current page of a list that is in memory. */
export class Pager {
  #page = 0;
  #total = 0;
  #size;
  #onChange;

  /** @param {number} size @param {() => void} onChange */
  constructor(size, onChange) {
    this.#size = size;
    this.#onChange = onChange;
  }

  /**
   * Returns the items of the current page.
   * @template T @param {T[]} items @returns {T[]}
   */
  slice(items) {
    this.#total = items.length;
    this.#page = Math.max(0, Math.min(this.#page, Math.ceil(items.length / this.#size) - 1));
    return items.slice(this.#page * this.#size, (this.#page + 1) * this.#size);
  }

  /**
   * Creates the buttons for the list that was last passed to `slice`.
   * @param {string} label
   */
  buttons(label) {
    const [first, end] = [this.#page * this.#size, Math.min(this.#total, (this.#page + 1) * this.#size)];
    const page = this.#page;
    const turn = (by) => () => {
      this.#page = page + by;
      this.#onChange();
    };
    const position = `${formatCount(first + 1)}–${formatCount(end)} of ${formatCount(this.#total)}`;
    return pageButtons(label, position, first > 0 && turn(-1), end < this.#total && turn(1));
  }
}
