// Reads a run's history and follows it as it grows.
//
// The newest page is read first, for the outcome and the latest events. The rest is read from the beginning, and then
// through long polls. Every event stays in memory as a small `Entry`, but whole events only in a cache of fixed size.
// An event that has left the cache is read again with its page's token.

import { Code, isAbort, rpc } from '../../lib/api.js';
import { decodeLabels } from '../../lib/payloads.js';
import { poll } from '../../lib/ui.js';
import { CLOSING, attributesOf, summarize } from './events.js';
import { Spans } from './spans.js';

/** @import { CallOptions, Failure, Json, Message } from '../../lib/api.js' */
/** @import { Entry } from './events.js' */

/** @typedef {{firstId: number, token: string|undefined}} PageStart */

/** Reading stops here. By default, the server ends a run at 51,200 events. */
export const EVENTS_MAX = 250_000;

const CACHE_CHARS_MAX = 16 << 20;
const PAGE_EVENTS = 256;
/** The server ends a long poll after 20 s, unless it is configured otherwise. */
const PAGE_TIMEOUT_MS = 70_000;
/** The pause between long polls, which batches the events of a busy run. */
const FOLLOW_PAUSE_MS = 250;
const RETRY_PAUSE_MS = 1000;
/** @type {(number|undefined)[]} */
const FINAL_CODES = [Code.INVALID_ARGUMENT, Code.NOT_FOUND, Code.PERMISSION_DENIED, Code.DATA_LOSS];

/** The history of one run. Its public fields are for reading. */
export class History {
  /** @type {Entry[]} By event id. It has a gap until `isComplete`. */
  entries = [];
  /** The id of the last event before the gap. */
  loaded = 0;
  /** The id of the last known event. */
  length = 0;
  /** Increases whenever events arrive. */
  revision = 0;
  spans = new Spans();
  /**
   * The first event, and the one that closed the run.
   * @type {Message|undefined}
   */
  first;
  /** @type {Message|undefined} */
  closing;
  /** The id of the event that ended the last workflow task, or 0. */
  lastTaskId = 0;
  /**
   * That event's attributes, unless the task completed.
   * @type {Message|undefined}
   */
  taskFailure;
  /**
   * The attributes of the event that began this run as a reset of another.
   * @type {Message|undefined}
   */
  reset;
  /** The memo and search attributes as of `loaded`, as payloads by name. */
  memo = {};
  searchAttributes = {};
  isArchived = false;
  /**
   * The error of the last read, if it failed.
   * @type {Failure|undefined}
   */
  error;

  /** @type {(method: string, request: Message, options: CallOptions) => Promise<Message>} */
  #call;
  #request;
  #signal;
  #changed;
  #hasTail = false;
  /** @type {{name?: string, version?: string}} */
  #sdk = {};
  /** @type {string|undefined} */
  #token;
  /**
   * The first event id and the token of each page.
   * @type {PageStart[]}
   */
  #pages = [];
  #cache = new Map();
  #cacheChars = 0;

  /**
   * Starts reading, until `signal` aborts.
   * @param {{namespace: string, execution: object}} request
   * @param {AbortSignal} signal
   * @param {() => void} changed called after each read
   * @param {Message[]} [imported] events to read in place of the node's
   */
  constructor(request, signal, changed, imported) {
    this.#call = imported ? (method, { nextPageToken }) => importedPage(imported, method, nextPageToken) : rpc;
    this.#request = { ...request, maximumPageSize: PAGE_EVENTS };
    this.#signal = signal;
    this.#changed = changed;
    poll(() => this.#attempt(() => this.#readTail()), RETRY_PAUSE_MS, signal);
    poll(() => this.#attempt(() => this.#follow()), () => (this.error ? RETRY_PAUSE_MS : FOLLOW_PAUSE_MS), signal);
  }

  /** Whether every known event has been read. */
  get isComplete() {
    return this.#hasTail && this.loaded >= this.length;
  }

  /** The name and version of the SDK that ran the last workflow task before the gap. Empty if it is unknown. */
  get sdk() {
    return [this.#sdk.name, this.#sdk.version].filter(Boolean).join(' ');
  }

  /**
   * Reads the rest of the page that has the event `id`, which is at most `loaded`. Throws an `ApiError`.
   * @param {number} id
   */
  async eventsFrom(id) {
    const { token } = /** @type {PageStart} */ (this.#pages.findLast(({ firstId }) => firstId <= id));
    return eventsOf(await this.#page(token, { waitNewEvent: true })).filter(({ eventId }) => Number(eventId) >= id);
  }

  /**
   * Returns the whole event of an entry. Throws an `ApiError` if it cannot be read.
   * @param {number} id
   */
  async event(id) {
    if (this.#cache.has(id)) return this.#cache.get(id).event;
    const page = /** @type {PageStart} */ (this.#pages.findLast(({ firstId }) => firstId <= id));
    const response = id > this.loaded ? await this.#tail() : await this.#shownPage(page.token);
    const event = eventsOf(response).find(({ eventId }) => Number(eventId) === id);
    if (!event) throw new Error('The event has not been read yet. Try again when the history has loaded.');
    this.#remember(event);
    return event;
  }

  /** Reads the history again, and yields the events of each page, exactly as stored. Throws an `ApiError`. */
  async *pages() {
    let token;
    do {
      const response = await this.#page(token);
      yield eventsOf(response);
      token = response.nextPageToken;
    } while (token);
  }

  /**
   * Runs a read, and returns whether to run it again.
   * @param {() => Promise<boolean>} read
   */
  async #attempt(read) {
    try {
      return await read();
    } catch (error) {
      if (isAbort(error)) return true;
      this.error = /** @type {Failure} */ (error);
      this.#changed();
      // Tokens are valid on every node, so reading continues after a failover.
      return !isFinal(error);
    }
  }

  async #readTail() {
    const response = await this.#tail();
    this.#hasTail = true;
    for (const event of eventsOf(response)) this.#note(event);
    this.#finishRead();
    return false;
  }

  async #follow() {
    for (;;) {
      const response = await this.#nextPage();
      const events = eventsOf(response);
      if (events.length > 0) this.#pages.push({ firstId: this.loaded + 1, token: this.#token });
      for (const event of events) this.#append(event);
      this.#token = response.nextPageToken;
      this.isArchived ||= Boolean(response.archived);
      this.#finishRead();
      if (!this.#token || this.loaded >= EVENTS_MAX) return false;
      if (this.isComplete || events.length === 0) return true;
    }
  }

  /** A browser opens only six connections to a node without TLS, so a hidden tab must not hold one in a long poll. */
  async #nextPage() {
    const hidden = new AbortController();
    const onChange = () => document.hidden && hidden.abort();
    document.addEventListener('visibilitychange', onChange);
    try {
      return await this.#shownPage(this.#token, AbortSignal.any([this.#signal, hidden.signal]));
    } finally {
      document.removeEventListener('visibilitychange', onChange);
    }
  }

  /**
   * @param {string|undefined} nextPageToken
   * @param {Message} [options]
   */
  #page(nextPageToken, options, signal = this.#signal) {
    const request = { ...this.#request, ...options, nextPageToken };
    return this.#call('GetWorkflowExecutionHistory', request, { signal, timeoutMs: PAGE_TIMEOUT_MS });
  }

  /**
   * @param {string|undefined} token
   * @param {AbortSignal} [signal]
   */
  async #shownPage(token, signal) {
    return this.#decode(await this.#page(token, { waitNewEvent: true }, signal));
  }

  async #tail() {
    const options = { signal: this.#signal };
    return this.#decode(await this.#call('GetWorkflowExecutionHistoryReverse', this.#request, options));
  }

  /** @param {Message} response */
  #decode(response) {
    return decodeLabels(response, { namespace: this.#request.namespace, signal: this.#signal });
  }

  #finishRead() {
    if (!isFinal(this.error)) this.error = undefined;
    this.#changed();
  }

  /**
   * Applies the next event in order.
   * @param {Message} event
   */
  #append(event) {
    const entry = this.#note(event);
    const attributes = attributesOf(event);
    this.loaded = entry.id;
    this.spans.add(entry, event);
    if (attributes.cause === 'WORKFLOW_TASK_FAILED_CAUSE_RESET_WORKFLOW') this.reset = attributes;
    // SDKs report their name and their version only when each has changed.
    const { sdkName, sdkVersion } = attributes.sdkMetadata ?? {};
    this.#sdk = { name: sdkName || this.#sdk.name, version: sdkVersion || this.#sdk.version };
    if (entry.id === 1 || /^(UPSERT|WORKFLOW_PROPERTIES)_/.test(entry.type)) {
      this.memo = { ...this.memo, ...(attributes.memo ?? attributes.upsertedMemo)?.fields };
      this.searchAttributes = { ...this.searchAttributes, ...attributes.searchAttributes?.indexedFields };
    }
  }

  /**
   * Records an event, in any order, and returns its entry.
   * @param {Message} event
   */
  #note(event) {
    const entry = summarize(event);
    this.entries[entry.id] = entry;
    this.length = Math.max(this.length, entry.id);
    this.revision += 1;
    this.#remember(event);
    if (entry.id === 1) this.first = event;
    if (CLOSING.test(entry.type)) this.closing = event;
    if (entry.id > this.lastTaskId && endsTask(entry)) {
      this.lastTaskId = entry.id;
      this.taskFailure = entry.failed ? attributesOf(event) : undefined;
    }
    return entry;
  }

  /** @param {Message} event */
  #remember(event) {
    const id = Number(event.eventId);
    if (this.#cache.has(id)) return;
    const chars = weigh(event);
    this.#cache.set(id, { event, chars });
    this.#cacheChars += chars;
    if (this.#cacheChars <= CACHE_CHARS_MAX) return;
    // Evicts down to half, oldest first, so that eviction is rare.
    for (const [oldId, old] of this.#cache) {
      if (this.#cacheChars <= CACHE_CHARS_MAX / 2) break;
      this.#cache.delete(oldId);
      this.#cacheChars -= old.chars;
    }
  }
}

/**
 * Returns whether an entry ends a workflow task. A run can be reset to such an event.
 * @param {Entry} entry
 */
export function endsTask(entry) {
  return entry.category === 'task' && (entry.failed || entry.type === 'WORKFLOW_TASK_COMPLETED');
}

/**
 * Returns whether repeating the call that failed with `error` is pointless.
 * @param {unknown} error
 */
export function isFinal(error) {
  return FINAL_CODES.includes(/** @type {Failure|undefined} */ (error)?.code);
}

/**
 * Returns why the workflow is quarantined, if `error` says that it is.
 * @param {Failure|undefined} error
 */
export function quarantineOf(error) {
  return error?.kind === 'CAUSE_QUARANTINED' ? error.message.slice(error.message.indexOf(':') + 1).trim() : undefined;
}

/**
 * Responds as the node would. The events are copied, because `decodeLabels` changes them.
 * @param {Message[]} events
 * @param {string} method
 */
async function importedPage(events, method, start = 0) {
  // Lets the browser paint and take input between pages.
  await new Promise((resolve) => setTimeout(resolve));
  const end = start + PAGE_EVENTS;
  if (method.endsWith('Reverse')) return { history: { events: structuredClone(events.slice(-PAGE_EVENTS)) } };
  return { history: { events: structuredClone(events.slice(start, end)) }, nextPageToken: end < events.length && end };
}

/**
 * @param {Message} response
 * @returns {Message[]}
 */
function eventsOf(response) {
  return response.history?.events ?? [];
}

/**
 * Estimates the memory of a JSON value.
 * @param {Json} value
 * @returns {number}
 */
function weigh(value) {
  if (typeof value === 'string') return value.length + 16;
  return Object.values(value ?? {}).reduce((sum, field) => sum + weigh(field), 32);
}
