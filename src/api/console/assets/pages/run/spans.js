// Folds a run's events into the rows of its timeline: one span for each activity, timer, child, signal and so on.

import { durationMs } from '../../lib/format.js';
import { attributesOf, markerOf } from './events.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { Entry } from './events.js' */

/**
 * Times are milliseconds since the Unix epoch.
 * @typedef {object} Span
 * @property {Entry} entry The event that opened it.
 * @property {number[]} eventIds
 * @property {number} [started] When a worker or handler took it. Before that, it was queued or being retried.
 * @property {number} [ended] Unset while it is open.
 * @property {string} [outcome] Such as "COMPLETED" or "TIMED_OUT". Unset while it is open, and for a signal.
 * @property {number} [attempt]
 * @property {number} [due] When a timer fires.
 * @property {string} [activityId]
 * @property {string} [kind] What a marker records: "Local" or "Patch".
 */

/** The event types that open a span, each with whether the span begins in a queue. */
const OPENERS = new Map([
  ['ACTIVITY_TASK_SCHEDULED', true],
  ['START_CHILD_WORKFLOW_EXECUTION_INITIATED', true],
  ['NEXUS_OPERATION_SCHEDULED', false],
  ['TIMER_STARTED', false],
  ['WORKFLOW_EXECUTION_UPDATE_ACCEPTED', false],
  ['SIGNAL_EXTERNAL_WORKFLOW_EXECUTION_INITIATED', false],
  ['REQUEST_CANCEL_EXTERNAL_WORKFLOW_EXECUTION_INITIATED', false],
]);
const INSTANTS = new Set(['WORKFLOW_EXECUTION_SIGNALED', 'MARKER_RECORDED', 'WORKFLOW_EXECUTION_CANCEL_REQUESTED']);
const OUTCOME = /(?<!CANCEL_REQUEST)_(COMPLETED|FAILED|TIMED_OUT|CANCELED|TERMINATED|FIRED)$/;

/**
 * Returns the span of a single event. A local activity's marker is written after the activity has ended.
 * @param {Entry} entry
 * @param {Partial<ReturnType<typeof markerOf>>} [marker]
 */
function finished(entry, { kind, attempt, from, to } = {}) {
  const outcome = entry.failed ? 'FAILED' : kind === 'Local' ? 'COMPLETED' : undefined;
  // The worker's clock may differ from ours, so only the length is taken from the marker. It is an estimate,
  // because the end is on the workflow's clock.
  const started = entry.time - (from !== undefined && to !== undefined && to > from ? to - from : 0);
  return { entry, eventIds: [entry.id], kind, attempt, started, ended: entry.time, outcome };
}

/** The spans of one run. */
export class Spans {
  /** @type {Map<number, Span>} By the id of the opening event, in that order. */
  all = new Map();
  /** @type {Set<Span>} */
  open = new Set();

  /**
   * Applies the next event of the history, given with its entry.
   * @param {Entry} entry
   * @param {Message} event
   */
  add(entry, event) {
    const attributes = attributesOf(event);
    if (INSTANTS.has(entry.type)) {
      this.all.set(entry.id, finished(entry, markerOf(attributes)));
    } else if (OPENERS.has(entry.type)) {
      this.#begin(entry, attributes);
    } else if (this.all.has(entry.opener)) {
      this.#advance(/** @type {Span} */ (this.all.get(entry.opener)), entry, attributes);
    }
  }

  /**
   * @param {Entry} entry
   * @param {Message} attributes
   */
  #begin(entry, { activityId, startToFireTimeout }) {
    /** @type {Span} */
    const span = { entry, eventIds: [entry.id], activityId };
    if (!OPENERS.get(entry.type)) span.started = entry.time;
    if (entry.category === 'timer') span.due = entry.time + /** @type {number} */ (durationMs(startToFireTimeout));
    this.all.set(entry.id, span);
    this.open.add(span);
  }

  /**
   * @param {Span} span
   * @param {Entry} entry
   * @param {Message} attributes
   */
  #advance(span, entry, { attempt }) {
    span.eventIds.push(entry.id);
    if (entry.type.endsWith('_STARTED')) {
      span.started ??= entry.time;
      span.attempt = attempt;
    }
    const outcome = entry.type.startsWith('EXTERNAL_') ? 'COMPLETED' : OUTCOME.exec(entry.type)?.[1];
    if (outcome) {
      // An update that failed also ends with an event of the type "completed".
      span.outcome = outcome === 'COMPLETED' && entry.failed ? 'FAILED' : outcome;
      span.ended = entry.time;
      this.open.delete(span);
    }
  }
}
