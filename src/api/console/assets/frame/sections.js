// The entries of the navigation. A section's `id` is its path segment, and `key` follows `g` in its shortcut.

import { href } from '../lib/router.js';

/** @typedef {{id: string, label: string, icon: string, key: string}} Section */

/** The sections that show one namespace. */
export const NAMESPACE_SECTIONS = [
  { id: 'workflows', label: 'Workflows', icon: 'workflow', key: 'w' },
  { id: 'attention', label: 'Needs attention', icon: 'warning', key: 'e' },
  { id: 'activities', label: 'Activities', icon: 'activity', key: 'a' },
  { id: 'schedules', label: 'Schedules', icon: 'schedule', key: 's' },
  { id: 'task-queues', label: 'Task queues', icon: 'queue', key: 't' },
  { id: 'workers', label: 'Workers', icon: 'worker', key: 'o' },
  { id: 'workflow-limits', label: 'Workflow limits', icon: 'pause', key: 'l' },
  { id: 'worker-deployments', label: 'Deployments', icon: 'deployment', key: 'd' },
  { id: 'batch-operations', label: 'Batch operations', icon: 'batch', key: 'b' },
  { id: 'archival', label: 'Archive', icon: 'archive', key: 'r' },
];

/** The sections that show the whole cluster. */
export const CLUSTER_SECTIONS = [
  { id: 'cluster', label: 'Cluster', icon: 'cluster', key: 'c' },
  { id: 'namespaces', label: 'Namespaces', icon: 'namespace', key: 'n' },
  { id: 'nexus', label: 'Nexus endpoints', icon: 'link', key: 'x' },
];

/**
 * Returns the path of a section's first page.
 * @param {Section} section
 * @param {string|undefined} namespace
 */
export function sectionHref(section, namespace) {
  return CLUSTER_SECTIONS.includes(section) ? href(section.id) : href('namespaces', namespace, section.id);
}
