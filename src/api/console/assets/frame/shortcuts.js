// Keyboard shortcuts, and the dialog that lists them.

import { h } from '../lib/dom.js';
import { preference, setPreference } from '../lib/preferences.js';
import { navigate } from '../lib/router.js';
import { dialog, field } from '../lib/ui.js';
import { CLUSTER_SECTIONS, NAMESPACE_SECTIONS, sectionHref } from './sections.js';
import { showSwitcher } from './switcher.js';

/** @import { Layout } from './layout.js' */

const SECTIONS = [...NAMESPACE_SECTIONS, ...CLUSTER_SECTIONS];
/** @type {{key: string, label: string, run: (layout: Layout) => void}[]} */
const ACTIONS = [
  {
    key: '/', label: 'Search on this page',
    run: ({ main }) => /** @type {HTMLElement|null} */ (main.querySelector('input[type="search"]'))?.focus(),
  },
  { key: 'j', label: 'Next row', run: ({ main }) => focusRow(main, 1) },
  { key: 'k', label: 'Previous row', run: ({ main }) => focusRow(main, -1) },
  { key: 'n', label: 'Switch namespace', run: ({ place }) => showSwitcher(place) },
  { key: '?', label: 'Show this list', run: showShortcuts },
];

/**
 * Handles shortcuts while `layout` is shown, except in form controls and dialogs.
 * @param {Layout} layout
 */
export function listenForShortcuts(layout) {
  /** @type {string|null} */
  let previous = null;
  document.addEventListener('keydown', (event) => {
    const follows = previous;
    previous = null;
    if (!layout.element.isConnected || !isShortcut(event)) return;
    const section = follows === 'g' && SECTIONS.find(({ key }) => key === event.key);
    const action = ACTIONS.find(({ key }) => key === event.key);
    if (section) navigate(sectionHref(section, layout.place.namespace));
    else if (action) action.run(layout);
    else previous = event.key;
    if (section || action) event.preventDefault();
  });
}

/** Opens the list of shortcuts. */
export function showShortcuts() {
  /** @param {(string|string[])[][]} entries */
  const list = (entries) => h('dl', { class: 'shortcuts' }, entries.map(([keys, label]) =>
    h('div', null,
      h('dt', null, label), h('dd', null, /** @type {string[]} */ (keys).map((key) => h('kbd', null, key))))));
  dialog({ title: 'Keyboard shortcuts' }, h('div', { class: 'stack' },
    h('div', { class: 'shortcut-lists' },
      list([...ACTIONS.map(({ key, label }) => [[key], label]), [['Esc'], 'Close a dialog']]),
      list(SECTIONS.map(({ key, label }) => [['g', key], label]))),
    // Speech input and some screen readers send single keys.
    field({
      name: 'shortcuts', label: 'Use keyboard shortcuts', type: 'checkbox', value: preference('shortcuts') !== 'off',
      onchange: (event) => setPreference('shortcuts', event.currentTarget.checked ? 'on' : 'off'),
    })));
}

/** @param {KeyboardEvent} event */
function isShortcut(event) {
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return false;
  const isTyping = /** @type {Element} */ (event.target).closest?.('input:not([type="checkbox"]), textarea, select');
  return !isTyping && !document.querySelector('dialog[open]') && preference('shortcuts') !== 'off';
}

/**
 * @param {HTMLElement} main
 * @param {number} step
 */
function focusRow(main, step) {
  const rows = [...main.querySelectorAll('tbody tr:has(a)')];
  const index = rows.findIndex((row) => row.contains(document.activeElement));
  rows[index < 0 ? 0 : index + step]?.querySelector('a')?.focus();
}
