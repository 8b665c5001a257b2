// Finds the task queues whose tasks no worker takes, and builds the filters for the runs that wait for them.

import { rpc } from '../../lib/api.js';
import { quote } from '../../lib/format.js';
import { versionText } from '../run/dispatch.js';
import { named } from './causes.js';

/** @typedef {{prefix: string, type: string, tasks: string}} Kind */

const QUEUE_PAGES_MAX = 10;
/** Each group costs a count, so only the largest backlogs get one. */
const GROUPS_MAX = 20;
const PINNED = 'TemporalWorkflowVersioningBehavior = "Pinned"';
// A Nexus task has no row, and its caller appears under its own cause.
const KINDS = new Map([
  ['TASK_KIND_WORKFLOW', { prefix: 'WorkflowTask', type: 'TASK_QUEUE_TYPE_WORKFLOW', tasks: 'workflow tasks' }],
  ['TASK_KIND_ACTIVITY', { prefix: 'Activity', type: 'TASK_QUEUE_TYPE_ACTIVITY', tasks: 'activities' }],
]);

/**
 * Returns a group for each queue without a worker, largest `backlog` first. `isPartial` is set if there may be more.
 * @returns {Promise<{groups: Object[], isPartial: boolean}>}
 */
export async function queuesWithoutWorker(namespace, signal) {
  const queues = [];
  let nextPageToken;
  for (let pages = 0; pages === 0 || (nextPageToken && pages < QUEUE_PAGES_MAX); pages++) {
    const page = await rpc('ListTaskQueues', { namespace, pageSize: 1000, nextPageToken }, { signal });
    queues.push(...(page.queues ?? []).filter(({ state, kind }) => state === 'STATE_NO_WORKER' && KINDS.has(kind)));
    nextPageToken = page.nextPageToken;
  }
  queues.sort((a, b) => b.total.backlogCount - a.total.backlogCount);
  const groups = await Promise.all(queues.slice(0, GROUPS_MAX).map((queue) => groupOf(namespace, queue, signal)));
  return { groups, isPartial: Boolean(nextPageToken) || queues.length > GROUPS_MAX };
}

async function groupOf(namespace, { name, kind, total, versions = {} }, signal) {
  const { prefix, type, tasks } = /** @type {Kind} */ (KINDS.get(kind));
  const isActivity = prefix === 'Activity';
  const unpolled = Object.entries(versions).filter(([, load]) => load.backlogCount > 0 && !load.pollers);
  const group = {
    section: 'workers', mark: 'No worker', queue: name, activityQueue: isActivity ? name : undefined,
    actions: isActivity ? ['move', 'terminate'] : ['terminate'],
    backlog: unpolled.reduce((sum, [, load]) => sum + Number(load.backlogCount), 0),
    since: unpolled.map(([, load]) => load.oldestTaskTime).sort()[0],
    query: `BristleconeWaitingFor = ${quote(`${prefix}:${name}`)}`,
  };
  if (!total.pollers) {
    return {
      ...group, sentence: ['No worker is polling task queue ', named(name), ` for ${tasks}.`],
      remedy: 'Start a worker, or check the queue’s name.',
    };
  }
  // Other versions have workers. An action on this group must not reach the runs that go to those.
  const names = unpolled.map(([version]) => version);
  const request = { namespace, taskQueue: { name }, taskQueueType: type };
  const { versioningInfo: routing = {} } = await rpc('DescribeTaskQueue', request, { signal });
  const current = versionText(routing.currentDeploymentVersion);
  const ramping = routing.rampingVersionPercentage > 0 ? versionText(routing.rampingDeploymentVersion) : current;
  const pinned = `${PINNED} AND TemporalWorkerDeploymentVersion IN (${names.map(quote).join(', ')})`;
  const takesUnpinned = names.includes(current) || names.includes(ramping);
  const shown = names.map((version, index) => [index > 0 && ' or ', version ? named(version) : 'the unversioned code']);
  return {
    ...group, query: `${group.query} AND (${pinned}${takesUnpinned ? ` OR NOT ${PINNED}` : ''})`,
    sentence: ['No worker of ', shown, ' is polling task queue ', named(name), ` for ${tasks}.`],
    remedy: 'Start a worker of that version, or make a version that has workers the current one.',
  };
}
