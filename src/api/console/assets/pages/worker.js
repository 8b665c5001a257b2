// One worker, as of its last heartbeat: its host, slots, pollers and cache.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { formatCount, formatNumber } from '../lib/format.js';
import { href } from '../lib/router.js';
import { badge, card, idText, keyValues, live, pageHeader, stats, statusBadge, table, time } from '../lib/ui.js';
import { taskQueueLink, versionLink } from './list/cells.js';
import { sdkText } from './workers.js';

/** @import { Message } from '../lib/api.js' */
/** @import { Count } from '../lib/format.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Column } from '../lib/widgets.js' */

/** Each type of task, with the fields of the heartbeat that have its slots and its pollers. */
const TYPES = [
  ['Workflow', 'workflowTaskSlotsInfo', 'workflowPollerInfo', 'workflowStickyPollerInfo'],
  ['Activity', 'activityTaskSlotsInfo', 'activityPollerInfo'],
  ['Local activity', 'localActivitySlotsInfo'],
  ['Nexus', 'nexusTaskSlotsInfo', 'nexusPollerInfo'],
];

/**
 * Renders the page.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, { params: { namespace, instanceKey }, signal }) {
  const crumbs = [{ label: 'Workers', href: href('namespaces', namespace, 'workers') }];
  const load = () => rpc('DescribeWorker', { namespace, workerInstanceKey: instanceKey }, { signal });
  /** @param {Message} response */
  const view = ({ workerInfo: { workerHeartbeat: worker } }) => [
    pageHeader({ title: worker.workerIdentity || instanceKey, crumbs, badges: statusBadge(worker.status) }),
    figures(worker), slotsCard(worker), summaryCard(namespace, worker),
  ];
  const body = h('div', { class: 'stack' });
  replace(root, body);
  live(body, { load, view, signal });
}

/** @param {Message} heartbeat */
function figures({ hostInfo: host = {}, totalStickyCacheHit: hits = 0, totalStickyCacheMiss: misses = 0, ...worker }) {
  const percent = (share = 0) => `${formatNumber(share * 100)}%`;
  return stats([
    { label: 'Last heartbeat', value: time(worker.heartbeatTime, { relative: true }), hint: 'figures are as of then' },
    { label: 'CPU', value: percent(host.currentHostCpuUsage), hint: 'of the host' },
    { label: 'Memory', value: percent(host.currentHostMemUsage), hint: 'of the host' },
    {
      label: 'Cached workflows', value: formatCount(worker.currentStickyCacheSize),
      hint: hits + misses > 0 && `${percent(hits / (hits + misses))} of tasks hit the cache`,
    },
  ]);
}

/** @param {Message} worker */
function slotsCard(worker) {
  const rows = TYPES.filter(([, slots]) => worker[slots]).map(([type, slots, ...pollers]) =>
    ({ type, ...worker[slots], pollers: pollers.map((name) => worker[name]).filter(Boolean) }));
  /** @param {string} title @param {(row: Message) => Count} value @returns {Column} */
  const count = (title, value) => ({ title, class: 'numeric', cell: (row) => formatCount(value(row)) });
  // A supplier without a fixed number of slots reports -1.
  /** @param {Message} message */
  const free = ({ currentAvailableSlots: slots = 0, currentUsedSlots: used }) =>
    (slots < 0 ? null : slots === 0 && used > 0 ? badge('None', 'warning') : formatCount(slots));
  /** @param {Message} row */
  const lastTask = ({ pollers }) => pollers.map((/** @type {Message} */ at) => at.lastSuccessfulPollTime)
    .filter(Boolean).sort().at(-1);
  return card({ title: 'Tasks by type', flush: true }, table({
    rows, key: (row) => row.type, empty: 'The worker reports no slots.',
    columns: [
      { title: 'Type', cell: (row) => row.type },
      count('Slots in use', (row) => row.currentUsedSlots),
      { title: 'Free slots', class: 'numeric', cell: free },
      count('Processed', (row) => row.totalProcessedTasks),
      count('Failed', (row) => row.totalFailedTasks),
      count('Pollers', (row) => row.pollers.reduce((/** @type {number} */ sum, /** @type {Message} */ poller) =>
        sum + (poller.currentPollers ?? 0), 0)),
      { title: 'Last task', cell: (row) => time(lastTask(row), { relative: true }) },
    ],
  }));
}

/**
 * @param {string} namespace
 * @param {Message} worker
 */
function summaryCard(namespace, worker) {
  return card({ title: 'Summary' }, keyValues([
    ['Task queue', taskQueueLink(namespace, worker.taskQueue)],
    ['Version', versionLink(namespace, worker.deploymentVersion) ?? 'Unversioned'],
    ['SDK', sdkText(worker)],
    ['Plugins', worker.plugins?.map((/** @type {Message} */ { name, version }) =>
      [name, version].filter(Boolean).join(' ')).join(', ')],
    ['Host', worker.hostInfo?.hostName],
    ['Process ID', worker.hostInfo?.processId],
    ['Instance key', idText(worker.workerInstanceKey)],
    ['Started', time(worker.startTime)],
  ]));
}
