// Shows Markdown. The node parses it into a tree of elements and text (markdown.rs), so no string becomes markup.

import { parseMarkdown } from './api.js';
import { h, replace } from './dom.js';
import { truncate } from './format.js';
import { decodeValue, payloadsView } from './payloads.js';
import { errorText } from './states.js';
import { button, toast } from './widgets.js';

/** @import { Message } from './api.js' */
/** @import { Child } from './dom.js' */

/** @typedef {string|{tag: keyof HTMLElementTagNameMap, href?: string, start?: number, children: Tree[]}} Tree */

const SHOWN_CHARS_MAX = 64_000;
/** Text without any of these looks the same when it is formatted. */
const SYNTAX = /[\n*_`~[<#>\\|&]|^\s*([-+]|\d+[.)])\s/;

/**
 * Returns a view that shows the text immediately, and formats it when the node responds.
 * It keeps its state inside `patch`.
 * @param {{text: string, isPrivate?: boolean}} source private text goes to the node only if the user asks for that
 * @param {{signal: AbortSignal}} options
 */
export function markdownView({ text, isPrivate = false }, { signal }) {
  const source = h('div', { class: 'source' }, truncate(text, SHOWN_CHARS_MAX));
  const view = h('div', { class: 'markdown', key: text, keep: true }, source);
  const format = async () => replace(view, build(await parseMarkdown(text, { signal })));
  if (!SYNTAX.test(text)) return view;
  if (isPrivate) {
    const onclick = () => format().catch((error) => toast(errorText(error), 'danger'));
    view.append(h('p', { class: 'hint' }, button('Format as Markdown', { small: true, onclick }),
      ' This sends the text to the node, which does not store it.'));
  } else {
    // Deferred, because `patch` may discard this view. After a failure, the source is still readable.
    setTimeout(() => view.isConnected && format().catch(() => {}));
  }
  return view;
}

/**
 * Returns a view of a payload with a Markdown string. Any other payload is shown as it is.
 * @param {Message} payload
 * @param {{namespace: string, signal: AbortSignal, isPrivate?: boolean}} options
 */
export function markdownPayload(payload, options) {
  const view = h('div', { key: JSON.stringify(payload), keep: true }, h('span', { class: 'hint' }, 'Decoding…'));
  /** @type {Promise<{value?: unknown, isPrivate?: boolean}>} */
  const decoded = decodeValue(payload, options).catch(() => ({}));
  decoded.then(({ value: text, isPrivate }) => replace(view,
    typeof text === 'string'
      ? markdownView({ text, isPrivate: isPrivate || options.isPrivate }, options) : payloadsView(payload, options)));
  return view;
}

/**
 * @param {Tree} node
 * @returns {Child}
 */
function build(node) {
  if (typeof node === 'string') return node;
  const { tag, href, start, children } = node;
  const props = href ? { href, title: href, target: '_blank', rel: 'noreferrer' } : { start };
  return h(tag, props, children.length > 0 ? children.map(build) : href);
}
