// Saves all workflows that match the list's filter as one file.

import { rpc } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { formatCount, plural } from '../../lib/format.js';
import { download, formDialog, toast } from '../../lib/ui.js';

/** @import { Message } from '../../lib/api.js' */

const PAGE_SIZE = 1000;
const RUNS_MAX = 100_000;

/**
 * Opens the dialog. The file is a JSON array of `WorkflowExecutionInfo`. Closing the dialog stops the download.
 * @param {string} namespace
 * @param {string} query
 */
export function downloadList(namespace, query) {
  const progress = h('p', { role: 'status' });
  const submit = async () => {
    const parts = [];
    let [count, nextPageToken] = [0, undefined];
    do {
      const pageSize = Math.min(PAGE_SIZE, RUNS_MAX - count);
      const page = await rpc('ListWorkflowExecutions', { namespace, query, nextPageToken, pageSize });
      if (!progress.isConnected) return;
      // The browser can keep a blob on disk.
      parts.push(new Blob((page.executions ?? [])
        .map((/** @type {Message} */ run) => `${count++ > 0 ? ',' : ''}\n${JSON.stringify(run)}`)));
      replace(progress, `Read ${plural(count, 'workflow')} so far.`);
      nextPageToken = page.nextPageToken;
    } while (nextPageToken && count < RUNS_MAX);
    download(`${namespace}-workflows${nextPageToken ? '-partial' : ''}.json`, ['[', ...parts, '\n]\n']);
    if (nextPageToken) throw new Error(`The file has only the first ${formatCount(count)}. Narrow the filter.`);
    toast(`Saved ${plural(count, 'workflow')}`);
  };
  const message = h('div', { class: 'stack' },
    h('p', null, `This saves up to ${formatCount(RUNS_MAX)} workflows as JSON, from all pages of the list. `,
      'It includes their search attributes and memos, but not their histories.'), progress);
  return formDialog({ title: 'Download the list', submitLabel: 'Download', message, submit });
}
