// The settings and search attributes of one namespace.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName, formatBytes, formatDuration } from '../lib/format.js';
import { href } from '../lib/router.js';
import { badge, card, idText, keyValues, live, pageHeader, table } from '../lib/ui.js';
import { stateBadge } from './namespaces.js';

const REFRESH_MS = 10_000;

/** Renders the page. */
export function render(root, { params: { namespace }, signal }) {
  const body = h('div', { class: 'stack' });
  replace(root, pageHeader({
    title: namespace,
    crumbs: [{ label: 'Namespaces', href: href('namespaces') }],
    actions: h('a', { class: 'button', href: href('namespaces', namespace, 'workflows') }, 'Open workflows'),
  }), body);
  const load = () => Promise.all(
    ['DescribeNamespace', 'ListSearchAttributes'].map((method) => rpc(method, { namespace }, { signal })));
  live(body, { load, view, ms: REFRESH_MS, signal });
}

function view([{ namespaceInfo: info, config = {} }, attributes]) {
  const data = Object.entries(info.data ?? {}).sort();
  return [
    h('div', { class: 'columns' },
      card({ title: 'Summary' }, keyValues([
        ['State', stateBadge(info)],
        ['ID', h('code', null, info.id)],
        ['Description', info.description],
        ['Owner', info.ownerEmail],
        info.limits?.blobSizeLimitError && ['Largest payload', formatBytes(info.limits.blobSizeLimitError)],
      ])),
      card({ title: 'Retention and archival' }, keyValues([
        ['Retention', `${formatDuration(config.workflowExecutionRetentionTtl)} after a workflow closes`],
        ['History archival', archival(config.historyArchivalState, config.historyArchivalUri)],
        ['Visibility archival', archival(config.visibilityArchivalState, config.visibilityArchivalUri)],
      ]))),
    data.length > 0 && card({ title: 'Data' }, keyValues(data)),
    h('div', { class: 'columns top-aligned' },
      attributesCard('Custom search attributes', attributes.customAttributes),
      attributesCard('Built-in search attributes', attributes.systemAttributes)),
  ];
}

function archival(state, uri) {
  const isEnabled = state === 'ARCHIVAL_STATE_ENABLED';
  return [isEnabled ? badge('Enabled', 'success') : badge('Disabled'), uri && h('div', { class: 'mono' }, uri)];
}

function attributesCard(title, types = {}) {
  return card({ title, flush: true }, table({
    rows: Object.entries(types).sort(), key: ([name]) => name,
    columns: [
      { title: 'Name', cell: ([name]) => idText(name) },
      { title: 'Type', class: 'nowrap', cell: ([, type]) => enumName(type, 'INDEXED_VALUE_TYPE') },
    ],
  }));
}
