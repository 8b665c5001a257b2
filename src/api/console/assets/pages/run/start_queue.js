// Explains why a run waits for a workflow limit. Pure: it sees only the server's responses.

import { timeMs } from '../../lib/format.js';
import { at, name, say } from './phrase.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Count } from '../../lib/format.js' */
/** @import { Facts, Reason } from './waiting.js' */

/**
 * Returns whether the described run waits for a workflow limit.
 * @param {Message|undefined} description
 */
export function waitsForLimit(description) {
  return Boolean(description?.workflowExecutionInfo?.searchAttributes?.indexedFields?.TemporalWaitsForLimit);
}

/**
 * @param {Facts} facts
 * @returns {Reason}
 */
export function explainStartQueue({ description, workflowLimits = [] }) {
  const since = at(timeMs(description?.pendingWorkflowTask?.scheduledTime));
  const which = workflowLimits.map(fullLimit).find(Boolean) || 'a workflow limit';
  return {
    kind: 'workflow-limit',
    text: say`The workflow has been waiting since ${since} for ${which}.`,
    remedy: 'It begins in its turn, when running workflows close. More workers do not help; a higher limit does.',
    link: { limits: true },
  };
}

/**
 * Names a limit if it stops the only fairness key that its status describes.
 * @param {Message} queue
 */
function fullLimit({ workflowType, limit, status }) {
  const [key] = status?.keys ?? [];
  const types = workflowType ? say`type ${name(workflowType)}` : 'all types';
  /** @param {Count} running @param {Count} max */
  const use = (running, max) => say`${Number(running ?? 0)} running, ${Number(max ?? running ?? 0)} allowed`;
  if (key?.throttle === 'THROTTLE_KEY') {
    const whose = key.fairnessKey ? say`key ${name(key.fairnessKey)}` : 'workflows without a key';
    return say`the limit on ${whose} of ${types}: ${use(key.running, key.max)}`;
  }
  return status?.throttle === 'THROTTLE_QUEUE' && say`the limit on ${types}: ${use(status.running, limit.queueMax)}`;
}
