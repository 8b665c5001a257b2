// Turns responses of ClusterStatus into the values that the page shows. Node and group ids stay strings.

import { timeMs } from '../../lib/format.js';

/** @import { Message } from '../../lib/api.js' */

/** @typedef {ClusterFields & Message} Cluster The fields of `Overview`, and those that `describeCluster` adds. */

/** The time between two points of the statistics. */
export const POINT_MS = 2000;

const KEPT_MS = 15 * 60_000;
// The newest points are fetched again, because a node that missed a call adds its samples later.
const OVERLAP_MS = 10_000;
// An older point does not describe the present.
const RECENT_MS = 10_000;
const CLOCK_STEP_MS_MIN = 5000;

/**
 * @typedef {Object} ClusterFields
 * @property {Message[]} groups each `Overview.Group`
 * @property {Message[]} nodes each `Overview.Node`, with its `member`, its `report` (a `NodeStatus`, unless it did not
 *   respond), `location` (such as `west/a`, or empty) and `lastSeenMs`. The nodes of a zone are adjacent
 * @property {Message[]} problems
 * @property {number} time the responding node's time, in Unix milliseconds
 * @property {number} receivedAt the browser's time
 * @property {(nodeId: string) => string} label returns a name such as `node 3 (n3)`
 */

/**
 * Returns what a response with an overview describes.
 * @param {Message} status
 * @returns {Cluster}
 */
export function describeCluster(status) {
  const members = new Map(status.members.map((/** @type {Message} */ member) => [member.nodeId, member]));
  const nodes = status.overview.nodes.map((/** @type {Message} */ node) => ({
    ...node,
    member: members.get(node.nodeId),
    location: locationOf(members.get(node.nodeId)),
    report: status.nodes?.[node.nodeId]?.node,
    lastSeenMs: status.lastSeenMs?.[node.nodeId],
  })).sort((/** @type {Message} */ a, /** @type {Message} */ b) => a.location.localeCompare(b.location));
  return {
    ...status.overview,
    nodes,
    id: status.cluster.clusterId,
    name: status.cluster.name,
    replicationFactor: status.cluster.replicationFactor,
    preferredRegion: status.cluster.placement?.preferredRegion,
    survives: status.survives,
    answeredBy: status.answeredBy,
    problems: status.problems ?? [],
    backup: status.backup,
    time: timeMs(status.time),
    receivedAt: Date.now(),
    label: (id) => (members.get(id)?.name ? `node ${id} (${members.get(id).name})` : `node ${id}`),
  };
}

/** @param {Message} member */
function locationOf(member) {
  return [member?.locality?.region, member?.locality?.zone].filter(Boolean).join('/');
}

/** Accumulates the last 15 minutes of statistics. All times are those of the cluster, never the browser's. */
export class Timeline {
  /**
   * The `StatisticsPoint`s, oldest first, each with `at` in Unix milliseconds.
   * @type {Message[]}
   */
  points = [];
  /** @type {number|null} */
  #time = null;
  #receivedAt = 0;

  /** Returns the `statisticsSince` of the next request. */
  since() {
    const newest = this.points.at(-1);
    return new Date(newest ? newest.at - OVERLAP_MS : 0).toISOString();
  }

  /**
   * Adds the points of a response.
   * @param {Message} status
   */
  add(status) {
    const [time, now] = [/** @type {number} */ (timeMs(status.time)), performance.now()];
    const step = this.#time === null ? 0 : time - this.#time - (now - this.#receivedAt);
    [this.#time, this.#receivedAt] = [time, now];
    // After a step of the node's clock, old and new times do not fit together. The next request fetches all points.
    if (Math.abs(step) > CLOCK_STEP_MS_MIN) {
      this.points = [];
      return;
    }
    const added = (status.statistics ?? [])
      .map((/** @type {Message} */ point) => ({ ...point, at: timeMs(point.time) }));
    const end = added[0]?.at ?? Infinity;
    this.points = [...this.points.filter(({ at }) => at < end && at > time - KEPT_MS), ...added];
  }

  /** Returns the newest point if it is recent, and otherwise `null`. */
  latest() {
    const point = this.points.at(-1);
    return point && (this.#time ?? 0) - point.at <= RECENT_MS ? point : null;
  }
}
