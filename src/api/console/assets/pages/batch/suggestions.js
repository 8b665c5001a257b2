// Suggests values for the fields of batch dialogs, from a few of the previewed runs.

import { rpc } from '../../lib/api.js';
import { versionText } from '../run/dispatch.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Target } from './actions.js' */

/** @typedef {{namespace: string, sample: Message[], signal: AbortSignal}} Source The previewed runs. */

const SAMPLED_RUNS = 5;
const TIMEOUT_MS = 5000;

/**
 * Returns the types of the runs' pending activities, on the target's queue if it has one.
 * @param {Source} source
 * @param {Target} target
 */
export function pendingTypes(source, { activityQueue }) {
  return collect(source, 'DescribeWorkflowExecution', ({ pendingActivities = [] }) => pendingActivities
    .filter((/** @type {Message} */ activity) =>
      !activityQueue || activity.activityOptions?.taskQueue?.name === activityQueue)
    .map((/** @type {Message} */ activity) => activity.activityType.name));
}

/**
 * Returns the activity `types` at the start of the runs' histories, and the `builds` that have worked on the runs.
 * @param {Source} source
 */
export async function resetPoints(source) {
  const [types, builds] = await Promise.all([
    collect(source, 'GetWorkflowExecutionHistory', ({ history }) =>
      history.events.map((/** @type {Message} */ event) =>
        event.activityTaskScheduledEventAttributes?.activityType.name)),
    collect(source, 'DescribeWorkflowExecution', ({ workflowExecutionInfo: info }) =>
      info.autoResetPoints?.points?.map((/** @type {Message} */ point) => point.buildId)),
  ]);
  return { types, builds };
}

/**
 * Returns the current, ramping and latest versions of the namespace's deployments, as `name:build`.
 * @param {Source} source
 */
export async function versions({ namespace, signal }) {
  const listed = rpc('ListWorkerDeployments', { namespace }, { signal, timeoutMs: TIMEOUT_MS });
  const { workerDeployments = [] } = await listed.catch(() => (/** @type {Message} */ ({})));
  const summaries = workerDeployments
    .flatMap((/** @type {Message} */ each) =>
      [each.currentVersionSummary, each.rampingVersionSummary, each.latestVersionSummary]);
  return distinct(summaries.map((/** @type {Message} */ summary) => versionText(summary?.deploymentVersion)));
}

/**
 * The fields accept any text, so a failure only costs suggestions.
 * @param {Source} source
 * @param {string} method
 * @param {(response: Message) => string[]} pick
 */
async function collect({ namespace, sample, signal }, method, pick) {
  /** @param {Message} message */
  const read = ({ businessId: workflowId, runId }) =>
    rpc(method, { namespace, execution: { workflowId, runId } }, { signal, timeoutMs: TIMEOUT_MS })
      .then(pick, () => []);
  return distinct((await Promise.all(sample.slice(0, SAMPLED_RUNS).map(read))).flat());
}

/** @param {string[]} values */
function distinct(values) {
  return [...new Set(values.filter(Boolean))];
}
