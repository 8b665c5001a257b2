// The namespaces that the user may read.

import { CLUSTER, can, rpc } from '../lib/api.js';
import { h, patch, replace } from '../lib/dom.js';
import { enumName, formatCount, formatDuration, truncate } from '../lib/format.js';
import { listNamespaces, matchingNames } from '../lib/namespaces.js';
import { href, setQuery } from '../lib/router.js';
import { badge, card, emptyState, icon, idText, live, pageHeader, table } from '../lib/ui.js';
import { outcomeRetentions } from './retention.js';

/** @import { Message } from '../lib/api.js' */
/** @import { PageContext } from '../lib/router.js' */

/** @typedef {Awaited<ReturnType<typeof load>>} Listed */

const REFRESH_MS = 30_000;
const SHOWN_MAX = 100;
// Without a cluster role, each namespace takes a call of its own.
const DESCRIBED_MAX = 20;

/**
 * Renders the page.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, { query, signal }) {
  const body = h('div', { class: 'stack' });
  /** @type {Listed|null} */
  let listed = null;
  const oninput = () => {
    setQuery({ name: input.value });
    if (listed) patch(body, view(listed, input.value.trim()));
  };
  const input = h('input', {
    type: 'search', class: 'grow', 'aria-label': 'Name', placeholder: 'Filter by name', value: query.get('name'),
    oninput,
  });
  const subtitle = !can(CLUSTER, 'read') && 'These are the namespaces in which you have a role.';
  replace(root, pageHeader({ title: 'Namespaces', subtitle }),
    h('div', { class: 'row search', role: 'search' }, icon('search'), input), body);
  /** @param {Listed} data */
  const show = (data) => {
    listed = data;
    return view(data, input.value.trim());
  };
  live(body, { load: () => load(signal), view: show, ms: REFRESH_MS, signal });
}

/**
 * Returns the badge of a `NamespaceInfo`'s state.
 * @param {Message} info
 */
export function stateBadge({ state }) {
  if (!state) return null;
  const name = enumName(state, 'NAMESPACE_STATE');
  return name === 'Registered' ? badge('Active', 'success') : badge(name, 'warning');
}

/** @param {AbortSignal} signal */
async function load(signal) {
  const { namespaces, isComplete } = await listNamespaces(signal);
  /** @param {Message} known @param {number} index */
  const describe = (known, index) => (known.config || index >= DESCRIBED_MAX ? known
    : rpc('DescribeNamespace', { namespace: known.namespaceInfo.name }, { signal }).catch(() => known));
  const described = await Promise.all(namespaces.map(describe));
  return { byName: new Map(described.map((at) => [at.namespaceInfo.name, at])), isComplete };
}

/**
 * @param {Listed} listed
 * @param {string} text
 */
function view({ byName, isComplete }, text) {
  const names = matchingNames([...byName.keys()], text);
  const rows = names.slice(0, SHOWN_MAX).map((name) => ({ ...byName.get(name)?.namespaceInfo, ...byName.get(name) }));
  /** @param {Message} message */
  const workflows = ({ name }) => h('a', { href: href('namespaces', name, 'workflows') }, 'Workflows');
  /** @param {Message} row */
  const retention = (row) => [
    formatDuration(row.config?.workflowExecutionRetentionTtl),
    outcomeRetentions(row).map(([label, period]) => h('div', { class: 'hint' }, `${label}: ${truncate(period, 20)}`)),
  ];
  return [
    card({ flush: true }, table({
      label: 'Namespaces', rows, key: (row) => row.name,
      columns: [
        { title: 'Name', cell: ({ name }) => idText(name, href('namespaces', name)) },
        { title: 'State', cell: stateBadge },
        { title: 'Description', class: 'optional', cell: (row) => idText(truncate(row.description ?? '', 300)) },
        { title: 'Retention', cell: retention },
        { title: 'Archival', cell: ({ config }) => config && enumName(config.historyArchivalState, 'ARCHIVAL_STATE') },
        { title: 'Open', cell: workflows },
      ],
      empty: text ? emptyState('No namespace matches')
        : emptyState('No namespaces', 'Ask an administrator to create one, or to give you a role in one.'),
    })),
    names.length > SHOWN_MAX
      && h('p', { class: 'hint' }, `Showing ${SHOWN_MAX} of ${formatCount(names.length)}. Type a name to find others.`),
    !isComplete && h('p', { class: 'hint' }, `Only the first ${formatCount(byName.size)} namespaces are searched.`),
  ];
}
