// The cluster's Nexus endpoints.

import { CLUSTER, Code, denied, rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { payloadSummary } from '../lib/payloads.js';
import { href } from '../lib/router.js';
import { emptyState, errorState, idText, pageHeader, time } from '../lib/ui.js';
import { taskQueueLink } from './list/cells.js';
import { PAGE_SIZE, pagedTable } from './list/paged.js';

/** Renders the page. */
export function render(root, { signal }) {
  const header = pageHeader({ title: 'Nexus endpoints' });
  // Asking anyway would put a denial in the audit log at every refresh.
  const message = denied(CLUSTER, 'admin');
  if (message) return replace(root, header, errorState({ code: Code.PERMISSION_DENIED, message }));
  const load = async (nextPageToken) => {
    const page = await rpc('ListNexusEndpoints', { nextPageToken, pageSize: PAGE_SIZE }, { signal });
    return { ...page, rows: page.endpoints };
  };
  replace(root, header, pagedTable({
    // Each call of an admin method is audited, so this list does not refresh itself.
    label: 'Nexus endpoints', load, key: (row) => row.id, isCostly: true, signal,
    columns: [
      { title: 'Name', cell: ({ spec }) => idText(spec.name) },
      { title: 'Target', class: 'narrow', cell: ({ spec }) => target(spec.target) },
      {
        title: 'Description', class: 'optional',
        cell: ({ spec }) => spec.description && idText(payloadSummary(spec.description)),
      },
      { title: 'Changed', cell: (row) => time(row.lastModifiedTime ?? row.createdTime) },
    ],
    empty: () => emptyState('No Nexus endpoints', 'An endpoint lets workflows call a service in another namespace:',
      h('pre', { class: 'command' }, 'temporal operator nexus endpoint create --name payments \\\n',
        '  --target-namespace billing --target-task-queue payments')),
  }));
}

// An external URL is user data, so it is not a link.
function target({ worker, external } = {}) {
  if (!worker) return idText(external?.url);
  const { namespace = '', taskQueue } = worker;
  return [taskQueueLink(namespace, taskQueue), ' in ', idText(namespace, href('namespaces', namespace))];
}
