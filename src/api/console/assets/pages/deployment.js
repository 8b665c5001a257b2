// One worker deployment: where it routes new workflows, its versions, and the task queues of the selected version.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName, formatCount, formatDuration } from '../lib/format.js';
import { href } from '../lib/router.js';
import { badge, card, errorText, idText, keyValues, live, notice, pageHeader, table, time } from '../lib/ui.js';
import { currentVersion, rampingVersion } from './deployments.js';
import { taskQueueLink, workflowsHref } from './list/cells.js';

const TONES = new Map([['Current', 'success'], ['Ramping', 'info'], ['Draining', 'warning']]);

/** Renders the page. The query parameter `build` selects a version. */
export function render(root, { params: { namespace, name }, query, signal }) {
  const body = h('div', { class: 'stack' });
  const crumbs = [{ label: 'Worker deployments', href: href('namespaces', namespace, 'worker-deployments') }];
  const call = (method, request) => rpc(method, { namespace, ...request }, { signal });
  const load = async () => {
    const { workerDeploymentInfo: info } = await call('DescribeWorkerDeployment', { deploymentName: name });
    const usual = info.routingConfig?.currentDeploymentVersion ?? info.versionSummaries?.[0]?.deploymentVersion;
    const buildId = query.get('build') ?? usual?.buildId;
    const request = { deploymentVersion: { deploymentName: name, buildId }, reportTaskQueueStats: true };
    const version = buildId && (await call('DescribeWorkerDeploymentVersion', request).catch((error) => ({ error })));
    return { info, buildId, version };
  };
  const view = ({ info, buildId, version }) =>
    [routingCard(info), versionsCard(namespace, info), version && queuesCard(namespace, buildId, version)];
  replace(root, pageHeader({ title: name, crumbs }), body);
  live(body, { load, view, signal });
}

function routingCard({ routingConfig: routing, createTime, lastModifierIdentity, managerIdentity, ...info }) {
  return card({ title: 'Routing' }, keyValues([
    ['Current version', currentVersion(routing)],
    routing?.currentVersionChangedTime && ['Current since', time(routing.currentVersionChangedTime)],
    ['Ramping version', rampingVersion(routing) ?? 'None'],
    info.routingConfigUpdateState?.endsWith('IN_PROGRESS') && ['Last change', badge('Propagating', 'info')],
    ['Last changed by', lastModifierIdentity],
    ['Manager', managerIdentity],
    ['Created', time(createTime)],
  ]));
}

function versionsCard(namespace, { name, versionSummaries = [] }) {
  const build = (row) => row.deploymentVersion?.buildId ?? '';
  const status = (row) => {
    const text = enumName(row.status, 'WORKER_DEPLOYMENT_VERSION_STATUS');
    return badge(text, TONES.get(text));
  };
  const select = (row) =>
    idText(build(row), href('namespaces', namespace, 'worker-deployments', name, { build: build(row) }));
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

function drainage({ status, lastCheckedTime } = {}) {
  if (!status) return null;
  if (status.endsWith('DRAINED')) return 'No pinned workflow is open';
  return ['Keep its workers running; checked ', time(lastCheckedTime, { relative: true })];
}

function queuesCard(namespace, buildId, { versionTaskQueues = [], error }) {
  const header = { title: 'Task queues', subtitle: ['of version ', idText(buildId)] };
  if (error) return card(header, notice('warning', errorText(error)));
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
