// Marks the stuck runs in the list of workflows.

import { rpc } from '../../lib/api.js';
import { h, patch } from '../../lib/dom.js';
import { quote } from '../../lib/format.js';
import { reasonsOf, stuckBadge } from './causes.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { PageContext } from '../../lib/router.js' */
/** @import { ListOptions } from '../list/search.js' */

const NO_WORKER = { mark: 'No worker', sentence: 'A task of this run is on a queue that no worker is polling.' };

/**
 * Returns the options of `searchableList`, with a mark after the first column's content.
 * @param {PageContext} context
 * @param {ListOptions} list
 */
export function withStuckMarks({ params: { namespace }, signal }, list) {
  /** @type {Message[]} */
  let shown = [];
  let waiting = new Set();
  let isAsking = false;
  /** @param {Message} run */
  const badge = (run) => stuckBadge([...reasonsOf(run), ...(waiting.has(run.execution.runId) ? [NO_WORKER] : [])]);
  // A list's entries do not say if they have a worker. That takes more calls, which must not delay or fail the list.
  const ask = async () => {
    if (isAsking) return;
    isAsking = true;
    waiting = await withoutWorker(namespace, shown, signal).catch(() => waiting);
    isAsking = false;
    if (signal.aborted) return;
    for (const run of shown) {
      const holder = document.querySelector(`[data-mark="${CSS.escape(run.execution.runId)}"]`);
      if (holder) patch(holder, badge(run));
    }
  };
  /** @type {ListOptions['search']} */
  const search = async (...request) => {
    const page = await list.search(...request);
    shown = page.rows;
    ask();
    return page;
  };
  const [first, ...rest] = list.columns;
  /** @param {Message} run */
  const cell = (run) => [first.cell(run), h('span', { 'data-mark': run.execution.runId }, badge(run))];
  return { ...list, search, columns: [{ ...first, class: first.class ?? 'nowrap', cell }, ...rest] };
}

/**
 * Returns the ids of those runs that wait for a queue without a worker.
 * @param {string} namespace
 * @param {Message[]} runs
 * @param {AbortSignal} signal
 */
async function withoutWorker(namespace, runs, signal) {
  const open = runs.filter((run) => !run.closeTime).map((run) => quote(run.execution.runId));
  if (open.length === 0) return new Set();
  const query = `RunId IN (${open.join(', ')}) AND BristleconeNoWorker IS NOT NULL`;
  const { executions = [] } = await rpc('ListWorkflowExecutions', { namespace, query }, { signal });
  return new Set(executions.map((/** @type {Message} */ run) => run.execution.runId));
}
