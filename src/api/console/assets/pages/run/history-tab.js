// The History tab: every event, with filters that are kept in the URL.

import { h, patch } from '../../lib/dom.js';
import { enumName, formatCount, formatTime, plural } from '../../lib/format.js';
import { setQuery } from '../../lib/router.js';
import { card, icon } from '../../lib/ui.js';
import { eventDetails } from './event-details.js';
import { CATEGORIES } from './events.js';
import { EVENTS_MAX } from './history.js';
import { VirtualList } from './virtual-list.js';

const FILTERS = [
  ['', 'All events'],
  ['failed', 'Failures'],
  ...Object.entries(CATEGORIES).map(([key, { label }]) => [key, label]),
];
const ORDERS = [['', 'Newest first'], ['oldest', 'Oldest first']];
const typeNames = new Map();

/**
 * Returns the tab's element, and a function that brings it up to date.
 * @param {URLSearchParams} query `type`, `search` and `order` choose the rows, and `event` names one to expand
 */
export function historyTab(run, query) {
  const choice = Object.fromEntries(['type', 'search', 'order'].map((name) => [name, query.get(name) ?? '']));
  let linked = Number(query.get('event'));
  let shown;
  const status = h('span');
  const empty = h('p', { class: 'table-empty', hidden: true }, 'No events match.');
  const list = new VirtualList({
    label: 'Events',
    signal: run.signal,
    paint: (id, row) => patch(row, cells(run.history, run.history.entries[id])),
    details: (id) => eventDetails(run, id),
  });
  const update = () => {
    const { history } = run;
    const wanted = JSON.stringify([history.revision, history.isComplete, choice]);
    if (shown === wanted) return;
    shown = wanted;
    const ids = matchingIds(history, choice);
    list.update(choice.order === 'oldest' ? ids : ids.reverse());
    if (linked && list.reveal(linked)) linked = 0;
    empty.hidden = ids.length > 0 || !history.isComplete;
    patch(status, progress(history) ?? countText(ids.length, history.length));
  };
  const oninput = ({ target }) => {
    choice[target.name] = target.value;
    setQuery({ ...choice, event: '' });
    list.element.scrollTop = 0;
    update();
  };
  const actions = [
    h('input', {
      type: 'search', name: 'search', value: choice.search, placeholder: 'Name, type or ID', oninput,
      'aria-label': 'Search events',
    }),
    select({ name: 'type', value: choice.type, 'aria-label': 'Event type', oninput }, FILTERS),
    select({ name: 'order', value: choice.order, 'aria-label': 'Order', oninput }, ORDERS),
  ];
  const head = h('div', { class: 'vlist-head', 'aria-hidden': true },
    ['', 'ID', 'Time', 'Event', 'Name', 'Details'].map((title) => h('span', null, title)));
  const body = h('div', { class: 'run-history' }, head, list.element, empty);
  return { element: card({ title: 'Event history', subtitle: status, actions, flush: true }, body), update };
}

/** Returns how much of the history has been read, or `undefined` if all has. */
export function progress({ isComplete, loaded, length }) {
  if (loaded >= EVENTS_MAX) return `Only the first ${formatCount(loaded)} events are shown. Download the rest.`;
  if (isComplete) return undefined;
  return loaded < length ? `Loading: ${formatCount(loaded)} of ${plural(length, 'event')}` : 'Loading…';
}

/** Returns a `<select>` of `[value, label]` pairs. */
export function select(props, options) {
  return h('select', props, options.map(([value, label]) => h('option', { value }, label)));
}

function countText(matching, all) {
  return matching === all ? plural(all, 'event') : `${formatCount(matching)} of ${plural(all, 'event')}`;
}

function matchingIds(history, { type, search }) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const hasWords = (entry) => {
    const text = `${typeName(entry)} ${nameOf(history, entry)} ${entry.note}`.toLowerCase();
    return words.every((word) => word === String(entry.id) || text.includes(word));
  };
  const hasType = (entry) => !type || (type === 'failed' ? entry.failed : entry.category === type);
  const entries = history.entries.filter((entry) => hasType(entry) && (words.length === 0 || hasWords(entry)));
  return entries.map(({ id }) => id);
}

function cells(history, entry) {
  const name = nameOf(history, entry);
  return [
    icon('right'),
    h('span', { class: 'muted' }, entry.id),
    h('span', { class: 'muted' }, formatTime(entry.time, { millis: true })),
    h('span', { class: [`run-kind-${entry.category}`, entry.failed && 'run-failed'] },
      h('i', { class: 'run-dot' }), typeName(entry)),
    h('span', null, name),
    h('span', { class: 'muted' }, entry.note),
  ];
}

function nameOf(history, entry) {
  return entry.name || (history.entries[entry.opener]?.name ?? '');
}

function typeName({ type }) {
  if (!typeNames.has(type)) typeNames.set(type, enumName(type));
  return typeNames.get(type);
}
