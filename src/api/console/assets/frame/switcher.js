// The dialog that switches to another namespace.

import { isAbort } from '../lib/api.js';
import { combobox } from '../lib/combobox.js';
import { h, replace } from '../lib/dom.js';
import { formatCount } from '../lib/format.js';
import { heldNamespaces, listNamespaces, matchingNames } from '../lib/namespaces.js';
import { navigate } from '../lib/router.js';
import { dialog, errorText } from '../lib/ui.js';
import { NAMESPACE_SECTIONS, sectionHref } from './sections.js';

/** @import { Place } from './layout.js' */

const SHOWN_MAX = 50;

/**
 * Opens the switcher. Any name can be typed, so it works even if namespaces cannot be listed.
 * @param {Place} place
 */
export async function showSwitcher(place) {
  const section = NAMESPACE_SECTIONS.find(({ id }) => id === place.section) ?? NAMESPACE_SECTIONS[0];
  const input = h('input', { type: 'text', 'aria-label': 'Namespace', placeholder: 'Type a name' });
  const status = h('p', { class: 'hint', role: 'status' }, 'Loading…');
  let names = heldNamespaces();
  const suggest = () => {
    const typed = input.value.trim();
    const options = matchingNames(names, typed).slice(0, SHOWN_MAX)
      .map((name) => ({ label: name, detail: name === place.namespace ? 'current' : null }));
    return typed && !names.includes(typed) ? [...options, { label: typed, detail: 'open by name' }] : options;
  };
  /** @param {{label: string}} option */
  const choose = ({ label }) => navigate(sectionHref(section, label));
  const box = combobox(input, { suggest, choose, inline: true });
  const closed = new AbortController();
  dialog({ title: 'Switch namespace' }, h('div', { class: 'stack' }, box.element, status))
    .addEventListener('close', () => closed.abort());
  box.update();
  try {
    names = (await listNamespaces(closed.signal)).namespaces.map(({ namespaceInfo }) => namespaceInfo.name);
    replace(status, names.length > SHOWN_MAX && `Type to search all ${formatCount(names.length)} namespaces.`);
    box.update();
  } catch (error) {
    if (!isAbort(error)) replace(status, `Namespaces cannot be listed, but you can type a name. ${errorText(error)}`);
  }
}
