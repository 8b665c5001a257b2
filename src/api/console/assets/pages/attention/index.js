// "Needs attention": a namespace's stuck runs, grouped by cause, and its failing schedules. Each group is a filter.

import { Code, denied, rpc } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { formatCount, quote, truncate } from '../../lib/format.js';
import { decodeLabels, payloadValue } from '../../lib/payloads.js';
import { href, runHref } from '../../lib/router.js';
import { button, card, emptyState, idText, live, pageHeader, table, time } from '../../lib/ui.js';
import { ACTIONS, chooseAction, startAction } from '../batch/actions.js';
import { attributesOfFailure } from '../run/events.js';
import { STUCK, explain, reasonsOf, stuckBadge } from './causes.js';
import { queuesWithoutWorker } from './no-worker.js';

/** @import { Message } from '../../lib/api.js' */

/** @type {[string, string][]} */
const SECTIONS = [
  ['tasks', 'Failing workflow tasks'], ['retries', 'Activities and Nexus operations'], ['workers', 'No worker'],
  ['callbacks', 'Failing callbacks'],
];
// `id` is the section of the console that lists them. Standalone Nexus operations have none.
const WORKFLOWS = { id: 'workflows', count: 'CountWorkflowExecutions', nouns: ['workflow', 'workflows'] };
const ACTIVITIES = {
  id: 'activities', count: 'CountActivityExecutions', nouns: ['standalone activity', 'standalone activities'],
};
const OPERATIONS = { count: 'CountNexusOperationExecutions', nouns: ['standalone operation', 'standalone operations'] };
/** Counting the runs behind a backlog reads their records, so a larger backlog is shown as its number of tasks. */
const COUNTED_BACKLOG_MAX = 1000;
/** The number of groups in each section that show a failure. */
const EXAMPLES_MAX = 5;
const SCHEDULES_MAX = 20;

/** Renders the page. */
export function render(root, context) {
  const { params: { namespace }, signal } = context;
  const body = h('div', { class: 'stack' });
  const examples = new Map();
  const subtitle = 'Runs that are not making progress, grouped by cause, and schedules that keep failing.';
  replace(root, pageHeader({ title: 'Needs attention', subtitle }), body);
  live(body, { load: () => load(namespace, signal), view: (found) => view(context, found, examples), signal });
}

async function load(namespace, signal) {
  const call = (method, request) => rpc(method, { namespace, ...request }, { signal });
  // Everything but workflows can be turned off.
  const optional = (method, request) => call(method, request).catch((error) =>
    ([Code.UNIMPLEMENTED, Code.PERMISSION_DENIED].includes(error.code) ? {} : Promise.reject(error)));
  const count = (kind, query) => (kind === WORKFLOWS ? call : optional)(kind.count, { query });
  const marked = async (kind) => ((await count(kind, `GROUP BY ${STUCK}`)).groups ?? []).map((group) => {
    const reason = payloadValue(group.groupValues[0]);
    return { ...explain(reason), kind, count: Number(group.count), query: `${STUCK} = ${quote(reason)}` };
  });
  const waiting = async (group) => {
    const { query, backlog, activityQueue } = group;
    if (backlog <= COUNTED_BACKLOG_MAX) {
      const counted = async (kind) => ({ ...group, kind, count: Number((await count(kind, query)).count ?? 0) });
      return Promise.all((activityQueue ? [WORKFLOWS, ACTIVITIES] : [WORKFLOWS]).map(counted));
    }
    // Even a list of one reads the whole backlog, unless its kind of run is rare. So it is the last resort.
    const has = async (list) => Boolean((await optional(list, { query, pageSize: 1 })).executions);
    const hasActivities = activityQueue && await has('ListActivityExecutions');
    const hasWorkflows = !hasActivities || await has('ListWorkflowExecutions');
    return [hasWorkflows && WORKFLOWS, hasActivities && ACTIVITIES].filter(Boolean).map((kind, _, kinds) =>
      ({ ...group, kind, count: backlog, nouns: ['', kinds.length > 1 ? `tasks, some of ${kind.nouns[1]}` : 'tasks'] }));
  };
  const withoutWorker = async () => {
    const { groups, isPartial } = await queuesWithoutWorker(namespace, signal);
    return { groups: (await Promise.all(groups.map(waiting))).flat(), isPartial };
  };
  const [schedules, workers, ...others] = await Promise.all([
    optional('ListSchedules', { query: `${STUCK} IS NOT NULL`, maximumPageSize: SCHEDULES_MAX }),
    withoutWorker(), ...[WORKFLOWS, ACTIVITIES, OPERATIONS].map(marked),
  ]);
  const groups = [...others.flat(), ...workers.groups].filter((group) => group.count > 0);
  return { groups: groups.sort((a, b) => b.count - a.count), schedules, hasMoreQueues: workers.isPartial };
}

function view(context, { groups, schedules, hasMoreQueues }, examples) {
  const page = (...rest) => href('namespaces', context.params.namespace, ...rest);
  const section = ([id, title]) => {
    const own = groups.filter((group) => group.section === id);
    const more = id === 'workers' && hasMoreQueues &&
      h('a', { href: page('task-queues') }, 'More task queues may lack a worker');
    const items = own.map((group, index) => groupView(context, group, index < EXAMPLES_MAX && examples));
    const list = h('ul', { class: 'groups' }, items);
    return (own.length > 0 || more) && card({ title, flush: true, actions: more }, list);
  };
  const cards = [...SECTIONS.map(section), schedules.schedules && schedulesView(page, schedules)].filter(Boolean);
  return cards.length > 0 ? cards : emptyState('Nothing needs attention',
    'No workflow task, activity, callback or schedule keeps failing, and every waiting task has a worker.');
}

function groupView(context, group, examples) {
  const { namespace } = context.params;
  const { kind, count, query, queue } = group;
  const key = `${kind.count} ${query}`;
  const [one, many] = group.nouns ?? kind.nouns;
  const amount = [h('strong', null, formatCount(count)), ' ', count === 1 ? one : many];
  const list = kind.id && href('namespaces', namespace, kind.id, { query });
  return h('li', { key },
    h(list ? 'a' : 'span', { class: 'amount', href: list }, amount),
    h('div', { class: 'cause' },
      h('h3', null, group.sentence),
      examples && kind === WORKFLOWS && !queue && example(context, group, key, examples),
      h('p', { class: 'muted' }, group.remedy),
      queue && h('p', { class: 'muted' }, 'The oldest task was scheduled ', time(group.since, { relative: true }), '. ',
        h('a', { href: href('namespaces', namespace, 'task-queues', queue) }, 'Open the task queue')),
      !list && h('code', { class: 'muted' }, query)),
    kind.id && actionButtons(context, group));
}

function actionButtons(context, { kind, query, actions, cause, subject, activityQueue }) {
  const activityType = cause?.startsWith('Activity') ? subject : undefined;
  const target = { kind: kind.id, query, activityType, activityQueue };
  const options = { small: true, disabled: denied(context.params.namespace, 'write') };
  const offer = (name) => {
    const action = ACTIONS[kind.id][name];
    const onclick = () => startAction(context, target, name);
    return action && button(action.label, { ...options, kind: action.danger && 'danger', onclick });
  };
  return h('div', { class: 'row' }, actions.map(offer),
    button('More…', { ...options, onclick: () => chooseAction(context, target) }));
}

/** Returns an element that shows the failure of one of the group's runs, which is loaded once and later. */
function example({ params: { namespace }, signal }, group, key, examples) {
  if (!examples.has(key)) examples.set(key, loadExample(namespace, group, signal).catch(() => null));
  const element = h('div', { class: 'example', key: 'example', keep: true });
  examples.get(key).then((found) => found?.message && replace(element,
    idText(found.workflowId, runHref(namespace, found.workflowId, found.runId)), ': ', truncate(found.message, 300)));
  return element;
}

async function loadExample(namespace, { query, cause, subject, section }, signal) {
  const call = (method, request) => rpc(method, { namespace, ...request }, { signal });
  const [{ execution }] = (await call('ListWorkflowExecutions', { query, pageSize: 1 })).executions;
  const withMessage = async (failure) =>
    failure && { ...execution, ...attributesOfFailure(await decodeLabels(failure, { namespace, signal })) };
  if (section === 'tasks') {
    const { history } = await call('GetWorkflowExecutionHistoryReverse', { execution, maximumPageSize: 10 });
    const failed = history.events.map((event) => event.workflowTaskFailedEventAttributes).find(Boolean);
    return withMessage(cause !== 'WorkflowTaskTimingOut' && failed?.failure);
  }
  const run = await call('DescribeWorkflowExecution', { execution });
  if (section === 'callbacks') {
    const failing = run.callbacks.find(({ state, attempt }) => attempt > 0 && !/SUCCEEDED|FAILED/.test(state));
    return withMessage(failing?.lastAttemptFailure);
  }
  const failures = cause.startsWith('Activity')
    ? run.pendingActivities.filter(({ activityType }) => activityType.name === subject).map((at) => at.lastFailure)
    : run.pendingNexusOperations.filter(({ endpoint }) => endpoint === subject).map((at) => at.lastAttemptFailure);
  return withMessage(failures.find(Boolean));
}

function schedulesView(page, { schedules, nextPageToken }) {
  const all = nextPageToken && h('a', { href: page('schedules', { query: `${STUCK} IS NOT NULL` }) }, 'Show all');
  /** @param {Message} [action] */
  const lastRun = ({ actualTime, startWorkflowResult: run } = {}) =>
    run && h('a', { href: page('workflows', run.workflowId, run.runId) }, time(actualTime, { relative: true }));
  return card({ title: 'Failing schedules', flush: true, actions: all }, table({
    label: 'Failing schedules', rows: schedules, key: (row) => row.scheduleId,
    columns: [
      { title: 'State', cell: (row) => stuckBadge(reasonsOf(row)) },
      { title: 'Schedule ID', cell: (row) => idText(row.scheduleId, page('schedules', row.scheduleId)) },
      { title: 'Cause', cell: (row) => reasonsOf(row).map(({ sentence }) => h('div', null, sentence)) },
      { title: 'Last run', cell: (row) => lastRun(row.info?.recentActions?.at(-1)) },
    ],
  }));
}
