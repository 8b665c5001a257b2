// The map of Raft groups and nodes: a table with a row per group, or a compact grid for hundreds of shards.

import { h } from '../../lib/dom.js';
import { formatCount, plural } from '../../lib/format.js';
import { badge, card, table, tabs } from '../../lib/ui.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Props } from '../../lib/dom.js' */
/** @import { Column, Tone } from '../../lib/widgets.js' */
/** @import { Cluster } from './model.js' */

// Each role has its own symbol, so that the grid does not depend on colour.
/** @type {Map<string, {name: string, symbol: string, tone: Tone}>} */
const ROLES = new Map([
  ['leader', { name: 'Leader', symbol: 'L', tone: 'success' }],
  ['follower', { name: 'Follower', symbol: '·', tone: 'neutral' }],
  ['learner', { name: 'Learner', symbol: '+', tone: 'info' }],
  ['behind', { name: 'Far behind', symbol: '!', tone: 'warning' }],
  ['suspended', { name: 'Suspended', symbol: 'S', tone: 'danger' }],
  ['stalled', { name: 'Takes no entries', symbol: '‖', tone: 'danger' }],
  ['down', { name: 'Down', symbol: '×', tone: 'danger' }],
]);
const LAYOUTS = [{ id: 'table', label: 'Table' }, { id: 'grid', label: 'Grid' }];
const TABLE_GROUPS_MAX = 17;
const GRID_COLUMNS = 32;

/**
 * Returns the card with the map.
 * @param {Cluster} cluster
 * @param {string|null} chosen the layout that the user chose. Otherwise it depends on the number of groups
 * @param {(layout: string) => void} onselect
 */
export function shards(cluster, chosen, onselect) {
  const fitting = cluster.groups.length > TABLE_GROUPS_MAX ? 'grid' : 'table';
  const current = LAYOUTS.some(({ id }) => id === chosen) ? /** @type {string} */ (chosen) : fitting;
  // A removed node can remain a voter for a while.
  const replicas = cluster.groups.flatMap((group) => group.replicas ?? []);
  const nodeIds = [...new Set([...cluster.nodes, ...replicas].map(({ nodeId }) => nodeId))];
  const subtitle = `${plural(cluster.groups.length - 1, 'shard')} and the metadata group, which has the number 1`;
  const actions = tabs({ label: 'Layout', current, items: LAYOUTS, onselect });
  return card({ title: 'Shards', subtitle, actions, flush: true }, changes(cluster.groups),
    current === 'grid' ? grid(cluster.groups, nodeIds) : groupTable(cluster, nodeIds));
}

/** @param {Message[]} groups */
function changes(groups) {
  const changing = groups.filter((group) => group.currentMove || group.currentSplit);
  if (changing.length === 0) return null;
  return h('ul', { class: 'cluster-changes', key: 'changes', 'aria-label': 'Splits and moves' },
    changing.map((group) => h('li', { key: group.groupId },
      badge(group.currentSplit ? 'Split' : 'Move', 'info'),
      ` ${groupName(group)}: ${group.currentSplit || group.currentMove}`)));
}

/**
 * @param {Cluster} cluster
 * @param {string[]} nodeIds
 */
function groupTable(cluster, nodeIds) {
  const locations = new Map(cluster.nodes.map((node) => [node.nodeId, node.location]));
  /** @param {string} id */
  const nodeTitle = (id) => [cluster.label(id).replace('node', 'Node'), locations.get(id)].filter(Boolean).join(' · ');
  /** @param {Message} group */
  const position = (group) => (group.isMeta ? -1 : group.firstSlot ?? 0);
  const groups = [...cluster.groups].sort((a, b) => position(a) - position(b));
  /** @param {Message} group */
  const slots = (group) => (group.isMeta ? null : `${group.firstSlot ?? 0}–${group.endSlot - 1}`);
  /** @type {Column[]} */
  const columns = [
    { title: 'Group', cell: (group) => [groupName(group), ' ', groupState(group)], class: 'nowrap' },
    { title: 'Slots', cell: slots, class: 'nowrap' },
    { title: 'Term', cell: (group) => group.term, class: 'numeric' },
    ...nodeIds.map((id) =>
      ({ title: nodeTitle(id), cell: (/** @type {Message} */ group) => tableCell(group, id), class: 'nowrap' })),
  ];
  return h('div', { class: 'cluster-groups', key: 'table' },
    table({ label: 'Replicas', columns, rows: groups, key: (group) => group.groupId }));
}

/**
 * @param {Message} group
 * @param {string} nodeId
 */
function tableCell(group, nodeId) {
  const replica = replicaOn(group, nodeId);
  if (!replica) return null;
  const { name, tone } = role(replica.role);
  const lag = lagText(replica);
  return [badge(name, tone), ' ', replica.isFarBehind ? badge(lag, 'warning') : h('span', { class: 'hint' }, lag)];
}

/**
 * @param {Message[]} groups
 * @param {string[]} nodeIds
 */
function grid(groups, nodeIds) {
  const bands = [];
  // The first band also has the metadata group, so that the shards fill whole bands.
  for (let first = 1; first < groups.length; first += GRID_COLUMNS) {
    bands.push(band([first === 1 ? groups[0] : null, ...groups.slice(first, first + GRID_COLUMNS)], nodeIds));
  }
  const legend = [...ROLES.values()].map((kind) => h('li', null, mark(kind, { 'aria-hidden': true }), kind.name));
  return h('div', { class: 'cluster-grid', key: 'grid' }, h('ul', { class: 'cluster-legend' }, legend), bands);
}

/**
 * @param {(Message|null)[]} groups
 * @param {string[]} nodeIds
 */
function band(groups, nodeIds) {
  // Pad a short band, so that its columns line up with those of the others.
  const columns = Array.from({ length: GRID_COLUMNS + 1 }, (_, index) => groups[index]);
  /** @param {Message} group */
  const heading = (group) => h('th', { scope: 'col', class: !group.leader && 'leaderless', title: groupName(group) },
    group.isMeta ? 'M' : group.groupId);
  /** @param {string} id */
  const row = (id) => h('tr', { key: id }, h('th', { scope: 'row' }, `Node ${id}`),
    columns.map((group) => h('td', null, group && gridCell(group, id))));
  return h('table', { 'aria-label': `Replicas of shards ${groups[1]?.groupId} to ${groups.at(-1)?.groupId}` },
    h('thead', null, h('tr', null, h('td'), columns.map((group) => (group ? heading(group) : h('td'))))),
    h('tbody', null, nodeIds.map(row)));
}

/**
 * @param {Message} group
 * @param {string} nodeId
 */
function gridCell(group, nodeId) {
  const replica = replicaOn(group, nodeId);
  if (!replica) return null;
  const text = [role(replica.role).name, lagText(replica)].filter(Boolean).join(', ');
  const title = `${groupName(group)} on node ${nodeId}: ${text}`;
  return mark(role(replica.isFarBehind ? 'behind' : replica.role), { role: 'img', 'aria-label': text, title });
}

/**
 * @param {{symbol: string, tone: Tone}} role
 * @param {Props} props
 */
function mark({ symbol, tone }, props) {
  return h('span', { class: `cluster-mark tone-${tone}`, ...props }, symbol);
}

/** @param {string} name */
function role(name) {
  return ROLES.get(name) ?? { name, symbol: '?', tone: 'neutral' };
}

/**
 * @param {Message} group
 * @param {string} nodeId
 */
function replicaOn(group, nodeId) {
  return group.replicas?.find((/** @type {Message} */ replica) => replica.nodeId === nodeId);
}

/** @param {Message} group */
function groupName(group) {
  return group.isMeta ? 'Metadata' : `Shard ${group.groupId}`;
}

/** @param {Message} group */
function groupState(group) {
  if (group.quorumLost) return badge('No quorum', 'danger');
  return !group.leader && badge('Electing', 'warning');
}

/** @param {Message} replica */
function lagText({ role: name, lag }) {
  // A replica that is down has no lag while its group is idle, and "lag 0" would suggest that it keeps up.
  return name === 'leader' || lag == null || (name === 'down' && Number(lag) === 0) ? '' : `lag ${formatCount(lag)}`;
}
