// A scrolling list of expandable rows that creates elements only for the rows in view.

import { h } from '../../lib/dom.js';

/** @import { Child } from '../../lib/dom.js' */

/** @typedef {{item: HTMLElement, button: HTMLElement, details?: HTMLElement}} ListRow */

/** The height of a collapsed row in pixels, as in run.css. */
const ROW_HEIGHT = 30;
/** Rows kept above and below the view, so that scrolling and the Tab key always find a neighbor. */
const OVERSCAN = 8;
/** Most rows that are expanded at once. Expanding another collapses the oldest. */
const EXPANDED_MAX = 50;
/** How long a revealed row is kept in view while the page loads. */
const SETTLE_MS = 5000;

/** A list whose rows are identified by numbers. An update keeps the focus, the expanded rows and the row at the top. */
export class VirtualList {
  /** @type {HTMLElement} */
  element;
  #options;
  #content;
  /** @type {number[]} */
  #keys = [];
  /** The height of each expanded row's details, by key. */
  #expanded = new Map();
  /**
   * The positions and extra heights of the expanded rows, in order.
   * @type {{index: number, height: number}[]}
   */
  #extras = [];
  /** The rows that have elements, by key. */
  #rows = new Map();
  #resizes = new ResizeObserver(() => this.#measure());

  /**
   * @param {object} options
   * @param {string} options.label The list's accessible name.
   * @param {(key: number, row: HTMLElement) => void} options.paint Fills or updates a row. Called at every update.
   * @param {(key: number) => Child} options.details Creates the content of an expanded row.
   * @param {(keys: number[]) => boolean} [options.beforePaint] Gets the keys of the rows in view, and returns whether
   *   scrolling changes how the existing rows look.
   * @param {AbortSignal} options.signal Ends the list's use.
   */
  constructor(options) {
    this.#options = options;
    this.#content = h('div', { class: 'vlist-content', role: 'list', 'aria-label': options.label });
    this.element = h('div', { class: 'vlist' }, this.#content);
    this.element.addEventListener('scroll', () => this.#render({ isScroll: true }), { passive: true });
    this.element.addEventListener('keydown', (event) => this.#moveFocus(event));
    this.#resizes.observe(this.element);
    options.signal.addEventListener('abort', () => this.#resizes.disconnect());
  }

  /**
   * Replaces the rows. A list that is scrolled stays at the same row if that still exists.
   * @param {number[]} keys
   */
  update(keys) {
    const top = this.element.scrollTop;
    const before = this.#indexAt(top);
    const [anchor, shift] = [this.#keys[before], top - this.#offsetOf(before)];
    this.#keys = keys;
    this.#layOut();
    const after = keys.indexOf(anchor);
    if (top > 0 && after !== before) this.element.scrollTop = after < 0 ? 0 : this.#offsetOf(after) + shift;
    this.#render();
  }

  /**
   * Expands a row, scrolls to it and focuses it. Returns false if the list does not have it.
   * @param {number} key
   */
  reveal(key) {
    const index = this.#keys.indexOf(key);
    if (index < 0) return false;
    if (!this.#expanded.has(key)) this.#toggle(key);
    this.element.scrollTop = this.#offsetOf(index) - ROW_HEIGHT;
    this.#render();
    const row = this.#rows.get(key);
    row?.button.focus({ preventScroll: true });
    if (row) keepInView(row.item, this.#options.signal);
    return true;
  }

  #layOut() {
    const extras = [...this.#expanded].map(([key, height]) => ({ index: this.#keys.indexOf(key), height }));
    this.#extras = extras.filter(({ index }) => index >= 0).sort((a, b) => a.index - b.index);
    this.#content.style.height = `${this.#offsetOf(this.#keys.length)}px`;
  }

  /** @param {number} index */
  #offsetOf(index) {
    return this.#extras.reduce((sum, extra) => sum + (extra.index < index ? extra.height : 0), index * ROW_HEIGHT);
  }

  /** @param {number} offset */
  #indexAt(offset) {
    let rest = offset;
    for (const { index, height } of this.#extras) {
      const bottom = (index + 1) * ROW_HEIGHT;
      if (rest < bottom) break;
      if (rest < bottom + height) return index;
      rest -= height;
    }
    return Math.floor(rest / ROW_HEIGHT);
  }

  #render({ isScroll = false } = {}) {
    const { scrollTop, clientHeight } = this.element;
    const [first, last] = [this.#indexAt(scrollTop), this.#indexAt(scrollTop + clientHeight)];
    const isStale = this.#options.beforePaint?.(this.#keys.slice(first, last + 1)) || !isScroll;
    const from = Math.max(0, first - OVERSCAN);
    const wanted = this.#keys.slice(from, last + 1 + OVERSCAN);
    for (const [key, row] of this.#rows) {
      if (!wanted.includes(key)) this.#remove(key, row);
    }
    // Elements stay in the order of their rows, which is the order for the Tab key and for screen readers.
    let next = this.#content.firstChild;
    wanted.forEach((key, position) => {
      const isNew = !this.#rows.has(key);
      const { item, button } = this.#rows.get(key) ?? this.#create(key);
      if (item === next) next = item.nextSibling;
      else this.#content.insertBefore(item, next);
      if (!isNew && !isStale) return;
      item.style.top = `${this.#offsetOf(from + position)}px`;
      item.ariaPosInSet = from + position + 1;
      item.ariaSetSize = this.#keys.length;
      this.#options.paint(key, button);
    });
  }

  /** @param {number} key */
  #create(key) {
    const button = h('button', { type: 'button', class: 'vlist-row', onclick: () => this.#toggle(key) });
    const row = { button, item: h('div', { class: 'vlist-item', role: 'listitem' }, button) };
    this.#rows.set(key, row);
    this.#syncDetails(key);
    return row;
  }

  /**
   * @param {number} key
   * @param {ListRow} row
   */
  #remove(key, row) {
    if (row.details) this.#resizes.unobserve(row.details);
    row.item.remove();
    this.#rows.delete(key);
  }

  /** @param {number} key */
  #toggle(key) {
    if (!this.#expanded.delete(key)) this.#expanded.set(key, 0);
    this.#syncDetails(key);
    if (this.#expanded.size > EXPANDED_MAX) this.#toggle(this.#expanded.keys().next().value);
    this.#measure();
  }

  /** @param {number} key */
  #syncDetails(key) {
    const row = this.#rows.get(key);
    if (!row) return;
    row.button.ariaExpanded = this.#expanded.has(key);
    if (this.#expanded.has(key)) {
      row.details = h('div', { class: 'vlist-details' }, this.#options.details(key));
      // Details load asynchronously. Until then, a row that scrolls back into view keeps its last height.
      row.details.style.setProperty('--last-height', `${this.#expanded.get(key)}px`);
      row.item.append(row.details);
      this.#resizes.observe(row.details);
    } else if (row.details) {
      this.#resizes.unobserve(row.details);
      row.details.remove();
      row.details = undefined;
    }
  }

  #measure() {
    // Changing a size inside a resize observer's callback is reported as an error, so it waits for the next frame.
    requestAnimationFrame(() => {
      for (const [key, { details }] of this.#rows) {
        if (details?.offsetHeight) this.#expanded.set(key, details.offsetHeight);
      }
      this.#layOut();
      this.#render();
    });
  }

  /** @param {KeyboardEvent} event */
  #moveFocus(event) {
    const sibling = { ArrowDown: 'nextElementSibling', ArrowUp: 'previousElementSibling' }[event.key];
    const row = /** @type {Element & {parentElement: Record<string, {firstElementChild: HTMLElement}|null>}} */ (
      event.target);
    if (!sibling || !row.matches('.vlist-row')) return;
    event.preventDefault();
    row.parentElement[sibling]?.firstElementChild.focus();
  }
}

/**
 * Scrolls the window to an element, again whenever the page above it or its own content grows, until the user acts.
 * @param {HTMLElement} element
 * @param {AbortSignal} signal
 */
function keepInView(element, signal) {
  const observer = new ResizeObserver(() => requestAnimationFrame(() => {
    // If the element is taller than the window, its top matters most.
    for (const part of [element,
      /** @type {Element} */ (element.firstChild)]) part.scrollIntoView({ block: 'nearest' });
  }));
  for (const target of [element, /** @type {Element} */ (document.querySelector('main'))]) observer.observe(target);
  const stop = () => observer.disconnect();
  for (const type of ['wheel', 'keydown', 'pointerdown', 'input']) addEventListener(type, stop, { once: true, signal });
  signal.addEventListener('abort', stop);
  setTimeout(stop, SETTLE_MS);
}
