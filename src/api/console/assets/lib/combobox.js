// A text field with a list of suggestions, following the WAI-ARIA combobox pattern.

import { h, replace } from './dom.js';

let nextId = 0;

/**
 * Adds suggestions to `input`. Returns `{element, update}`, where `update()` asks for suggestions again.
 * @template {{label: string, detail?: string|null}} Option
 * @param {HTMLInputElement} input
 * @param {{suggest: () => Option[], choose: (option: Option) => void, inline?: boolean}} options
 *   an `inline` list is always shown, and Enter takes its first option. Otherwise it opens on typing or arrow down
 */
export function combobox(input, { suggest, choose, inline = false }) {
  const id = `suggestions-${nextId++}`;
  const list = h('ul', {
    id, role: 'listbox', 'aria-label': 'Suggestions', tabindex: -1, hidden: true,
    // Keeps the focus in the field.
    onmousedown: (/** @type {MouseEvent} */ event) => event.preventDefault(),
  });
  /** @type {Option[]} */
  let options = [];
  let active = -1;

  /** @param {number} index */
  const activate = (index) => {
    active = index;
    [...list.children].forEach((item, at) => item.setAttribute('aria-selected', String(at === active)));
    list.children[active]?.scrollIntoView({ block: 'nearest' });
    input.setAttribute('aria-activedescendant', list.children[active]?.id ?? '');
  };
  /** @param {Option[]} next */
  const show = (next) => {
    options = next;
    replace(list, options.map((option, index) =>
      h('li', { id: `${id}-${index}`, role: 'option', onclick: () => choose(option) },
        h('span', { class: 'truncate' }, option.label), ' ', h('span', { class: 'hint nowrap' }, option.detail))));
    list.hidden = options.length === 0;
    input.setAttribute('aria-expanded', String(!list.hidden));
    activate(inline && !list.hidden ? 0 : -1);
  };
  const update = () => show(suggest());
  /** @param {number} step */
  const move = (step) => {
    if (list.hidden) update();
    if (!list.hidden) activate((Math.max(active, step < 0 ? 0 : -1) + step + options.length) % options.length);
  };

  input.addEventListener('input', update);
  input.addEventListener('blur', () => inline || show([]));
  input.addEventListener('keydown', (event) => {
    if (event.isComposing) return;
    if (event.key === 'ArrowDown') move(1);
    else if (event.key === 'ArrowUp') move(-1);
    else if (event.key === 'Enter' && active >= 0) choose(options[active]);
    else if (event.key === 'Escape' && !inline && !list.hidden) show([]);
    else return;
    event.preventDefault();
  });
  const attributes = { role: 'combobox', 'aria-controls': id, 'aria-autocomplete': 'list', 'aria-expanded': 'false' };
  for (const [name, value] of Object.entries(attributes)) input.setAttribute(name, value);
  Object.assign(input, { autocomplete: 'off', spellcheck: false });
  return { element: h('div', { class: ['combobox', inline && 'inline'] }, input, list), update };
}
