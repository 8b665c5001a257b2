// Suggests values for the fields of batch dialogs, from a few of the previewed runs.

import { rpc } from '../../lib/api.js';
import { versionText } from '../run/dispatch.js';

const SAMPLED_RUNS = 5;
const TIMEOUT_MS = 5000;

/** Returns the types of the runs' pending activities, on the target's queue if it has one. */
export function pendingTypes(source, { activityQueue }) {
  return collect(source, 'DescribeWorkflowExecution', ({ pendingActivities = [] }) => pendingActivities
    .filter((activity) => !activityQueue || activity.activityOptions?.taskQueue?.name === activityQueue)
    .map((activity) => activity.activityType.name));
}

/** Returns the activity `types` at the start of the runs' histories, and the `builds` that have worked on the runs. */
export async function resetPoints(source) {
  const [types, builds] = await Promise.all([
    collect(source, 'GetWorkflowExecutionHistory', ({ history }) =>
      history.events.map((event) => event.activityTaskScheduledEventAttributes?.activityType.name)),
    collect(source, 'DescribeWorkflowExecution', ({ workflowExecutionInfo: info }) =>
      info.autoResetPoints?.points?.map((point) => point.buildId)),
  ]);
  return { types, builds };
}

/** Returns the current, ramping and latest versions of the namespace's deployments, as `name:build`. */
export async function versions({ namespace, signal }) {
  const listed = rpc('ListWorkerDeployments', { namespace }, { signal, timeoutMs: TIMEOUT_MS });
  const { workerDeployments = [] } = await listed.catch(() => ({}));
  const summaries = workerDeployments
    .flatMap((each) => [each.currentVersionSummary, each.rampingVersionSummary, each.latestVersionSummary]);
  return distinct(summaries.map((summary) => versionText(summary?.deploymentVersion)));
}

// The fields accept any text, so a failure only costs suggestions.
async function collect({ namespace, sample, signal }, method, pick) {
  const read = ({ businessId: workflowId, runId }) =>
    rpc(method, { namespace, execution: { workflowId, runId } }, { signal, timeoutMs: TIMEOUT_MS })
      .then(pick, () => []);
  return distinct((await Promise.all(sample.slice(0, SAMPLED_RUNS).map(read))).flat());
}

function distinct(values) {
  return [...new Set(values.filter(Boolean))];
}
