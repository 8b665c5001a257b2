// The batch operations of a namespace, and the progress of one.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName, formatCount } from '../lib/format.js';
import { codeBlock } from '../lib/payloads.js';
import { href } from '../lib/router.js';
import { card, emptyState, idText, keyValues, live, pageHeader, stats, statusBadge, time } from '../lib/ui.js';
import { elapsed } from './list/cells.js';
import { PAGE_SIZE, pagedTable } from './list/paged.js';

/** Renders the list, or one job if the path names it. */
export function render(root, { params: { namespace, jobId }, signal }) {
  const link = (...rest) => href('namespaces', namespace, 'batch-operations', ...rest);
  if (!jobId) return replace(root, pageHeader({ title: 'Batch operations' }), list(namespace, link, signal));
  const body = h('div', { class: 'stack' });
  replace(root, pageHeader({ title: jobId, crumbs: [{ label: 'Batch operations', href: link() }] }), body);
  live(body, { load: () => rpc('DescribeBatchOperation', { namespace, jobId }, { signal }), view: jobView, signal });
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
    empty: () => emptyState('No batch operations', 'A batch operation acts on every workflow that matches a filter:',
      h('pre', { class: 'command' }, `temporal workflow cancel --query 'WorkflowType = "Order"'`)),
  });
}

function jobView(job) {
  const failed = job.failureOperationCount;
  return [
    stats([
      { label: 'Total', value: formatCount(job.totalOperationCount) },
      { label: 'Succeeded', value: formatCount(job.completeOperationCount) },
      { label: 'Failed', value: formatCount(failed), tone: failed > 0 && 'danger' },
    ]),
    card({ title: 'Summary' }, keyValues([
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

function operation(job) {
  return enumName(job.operationType, 'BATCH_OPERATION_TYPE');
}
