// The console's root, which leads to the workflows of a namespace that the user may read.

import { Code, rpc } from '../lib/api.js';
import { likelyNamespace } from '../lib/namespaces.js';
import { href, navigate } from '../lib/router.js';
import { loadingState } from '../lib/ui.js';

/** @import { PageContext } from '../lib/router.js' */

const TIMEOUT_MS = 3000;

/**
 * Redirects to the last or likeliest namespace, or to the list of namespaces if the namespace cannot be opened.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export async function render(root, { signal }) {
  const namespace = likelyNamespace();
  root.append(loadingState());
  const isUnusable = await rpc('DescribeNamespace', { namespace }, { signal, timeoutMs: TIMEOUT_MS })
    .then(() => false, (error) => [Code.NOT_FOUND, Code.PERMISSION_DENIED].includes(error.code));
  if (signal.aborted) return;
  navigate(isUnusable ? href('namespaces') : href('namespaces', namespace, 'workflows'), { replace: true });
}
