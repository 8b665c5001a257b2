// Finds task queues. The API cannot list them, so this page collects the names that other lists mention.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { formatCount, formatDuration } from '../lib/format.js';
import { href, navigate } from '../lib/router.js';
import { badge, button, card, emptyState, icon, live, notice, pageHeader, table } from '../lib/ui.js';
import { taskQueueLink } from './list/cells.js';
import { TASK_TYPES, describeQueue, summarize } from './queue-state.js';

const REFRESH_MS = 10_000;
// These bound the calls of one refresh.
const SAMPLE_SIZE = 200;
const DEPLOYMENTS_MAX = 10;
const DESCRIBED_MAX = 20;
const DESCRIBED_AT_ONCE = 4;

const SOURCES = [
  ['running workflows', queuesOfWorkflows], ['workers', queuesOfWorkers], ['deployments', queuesOfDeployments],
  ['limits', queuesWithLimits],
];
/** A queue whose oldest task has waited this long is not healthy, even if it has workers. */
const BEHIND_MS = 60_000;

/** Renders the page. */
export function render(root, { params: { namespace }, signal }) {
  const body = h('div', { class: 'stack' });
  const input = h('input', {
    type: 'search', class: 'grow', required: true, 'aria-label': 'Task queue name', placeholder: 'Task queue name',
  });
  const onsubmit = (event) => {
    event.preventDefault();
    navigate(href('namespaces', namespace, 'task-queues', input.value));
  };
  replace(root, pageHeader({ title: 'Task queues' }),
    h('form', { class: 'row search', role: 'search', onsubmit }, icon('search'), input,
      button('Open', { type: 'submit' })),
    body);
  live(body, { load: () => load(namespace, signal), view: (data) => view(namespace, data), ms: REFRESH_MS, signal });
}

async function load(namespace, signal) {
  const call = (method, request) => rpc(method, { namespace, ...request }, { signal });
  const results = await Promise.allSettled(SOURCES.map(([, find]) => find(call)));
  if (results.every(({ reason }) => reason)) throw results[0].reason;
  const found = new Map();
  for (const [index, { value = [] }] of results.entries()) {
    for (const name of new Set(value.filter(Boolean))) found.set(name, [...(found.get(name) ?? []), SOURCES[index][0]]);
  }
  const queues = [...found].map(([name, sources]) => ({ name, sources })).sort((a, b) => a.name.localeCompare(b.name));
  const pending = queues.slice(0, DESCRIBED_MAX);
  const describeNext = async () => {
    for (let queue = pending.shift(); queue; queue = pending.shift()) {
      // A queue that cannot be described is still listed, without figures.
      queue.state = await describeQueue(namespace, queue.name, TASK_TYPES, signal).then(summarize, () => null);
    }
  };
  await Promise.all(Array.from({ length: DESCRIBED_AT_ONCE }, describeNext));
  return { queues, failed: SOURCES.filter((_, index) => results[index].reason).map(([name]) => name) };
}

function view(namespace, { queues, failed }) {
  const figure = (title, text) => ({ title, class: 'numeric', cell: ({ state }) => state && text(state) });
  return [
    failed.length > 0 && notice('warning', `This list may be incomplete: ${failed.join(' and ')} could not be read.`),
    card({ flush: true }, table({
      label: 'Task queues', rows: queues, key: (queue) => queue.name,
      columns: [
        { title: 'Name', cell: (queue) => taskQueueLink(namespace, queue.name) },
        { title: 'State', cell: ({ state }) => state && stateBadge(state) },
        figure('Backlog', (state) => formatCount(state.backlog)),
        figure('Oldest task', (state) => (state.backlog > 0 ? formatDuration(state.ageMs) : null)),
        figure('Workers', (state) => formatCount(state.workers)),
        { title: 'Seen in', class: 'muted optional', cell: (queue) => queue.sources.join(', ') },
      ],
      empty: emptyState('No task queues in use', 'A task queue exists as soon as a workflow or a worker uses it.'),
    })),
    h('p', { class: 'hint' }, `These are the queues of the latest ${SAMPLE_SIZE} running workflows, and of workers, `,
      'deployments and concurrency limits. Open any other queue by its name.',
      queues.length > DESCRIBED_MAX && ` Figures are shown for the first ${DESCRIBED_MAX}.`),
  ];
}

function stateBadge({ unserved, workers, ageMs }) {
  if (unserved.length > 0) return badge('No worker', 'danger');
  if (ageMs >= BEHIND_MS) return badge('Behind', 'warning');
  return workers > 0 ? badge('Polled', 'success') : badge('Idle');
}

async function queuesOfWorkflows(call) {
  const request = { query: 'ExecutionStatus = "Running"', pageSize: SAMPLE_SIZE };
  return (await call('ListWorkflowExecutions', request)).executions?.map((run) => run.taskQueue);
}

async function queuesOfWorkers(call) {
  return (await call('ListWorkers', { pageSize: SAMPLE_SIZE })).workers?.map((worker) => worker.taskQueue);
}

async function queuesOfDeployments(call) {
  const { workerDeployments = [] } = await call('ListWorkerDeployments', { pageSize: DEPLOYMENTS_MAX });
  const versions = workerDeployments.map((at) => (at.currentVersionSummary ?? at.latestVersionSummary))
    .map((summary) => summary?.deploymentVersion).filter(Boolean);
  const described = await Promise.all(
    versions.map((deploymentVersion) => call('DescribeWorkerDeploymentVersion', { deploymentVersion })));
  return described.flatMap(({ versionTaskQueues = [] }) => versionTaskQueues.map((queue) => queue.name));
}

async function queuesWithLimits(call) {
  return (await call('ListConcurrencyLimits')).queues?.map((queue) => queue.taskQueue);
}
