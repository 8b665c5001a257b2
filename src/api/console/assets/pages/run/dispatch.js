// Explains why a task that is ready has not reached a worker. Pure: it sees only the server's responses and the time.

import { timeMs } from '../../lib/format.js';
import { at, name, say } from './phrase.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Part } from './phrase.js' */
/** @import { Facts, Reason } from './waiting.js' */

/** A worker with a free slot renews its poll every 60 s, but the server lists it for five minutes. */
const POLLER_GONE_MS = 90_000;
/** An open poll takes a task immediately, so if a task has waited this long, no poll was open. */
const DISPATCH_SLOW_MS = 10_000;

/** Why the state of a queue can be unknown. */
export const UNKNOWN_WORKERS =
  'A worker that is busy does not poll. The answer is known 90 seconds after a node has restarted or failed. If a ' +
  'worker sends no heartbeats, it is known when its running activities end or time out.';

/**
 * @typedef {object} Task
 * @property {"workflow" | "activity"} type
 * @property {Part[]} subject Begins the sentence, such as "Activity charge".
 * @property {string} queue
 * @property {number} since When it became ready, in milliseconds.
 * @property {string} [fairnessKey]
 * @property {{deploymentName: string, buildId: string}} [pinned] The version that its workflow must run on.
 * @property {boolean} [mayLeaveVersion] Whether it may also run on the queue's own target version.
 */

/**
 * Returns the key of a queue in `Facts.queues`.
 * @param {Task} task
 */
export function queueKey(task) {
  return `${task.type}:${task.queue}`;
}

/**
 * Returns a deployment version as text, or "" for none.
 * @param {Message|undefined} version
 */
export function versionText(version) {
  return version?.buildId ? `${version.deploymentName}:${version.buildId}` : '';
}

/**
 * Returns whether no worker polls for one of these tasks, given their queue's description, if there is one.
 * @param {Task[]} tasks
 * @param {Message} queue
 * @param {number} now
 */
export function lacksPoller(tasks, queue, now) {
  /** @param {Task} task */
  const hasPoller = (task) => targetVersions(task, queue).some((version) => isPolled(queue, version, now));
  return Boolean(queue) && !tasks.every(hasPoller);
}

/**
 * Returns the reason why `task` waits.
 * @param {Task} task
 * @param {Facts} facts
 * @returns {Reason}
 */
export function explainDispatch(task, { queues, listed, limits, now, skipped = 0 }) {
  const queue = queues?.[queueKey(task)];
  const limited = limits?.[queueKey(task)]?.queue;
  const isSlow = now + skipped - task.since >= DISPATCH_SLOW_MS;
  const reason =
    (queue && missingWorker(task, queue, listed?.[queueKey(task)], now)) ??
    (limited && concurrencyLimit(task, limited)) ??
    (queue && (rateLimit(task, queue) ?? (isSlow ? slowWorkers(task, queue, now) : undefined)));
  const text = say`${task.subject} is waiting for a worker of task queue ${name(task.queue)} to take it.`;
  return { link: { queue: task.queue }, ...(reason ?? { kind: 'dispatch', text }) };
}

/**
 * @param {Task} task
 * @param {Message} queue
 * @param {Message|undefined} listed
 * @param {number} now
 */
function missingWorker(task, queue, listed, now) {
  if (!lacksPoller([task], queue, now)) return undefined;
  const versions = targetVersions(task, queue);
  const [version] = versions;
  const where = say`task queue ${name(task.queue)}`;
  if (versions.some((each) => listed?.versions?.[each]?.pollers > 0)) {
    return {
      kind: 'busy-workers',
      text: say`${task.subject} cannot start, because the workers of ${where} have no free slot.`,
      remedy: 'Add workers, or give them more slots.',
    };
  }
  if (listed?.state === 'STATE_UNKNOWN') {
    const text = say`${task.subject} is waiting, and it is not known yet whether ${where} has a worker.`;
    return { kind: 'dispatch', text, remedy: UNKNOWN_WORKERS };
  }
  if (version) {
    const role = versionText(task.pinned) === version ? "workflow's" : "queue's target";
    return {
      kind: 'no-worker',
      text: say`${task.subject} needs the ${role} version ${name(version)}, but no worker of it is polling ${where}.`,
      remedy: 'Start a worker of that version, or move the work to a version that has workers.',
      link: { deployment: version.slice(0, version.indexOf(':')) },
    };
  }
  if ((queue.pollers ?? []).some((/** @type {Message} */ poller) => isPolled(queue, versionOf(poller), now))) {
    return {
      kind: 'no-worker',
      text: say`${task.subject} cannot start, because ${where} has only versioned workers and no current version.`,
      remedy: 'Choose one with `temporal worker deployment set-current-version`.',
    };
  }
  const last = lastPoll(queue, '');
  const since = last ? say`; the last poll was at ${at(last)}` : '';
  return {
    kind: 'no-worker',
    text: say`${task.subject} cannot start, because no worker is polling ${where}${since}.`,
    remedy: `Start a worker that runs ${task.type === 'activity' ? 'activities' : 'workflows'} on this task queue. ` +
      'If one is running, check its namespace and that it has free slots.',
  };
}

/**
 * @param {Task} task
 * @param {Message} limited
 */
function concurrencyLimit(task, { limit, status }) {
  const key = status?.keys?.find((/** @type {Message} */ entry) => (entry.fairnessKey ?? '') === task.fairnessKey);
  const throttle = [key?.throttle, status?.throttle].find((value) => value && value !== 'THROTTLE_NONE');
  if (!throttle) return undefined;
  const where = say`task queue ${name(task.queue)}`;
  if (throttle === 'THROTTLE_COUNTING') {
    return {
      kind: 'concurrency-limit',
      text: say`${task.subject} is throttled while the concurrency limit of ${where} counts the running attempts.`,
      remedy: 'If this lasts, a shard is unavailable. Run `bristlecone cluster health`.',
    };
  }
  const isKey = throttle === 'THROTTLE_KEY';
  const whose = task.fairnessKey ? say`key ${name(task.fairnessKey)}` : 'activities without a key';
  const scope = isKey ? say`${whose} on ${where}` : where;
  const [running, max] = isKey ? [key.running, key.max ?? limit?.keyDefaultMax] : [status.running, limit?.queueMax];
  const permits = say`${Number(running ?? 0)} of ${Number(max ?? running ?? 0)} permits are in use`;
  return {
    kind: 'concurrency-limit',
    text: say`${task.subject} is throttled by the concurrency limit of ${scope}: ${permits}.`,
    remedy: 'It starts when a permit is free. To raise the limit, use `bristlecone task-queue limit set`.',
  };
}

/**
 * @param {Task} task
 * @param {Message} queue
 */
function rateLimit(task, { stats, effectiveRateLimit, config }) {
  if (!stats?.rateLimitingActive) return undefined;
  const source = effectiveRateLimit?.rateLimitSource;
  const perKey = config?.fairnessKeysRateLimitDefault?.rateLimit;
  const rates = [];
  if (source !== 'RATE_LIMIT_SOURCE_SYSTEM') rates.push(`${effectiveRateLimit?.requestsPerSecond ?? 0} per second`);
  if (perKey) rates.push(`${perKey.requestsPerSecond ?? 0} per second for each fairness key`);
  const detail = rates.length > 0 ? `: ${rates.join(', and ')}` : '';
  return {
    kind: 'rate-limit',
    text: say`${task.subject} is throttled by the rate limit of task queue ${name(task.queue)}${detail}.`,
    remedy: source === 'RATE_LIMIT_SOURCE_WORKER'
      ? 'The workers set this limit in their options.'
      : 'To change the limit, use `temporal task-queue config set`.',
  };
}

/**
 * @param {Task} task
 * @param {Message} queue
 * @param {number} now
 */
function slowWorkers(task, queue, now) {
  const where = say`task queue ${name(task.queue)}`;
  const versions = targetVersions(task, queue);
  const unpolled = versions.find((version) => !isPolled(queue, version, now));
  if (unpolled && !task.pinned) {
    return {
      kind: 'no-worker',
      text: say`${task.subject} may be routed to version ${name(unpolled)}, but no worker of it is polling ${where}.`,
      remedy: 'Start a worker of that version, or end the ramp.',
    };
  }
  const last = Math.max(...versions.map((version) => lastPoll(queue, version)));
  if (now - last >= DISPATCH_SLOW_MS) {
    return {
      kind: 'busy-workers',
      text: say`${task.subject} cannot start, because no worker has polled ${where} since ${at(last)}.`,
      remedy: 'The workers have stopped, or all their slots are busy. Check them, or add workers.',
    };
  }
  const backlog = Number(queue.stats?.approximateBacklogCount ?? 0);
  if (backlog < 2) return undefined;
  return {
    kind: 'backlog',
    text: say`${task.subject} is in a backlog of about ${backlog} tasks on ${where}.`,
    remedy: 'The workers are not keeping up. Add workers, or give them more slots.',
  };
}

/**
 * Returns the versions that may get the task, most likely first. "" stands for unversioned workers.
 * @param {Task} task
 * @param {Message} queue
 */
function targetVersions(task, { versioningInfo: routing }) {
  const share = routing?.rampingVersionPercentage ?? 0;
  const targets = [versionText(routing?.currentDeploymentVersion)];
  if (share > 0) targets.push(versionText(routing.rampingDeploymentVersion));
  if (share >= 100) targets.shift();
  if (!task.pinned) return targets;
  return [versionText(task.pinned), ...(task.mayLeaveVersion ? targets : [])];
}

/** @param {Message} poller */
function versionOf({ deploymentOptions: options }) {
  return options?.workerVersioningMode === 'WORKER_VERSIONING_MODE_VERSIONED' ? versionText(options) : '';
}

/**
 * @param {Message} queue
 * @param {string} version
 */
function lastPoll(queue, version) {
  const pollers = (queue.pollers ?? []).filter((/** @type {Message} */ poller) => versionOf(poller) === version);
  return Math.max(0, ...pollers.map((/** @type {Message} */ poller) => timeMs(poller.lastAccessTime)));
}

/**
 * @param {Message} queue
 * @param {string} version
 * @param {number} now
 */
function isPolled(queue, version, now) {
  return now - lastPoll(queue, version) < POLLER_GONE_MS;
}
