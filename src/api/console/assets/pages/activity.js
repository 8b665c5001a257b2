// One standalone activity: its state, input and outcome.

import { rpc } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { enumName } from '../lib/format.js';
import { codeBlock, decodeLabels, payloadsView } from '../lib/payloads.js';
import { href } from '../lib/router.js';
import { card, idText, keyValues, live, pageHeader, statusBadge, time } from '../lib/ui.js';
import { activityButtons } from './activity-actions.js';
import { elapsed, taskQueueLink } from './list/cells.js';
import { attributesOfFailure, causesOf } from './run/events.js';

/** @import { Message } from '../lib/api.js' */
/** @import { PageContext } from '../lib/router.js' */

/**
 * Renders the page.
 * @param {HTMLElement} root
 * @param {PageContext} context
 */
export function render(root, { params: { namespace, activityId, runId }, signal }) {
  const body = h('div', { class: 'stack' });
  const crumbs = [{ label: 'Activities', href: href('namespaces', namespace, 'activities') }];
  const request = { namespace, activityId, runId, includeInput: true, includeOutcome: true, includeLastFailure: true };
  replace(root, pageHeader({ title: activityId, crumbs }), body);
  live(body, {
    load: async () => decodeLabels(await rpc('DescribeActivityExecution', request, { signal }), { namespace, signal }),
    view: (activity, refresh) => view(activity, { namespace, signal, refresh }),
    signal,
  });
}

/**
 * @param {Message} activity
 * @param {{namespace: string, signal: AbortSignal, refresh: () => void}} options
 */
function view({ runId, info, input, outcome }, options) {
  const failure = outcome?.failure ?? (outcome ? null : info.lastFailure);
  const pending = {
    ...info, state: info.runState, activityOptions: { ...info, taskQueue: { name: info.taskQueue } },
  };
  const actions = !info.closeTime && activityButtons({ ...options, runId }, pending);
  return [
    card({ title: 'Summary', actions }, keyValues([
      ['Status', statusBadge(info.status)],
      !info.closeTime && ['State', enumName(info.runState, 'PENDING_ACTIVITY_STATE')],
      ['Type', idText(info.activityType?.name)],
      ['Run ID', runId],
      ['Task queue', taskQueueLink(options.namespace, info.taskQueue)],
      ['Scheduled', time(info.scheduleTime)],
      ['Duration', elapsed(info.scheduleTime, info.closeTime)],
      ['Attempt', info.attempt],
      info.nextAttemptScheduleTime && ['Next attempt', time(info.nextAttemptScheduleTime)],
      ['Last worker', info.lastWorkerIdentity],
    ])),
    failure && card({ title: outcome ? 'Failure' : 'Last failure' }, codeBlock(chainText(failure))),
    h('div', { class: 'columns' },
      card({ title: 'Input' }, payloadsView(input, options)),
      card({ title: 'Result' }, payloadsView(outcome?.result, options))),
  ];
}

/** @param {Message} failure */
function chainText(failure) {
  return causesOf(failure).map((link) => {
    const { message, stackTrace } = attributesOfFailure(link);
    const title = [link.applicationFailureInfo?.type, message].filter(Boolean).join(': ');
    return [title, stackTrace].filter(Boolean).join('\n');
  }).join('\nCaused by: ');
}
