// The Relationships tab: the run's ancestors and descendants as a tree, and the other runs of its workflow.

import { Code } from '../../lib/api.js';
import { h } from '../../lib/dom.js';
import { quote } from '../../lib/format.js';
import { runHref } from '../../lib/router.js';
import { badge, card, icon, idText, live, statusBadge, table } from '../../lib/ui.js';
import { workflowTable, workflowsHref } from '../list/cells.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Column } from '../../lib/widgets.js' */
/** @import { Run } from './run.js' */

/** @typedef {{found: Message[], isComplete: boolean}} Descendants */

// These bound the calls and the rows of one refresh.
const GENERATIONS_MAX = 10;
const DESCENDANTS_MAX = 200;
const RUNS_MAX = 20;
const SHARED_COLUMNS = ['Run ID', 'Type', 'Started', 'Duration'];

/**
 * Returns the tab's element, and a function that is called while the tab is shown.
 * @param {Run} run
 */
export function relationshipsTab(run) {
  const element = h('div', { class: 'stack' });
  /** @param {string} query @param {number} pageSize */
  const list = (query, pageSize) => run.call('ListWorkflowExecutions', { query, pageSize });
  const load = () => Promise.all([
    ancestorsOf(run), descendantsOf(run, list),
    list(`WorkflowId = ${quote(run.workflowId)} ORDER BY StartTime DESC`, RUNS_MAX),
  ]);
  /** @param {[Message[], Descendants, Message]} loaded */
  const view = ([ancestors, descendants, runs]) => [familyCard(run, ancestors, descendants), runsCard(run, runs)];
  // Refreshing stops while another tab is shown.
  let isPaused = false;
  const paused = () => (isPaused = /** @type {boolean} */ (element.hidden));
  const refresh = live(element, { load, view, paused, signal: run.signal });
  const update = () => {
    if (isPaused) refresh();
    isPaused = false;
  };
  return { element, update };
}

/**
 * Returns the ancestors, oldest first. One that cannot be read has only its `execution`, and ends the chain.
 * @param {Run} run
 */
async function ancestorsOf(run) {
  const ancestors = [];
  const namespace = run.start.parentWorkflowNamespace ?? run.namespace;
  let execution = run.info.parentExecution;
  while (execution && ancestors.length < GENERATIONS_MAX) {
    const { workflowExecutionInfo: info = { execution } } =
      await run.call('DescribeWorkflowExecution', { namespace, execution }).catch((error) =>
        ([Code.NOT_FOUND,
          Code.PERMISSION_DENIED].includes(error.code) ? /** @type {Message} */ ({}) : Promise.reject(error)));
    ancestors.unshift({ ...info, namespace });
    execution = info.parentExecution;
  }
  return ancestors;
}

/**
 * Reads one generation after another, and returns `{found, isComplete}`.
 * @param {Run} run
 * @param {(query: string, pageSize: number) => Promise<Message>} list
 * @returns {Promise<Descendants>}
 */
async function descendantsOf(run, list) {
  const found = [];
  let parents = [run.runId];
  for (let depth = 0; parents.length > 0; depth++) {
    if (depth === GENERATIONS_MAX || found.length >= DESCENDANTS_MAX) return { found, isComplete: false };
    const query = `ParentRunId IN (${parents.map(quote).join(', ')}) ORDER BY StartTime`;
    const { executions = [], nextPageToken } = await list(query, DESCENDANTS_MAX - found.length);
    found.push(...executions);
    if (nextPageToken) return { found, isComplete: false };
    parents = executions.map((/** @type {Message} */ child) => child.execution.runId);
  }
  return { found, isComplete: true };
}

/**
 * @param {Run} run
 * @param {Message[]} ancestors
 * @param {Descendants} descendants
 */
function familyCard(run, ancestors, { found, isComplete }) {
  const children = Map.groupBy(found, (child) => child.parentExecution.runId);
  /** @param {Message} info @param {number} depth @returns {Message[]} */
  const subtree = (info, depth) =>
    [{ ...info, depth }, ...(children.get(info.execution.runId) ?? []).flatMap((child) => subtree(child, depth + 1))];
  const rows = [
    ...ancestors.map((info, depth) => ({ ...info, depth })),
    ...subtree({ ...run.info, execution: run.execution }, ancestors.length),
  ];
  const all = h('a', { href: workflowsHref(run.namespace, 'ParentRunId', run.runId) }, 'Search the children');
  const subtitle = !isComplete && `with the first ${found.length} descendants`;
  return card({ title: 'Parents and children', subtitle, actions: found.length > 0 && all, flush: true },
    runTable(run, rows.length > 1 ? rows : [], 'The run has no parent, and no children in this namespace.'));
}

/**
 * @param {Run} run
 * @param {Message} response
 */
function runsCard(run, { executions = [], nextPageToken }) {
  const all = h('a', { href: workflowsHref(run.namespace, 'WorkflowId', run.workflowId) }, 'Search all');
  const subtitle = nextPageToken && `the latest ${RUNS_MAX}`;
  return card({ title: 'Runs with this ID', subtitle, actions: all, flush: true },
    runTable(run, executions, 'None is left in the cluster.'));
}

/**
 * @param {Run} run
 * @param {Message[]} rows
 * @param {string} empty
 */
function runTable(run, rows, empty) {
  /** @param {Message} message */
  const name = ({ execution: { workflowId, runId }, depth = 0, namespace = run.namespace }) =>
    h('span', { class: 'run-tree', style: { '--depth': Math.max(depth - 1, 0) } }, depth > 0 && icon('right'),
      idText(workflowId, runHref(namespace, workflowId, runId)), runId === run.runId && badge('This run', 'accent'));
  /** @type {Column[]} */
  const columns = [
    { title: 'Status', cell: (row) => statusBadge(row.status) },
    { title: 'Workflow ID', cell: name },
    ...workflowTable(run.namespace, 'workflows').columns.filter(({ title }) => SHARED_COLUMNS.includes(title)),
  ];
  return table({ rows, columns, key: (row) => row.execution.runId, empty });
}
