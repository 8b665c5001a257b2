// The batch operations of a namespace, and the progress of one.

import { denied, identity, rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName, formatCount } from '../lib/format.js';
import { codeBlock, payloadValue } from '../lib/payloads.js';
import { href } from '../lib/router.js';
import {
  button, card, emptyState, formDialog, idText, keyValues, live, notice, pageHeader, stats, statusBadge, table, time,
} from '../lib/ui.js';
import { elapsed } from './list/cells.js';
import { PAGE_SIZE, pagedTable } from './list/paged.js';

const RUNNING = 'BATCH_OPERATION_STATE_RUNNING';

/** Renders the list, or one job if the path names it. */
export function render(root, { params: { namespace, jobId }, signal }) {
  const link = (...rest) => href('namespaces', namespace, 'batch-operations', ...rest);
  if (!jobId) return replace(root, pageHeader({ title: 'Batch operations' }), list(namespace, link, signal));
  const body = h('div', { class: 'stack' });
  replace(root, pageHeader({ title: jobId, crumbs: [{ label: 'Batch operations', href: link() }] }), body);
  let hasEnded = false;
  const load = async () => {
    const job = await rpc('DescribeBatchOperation', { namespace, jobId }, { signal });
    const details = await loadDetails(namespace, job, signal);
    hasEnded = job.state !== RUNNING;
    return { ...job, ...details };
  };
  const view = (job, refresh) => jobView(namespace, job, refresh);
  live(body, { load, view, ms: 1000, paused: () => hasEnded, signal });
}

/** Returns a job's first `failures`, and why it `ended` early. Both are only in the workflow that runs the job. */
async function loadDetails(namespace, { jobId, state, failureOperationCount }, signal) {
  const execution = { workflowId: jobId };
  const call = (method, request) => rpc(method, { namespace, execution, ...request }, { signal });
  const isCompleted = state.endsWith('_COMPLETED');
  if (!failureOperationCount && (isCompleted || state === RUNNING)) return {};
  const filter = { historyEventFilterType: 'HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT' };
  const close = state === RUNNING ? {} : (await call('GetWorkflowExecutionHistory', filter)).history.events[0];
  const progress = isCompleted ? close.workflowExecutionCompletedEventAttributes.result
    : (await call('DescribeWorkflowExecution')).pendingActivities?.[0]?.heartbeatDetails;
  const stopped = close.workflowExecutionTerminatedEventAttributes;
  const failure = close.workflowExecutionFailedEventAttributes?.failure;
  return {
    failures: payloadValue(progress?.payloads?.[0])?.Failures,
    ended: (stopped && `The job was stopped: ${stopped.reason}`) || (failure && `The job failed: ${failure.message}`),
  };
}

function list(namespace, link, signal) {
  const load = async (nextPageToken) => {
    const page = await rpc('ListBatchOperations', { namespace, nextPageToken, pageSize: PAGE_SIZE }, { signal });
    return { ...page, rows: page.operationInfo };
  };
  return pagedTable({
    label: 'Batch operations', load, key: (job) => `${job.jobId} ${job.startTime}`, signal,
    columns: [
      { title: 'State', cell: (job) => statusBadge(job.state) },
      { title: 'Job ID', cell: (job) => idText(job.jobId, link(job.jobId)) },
      { title: 'Operation', cell: operation },
      { title: 'Started', cell: (job) => time(job.startTime) },
      { title: 'Duration', class: 'numeric', cell: (job) => elapsed(job.startTime, job.closeTime) },
    ],
    empty: () => emptyState('No batch operations', 'Start one from the list of workflows, or with the CLI:',
      h('pre', { class: 'command' }, `temporal workflow cancel --query 'WorkflowType = "Order"'`)),
  });
}

function jobView(namespace, job, refresh) {
  const failed = Number(job.failureOperationCount ?? 0);
  const done = failed + Number(job.completeOperationCount ?? 0);
  const isRunning = job.state === RUNNING;
  const onclick = () => stop(namespace, job.jobId).then(refresh);
  const stopButton = isRunning && button('Stop', { small: true, disabled: denied(namespace, 'write'), onclick });
  return [
    job.ended && notice('warning', job.ended),
    stats([
      { label: 'Total', value: formatCount(job.totalOperationCount) },
      { label: 'Succeeded', value: formatCount(job.completeOperationCount) },
      { label: 'Failed', value: formatCount(failed), tone: failed > 0 && 'danger' },
    ]),
    isRunning && h('progress', { key: done, 'aria-label': 'Progress', max: job.totalOperationCount ?? 1, value: done }),
    job.failures && failuresView(namespace, job, failed),
    card({ title: 'Summary', actions: stopButton }, keyValues([
      ['State', statusBadge(job.state)],
      ['Operation', operation(job)],
      job.query && ['Filter', codeBlock(job.query)],
      ['Reason', job.reason],
      ['Started by', job.identity],
      ['Started', time(job.startTime)],
      ['Duration', elapsed(job.startTime, job.closeTime)],
    ])),
  ];
}

function failuresView(namespace, { failures, operationType }, failed) {
  const section = /_(TERMINATE|CANCEL|DELETE)_ACTIVITY$/.test(operationType) ? 'activities' : 'workflows';
  const link = ({ BusinessId: id, RunId: runId }) =>
    idText(id, href('namespaces', namespace, section, id, runId || undefined));
  const subtitle = failed > failures.length && `The first ${failures.length}. The log of the node has all.`;
  return card({ title: 'Failures', subtitle, flush: true }, table({
    label: 'Failures', rows: failures,
    columns: [{ title: 'ID', cell: link }, { title: 'Reason', cell: (row) => row.Reason }],
  }));
}

function stop(namespace, jobId) {
  return formDialog({
    title: 'Stop this job?', message: 'What it has done so far is not undone.', cancelLabel: 'Go back',
    fields: [{ name: 'reason', label: 'Reason', required: true }], submitLabel: 'Stop job', danger: true,
    submit: ({ reason }) => rpc('StopBatchOperation', { namespace, jobId, reason, identity: identity() }),
  });
}

function operation(job) {
  return enumName(job.operationType, 'BATCH_OPERATION_TYPE');
}
