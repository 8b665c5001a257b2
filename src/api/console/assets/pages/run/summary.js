// The facts about a run that every tab shows: its type, queue, times, version and related runs.

import { h } from '../../lib/dom.js';
import { enumName, formatBytes, formatDuration, plural, quote, timeMs } from '../../lib/format.js';
import { payloadSummary } from '../../lib/payloads.js';
import { href, runHref } from '../../lib/router.js';
import { copyButton, idText, time } from '../../lib/ui.js';
import { versionText } from './dispatch.js';
import { attributesOf } from './events.js';
import { queueLink } from './values.js';
import { requiredVersion } from './waiting.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { LoadedRun } from './run.js' */

/**
 * Returns the summary. Facts that do not apply to the run are left out.
 * @param {LoadedRun} run
 */
export function summary(run) {
  const facts = [...basics(run), ...limits(run), ...relatives(run)].filter(([, value]) => value);
  return h('dl', { class: 'card run-summary', 'aria-label': 'Summary' },
    facts.map(([label, value]) => h('div', { key: label }, h('dt', null, label), h('dd', null, value))));
}

/** @param {LoadedRun} run */
function basics(run) {
  const { info, namespace, runId, start } = run;
  const type = info.type?.name ?? '';
  const size = info.historySizeBytes && `, ${formatBytes(info.historySizeBytes)}`;
  const elapsed = (timeMs(info.closeTime) ?? run.now) - (timeMs(info.startTime) ?? 0);
  return [
    ['Type', idText(type, href('namespaces', namespace, 'workflows', { query: `WorkflowType = ${quote(type)}` }))],
    ['Task queue', queueLink(run, info.taskQueue)],
    ['Run ID', runId && [idText(runId), copyButton(runId, 'Copy the run ID')]],
    ['Started', time(info.startTime)],
    ['Closed', info.closeTime && time(info.closeTime)],
    ['Duration', formatDuration(run.isOpen ? Math.floor(elapsed / 1000) * 1000 : elapsed)],
    ['History', [plural(info.historyLength, 'event'), size]],
    ['Attempt', (start.attempt > 1 || start.retryPolicy) && attemptText(start)],
    ['Version', version(run)],
    ['SDK', run.history.sdk && idText(run.history.sdk.replace(/^temporal-/, ''))],
  ];
}

/** @param {LoadedRun} run */
function limits({ description, info, isOpen, start }) {
  const { runExpirationTime, executionExpirationTime } = description.workflowExtendedInfo ?? {};
  // A run without a timeout has a time in the year 1.
  const timeouts = [runExpirationTime, executionExpirationTime].map((at) => timeMs(at) ?? 0).filter((ms) => ms > 0);
  return [
    ['Times out', isOpen && timeouts.length > 0 && time(Math.min(...timeouts))],
    ['Cron schedule', start.cronSchedule && idText(start.cronSchedule)],
    ['Priority', info.priority?.priorityKey],
    ['Fairness key', info.priority?.fairnessKey && idText(info.priority.fairnessKey)],
  ];
}

/** @param {LoadedRun} run */
function relatives(run) {
  const { description, history, info, namespace, start, workflowId } = run;
  /** @param {string} runId */
  const sibling = (runId) => runId && runId !== run.runId && idText(runId, runHref(namespace, workflowId, runId));
  /** @param {Message} [execution] */
  const other = ({ workflowId: id, runId } = {}) =>
    id && id !== workflowId && idText(id, runHref(start.parentWorkflowNamespace ?? namespace, id, runId));
  const scheduledBy = info.searchAttributes?.indexedFields?.TemporalScheduledById;
  const schedule = scheduledBy && payloadSummary(scheduledBy, Infinity);
  const previous = start.continuedExecutionRunId;
  return [
    ['Parent', other(info.parentExecution)],
    ['Root', info.rootExecution?.workflowId !== info.parentExecution?.workflowId && other(info.rootExecution)],
    ['Schedule', schedule && idText(schedule, href('namespaces', namespace, 'schedules', schedule))],
    ['First run', previous && info.firstRunId !== previous && sibling(info.firstRunId)],
    ['Previous run', sibling(previous)],
    ['Next run', sibling(attributesOf(history.closing).newExecutionRunId)],
    ['Reset from', sibling(history.reset?.baseRunId)],
    ['Reset to', sibling(description.workflowExtendedInfo?.resetRunId)],
  ];
}

/** @param {Message} start */
function attemptText({ attempt = 1, retryPolicy }) {
  return retryPolicy?.maximumAttempts ? `${attempt} of ${retryPolicy.maximumAttempts}` : String(attempt);
}

/** @param {LoadedRun} run */
function version({ info, namespace }) {
  const { behavior, deploymentVersion, versionTransition } = info.versioningInfo ?? {};
  const pinned = requiredVersion(info);
  const current = pinned ?? versionTransition?.deploymentVersion ?? deploymentVersion;
  if (!current) return null;
  const note = pinned ? 'Pinned' : versionTransition ? 'In transition' : enumName(behavior, 'VERSIONING_BEHAVIOR_');
  return [
    idText(versionText(current), href('namespaces', namespace, 'worker-deployments', current.deploymentName)),
    h('span', { class: 'muted nowrap' }, note.toLowerCase()),
  ];
}
