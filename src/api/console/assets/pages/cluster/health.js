// The verdict on the cluster, its problems with their remedies, and its key figures.

import { verdict } from '../../lib/cluster-health.js';
import { h } from '../../lib/dom.js';
import { NONE, formatCount, formatDuration, formatNumber, plural, timeMs } from '../../lib/format.js';
import { badge, card, copyButton, notice, stats } from '../../lib/ui.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Count } from '../../lib/format.js' */
/** @import { Tone } from '../../lib/widgets.js' */
/** @import { Cluster } from './model.js' */

/** @type {Record<string, [string, Tone]>} */
const SEVERITIES = {
  SEVERITY_CRITICAL: ['Critical', 'danger'],
  SEVERITY_ERROR: ['Error', 'danger'],
  SEVERITY_WARNING: ['Warning', 'warning'],
};

/**
 * Returns the verdict, with the failures that the cluster survives.
 * @param {Cluster} cluster
 */
export function headline(cluster) {
  const { tone, title } = verdict(cluster.problems);
  return h('div', { class: 'cluster-headline' }, notice(tone, h('h2', null, title), h('p', null, tolerance(cluster))));
}

/**
 * Returns the list of problems, or nothing if there are none.
 * @param {Cluster} cluster
 */
export function problems(cluster) {
  if (cluster.problems.length === 0) return null;
  return card({ title: 'Problems', subtitle: formatCount(cluster.problems.length), flush: true },
    h('ul', { class: 'cluster-problems' }, cluster.problems.map(problem)));
}

/**
 * Returns the row of key figures. `point` is the current `StatisticsPoint`, or `null`.
 * @param {Cluster} cluster
 * @param {Message|null} point
 */
export function figures(cluster, point) {
  const responding = cluster.nodes.filter((node) => node.report).length;
  /** @param {Count} value */
  const rate = (value) => (point ? formatNumber(value) : NONE);
  const latency = point?.requestLatency;
  return stats([
    {
      label: 'Nodes up',
      value: `${responding} of ${cluster.nodes.length}`,
      hint: `Replication factor ${cluster.replicationFactor}`,
      tone: responding < cluster.nodes.length && 'danger',
    },
    { label: 'Requests/s', value: rate(point?.requestsPerSecond), hint: `Errors/s: ${rate(point?.errorsPerSecond)}` },
    { label: 'Latency, p99', value: formatDuration(latency?.p99Ms), hint: `p50: ${formatDuration(latency?.p50Ms)}` },
    {
      label: 'Workflow starts/s',
      value: rate(point?.workflowsStartedPerSecond),
      hint: `Closed/s: ${rate(point?.workflowsClosedPerSecond)}`,
    },
    { label: 'Backup age', ...backup(cluster), tone: has(cluster, 'backup-') && 'warning' },
    { label: 'Archival backlog', ...archival(cluster), tone: has(cluster, 'archival') && 'warning' },
  ]);
}

/** @param {Cluster} cluster */
function tolerance(cluster) {
  if (cluster.quorumLost) {
    const lost = cluster.groups.filter((group) => group.quorumLost).length;
    return `${lost} of ${cluster.groups.length} Raft groups cannot commit. `
      + 'Calls that need them fail until enough nodes are back.';
  }
  if (cluster.failuresTolerated > 0) {
    const nodes = `Tolerates ${plural(cluster.failuresTolerated, 'more node failure')}.`;
    return cluster.survives ? `${nodes} Survives the loss of ${cluster.survives}.` : nodes;
  }
  if (cluster.nodes.length === 1) {
    return 'A single node tolerates no failure. To add two more, run `bristlecone cluster invite` on it.';
  }
  return 'Tolerates no further node failure. Do not stop a node now.';
}

/** @param {Message} message */
function problem({ severity, kind, summary, meaning, remedy, commands = [], details = [] }) {
  const [name, tone] = SEVERITIES[severity] ?? ['Unknown', 'neutral'];
  return h('li', { key: kind },
    h('div', null, badge(name, tone)),
    h('div', null,
      h('h3', null, summary),
      h('p', { class: 'muted' }, meaning),
      h('p', null, remedy),
      commands.map((/** @type {string} */ command) => h('div', { class: 'cluster-command', key: command },
        h('code', null, command), copyButton(command, `Copy ${command}`))),
      details.length > 0 && h('details', null, h('summary', null, 'Affected groups'),
        h('ul', null, details.map((/** @type {string} */ line) => h('li', null, line))))));
}

/**
 * @param {Cluster} cluster
 * @param {string} prefix the start of a kind's name
 */
function has(cluster, prefix) {
  return cluster.problems.some(({ kind }) => kind.startsWith(prefix));
}

/** @param {Cluster} cluster */
function backup({ backup: state, time }) {
  if (!state) return { value: NONE, hint: 'Not configured' };
  const hint = state.isScheduled ? 'Scheduled' : 'No schedule';
  if (!state.currentAsOf) return { value: 'None yet', hint };
  return { value: formatDuration(Math.round((time - (timeMs(state.currentAsOf) ?? 0)) / 1000) * 1000), hint };
}

/** @param {Cluster} cluster */
function archival({ isArchiving, archiveBacklog, archiveOldestAgeMs, groups }) {
  if (!isArchiving && !archiveBacklog) return { value: NONE, hint: 'Archival is off' };
  // Only leaders report a backlog.
  if (groups.some((group) => !group.isMeta && !group.leader)) return { value: NONE, hint: 'Unknown without leaders' };
  const hint = archiveBacklog ? `Oldest: ${formatDuration(Number(archiveOldestAgeMs ?? 0))}` : 'Up to date';
  return { value: formatCount(archiveBacklog), hint };
}
