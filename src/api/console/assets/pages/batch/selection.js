// Adds batch actions to the list of workflows: on the selected rows, or on everything that matches the filter.

import { denied } from '../../lib/api.js';
import { h, patch } from '../../lib/dom.js';
import { formatCount } from '../../lib/format.js';
import { button } from '../../lib/ui.js';
import { chooseAction } from './actions.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { ControlEvent } from '../../lib/dialogs.js' */
/** @import { Props } from '../../lib/dom.js' */
/** @import { PageContext } from '../../lib/router.js' */
/** @import { ListOptions } from '../list/search.js' */

/**
 * Returns the options of `searchableList`, with a column of checkboxes and the controls that act on them.
 * @param {PageContext} context
 * @param {ListOptions} list
 */
export function withBatchActions(context, list) {
  const { params: { namespace } } = context;
  // By run id. A run stays selected if a refresh pushes it off the page.
  const selected = new Map();
  /** @type {Message[]} */
  let shown = [];
  /** @type {string|null} The query of the rows, once the server has accepted it. */
  let listed = null;
  const controls = h('div', { class: 'row' });
  /** @param {Message} run */
  const id = (run) => run.execution.runId;
  const isAllSelected = () => shown.length > 0 && shown.every((run) => selected.has(id(run)));
  const act = () =>
    chooseAction(context, { kind: 'workflows', query: /** @type {string} */ (listed), runIds: [...selected.keys()] });
  const clear = () => select([...selected.values()], false);
  const update = () => {
    const label = selected.size > 0 ? `Act on ${formatCount(selected.size)} selected…` : 'Act on all matching…';
    const disabled = denied(namespace, 'write') ?? (listed === null && 'Needs a valid filter and its results');
    patch(controls, button(label, { small: true, icon: 'batch', disabled, onclick: act }),
      selected.size > 0 && button('Clear selection', { small: true, kind: 'quiet', onclick: clear }));
    for (const box of /** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll('.select input'))) {
      box.checked = box.name ? selected.has(box.name) : isAllSelected();
    }
  };
  /** @param {Message[]} runs @param {boolean} isOn */
  const select = (runs, isOn) => {
    runs.forEach((run) => (isOn ? selected.set(id(run), run) : selected.delete(id(run))));
    update();
  };
  /** @param {string} label @param {() => Message[]} runs @param {Props} props */
  const checkbox = (label, runs, props) => h('input', {
    ...props, type: 'checkbox', 'aria-label': label,
    onchange: (/** @type {ControlEvent} */ event) => select(runs(), event.currentTarget.checked),
  });
  const column = {
    class: 'select',
    // Each rendering of the table needs its own element.
    get title() {
      return checkbox('Select all on this page', () => shown, { checked: isAllSelected() });
    },
    cell: (/** @type {Message} */ run) =>
      checkbox(`Select ${run.execution.workflowId}`, () => [run], { name: id(run), checked: selected.has(id(run)) }),
  };
  /** @type {ListOptions['search']} */
  const search = async (...request) => {
    const page = await list.search(...request);
    shown = page.rows;
    [listed] = request;
    update();
    return page;
  };
  update();
  return { ...list, search, controls, columns: [column, ...list.columns] };
}
