// The path at which Temporal's UI starts a workflow. It shows the list, with the form open.

import { denied } from '../../lib/api.js';
import { render as renderList } from '../workflows.js';
import { startWorkflow } from './dialog.js';

/** @import { PageContext } from '../../lib/router.js' */

/**
 * Renders the page. The query parameters `workflowId`, `workflowType` and `taskQueue` fill in the form.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, context) {
  const { params: { namespace }, query, signal } = context;
  renderList(root, context);
  /** @param {string} parameter */
  const named = (parameter) => ({ name: query.get(parameter) });
  const base = { workflowType: named('workflowType'), taskQueue: named('taskQueue') };
  if (!denied(namespace, 'write')) startWorkflow({ namespace, signal }, base, { workflowId: query.get('workflowId') });
}
