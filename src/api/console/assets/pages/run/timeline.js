// The timeline: a row for each activity, timer, child, Nexus operation, signal, update and marker, on one time axis.

import { h, patch } from '../../lib/dom.js';
import { enumName, formatDuration, formatTime, plural, timeMs } from '../../lib/format.js';
import { card, icon } from '../../lib/ui.js';
import { eventDetails } from './event-details.js';
import { progress, select, wordsOf } from './history-tab.js';
import { clip } from './phrase.js';
import { VirtualList } from './virtual-list.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Absent, Tone } from '../../lib/widgets.js' */
/** @import { LoadedRun } from './run.js' */
/** @import { Span } from './spans.js' */

/** @typedef {Map<string|undefined, Message>} Pending The pending activities, by id. */
/** @typedef {{span: Span, from: number, started?: number, to: number, attempt?: number, state: string}} TimelineRow */
/** @typedef {{ticks: {time: number, label: string}[], percent: (time: number) => string}} TimeScale */

const FILTERS = [['', 'All'], ['open', 'Pending'], ['failed', 'Failed or retried']];
/** @type {Record<string, string>} */
const KINDS = {
  activity: 'Activity', timer: 'Timer', child: 'Child', nexus: 'Nexus', signal: 'Signal', update: 'Update',
  marker: 'Marker', workflow: 'Cancel',
};
/** @type {Record<string, Tone>} */
const TONES = {
  Completed: 'success', Fired: 'neutral', Failed: 'danger', 'Timed out': 'danger', Terminated: 'danger',
  Canceled: 'neutral', Unfinished: 'neutral', Retrying: 'warning', Paused: 'warning', '': 'accent',
};
/** The distances between ticks that are round in some unit, in milliseconds. */
const TICK_STEPS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 15, 30].flatMap((count) => [count * 1000, count * 60_000]),
  ...[1, 2, 3, 6, 12, 24, 48, 168, 720, 2160, 8760].map((hours) => hours * 3_600_000),
].sort((a, b) => a - b);
const TICKS_MAX = 7;

/**
 * Returns the timeline's element, and a function that brings it up to date.
 * @param {LoadedRun} run
 */
export function timeline(run) {
  const status = h('span');
  const axis = h('span', { class: 'run-track' });
  const empty = h('p', { class: 'table-empty', hidden: true });
  const filter = select({ 'aria-label': 'Rows', oninput: () => update() }, FILTERS);
  const search = h('input', {
    type: 'search', placeholder: 'Name, ID or input', 'aria-label': 'Search rows', oninput: () => update(),
  });
  const zoom = h('input', { type: 'checkbox', oninput: () => update() });
  /** @type {Pending} */
  let pending;
  /** @type {TimeScale} */
  let scale;
  /** @param {number} id */
  const rowOf = (id) => describeRow(run, /** @type {Span} */ (run.history.spans.all.get(id)), pending);
  const list = new VirtualList({
    label: 'Timeline',
    signal: run.signal,
    beforePaint: (ids) => {
      scale = scaleOf(run, zoom.checked ? ids.map(rowOf) : []);
      patch(axis, scale.ticks.map((tick) => h('span', { style: { left: scale.percent(tick.time) } }, tick.label)));
      return zoom.checked;
    },
    paint: (id, row) => {
      patch(row, cells(rowOf(id), scale));
      const details = row.nextElementSibling;
      if (details && details.childElementCount < rowOf(id).span.eventIds.length) patch(details, detailsOf(run, id));
    },
    details: (id) => detailsOf(run, id),
  });
  const update = () => {
    const { history } = run;
    pending = new Map(run.description.pendingActivities?.map((/** @type {Message} */ activity) =>
      [activity.activityId, activity]));
    const ids = withWords(run, matchingIds(run, filter.value, pending), search.value);
    list.update(ids);
    empty.hidden = ids.length > 0 || !history.isComplete;
    const isFiltered = filter.value || search.value;
    patch(empty, isFiltered ? 'No rows match.' : 'The run has no activities, timers, children or messages.');
    patch(status, progress(history) ?? plural(ids.length, 'row'));
  };
  const actions = [legend(), h('label', { class: 'row hint' }, zoom, 'Zoom to the rows in view'), search, filter];
  const head = h('div', { class: 'vlist-head', 'aria-hidden': true },
    h('span'), h('span', null, 'Name'), axis, h('span', null, 'State'), h('span', { class: 'numeric' }, 'Duration'));
  const body = h('div', { class: 'run-timeline' }, head, list.element, empty);
  return { element: card({ title: 'Timeline', subtitle: status, actions, flush: true }, body), update };
}

function legend() {
  return h('span', { class: 'run-legend hint tone-neutral', 'aria-hidden': true },
    h('i', { class: 'run-bar queued' }), 'Queued or retrying', h('i', { class: 'run-bar' }), 'Running');
}

/**
 * @param {LoadedRun} run
 * @param {number} id
 */
function detailsOf(run, id) {
  return /** @type {Span} */ (run.history.spans.all.get(id)).eventIds.map((eventId) => eventDetails(run, eventId));
}

/**
 * @param {LoadedRun} run
 * @param {string} filter
 * @param {Pending} pending
 */
function matchingIds(run, filter, pending) {
  const { all, open } = run.history.spans;
  if (!filter) return [...all.keys()];
  /** @param {Span} span */
  const isTroubled = (span) => {
    const { state, attempt } = describeRow(run, span, pending);
    return TONES[state] === 'danger' || (attempt ?? 0) > 1;
  };
  const spans = filter === 'open' ? [...open].filter(() => run.isOpen) : [...all.values()].filter(isTroubled);
  return spans.map((span) => span.entry.id);
}

/**
 * @param {LoadedRun} run
 * @param {number[]} ids
 * @param {string} text
 */
function withWords(run, ids, text) {
  const words = wordsOf(text);
  return words.length === 0 ? ids : ids.filter((id) => {
    const span = /** @type {Span} */ (run.history.spans.all.get(id));
    const label = `${span.entry.name} ${noteOf(span)} ${span.entry.input}`.toLowerCase();
    return words.every((word) => label.includes(word));
  });
}

/**
 * Returns what tells a row from the others with its name.
 * @param {Span} span
 */
function noteOf({ entry, activityId }) {
  if (entry.hasSummary || entry.category === 'timer' || entry.category === 'child') return entry.note;
  return [activityId && `#${clip(activityId, 40)}`, entry.input].filter(Boolean).join(' ');
}

/**
 * Completes a span with the description, because an activity's start is an event only once the activity has ended.
 * @param {LoadedRun} run
 * @param {Span} span
 * @param {Pending} pending
 * @returns {TimelineRow}
 */
function describeRow(run, span, pending) {
  const from = span.kind ? /** @type {number} */ (span.started) : span.entry.time;
  const row = { span, from, started: span.started, to: /** @type {number} */ (span.ended), attempt: span.attempt };
  if (span.ended !== undefined) return { ...row, state: span.outcome ? enumName(span.outcome) : '' };
  if (!run.history.isComplete) return { ...row, to: row.started ?? row.from, state: 'Loading' };
  if (!run.isOpen) return { ...row, to: endOf(run), state: 'Unfinished' };
  const activity = pending.get(span.activityId);
  const started = activity ? timeMs(activity.lastStartedTime) ?? undefined : span.started;
  const attempt = activity?.attempt;
  return { ...row, started, attempt, to: Math.max(run.now, row.from), state: openState(span, activity, started) };
}

/**
 * @param {Span} span
 * @param {Message|undefined} activity
 * @param {number|undefined} started
 */
function openState(span, activity, started) {
  if (span.due) return 'Waiting';
  if (activity?.state.endsWith('_CANCEL_REQUESTED')) return 'Canceling';
  if (started) return 'Running';
  if (activity?.paused) return 'Paused';
  return activity?.attempt > 1 ? 'Retrying' : 'Queued';
}

/** @param {LoadedRun} run */
function endOf(run) {
  return timeMs(run.info.closeTime) ?? run.now;
}

/**
 * Returns the time axis for `rows`, or for the whole run if there are none. Ticks count from the run's start.
 * @param {LoadedRun} run
 * @param {TimelineRow[]} rows
 * @returns {TimeScale}
 */
function scaleOf(run, rows) {
  const origin = run.history.entries[1]?.time ?? timeMs(run.info.startTime);
  const from = rows.length > 0 ? Math.min(...rows.map((row) => row.from)) : origin;
  const to = rows.length > 0 ? Math.max(...rows.map((row) => row.to)) : endOf(run);
  const length = Math.max(to - from, 1);
  const step = TICK_STEPS.find((candidate) => length / candidate < TICKS_MAX) ?? length;
  const ticks = [];
  for (let offset = Math.ceil((from - origin) / step) * step; origin + offset < from + length * 0.94; offset += step) {
    ticks.push({ time: origin + offset, label: tickLabel(origin, offset, step) });
  }
  /** @param {number} time */
  const fraction = (time) => Math.min(Math.max((time - from) / length, 0), 1);
  return { ticks, percent: (time) => `${(fraction(time) * 100).toFixed(2)}%` };
}

/**
 * @param {number} origin
 * @param {number} offset
 * @param {number} step
 */
function tickLabel(origin, offset, step) {
  // Far from the start, a rounded duration would be the same for neighboring ticks.
  if (offset <= step * 2 * TICKS_MAX) return formatDuration(offset);
  return formatTime(origin + offset, { date: step >= 3_600_000, millis: step < 1000 });
}

/**
 * @param {TimelineRow} row
 * @param {TimeScale} scale
 */
function cells({ span, from, started, to, attempt, state }, scale) {
  const { entry } = span;
  const isInstant = span.eventIds.length === 1 && span.ended === from;
  const note = noteOf(span);
  /** @param {string|Absent} kind @param {number} begin @param {number} end */
  const bar = (kind, begin, end) => h('i', {
    class: ['run-bar', kind], style: { left: scale.percent(begin), right: `calc(100% - ${scale.percent(end)})` },
  });
  const tone = `tone-${TONES[state] ?? 'info'}`;
  return [
    icon('right'),
    h('span', { class: `run-kind-${entry.category}`, title: `${entry.name} ${note}` },
      h('span', { class: 'run-kind' }, span.kind ?? KINDS[entry.category]), ' ', entry.name,
      note && h('span', { class: 'muted' }, ` · ${note}`)),
    h('span', { class: ['run-track', tone], title: timesText(from, started, to) },
      scale.ticks.map((tick) => h('b', { style: { left: scale.percent(tick.time) } })),
      started !== from && bar('queued', from, started ?? to),
      started !== undefined && bar(isInstant ? 'instant' : span.due && 'timer', started, to)),
    h('span', { class: ['run-state', tone] }, state,
      (attempt ?? 0) > 1 && h('span', { class: 'muted' }, ` · attempt ${attempt}`)),
    h('span', { class: 'numeric muted' }, !isInstant && [span.kind && '≈', formatDuration(to - from)]),
  ];
}

/**
 * @param {number} from
 * @param {number|undefined} started
 * @param {number} to
 */
function timesText(from, started, to) {
  const queued = started === from ? '' : `, queued for ${formatDuration((started ?? to) - from)}`;
  const ran = started !== undefined && started < to ? `, ran for ${formatDuration(to - started)}` : '';
  return formatTime(from, { millis: true }) + queued + ran;
}
