// Reduces a history event to the few fields that a row shows, so that a long history needs little memory.

import { enumName, formatDuration, timeMs } from '../../lib/format.js';
import { decodePayload, payloadValue, unescaped } from '../../lib/payloads.js';
import { clip } from './phrase.js';

/** @import { Message } from '../../lib/api.js' */

/**
 * @typedef {object} Entry
 * @property {number} id
 * @property {number} time Milliseconds since the Unix epoch.
 * @property {string} type Such as "ACTIVITY_TASK_FAILED".
 * @property {string} category A key of `CATEGORIES`.
 * @property {string} name The activity type, signal name or the like. Empty if only the opening event has it.
 * @property {string} note One line of detail.
 * @property {string} input The start of the arguments of an activity or the like, if they are plain JSON.
 * @property {boolean} hasSummary Whether the workflow's code wrote the note.
 * @property {number} opener The id of the event that began the same activity, timer or the like, or 0.
 * @property {boolean} failed Whether the event records a failure, a timeout or a termination.
 */

/**
 * The kinds of event that a user can filter by, each with its label and its event types. The first match wins.
 * @type {Record<string, {label: string, types: RegExp}>}
 */
export const CATEGORIES = {
  activity: { label: 'Activities', types: /^ACTIVITY_/ },
  timer: { label: 'Timers', types: /^TIMER_/ },
  child: { label: 'Child workflows', types: /CHILD_WORKFLOW/ },
  nexus: { label: 'Nexus operations', types: /^NEXUS_/ },
  signal: { label: 'Signals', types: /SIGNAL/ },
  update: { label: 'Updates', types: /_UPDATE_/ },
  marker: { label: 'Markers', types: /^MARKER_/ },
  task: { label: 'Workflow tasks', types: /^WORKFLOW_TASK_/ },
  workflow: { label: 'Workflow', types: /./ },
};

/** The event types that close a run. The group is the run's status. */
export const CLOSING = /^WORKFLOW_EXECUTION_(COMPLETED|FAILED|CANCELED|TERMINATED|TIMED_OUT|CONTINUED_AS_NEW)$/;

const TEXT_MAX = 160;
const INPUT_CHARS_MAX = 80;
const CAUSES_MAX = 50;
const PLAIN_JSON_CHARS_MAX = 100_000;
const FAILURE_TYPES = /_(FAILED|TIMED_OUT|TERMINATED|REJECTED)$/;
/** Caches `kindOf`, which also makes all entries of a type share one string. The API has about 60 types. */
const kinds = new Map();

/**
 * Returns an event's `...EventAttributes` field.
 * @param {Message|undefined} event
 * @returns {Message}
 */
export function attributesOf(event) {
  return event?.[Object.keys(event).find((key) => key.endsWith('EventAttributes')) ?? ''] ?? {};
}

/**
 * Returns the `Entry` of an event in proto JSON.
 * @param {Message} event
 * @returns {Entry}
 */
export function summarize(event) {
  const attributes = attributesOf(event);
  const { type, category, failed } = kindOf(event.eventType);
  const { scheduledEventId, initiatedEventId, acceptedEventId, startedEventId } = attributes;
  const failure = attributes.failure ?? attributes.outcome?.failure;
  const summary = summaryOf(event);
  return {
    id: Number(event.eventId),
    time: /** @type {number} */ (timeMs(event.eventTime)),
    type,
    category,
    name: clip(nameOf(attributes), TEXT_MAX),
    note: clip(failure ? failureText(failure) : summary || noteOf(attributes), TEXT_MAX),
    input: inputOf(attributes),
    hasSummary: summary !== '',
    opener: Number(scheduledEventId ?? initiatedEventId ?? acceptedEventId ?? startedEventId ?? 0),
    failed: failed || Boolean(failure),
  };
}

/**
 * Returns a failure and its causes, outermost first.
 * @param {Message} failure
 */
export function causesOf(failure) {
  const chain = [];
  for (let link = failure; link && chain.length < CAUSES_MAX; link = link.cause) chain.push(link);
  return chain;
}

/**
 * Returns the first message of a failure's chain that is not the wrapper of an activity, child or operation.
 * @param {Message} failure
 */
export function failureText(failure) {
  const chain = causesOf(failure);
  // The server wraps a failure that it has shortened.
  /** @param {Message} link */
  const isWrapper = (link) => link.serverFailureInfo ||
    link.activityFailureInfo || link.childWorkflowExecutionFailureInfo || link.nexusOperationExecutionFailureInfo;
  const link = chain.find((candidate) => !isWrapper(candidate)) ?? /** @type {Message} */ (chain.at(-1));
  const { message } = attributesOfFailure(link);
  return [link.applicationFailureInfo?.type, message].filter(Boolean).join(': ') || 'no message';
}

/**
 * Returns a failure's message and stack trace, which an SDK may have moved into a payload.
 * @param {Message} failure
 * @returns {Message}
 */
export function attributesOfFailure(failure) {
  const { message, stack_trace: stackTrace } = plainJson(failure.encodedAttributes) ?? {};
  if (typeof message !== 'string') return { ...failure, isEncoded: Boolean(failure.encodedAttributes) };
  return { message, stackTrace: typeof stackTrace === 'string' ? stackTrace : '', isEncoded: false };
}

/**
 * Reads a marker that an SDK wrote for a local activity or a patch. Each family of SDKs has its own layout.
 * @param {Message} marker
 * @returns {{kind: 'Local'|'Patch', name: string, id?: string, attempt?: number, from?: number, to?: number}|undefined}
 *   times are in milliseconds. The Go SDK does not record when a local activity began
 */
export function markerOf({ markerName, details }) {
  if (!markerName) return undefined;
  /** @param {string} key */
  const detail = (key) => plainJson(details?.[key]?.payloads?.[0]);
  /** @param {unknown} name @param {{kind: 'Local'|'Patch'} & Message} rest */
  const named = (name, rest) => (typeof name === 'string' ? { name, ...rest } : undefined);
  /** @param {Message} time */
  const ms = (time) => (time?.seconds ? time.seconds * 1000 + (time.nanos ?? 0) / 1e6 : undefined);
  if (markerName === 'core_patch') return named(detail('patch-data')?.id ?? detail('patch_id'), { kind: 'Patch' });
  if (markerName === 'Version') {
    const id = detail('change-id') ?? detail('changeId');
    return named(id && `${id}, version ${detail('version')}`, { kind: 'Patch' });
  }
  const data = detail('data') ?? {};
  if (markerName === 'core_local_activity') {
    const times = { from: ms(data.original_schedule_time), to: ms(data.complete_time) };
    return named(data.activity_type, { kind: 'Local', id: data.activity_id, attempt: data.attempt, ...times });
  }
  if (markerName !== 'LocalActivity') return undefined;
  const { firstSkd: from, atpt: attempt = data.Attempt } = detail('meta') ?? {};
  return named(data.ActivityType ?? detail('type'), { kind: 'Local', attempt, from, to: detail('time') });
}

/**
 * Returns the value of a small JSON payload, or `undefined` for any other.
 * @param {Message|undefined} payload
 */
export function plainJson(payload) {
  return payload?.data?.length < PLAIN_JSON_CHARS_MAX ? payloadValue(payload) : undefined;
}

/** @param {string} eventType */
function kindOf(eventType) {
  if (!kinds.has(eventType)) {
    const type = String(eventType).replace(/^EVENT_TYPE_/, '');
    const category = Object.keys(CATEGORIES).find((key) => CATEGORIES[key].types.test(type));
    kinds.set(eventType, { type, category, failed: FAILURE_TYPES.test(type) });
  }
  return kinds.get(eventType);
}

/** @param {Message} attributes */
function nameOf(attributes) {
  const update = attributes.acceptedRequest ?? attributes.request ?? attributes.rejectedRequest;
  return (
    attributes.activityType?.name ??
    attributes.workflowType?.name ??
    attributes.signalName ??
    attributes.timerId ??
    update?.input?.name ??
    (attributes.operation && `${attributes.service}/${attributes.operation}`) ??
    markerOf(attributes)?.name ??
    attributes.markerName
  );
}

/** @param {Message} attributes */
function inputOf({ input, acceptedRequest }) {
  const { payloads = [input] } = input ?? acceptedRequest?.input?.args ?? {};
  // Base64 has four characters for three bytes. A cut can split a character, so the shorter cuts are tried too.
  /** @param {Message} payload */
  const start = (payload) => [0, 4, 8, 12]
    .map((less) => decodePayload({ ...payload, data: payload.data.slice(0, INPUT_CHARS_MAX * 2 - less) }))
    .find(({ kind }) => kind === 'json')?.text;
  const texts = payloads.slice(0, 5)
    .filter((/** @type {Message} */ payload) => payload?.data).map(start).filter(Boolean);
  return clip(unescaped(texts.join(', ')).replace(/\s+/g, ' '), INPUT_CHARS_MAX);
}

/** @param {Message} event */
function summaryOf(event) {
  const summary = plainJson(event.userMetadata?.summary);
  return typeof summary === 'string' ? summary : '';
}

/** @param {Message} attributes */
function noteOf(attributes) {
  const { startToFireTimeout, timeoutType, reason, cause, attempt, identity, taskQueue } = attributes;
  if (startToFireTimeout) return formatDuration(startToFireTimeout);
  if (timeoutType) return `${enumName(timeoutType, 'TIMEOUT_TYPE_')} timeout`;
  if (reason || cause) return reason || cause.replace(/^[A-Z_]+_CAUSE_([A-Z_]+)$/,
    (/** @type {unknown} */ _, /** @type {string} */ value) => enumName(value));
  const workflowId = attributes.workflowExecution?.workflowId ?? attributes.workflowId;
  const where = workflowId ?? identity ?? taskQueue?.normalName ?? taskQueue?.name;
  return [attempt > 1 && `attempt ${attempt}`, where].filter(Boolean).join(', ');
}
