// Loads and sums up the state of a task queue, which the API describes one task type at a time.

import { rpc, serverNow } from '../lib/api.js';
import { durationMs, timeMs } from '../lib/format.js';

/** @import { Message } from '../lib/api.js' */

// A poll lasts up to a minute. The server remembers a poller for several minutes after it has gone.
const POLL_GAP_MS_MAX = 90_000;

/** The task types of a queue. */
export const TASK_TYPES = ['Workflow', 'Activity', 'Nexus'];

/**
 * Returns a `DescribeTaskQueueResponse` for each of `types`, with its `type` added. Throws an `ApiError`.
 * @param {string} namespace
 * @param {string} name
 * @param {string[]} types
 * @param {AbortSignal} signal
 */
export function describeQueue(namespace, name, types, signal) {
  return Promise.all(types.map(async (type) => {
    const taskQueueType = `TASK_QUEUE_TYPE_${type.toUpperCase()}`;
    const request = { namespace, taskQueue: { name }, taskQueueType, reportStats: true, reportConfig: true };
    return { type, stats: {}, pollers: [], ...(await rpc('DescribeTaskQueue', request, { signal })) };
  }));
}

/**
 * Returns the totals of `describeQueue`.
 * @param {Message[]} parts
 */
export function summarize(parts) {
  /** @param {string} name */
  const sum = (name) => parts.reduce((total, { stats }) => total + Number(stats[name] ?? 0), 0);
  return {
    backlog: sum('approximateBacklogCount'),
    ageMs: Math.max(...parts.map(({ stats }) => durationMs(stats.approximateBacklogAge) ?? 0)),
    addRate: sum('tasksAddRate'),
    dispatchRate: sum('tasksDispatchRate'),
    workers: new Set(parts.flatMap(({ pollers }) => pollers.filter(isRecent)
      .map((/** @type {Message} */ at) => at.identity))).size,
  };
}

/**
 * Returns whether a `PollerInfo` has polled recently enough to be considered present.
 * @param {Message} poller
 */
export function isRecent(poller) {
  return serverNow() - (timeMs(poller.lastAccessTime) ?? 0) < POLL_GAP_MS_MAX;
}
