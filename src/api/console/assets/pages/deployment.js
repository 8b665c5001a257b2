// One worker deployment: where it routes new workflows, its versions, and the task queues of the selected version.

import { denied, identity, rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName, formatCount, formatDuration } from '../lib/format.js';
import { href } from '../lib/router.js';
import {
  badge, button, card, errorText, explainConflict, formDialog, idText, keyValues, live, notice, pageHeader, table, time,
  toast,
} from '../lib/ui.js';
import { currentVersion, rampingVersion } from './deployments.js';
import { taskQueueLink, workflowsHref } from './list/cells.js';

/** @import { Message } from '../lib/api.js' */
/** @import { Field, FormValues } from '../lib/dialogs.js' */
/** @import { Child } from '../lib/dom.js' */
/** @import { PageContext } from '../lib/router.js' */
/** @import { Tone } from '../lib/widgets.js' */

/** @typedef {{namespace: string, info: Message, conflictToken: string, refresh: () => void}} Deployment */

/** @type {Map<string, Tone>} */
const TONES = new Map([['Current', 'success'], ['Ramping', 'info'], ['Draining', 'warning']]);

/**
 * Renders the page. The query parameter `build` selects a version.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, { params: { namespace, name }, query, signal }) {
  const body = h('div', { class: 'stack' });
  const crumbs = [{ label: 'Worker deployments', href: href('namespaces', namespace, 'worker-deployments') }];
  /** @param {string} method @param {Message} request */
  const call = (method, request) => rpc(method, { namespace, ...request }, { signal });
  const load = async () => {
    const deployment = await call('DescribeWorkerDeployment', { deploymentName: name });
    const { workerDeploymentInfo: info, conflictToken } = deployment;
    const usual = info.routingConfig?.currentDeploymentVersion ?? info.versionSummaries?.[0]?.deploymentVersion;
    const buildId = query.get('build') ?? usual?.buildId;
    const request = { deploymentVersion: { deploymentName: name, buildId }, reportTaskQueueStats: true };
    const version = buildId && (await call('DescribeWorkerDeploymentVersion', request).catch((error) => ({ error })));
    return { info, conflictToken, buildId, version };
  };
  /** @param {Awaited<ReturnType<typeof load>>} loaded @param {() => void} refresh */
  const view = ({ info, conflictToken, buildId, version }, refresh) => [
    routingCard(info, routingButtons({ namespace, info, conflictToken, refresh })),
    versionsCard(namespace, info), version && queuesCard(namespace, buildId, version),
  ];
  replace(root, pageHeader({ title: name, crumbs }), body);
  live(body, { load, view, signal });
}

/** @param {Deployment} deployment */
function routingButtons(deployment) {
  const disabled = denied(deployment.namespace, 'write');
  return [
    button('Set current version', { small: true, disabled, onclick: () => setCurrent(deployment) }),
    button('Set ramping version', { small: true, disabled, onclick: () => setRamping(deployment) }),
  ];
}

/** @param {Deployment} deployment */
function setCurrent(deployment) {
  const value = deployment.info.routingConfig?.currentDeploymentVersion?.buildId ?? '';
  const options = [...buildIds(deployment), { value: '', label: 'Unversioned workers' }];
  return changeRouting(deployment, 'SetWorkerDeploymentCurrentVersion', {
    title: 'Set the current version', submitLabel: 'Set current',
    message: 'New and auto-upgrade workflows go to this version. Pinned workflows stay on theirs.',
    fields: [{ name: 'buildId', label: 'Version', type: 'select', value, options }],
    request: ({ buildId }) => ({ buildId }),
  });
}

/** @param {Deployment} deployment */
function setRamping(deployment) {
  const routing = deployment.info.routingConfig ?? {};
  const current = routing.currentDeploymentVersion?.buildId;
  const percentage = routing.rampingVersionPercentage;
  // The prefix tells a build from the other two choices, whatever its id.
  const choice = (buildId = '') => ({ value: `build:${buildId}`, label: buildId || 'Unversioned workers' });
  const options = [
    ...buildIds(deployment).filter((id) => id !== current).map(choice), current && choice(),
    { value: 'none', label: 'None: end the ramp' },
  ].filter(Boolean);
  const { value } = rampingVersion(routing) ? choice(routing.rampingDeploymentVersion?.buildId) : options[0];
  return changeRouting(deployment, 'SetWorkerDeploymentRampingVersion', {
    title: 'Set the ramping version', submitLabel: 'Set ramp',
    message: 'A share of new and auto-upgrade workflows goes to this version instead of the current one.',
    fields: [
      { name: 'target', label: 'Version', type: 'select', value, options },
      {
        name: 'percentage', label: 'Percentage', type: 'number', min: 0, max: 100, step: 'any', required: true,
        value: percentage, shownIf: ({ target }) => target !== 'none',
      },
    ],
    request: ({ target, percentage: share }) =>
      (target === 'none' ? {} : { buildId: target.replace('build:', ''), percentage: Number(share) }),
  });
}

/**
 * @param {Deployment} deployment
 * @returns {string[]}
 */
function buildIds({ info }) {
  return (info.versionSummaries ?? []).map((/** @type {Message} */ summary) => summary.deploymentVersion.buildId);
}

/**
 * The token is that of the routing on the screen, so a change that someone has made since is not overwritten.
 * @param {Deployment} deployment
 * @param {string} method
 * @param {{title: string, submitLabel: string, message: string, fields: Field[],
 *   request: (values: FormValues) => Message}} options
 */
async function changeRouting({ namespace, info, conflictToken, refresh }, method, { fields, request, ...form }) {
  /** @type {Field[]} */
  const overrides = [
    ['allowNoPollers', 'Even if no worker of the version has polled'],
    ['ignoreMissingTaskQueues', 'Even if the version is missing a task queue that has work'],
  ].map(([name, label]) => ({ name, label, type: 'checkbox', section: 'Override safety checks' }));
  /** @param {FormValues} values */
  const submit = ({ allowNoPollers, ignoreMissingTaskQueues, ...values }) => rpc(method, {
    namespace, deploymentName: info.name, conflictToken, identity: identity(), allowNoPollers, ignoreMissingTaskQueues,
    ...request(values),
  }).catch(explainConflict);
  if (await formDialog({ ...form, fields: [...fields, ...overrides], submit })) toast('Routing changed');
  refresh();
}

/**
 * @param {Message} info
 * @param {Child} actions
 */
function routingCard({ routingConfig: routing, createTime, lastModifierIdentity, managerIdentity, ...info }, actions) {
  return card({ title: 'Routing', actions }, keyValues([
    ['Current version', currentVersion(routing)],
    routing?.currentVersionChangedTime && ['Current since', time(routing.currentVersionChangedTime)],
    ['Ramping version', rampingVersion(routing) ?? 'None'],
    info.routingConfigUpdateState?.endsWith('IN_PROGRESS') && ['Last change', badge('Propagating', 'info')],
    ['Last changed by', lastModifierIdentity],
    ['Manager', managerIdentity],
    ['Created', time(createTime)],
  ]));
}

/**
 * @param {string} namespace
 * @param {Message} info
 */
function versionsCard(namespace, { name, versionSummaries = [] }) {
  /** @param {Message} row */
  const build = (row) => row.deploymentVersion?.buildId ?? '';
  /** @param {Message} row */
  const status = (row) => {
    const text = enumName(row.status, 'WORKER_DEPLOYMENT_VERSION_STATUS');
    return badge(text, TONES.get(text));
  };
  /** @param {Message} row */
  const select = (row) =>
    idText(build(row), href('namespaces', namespace, 'worker-deployments', name, { build: build(row) }));
  /** @param {Message} row */
  const workflows = (row) => h('a', {
    href: workflowsHref(namespace, 'TemporalWorkerDeploymentVersion', `${name}:${build(row)}`, { status: 'Running' }),
  }, 'Running');
  return card({ title: 'Versions', flush: true }, table({
    rows: versionSummaries, key: build, empty: 'No worker of this deployment has polled yet.',
    columns: [
      { title: 'Status', cell: status },
      { title: 'Build ID', cell: select },
      { title: 'Drainage', cell: ({ drainageInfo }) => drainage(drainageInfo) },
      { title: 'Created', cell: (row) => time(row.createTime) },
      { title: 'Workflows', cell: workflows },
    ],
  }));
}

/** @param {Message} [drainageInfo] */
function drainage({ status, lastCheckedTime } = {}) {
  if (!status) return null;
  if (status.endsWith('DRAINED')) return 'No pinned workflow is open';
  return ['Keep its workers running; checked ', time(lastCheckedTime, { relative: true })];
}

/**
 * @param {string} namespace
 * @param {string} buildId
 * @param {Message} version
 */
function queuesCard(namespace, buildId, { versionTaskQueues = [], error }) {
  const header = { title: 'Task queues', subtitle: ['of version ', idText(buildId)] };
  if (error) return card(header, notice('warning', errorText(error)));
  /** @param {Message} message */
  const age = ({ stats }) => (stats?.approximateBacklogCount > 0 ? formatDuration(stats.approximateBacklogAge) : null);
  return card({ ...header, flush: true }, table({
    rows: versionTaskQueues, key: (row) => `${row.type} ${row.name}`,
    columns: [
      { title: 'Name', cell: (row) => taskQueueLink(namespace, row.name) },
      { title: 'Type', cell: (row) => enumName(row.type, 'TASK_QUEUE_TYPE') },
      { title: 'Backlog', class: 'numeric', cell: (row) => formatCount(row.stats?.approximateBacklogCount) },
      { title: 'Oldest task', class: 'numeric', cell: age },
    ],
  }));
}
