// The charts of throughput, latency and resource use. They share one time axis and one cursor.

import { h } from '../../lib/dom.js';
import { formatBytes, formatDuration, formatNumber, timeMs } from '../../lib/format.js';
import { tabs } from '../../lib/ui.js';
import { chart } from './chart.js';
import { POINT_MS } from './model.js';
import { formatCpu } from './nodes.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Tone } from '../../lib/widgets.js' */
/** @import { Axis, Series } from './chart.js' */
/** @import { Cluster, Timeline } from './model.js' */

/**
 * @typedef {{range: typeof RANGES[number], cursor: number|null, layout: string|null}} Choices
 *   What the user has selected on the cluster page.
 */

/** The periods that the charts can show, each with the distance between the labels of its time axis. */
export const RANGES = [
  { id: '1m', label: '1 min', ms: 60_000, tickMs: 15_000 },
  { id: '5m', label: '5 min', ms: 300_000, tickMs: 60_000 },
  { id: '15m', label: '15 min', ms: 900_000, tickMs: 180_000 },
];

/** @type {Tone[]} */
const TONES = ['info', 'accent', 'success', 'warning', 'neutral'];
const CLUSTER_CHARTS = [
  {
    title: 'Requests',
    unit: 'per second',
    series: [rate('Requests', 'requestsPerSecond', 'info'), rate('Errors', 'errorsPerSecond', 'danger', true)],
    format: formatNumber,
  },
  {
    title: 'Request latency',
    unit: 'without long polls',
    series: percentiles('requestLatency'),
    format: formatDuration,
  },
  {
    title: 'Workflows',
    unit: 'per second',
    series: [
      rate('Started', 'workflowsStartedPerSecond', 'info'),
      rate('Closed', 'workflowsClosedPerSecond', 'success', true),
    ],
    format: formatNumber,
  },
  { title: 'Commit latency', unit: 'of all shards', series: percentiles('commitLatency'), format: formatDuration },
];
const NODE_CHARTS = [
  { title: 'CPU', unit: '100% is one core', field: 'cpuCores', format: formatCpu, least: 0.1 },
  { title: 'Memory', unit: 'resident', field: 'memoryBytes', format: formatBytes, least: 2 ** 20, binary: true },
];

/**
 * Returns the charts with their heading.
 * @param {Cluster} cluster
 * @param {Timeline} timeline
 * @param {Choices} choices an entry of `RANGES`, and the time to read out
 * @param {(changes: Partial<Choices>) => void} choose changes either choice
 */
export function activity(cluster, timeline, { range, cursor }, choose) {
  // The newest point that all nodes can have reported.
  const end = Math.floor(cluster.time / POINT_MS) * POINT_MS - POINT_MS;
  const start = end - range.ms;
  const points = timeline.points.filter(({ at }) => at >= start && at <= end);
  /** @type {Axis} */
  const axis = { start, end, tickMs: range.tickMs, points, cursor, oncursor: (at) => choose({ cursor: at }) };
  // A restart discards a node's samples, so the time before its first one does not show that it was down.
  /** @param {string} id */
  const firstSampleAt = (id) => timeline.points.find((point) => point.nodes[id])?.at;
  const expected = cluster.nodes.map(({ nodeId, member }) =>
    [nodeId, firstSampleAt(nodeId) ?? timeMs(member.joined) ?? 0]);
  /** @param {Message} point */
  const isPartial = (point) => expected.some(([id, since]) => !point.nodes[id] && since < point.at);
  /** @param {string} id */
  const onselect = (id) => choose({ range: RANGES.find((option) => option.id === id) });
  return [
    h('div', { class: 'row' }, h('h2', { class: 'grow' }, 'Activity'),
      tabs({ label: 'Period', current: range.id, items: RANGES, onselect })),
    h('div', { class: 'cluster-charts' },
      CLUSTER_CHARTS.map((options) => chart({ ...options, isPartial }, axis)),
      NODE_CHARTS.map((options) => chart({ ...options, series: byNode(cluster, options.field) }, axis))),
  ];
}

// Proto JSON omits zeros, so a missing field of a present point is 0.
/**
 * @param {string} name
 * @param {string} field
 * @param {Tone} tone
 * @returns {Series}
 */
function rate(name, field, tone, dashed = false) {
  return { name, tone, dashed, value: (point) => point[field] ?? 0 };
}

/**
 * @param {string} field
 * @returns {Series[]}
 */
function percentiles(field) {
  return [
    { name: 'p50', tone: 'info', value: (point) => point[field]?.p50Ms },
    { name: 'p99', tone: 'accent', dashed: true, value: (point) => point[field]?.p99Ms },
  ];
}

/**
 * @param {Cluster} cluster
 * @param {string} field
 * @returns {Series[]}
 */
function byNode(cluster, field) {
  return cluster.nodes.map(({ nodeId }, index) => ({
    name: `Node ${nodeId}`,
    tone: TONES[index % TONES.length],
    dashed: index % 2 === 1,
    value: (point) => point.nodes[nodeId] && Number(point.nodes[nodeId][field] ?? 0),
  }));
}
