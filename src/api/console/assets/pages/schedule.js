// One schedule: its rules, its recent and upcoming runs, and its actions.

import { Code, denied, identity, requestIds, rpc } from '../lib/api.js';
import { h, patch, replace } from '../lib/dom.js';
import { durationMs, enumName, formatCount, formatDuration, plural, quote } from '../lib/format.js';
import { payloadValue, payloadsView } from '../lib/payloads.js';
import { href, navigate, runHref } from '../lib/router.js';
import {
  badge, button, card, confirm, formDialog, idText, keyValues, live, notice, pageHeader, stats, statusBadge, table,
  time, toast,
} from '../lib/ui.js';
import { reasonsOf, stuckBadge } from './attention/causes.js';
import { taskQueueLink, workflowsHref } from './list/cells.js';
import { createSchedule, editSchedule } from './schedule-form.js';
import { timesPreview } from './schedule-preview.js';
import { describeSpec } from './schedule-spec.js';

/** @import { Json, Message } from '../lib/api.js' */
/** @import { FormValues } from '../lib/dialogs.js' */
/** @import { Child } from '../lib/dom.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Figure } from '../lib/widgets.js' */
/** @import { StuckReason } from './attention/causes.js' */

/** @typedef {{namespace: string, scheduleId: string, signal: AbortSignal}} SchedulePage */
/** @typedef {SchedulePage & {isPaused: boolean, listHref: string, refresh: () => void}} ActionContext */

const REFRESH_MS = 3000;
/** A list needs every shard, and must not keep the page from showing while another shard is down. */
const LIST_TIMEOUT_MS = 5000;
/** The most times in a response of `ListScheduleMatchingTimes`. */
const MATCHING_TIMES_MAX = 1000;
const OVERLAP = 'SCHEDULE_OVERLAP_POLICY';
const OVERLAP_CHOICES = [
  ['UNSPECIFIED', 'Follow the schedule’s policy'], ['ALLOW_ALL', 'Start anyway'], ['SKIP', 'Do not start'],
  ['BUFFER_ALL', 'Start when it ends'], ['CANCEL_OTHER', 'Cancel it'], ['TERMINATE_OTHER', 'Terminate it'],
].map(([name, label]) => ({ value: `${OVERLAP}_${name}`, label }));

/**
 * Renders the page. As in Temporal's UI, the paths `create` and `ID/edit` open the forms.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, { params: { namespace, scheduleId, action }, signal }) {
  const [header, body] = [h('div'), h('div', { class: 'stack' })];
  const listHref = href('namespaces', namespace, 'schedules');
  /** @param {{badges: Child, actions: Child}} [extra] */
  const showHeader = (extra) =>
    patch(header, pageHeader({ title: scheduleId, crumbs: [{ label: 'Schedules', href: listHref }], ...extra }));
  replace(root, showHeader(), body);
  const refreshNow = live(body, {
    load: () => Promise.all([
      rpc('DescribeSchedule', { namespace, scheduleId }, { signal }), listEntry(namespace, scheduleId, signal),
    ]),
    view: ([{ schedule, info = {} }, entry], refresh) => {
      const isPaused = schedule.state?.paused;
      showHeader({
        badges: stateBadges(isPaused, entry && reasonsOf(entry)),
        actions: actions({ namespace, scheduleId, isPaused, refresh, listHref, signal }),
      });
      return [banners(namespace, entry, info), view({ namespace, scheduleId, signal }, schedule, info)];
    },
    failed: (error) => {
      showHeader();
      if (scheduleId !== 'create' || error.code !== Code.NOT_FOUND || denied(namespace, 'write')) return;
      navigate(listHref, { replace: true });
      createSchedule({ namespace });
    },
    ms: REFRESH_MS,
    signal,
  });
  if (action === 'edit' && !denied(namespace, 'write')) {
    editSchedule({ namespace, scheduleId, signal, refresh: refreshNow });
  }
}

/**
 * Returns the badges of a schedule with these explained reasons. It is green only if it is known to have none.
 * @param {boolean} isPaused
 * @param {StuckReason[]|undefined} reasons
 */
export function stateBadges(isPaused, reasons) {
  const active = badge('Active', reasons?.length === 0 ? 'success' : 'neutral');
  return [isPaused ? badge('Paused', 'warning') : active, stuckBadge(reasons ?? [])];
}

/**
 * Returns the entry in the list, which has the server's own search attributes, or nothing if the list fails.
 * @param {string} namespace
 * @param {string} scheduleId
 * @param {AbortSignal} signal
 */
function listEntry(namespace, scheduleId, signal) {
  const request = { namespace, query: `ScheduleId = ${quote(scheduleId)}` };
  return rpc('ListSchedules', request, { signal, timeoutMs: LIST_TIMEOUT_MS })
    .then(({ schedules }) =>
      schedules?.find((/** @type {Message} */ entry) => entry.scheduleId === scheduleId), () => undefined);
}

/**
 * @param {string} namespace
 * @param {Message} entry
 * @param {Message} info
 */
function banners(namespace, entry, { runningWorkflows = [], recentActions = [] }) {
  if (!entry) return notice('neutral', 'The schedule could not be checked for problems.');
  /** @param {string} label @param {string} workflowId @param {string} [runId] */
  const link = (label, workflowId, runId) => h('a', { href: runHref(namespace, workflowId, runId) }, label);
  const [open] = runningWorkflows;
  /** @param {Message} action */
  const hasFailed = (action) => /_(FAILED|TIMED_OUT)$/.test(action.startWorkflowStatus);
  const failed = recentActions.findLast(hasFailed)?.startWorkflowResult;
  const links = {
    open: () => open && link('View the open run', open.workflowId),
    failed: () => failed && link('View the last failed run', failed.workflowId, failed.runId),
  };
  const removal = payloadValue(entry.searchAttributes?.indexedFields?.ScheduleIdleCloseTime);
  return [
    reasonsOf(entry).map(({ sentence, remedy, run }) =>
      notice('danger', h('strong', null, sentence), ' ', remedy, ' ', run && links[run]())),
    removal && notice('warning', h('strong', null, 'This schedule will be removed on ', time(removal, { zone: true })),
      ', because it has nothing left to do. Pause it to keep it. A trigger or an edit postpones the removal.'),
  ];
}

/**
 * @param {SchedulePage} page
 * @param {Message} schedule
 * @param {Message} info
 */
function view(page, { spec = {}, action, policies = {}, state = {} }, info) {
  /** @param {string} label @param {Json} value @param {string} hint @returns {Figure} */
  const count = (label, value, hint) => ({ label, value: formatCount(value), hint, tone: value > 0 && 'warning' });
  return [
    state.paused && notice('warning', h('strong', null, 'This schedule is paused. '), state.notes),
    stats([
      { label: 'Started', value: formatCount(info.actionCount), hint: 'runs in total' },
      { label: 'Running', value: info.runningWorkflows?.length ?? 0, hint: `${formatCount(info.bufferSize)} waiting` },
      count('Skipped', info.overlapSkipped, 'an earlier run was open'),
      count('Missed', info.missedCatchupWindow, 'past the catch-up window'),
      info.bufferDropped > 0 && count('Dropped', info.bufferDropped, 'too many were waiting'),
    ]),
    h('div', { class: 'columns' },
      card({ title: 'Rules' }, keyValues([
        ['When', describeSpec(spec).map((line) => h('div', null, line))],
        spec.startTime && ['From', time(spec.startTime)],
        spec.endTime && ['Until', time(spec.endTime)],
        (durationMs(spec.jitter) ?? 0) > 0 && ['Jitter', `up to ${formatDuration(spec.jitter)}`],
        state.limitedActions && ['Runs left', formatCount(state.remainingActions)],
        ['Overlap policy', enumName(policies.overlapPolicy ?? 'SKIP', OVERLAP)],
        ['Catch-up window', formatDuration(policies.catchupWindow)],
        ['Pause on failure', policies.pauseOnFailure ? 'Yes' : 'No'],
        !state.paused && ['Notes', state.notes],
        ['Created', time(info.createTime)],
        info.updateTime && ['Updated', time(info.updateTime)],
      ])),
      workflowCard(page, action?.startWorkflow ?? {}),
      recentCard(page, info),
      upcomingCard(state.paused ? [] : info.futureActionTimes ?? [])),
  ];
}

/**
 * @param {SchedulePage} page
 * @param {Message} start
 */
function workflowCard(page, start) {
  return card({ title: 'Workflow' }, keyValues([
    ['Type', idText(start.workflowType?.name)],
    ['Workflow ID', idText(start.workflowId)],
    ['Task queue', taskQueueLink(page.namespace, start.taskQueue?.name)],
    ['Input', payloadsView(start.input, page)],
  ]));
}

/**
 * @param {SchedulePage} page
 * @param {Message} info
 */
function recentCard({ namespace, scheduleId }, { recentActions = [] }) {
  const all = h('a', { href: workflowsHref(namespace, 'TemporalScheduledById', scheduleId) }, 'All runs');
  /** @param {Message} run */
  const link = (run) => run && idText(run.workflowId, runHref(namespace, run.workflowId, run.runId));
  return card({ title: 'Recent runs', actions: all, flush: true }, table({
    rows: recentActions.toReversed(), key: (row) => row.startWorkflowResult?.runId, empty: 'No run has started yet.',
    columns: [
      { title: 'Status', cell: (row) => row.startWorkflowStatus && statusBadge(row.startWorkflowStatus) },
      { title: 'Workflow ID', class: 'narrow', cell: (row) => link(row.startWorkflowResult) },
      { title: 'Started', cell: (row) => time(row.actualTime) },
    ],
  }));
}

/** @param {string[]} times */
function upcomingCard(times) {
  return card({ title: 'Upcoming runs', flush: true }, table({
    rows: times, key: (at) => at, empty: 'No run is planned.',
    columns: [
      { title: 'Time', cell: (at) => time(at, { zone: true }) },
      { title: 'Starts', class: 'numeric', cell: (at) => time(at, { relative: true }) },
    ],
  }));
}

/** @param {ActionContext} page */
function actions(page) {
  const disabled = denied(page.namespace, 'write');
  return [
    button(page.isPaused ? 'Unpause' : 'Pause', {
      icon: page.isPaused ? 'play' : 'pause', disabled, onclick: () => togglePause(page),
    }),
    button('Edit', { disabled, onclick: () => editSchedule(page) }),
    button('Trigger', { disabled, onclick: () => trigger(page) }),
    button('Backfill', { disabled, onclick: () => backfill(page) }),
    button('Delete', { kind: 'danger', disabled, onclick: () => remove(page) }),
  ];
}

/** @param {ActionContext} page */
function togglePause(page) {
  const [verb, name] = page.isPaused ? ['Unpause', 'unpause'] : ['Pause', 'pause'];
  return askAndPatch(page, `Schedule ${name}d`, ({ note }) => ({ [name]: note || `${verb}d by ${identity()}` }), {
    title: `${verb} this schedule?`, submitLabel: verb, fields: [{ name: 'note', label: 'Note' }],
    message: page.isPaused
      ? 'It starts workflows again from its next time. Times that passed while it was paused are not made up.'
      : 'It starts no workflows until it is unpaused. Running workflows continue.',
  });
}

/** @param {ActionContext} page */
function trigger(page) {
  return askAndPatch(page, 'Schedule triggered', (values) => ({ triggerImmediately: values }), {
    title: 'Trigger this schedule?', submitLabel: 'Trigger', message: 'This starts its workflow now.',
    fields: [{ name: 'overlapPolicy', label: 'If a run is still open', type: 'select', options: OVERLAP_CHOICES }],
  });
}

/** @param {ActionContext} page */
function backfill(page) {
  const { namespace, scheduleId } = page;
  /** @param {FormValues} values */
  const range = ({ from, until }) => {
    if (!from || !until) throw new Error('Choose both times to see how many runs this starts.');
    if (until < from) throw new Error('The end is before the start.');
    return { startTime: new Date(`${from}Z`), endTime: new Date(`${until}Z`) };
  };
  const { element, watch } = timesPreview(range, async ({ startTime, endTime }) => {
    // A backfill includes its start, and this call does not.
    const request = { namespace, scheduleId, startTime: new Date(startTime - 1), endTime };
    const { startTime: times = [] } = await rpc('ListScheduleMatchingTimes', request);
    if (times.length === 0) return 'The schedule has no time in this period.';
    const count = `${times.length >= MATCHING_TIMES_MAX ? 'at least ' : ''}${plural(times.length, 'time')}`;
    return [`The schedule has ${count} in this period. The first is `, time(times[0], { zone: true }), '.'];
  });
  /** @param {FormValues} values */
  const toPatch = (values) => ({ backfillRequest: [{ ...range(values), overlapPolicy: values.overlapPolicy }] });
  return askAndPatch(page, 'Backfill started', toPatch, {
    title: 'Backfill this schedule?', submitLabel: 'Backfill', watch,
    message: 'This starts its workflow for each of its times in the period, even for those that have had a run.',
    fields: [
      { name: 'from', label: 'From (UTC)', type: 'datetime-local', required: true },
      { name: 'until', label: 'Until (UTC)', type: 'datetime-local', required: true, after: element },
      // The default policy of a schedule would skip all runs but the first.
      {
        name: 'overlapPolicy', label: 'If a run is still open', type: 'select', options: OVERLAP_CHOICES,
        value: `${OVERLAP}_BUFFER_ALL`,
      },
    ],
  });
}

/**
 * @param {ActionContext} page
 * @param {string} outcome
 * @param {(values: FormValues) => Message} toPatch
 * @param {Parameters<typeof formDialog>[0]} form
 */
async function askAndPatch({ namespace, scheduleId, refresh }, outcome, toPatch, form) {
  // Submitting again after a lost response must not trigger twice. Only another period is another request.
  const requestId = requestIds();
  /** @param {FormValues} values */
  const request = ({ from, until }) =>
    ({ namespace, scheduleId, identity: identity(), requestId: requestId({ from, until }) });
  /** @param {FormValues} values */
  const submit = (values) => rpc('PatchSchedule', { ...request(values), patch: toPatch(values) });
  if (!(await formDialog({ ...form, submit }))) return;
  toast(outcome);
  refresh();
}

/** @param {ActionContext} page */
async function remove({ namespace, scheduleId, listHref, signal }) {
  const isDeleted = await confirm({
    title: 'Delete this schedule?', confirmLabel: 'Delete', danger: true,
    message: [idText(scheduleId), ' will be deleted. This cannot be undone. Workflows that it has started continue.'],
    action: () => rpc('DeleteSchedule', { namespace, scheduleId, identity: identity() }),
  });
  if (!isDeleted) return;
  toast('Schedule deleted');
  if (!signal.aborted) navigate(listHref);
}
