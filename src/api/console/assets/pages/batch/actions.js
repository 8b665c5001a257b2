// The dialogs that start a batch operation. Each shows how many executions it affects before it can be submitted.

import { Code, identity, requestIds, rpc } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { narrow, splitQuery } from '../../lib/filter.js';
import { plural, quote, truncate } from '../../lib/format.js';
import { codeBlock, encodeInput } from '../../lib/payloads.js';
import { href, navigate } from '../../lib/router.js';
import { button, dialog, errorText, formDialog, notice } from '../../lib/ui.js';
import { INPUT_FIELD } from '../run/query-tab.js';

/** @import { Message } from '../../lib/api.js' */

/**
 * @typedef {Object} Target Either `query` or `runs` is set.
 * @property {'workflows'|'activities'} kind
 * @property {string} [query] a filter, which may be empty
 * @property {Object[]} [runs] `WorkflowExecutionInfo` messages
 * @property {string} [activityType] the type to act on, if it is known
 * @property {string} [activityQueue] suggest only the types of activities on this queue
 */

/** @typedef {{visibilityQuery?: string, executions?: Message[]}} Scope One of the two is set. */

/** The number of runs whose pending activities are suggested. */
const SAMPLED_RUNS = 5;
const IDS_SHOWN = 10;
const REASON_FIELD = { name: 'reason', label: 'Reason', required: true, help: 'It is recorded with the operation.' };
const selector = ({ type }) => (type ? { type } : { matchAll: true });
const typeField = (target, types, required = false) => ({
  name: 'type', label: 'Activity type', required, options: types,
  value: target.activityType ?? (required && types.length === 1 ? types[0] : ''),
  help: required ? 'Every pending activity of this type is affected.' : 'Leave it empty for all pending activities.',
});

/** The actions by kind and name. `closedToo` marks those that the server also applies to closed runs. */
export const ACTIONS = {
  workflows: {
    retry: {
      label: 'Retry activities now', usesTypes: true,
      text: 'Activities that wait for a retry start at once, and count their attempts from 1 again. ' +
        'A running attempt, even a healthy one, is told at its next heartbeat to stop, and then starts again.',
      fields: (target, types) => [typeField(target, types)],
      operation: (values) => ['resetActivitiesOperation', { ...selector(values), keepPaused: true }],
    },
    unpause: {
      label: 'Unpause activities', usesTypes: true,
      text: 'Paused activities start again. A workflow rule that paused them may do so again.',
      fields: (target, types) => [typeField(target, types)],
      condition: 'TemporalPauseInfo IS NOT NULL',
      operation: (values) => ['unpauseActivitiesOperation', selector(values)],
    },
    move: {
      label: 'Move activities', usesTypes: true,
      text: 'Pending activities go to another task queue. Later ones use the queue that the workflow’s code names.',
      // Without a type, activities that are fine on other queues would move too.
      fields: (target, types) =>
        [typeField(target, types, true), { name: 'queue', label: 'To task queue', required: true }],
      operation: ({ type, queue }) => ['updateActivityOptionsOperation',
        { type, activityOptions: { taskQueue: { name: queue } }, updateMask: 'taskQueue.name' }],
    },
    signal: {
      label: 'Signal', text: 'Each workflow receives the signal once. It cannot be taken back.',
      fields: () => [{ name: 'signal', label: 'Signal name', required: true }, INPUT_FIELD],
      operation: async ({ signal, input }, namespace) =>
        ['signalOperation', { signal, input: await encodeInput(input, { namespace }) }],
    },
    reset: {
      label: 'Reset', danger: true, closedToo: true,
      text: 'A new run repeats the chosen workflow task and everything after it, including activities. ' +
        'The current run is terminated.',
      fields: () => [
        {
          name: 'point', label: 'Reset to', type: 'select', options: [
            { value: 'lastWorkflowTask', label: 'The last completed workflow task' },
            { value: 'firstWorkflowTask', label: 'The first workflow task' },
          ],
        },
        { name: 'reapply', label: 'Reapply later signals and updates', type: 'checkbox', value: true },
      ],
      operation: ({ point, reapply }) => {
        const excluded = reapply ? [] : ['SIGNAL', 'UPDATE'].map((name) => `RESET_REAPPLY_EXCLUDE_TYPE_${name}`);
        return ['resetOperation', { options: { [point]: {}, resetReapplyExcludeTypes: excluded } }];
      },
    },
    cancel: {
      label: 'Request cancellation', danger: true,
      text: 'Each workflow’s code is asked to stop, and may clean up first. This needs a running worker.',
      operation: () => ['cancellationOperation', {}],
    },
    terminate: {
      label: 'Terminate', danger: true,
      text: 'The runs end at once, and their code cannot clean up. This cannot be undone.',
      operation: () => ['terminationOperation', {}],
    },
    delete: {
      label: 'Delete', danger: true, closedToo: true,
      text: 'The runs and their histories are removed, and open ones are terminated first. This cannot be undone.',
      operation: () => ['deletionOperation', {}],
    },
  },
  activities: {
    cancel: {
      label: 'Request cancellation', danger: true,
      text: 'Waiting activities are canceled, and running ones are asked to stop.',
      operation: ({ reason }) => ['cancelActivitiesOperation', { reason }],
    },
    terminate: {
      label: 'Terminate', danger: true, text: 'The activities end at once. This cannot be undone.',
      operation: ({ reason }) => ['terminateActivitiesOperation', { reason }],
    },
  },
};

/** Lets the user choose among all actions for a `Target`. */
export function chooseAction(context, target) {
  const choice = ([name, { label, text, danger }]) => {
    const onclick = () => {
      element.close();
      startAction(context, target, name);
    };
    return h('div', null, h('dt', null, button(label, { kind: danger && 'caution', onclick })), h('dd', null, text));
  };
  const element = dialog({ title: 'Choose a batch action', wide: true },
    h('dl', { class: 'key-values choices' }, Object.entries(ACTIONS[target.kind]).map(choice)));
}

/** Opens the dialog of one action for a `Target`, and then the page of the job. */
export async function startAction({ params: { namespace }, signal }, target, name) {
  const action = ACTIONS[target.kind][name];
  const scope = scopeOf(target, action);
  const types = action.usesTypes && !target.activityType ? await activityTypes(namespace, target, scope, signal) : [];
  const isOff = target.kind === 'activities' && await rpc('DescribeNamespace', { namespace }).then(
    ({ namespaceInfo }) => !namespaceInfo.capabilities?.standaloneActivityBatchOperations, () => false);
  if (signal.aborted) return;
  if (isOff) {
    dialog({ title: 'These batch actions are off' }, h('p', null, 'Open each activity to act on it, or turn on ',
      h('code', null, 'frontend.enableBatchOperationsForStandaloneActivities'), ' in the dynamic configuration.'));
    return;
  }
  const count = counter(namespace, target.kind, action, scope);
  const jobIds = requestIds();
  const submit = async ({ reason, ...values }) => {
    count.check();
    const [field, operation] = await action.operation({ reason, ...values }, namespace);
    const jobId = `${name}-${jobIds(values)}`;
    const request = { namespace, jobId, reason, ...scope, [field]: { ...operation, identity: identity() } };
    try {
      await rpc('StartBatchOperation', request);
    } catch (error) {
      // If only a response was lost, the job exists.
      await rpc('DescribeBatchOperation', { namespace, jobId }).catch(() => Promise.reject(error));
    }
    return href('namespaces', namespace, 'batch-operations', jobId);
  };
  const [first, ...others] = [...(action.fields?.(target, types) ?? []), REASON_FIELD];
  const url = await formDialog({
    title: action.label, submitLabel: action.label, cancelLabel: 'Go back', danger: action.danger, submit,
    message: h('div', { class: 'stack' }, count.element, h('p', null, action.text), scopeView(scope)),
    fields: [{ ...first, autofocus: true }, ...others],
  });
  if (url && !signal.aborted) navigate(url);
}

/**
 * Returns the request's fields that select executions, narrowed as the server would, so that the count is right.
 * @returns {Scope}
 */
function scopeOf({ query, runs }, { closedToo, usesTypes, condition }) {
  // A change to an activity would let it run although its workflow is paused.
  const statuses = usesTypes ? ['Running'] : ['Running', 'Paused'];
  const applies = (run) => closedToo || statuses.some((status) => run.status.endsWith(status.toUpperCase()));
  if (runs) return { executions: runs.filter(applies).map((run) => run.execution) };
  const byStatus = !closedToo && `ExecutionStatus IN (${statuses.map(quote).join(', ')})`;
  const conditions = [byStatus, condition].filter(Boolean).join(' AND ');
  const own = splitQuery(query).condition;
  // The server refuses a blank filter.
  return { visibilityQuery: conditions ? narrow(own, conditions) : own || `WorkflowId != ${quote('')}` };
}

/** @param {Scope} scope */
function scopeView({ visibilityQuery, executions = [] }) {
  if (visibilityQuery) return codeBlock(visibilityQuery, { caption: 'The filter, applied as the job proceeds' });
  const ids = executions.slice(0, IDS_SHOWN).map(({ workflowId }) => truncate(workflowId, 60));
  if (executions.length > IDS_SHOWN) ids.push(`and ${executions.length - IDS_SHOWN} more`);
  return ids.length > 0 && h('pre', { class: 'command' }, ids.join('\n'));
}

/**
 * Counts the executions. `check` throws unless the user has been shown that there are some, or that it is unknown.
 * @param {string} namespace
 * @param {Target['kind']} kind
 * @param {{closedToo?: boolean, danger?: boolean}} action
 * @param {Scope} scope
 */
function counter(namespace, kind, { closedToo, danger }, { visibilityQuery: query, executions }) {
  const element = h('div', { role: 'status' }, notice('neutral', 'Counting…'));
  const state = closedToo ? '' : 'open ';
  const [one, many] = kind === 'workflows' ? ['workflow', 'workflows'] : ['activity', 'activities'];
  /** @type {string|null} */
  let obstacle = 'Wait for the count.';
  const show = (count) => {
    obstacle = count > 0 ? null : 'There is nothing to act on.';
    const amount = h('strong', null, plural(count, state + one, state + many));
    replace(element, notice(danger && count > 0 ? 'warning' : 'info', 'This affects ', amount, '.'));
  };
  const failed = (error) => {
    // A count of millions can time out, and must not make the action impossible.
    obstacle = error.transient || error.code === Code.FAILED_PRECONDITION ? null : errorText(error);
    replace(element, notice('danger', `The ${many} could not be counted. ${errorText(error)}`));
  };
  if (executions) show(executions.length);
  else {
    const method = kind === 'workflows' ? 'CountWorkflowExecutions' : 'CountActivityExecutions';
    rpc(method, { namespace, query }).then(({ count = 0 }) => show(Number(count)), failed);
  }
  const check = () => {
    if (obstacle) throw new Error(obstacle);
  };
  return { element, check };
}

/**
 * Returns the types of the pending activities of a few runs. They are only suggestions, so a failure yields none.
 * @param {string} namespace
 * @param {Target} target
 * @param {Scope} scope
 * @param {AbortSignal} signal
 */
async function activityTypes(namespace, { activityQueue }, { visibilityQuery: query, executions }, signal) {
  const options = { signal, timeoutMs: 3000 };
  try {
    const listed = query && await rpc('ListWorkflowExecutions', { namespace, query, pageSize: SAMPLED_RUNS }, options);
    const sample = executions?.slice(0, SAMPLED_RUNS) ?? listed.executions?.map((run) => run.execution) ?? [];
    const describe = (execution) => rpc('DescribeWorkflowExecution', { namespace, execution }, options);
    const runs = await Promise.all(sample.map(describe));
    const pending = runs.flatMap((run) => run.pendingActivities ?? [])
      .filter((activity) => !activityQueue || activity.activityOptions?.taskQueue?.name === activityQueue);
    return [...new Set(pending.map((activity) => activity.activityType.name))].sort();
  } catch {
    return [];
  }
}
