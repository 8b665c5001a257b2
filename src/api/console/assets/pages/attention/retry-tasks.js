// Ends the backoff of the failing workflow tasks of a group. Temporal's API has no such batch operation, so the
// browser makes one call for each run. The server leaves a run alone unless its task is still failing.

import { Code, rpc } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { plural } from '../../lib/format.js';
import { errorText, formDialog, toast } from '../../lib/ui.js';

/** @import { Message } from '../../lib/api.js' */

const PAGE_SIZE = 500;
/** Leaves some of the browser's six connections to the page. */
const CALLS_AT_ONCE = 4;

/**
 * Opens the dialog for the `count` workflows that match `query`. Closing it stops the calls.
 * @param {string} namespace
 * @param {{query: string, count: number}} group
 */
export async function retryTasks(namespace, { query, count }) {
  const progress = h('p', { role: 'status' });
  // After a failure, submitting again continues with the other runs.
  const done = new Set();
  let retried = 0;
  /** @param {Message} execution */
  const retry = async (execution) => {
    const { isRetried } = await rpc('RetryWorkflowTask', { namespace, execution })
      .catch((error) => (error.code === Code.NOT_FOUND ? /** @type {Message} */ ({}) : Promise.reject(error)));
    done.add(execution.runId);
    if (isRetried) replace(progress, `Retried ${plural(++retried, 'workflow')} so far.`);
  };
  const submit = async () => {
    /** @type {unknown[]} */
    const errors = [];
    let nextPageToken;
    do {
      const page = await rpc('ListWorkflowExecutions', { namespace, query, nextPageToken, pageSize: PAGE_SIZE });
      const left = (page.executions ?? []).map((/** @type {Message} */ run) => run.execution)
        .filter((/** @type {Message} */ { runId }) => !done.has(runId));
      await Promise.all(Array.from({ length: CALLS_AT_ONCE }, async () => {
        while (left.length > 0 && progress.isConnected) await retry(left.pop()).catch((error) => errors.push(error));
      }));
      nextPageToken = page.nextPageToken;
    } while (nextPageToken && progress.isConnected && errors.length < PAGE_SIZE);
    if (errors.length > 0) {
      throw new Error(`${plural(errors.length, 'call')} failed. Retry again to continue. ${errorText(errors[0])}`);
    }
  };
  const message = h('div', { class: 'stack' },
    h('p', null, `This affects ${plural(count, 'workflow')} in namespace ${namespace}. Each gets its next attempt `,
      'within 10 s, and its history is not changed. Keep this dialog open until it finishes.'), progress);
  if (await formDialog({ title: 'Retry workflow tasks now', submitLabel: 'Retry now', message, submit })) {
    toast(`Retried ${plural(retried, 'workflow')}`);
  }
}
