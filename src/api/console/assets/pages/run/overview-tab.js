// The Overview tab: the timeline, pending activities, input and result, and the run's metadata.

import { h } from '../../lib/dom.js';
import { formatCount, formatDuration } from '../../lib/format.js';
import { badge, button, card, idText, keyValues, loadingState, statusBadge, time } from '../../lib/ui.js';
import { activityButtons } from '../activity-actions.js';
import { attributesOf } from './events.js';
import { timeline } from './timeline.js';
import {
  failureView, fieldsView, mapView, patchIfChanged, payloads, queueLink, shortPayload, userMetadataView,
} from './values.js';

/** @import { Json, Message } from '../../lib/api.js' */
/** @import { Duration, Time } from '../../lib/format.js' */
/** @import { LoadedRun } from './run.js' */

const PENDING_MAX = 20;

/**
 * Returns the tab's element, and a function that brings it up to date.
 * @param {LoadedRun} run
 */
export function overviewTab(run) {
  const chart = timeline(run);
  const [pending, data, metadata, callbacks] = ['', 'columns', 'columns', ''].map((name) => h('div', { class: name }));
  const about = h('div');
  let limit = PENDING_MAX;
  const showMore = () => {
    limit += PENDING_MAX;
    update();
  };
  const update = () => {
    const { description, history, info, isOpen } = run;
    // A closed run still lists the activities that were pending, but they never run again.
    const activities = isOpen ? description.pendingActivities ?? [] : [];
    const shown = activities.toSorted((/** @type {Message} */ a, /** @type {Message} */ b) => b.attempt - a.attempt)
      .slice(0, limit);
    const maps = [info.memo?.fields, info.searchAttributes?.indexedFields];
    const { userMetadata = {} } = description.executionConfig ?? {};
    patchIfChanged(about, userMetadata, () => (userMetadata.summary || userMetadata.details) &&
      card({ title: 'User metadata' }, userMetadataView(run, userMetadata)));
    chart.update();
    patchIfChanged(pending, [shown, activities.length], () => pendingCard(run, shown, activities.length, showMore));
    patchIfChanged(data, [history.first?.eventId, history.closing?.eventId, isOpen], () => dataCards(run));
    patchIfChanged(metadata, maps, () => metadataCards(run, maps));
    patchIfChanged(callbacks, description.callbacks ?? [], () => callbacksCard(run, description.callbacks));
  };
  return { element: h('div', { class: 'stack' }, about, chart.element, pending, data, metadata, callbacks), update };
}

/**
 * @param {LoadedRun} run
 * @param {Message[]} shown
 * @param {number} count
 * @param {() => void} showMore
 */
function pendingCard(run, shown, count, showMore) {
  const subtitle = count > shown.length && `${shown.length} of ${formatCount(count)}, those with most attempts first`;
  const actions = subtitle && button('Show more', { small: true, onclick: showMore });
  return count > 0 && card({ title: 'Pending activities', subtitle, actions, flush: true },
    shown.map((activity) => pendingActivity(run, activity)));
}

/**
 * @param {LoadedRun} run
 * @param {Message} activity
 */
function pendingActivity(run, activity) {
  const { activityOptions: options = {}, attempt, maximumAttempts, heartbeatDetails, lastFailure } = activity;
  /** @param {Time} value */
  const when = (value) => value && time(value);
  /** @param {Duration} value */
  const timeout = (value) => value && value !== '0s' && formatDuration(value);
  return h('div', { class: 'run-pending', key: activity.activityId },
    h('div', { class: 'row' }, h('h3', null, idText(activity.activityType?.name)), statusBadge(activity.state),
      attempt > 1 && badge(`Attempt ${attempt}${maximumAttempts ? ` of ${maximumAttempts}` : ''}`, 'warning'),
      h('span', { class: 'row push' }, activityButtons(run, activity))),
    h('div', { class: 'columns' },
      keyValues([
        ['Activity ID', idText(activity.activityId)],
        ['Task queue', queueLink(run, options.taskQueue?.name)],
        ['Last worker', activity.lastWorkerIdentity && idText(activity.lastWorkerIdentity)],
        ['Started', when(activity.lastStartedTime)],
        ['Next attempt', when(activity.nextAttemptScheduleTime)],
        ['Gives up', when(activity.expirationTime)],
        ['Start-to-close timeout', timeout(options.startToCloseTimeout)],
        ['Heartbeat timeout', timeout(options.heartbeatTimeout)],
        ['Last heartbeat', when(activity.lastHeartbeatTime)],
        ['Heartbeat details', heartbeatDetails && payloads(run, heartbeatDetails)],
      ]),
      lastFailure && failureView(run, lastFailure, { open: false })));
}

/** @param {LoadedRun} run */
function dataCards(run) {
  const { first, closing } = run.history;
  const { result, details, input } = attributesOf(closing);
  /** @param {string} text */
  const absent = (text) => h('p', { class: 'muted' }, text);
  /** @param {Json} value @param {string} text */
  const view = (value, text) => (value?.payloads ? payloads(run, value) : absent(text));
  const title = (input && 'Input of the next run') || (details && 'Details') || 'Result';
  return [
    card({ title: 'Input' }, first ? view(run.start.input, 'The run has no input.') : loadingState()),
    card({ title }, closing || run.isOpen || run.isImported
      ? view(result ?? details ?? input, run.isOpen ? 'The run has not finished.' : 'The run has no result.')
      : loadingState()),
  ];
}

/**
 * @param {LoadedRun} run
 * @param {Message[]} maps
 */
function metadataCards(run, maps) {
  return ['Memo', 'Search attributes'].map((title, index) =>
    Object.keys(maps[index] ?? {}).length > 0 &&
    card({ title }, mapView(maps[index], (payload) => shortPayload(run, payload))));
}

/**
 * @param {LoadedRun} run
 * @param {Message[]} callbacks
 */
function callbacksCard(run, callbacks) {
  // A callback's headers are left out, because they hold its credentials.
  /** @param {Message} callback */
  const view = ({ callback, trigger, ...rest }) => fieldsView(run, { url: callback?.nexus?.url, ...rest });
  return callbacks && card({ title: 'Callbacks', flush: true },
    callbacks.slice(0, PENDING_MAX).map((callback) => h('div', { class: 'run-pending' }, view(callback))));
}
