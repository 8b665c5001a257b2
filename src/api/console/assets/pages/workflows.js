// The workflows of a namespace, and the form that starts one.

import { denied, identity, requestIds, rpc, uuid } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { hoursAgo } from '../lib/filter.js';
import { encodeInput } from '../lib/payloads.js';
import { navigate, runHref } from '../lib/router.js';
import { button, emptyState, formDialog, pageHeader } from '../lib/ui.js';
import { withStuckMarks } from './attention/marks.js';
import { withBatchActions } from './batch/selection.js';
import { workflowTable } from './list/cells.js';
import { PAGE_SIZE } from './list/paged.js';
import { searchableList } from './list/search.js';

/** Renders the page. */
export function render(root, context) {
  const { params: { namespace }, signal } = context;
  // The rows on screen, whose types and task queues the form suggests.
  let shown = [];
  const search = async (query, nextPageToken) => {
    const request = { namespace, query, nextPageToken, pageSize: PAGE_SIZE };
    const page = await rpc('ListWorkflowExecutions', request, { signal });
    shown = page.executions ?? [];
    return { ...page, rows: shown };
  };
  const start = button('Start workflow', {
    kind: 'primary', icon: 'plus', disabled: denied(namespace, 'write'), onclick: () => startWorkflow(context, shown),
  });
  const list = withBatchActions(context, withStuckMarks(context, {
    ...workflowTable(namespace, 'workflows'),
    label: 'Workflows', section: 'workflows', idAttribute: 'WorkflowId', countMethod: 'CountWorkflowExecutions',
    examples: examples(), search, empty: firstRun,
  }));
  replace(root, pageHeader({ title: 'Workflows', actions: start }), searchableList(context, list));
}

function examples() {
  return [
    ['One type', 'WorkflowType = "Order"'],
    ['Ids with a prefix', 'WorkflowId STARTS_WITH "order-"'],
    ['Failed in the last hour', `ExecutionStatus IN ("Failed", "TimedOut") AND CloseTime > ${hoursAgo(1)}`],
    ['Running for over a day', `ExecutionStatus = "Running" AND StartTime < ${hoursAgo(24)}`],
    ['Stuck on a failure', 'BristleconeStuck IS NOT NULL'],
    ['With an activity waiting on a queue', 'BristleconeWaitingFor = "Activity:payments"'],
    ['Without child workflows', 'ParentWorkflowId IS NULL'],
    ['Slowest first', 'ExecutionDuration > "1m" ORDER BY ExecutionDuration DESC'],
  ];
}

function firstRun() {
  return emptyState('No workflows yet',
    'Run a worker with any Temporal SDK. Then start a workflow from this page, from your code, or with the CLI:',
    h('pre', { class: 'command' }, 'temporal workflow start --type MyWorkflow --task-queue my-queue'),
    h('p', { class: 'hint' }, 'Closed workflows leave this list when the namespace’s retention ends.'));
}

async function startWorkflow({ params: { namespace }, signal }, shown) {
  const distinct = (value) => [...new Set(shown.map(value).filter(Boolean))].sort();
  const requestId = requestIds();
  const submit = async (values) => {
    const { runId } = await rpc('StartWorkflowExecution', {
      namespace, workflowId: values.id, workflowType: { name: values.type }, taskQueue: { name: values.queue },
      input: await encodeInput(values.input, { namespace }), identity: identity(), requestId: requestId(values),
    });
    return runHref(namespace, values.id, runId);
  };
  const url = await formDialog({
    title: 'Start a workflow', submitLabel: 'Start', submit,
    fields: [
      { name: 'type', label: 'Workflow type', required: true, options: distinct((run) => run.type?.name) },
      { name: 'queue', label: 'Task queue', required: true, options: distinct((run) => run.taskQueue) },
      { name: 'id', label: 'Workflow ID', required: true, value: uuid() },
      { name: 'input', label: 'Input', type: 'textarea', help: 'Optional JSON. For several arguments, one per line.' },
    ],
  });
  if (url && !signal.aborted) navigate(url);
}
