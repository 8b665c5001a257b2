// Decodes, shows and encodes payloads, through the codec server if one is configured.
//
// A payload is `{metadata: {encoding: base64, ...}, data: base64}`. JSON is kept as text wherever possible, because
// JavaScript numbers would round 64-bit integers.

import { session } from './api.js';
import { applyCodec } from './codec.js';
import { dialog } from './dialogs.js';
import { h, replace } from './dom.js';
import { formatBytes, truncate } from './format.js';
import { button, copyButton, download, none } from './widgets.js';

/** @import { Json, Message } from './api.js' */
/** @import { Field } from './dialogs.js' */
/** @import { Child } from './dom.js' */

/** @typedef {{namespace: string, signal?: AbortSignal}} CodecOptions */

/** @typedef {{encoding?: string, messageType?: string}} Format The values of `formatFields`. */

// A page waits for its labels, so a codec server that hangs gets little time, and is then left alone for a while.
const LABELS_TIMEOUT_MS = 3000;
const LABELS_PAUSE_MS = 15_000;
// Longer text is shown on request, and is not indented.
const SHOWN_CHARS_MAX = 20_000;
const INDENTED_CHARS_MAX = 500_000;
// A longer payload has a text view, even without a line break.
const SHORT_CHARS_MAX = 2000;
const PROTOBUF = 'json/protobuf';

let labelsPausedUntil = 0;
/** The labels that the codec server has changed. */
const decodedLabels = new WeakSet();

/**
 * Decodes a payload without the codec server. Never throws. The `text` of binary data is its base64.
 * @param {Message|undefined} payload
 * @returns {{kind: 'json'|'text'|'null'|'binary', text: string, encoding: string, messageType: string, size: number}}
 */
export function decodePayload(payload) {
  /** @param {string} name */
  const metadata = (name) => toText(fromBase64(payload?.metadata?.[name])) ?? '';
  const bytes = fromBase64(payload?.data);
  const common = { encoding: metadata('encoding'), messageType: metadata('messageType'), size: bytes.length };
  if (common.encoding === 'binary/null') return { ...common, kind: 'null', text: 'null' };
  const isJson = common.encoding.startsWith('json/');
  const text = isJson || ['binary/plain', 'text/plain', ''].includes(common.encoding) ? toText(bytes) : null;
  if (text === null) return { ...common, kind: 'binary', text: payload?.data ?? '' };
  return { ...common, kind: isJson ? 'json' : 'text', text };
}

/**
 * Returns the value of a JSON payload that the server wrote, such as a search attribute, or `undefined`.
 * @param {Message|undefined} payload
 */
export function payloadValue(payload) {
  try {
    return JSON.parse(decodePayload(payload).text);
  } catch {
    return undefined;
  }
}

/**
 * Returns a payload as one short line, without the codec server. A JSON string loses its quotes.
 * @param {Message} payload
 */
export function payloadSummary(payload, length = 200) {
  const { kind, text, encoding, size } = decodePayload(payload);
  if (kind === 'binary') return `${encoding || 'binary'}, ${formatBytes(size)}`;
  return truncate(kind === 'json' && text.startsWith('"') ? payloadValue(payload) ?? text : text, length);
}

/**
 * Returns JSON text with `\uNNNN` as characters, for reading. Some SDKs escape everything beyond ASCII.
 * @param {string} text
 */
export function unescaped(text) {
  return text.replace(/\\(?:u([0-9a-f]{4})|\\)/gi, (all, hex) => (hex ? String.fromCharCode(parseInt(hex, 16)) : all));
}

/**
 * Indents JSON text and keeps its numbers exact. Returns the text unchanged if that is not possible.
 * @param {string} text
 */
export function prettyJson(text) {
  if (!JSON.rawJSON || text.length > INDENTED_CHARS_MAX) return text;
  try {
    /** @param {string} _ @param {unknown} value @param {{source: string}} [context] */
    const exact = (_, value, context) =>
      (typeof value === 'number' ? JSON.rawJSON(/** @type {{source: string}} */ (context).source) : value);
    return JSON.stringify(JSON.parse(text, exact), null, 2);
  } catch {
    return text;
  }
}

/**
 * Decodes, in place, the payloads of a response that are shown as words: encoded failures and summaries. If the codec
 * server fails they stay encoded. Returns the response, which must not be sent back to the node.
 * @param {Message} response
 * @param {{namespace: string, signal?: AbortSignal}} options
 */
export async function decodeLabels(response, { namespace, signal }) {
  if (!session().codecEndpoint || performance.now() < labelsPausedUntil) return response;
  const labels = labelsOf(response);
  try {
    const decoded = await applyCodec('decode', labels, { namespace, signal: AbortSignal.timeout(LABELS_TIMEOUT_MS) });
    for (const [index, { metadata, data }] of decoded.entries()) {
      if (data !== labels[index].data) decodedLabels.add(labels[index]);
      Object.assign(labels[index], { metadata, data });
    }
  } catch {
    labelsPausedUntil = performance.now() + LABELS_PAUSE_MS;
  }
  signal?.throwIfAborted();
  return response;
}

/**
 * Returns `{value, isPrivate}` for a JSON payload. A private value came from the codec server, so the node has not
 * seen it. Throws an `Error` if the codec server fails.
 * @param {Message} payload
 * @param {CodecOptions} options
 */
export async function decodeValue(payload, options) {
  const [decoded] = decodedLabels.has(payload) ? [payload] : await applyCodec('decode', [payload], options);
  return { value: payloadValue(decoded), isPrivate: decodedLabels.has(payload) || decoded.data !== payload.data };
}

/**
 * Returns the payloads anywhere in a message, except in headers.
 * @param {Json} message
 * @returns {Message[]}
 */
export function payloadsIn(message) {
  if (!(message instanceof Object)) return [];
  if (typeof message.metadata?.encoding === 'string') return [message];
  return Object.entries(message).flatMap(([name, field]) => (name === 'header' ? [] : payloadsIn(field)));
}

/**
 * Returns a `json/plain` payload with exactly this text. Throws an `Error` if the text is not JSON.
 * @param {string} text
 */
export function jsonPayload(text) {
  try {
    JSON.parse(text);
  } catch (error) {
    const { message } = /** @type {SyntaxError} */ (error);
    throw new Error(`The input is not valid JSON (a string needs double quotes): ${message}`);
  }
  return { metadata: { encoding: toBase64('json/plain') }, data: toBase64(text.trim()) };
}

/**
 * Returns the form fields that choose how input is encoded.
 * @param {string[]} [types] the message type of each argument, which is empty for plain JSON
 * @returns {Field[]}
 */
export function formatFields(types = []) {
  const isProtobuf = types.some(Boolean);
  const options = [{ value: 'json/plain', label: 'JSON' }, { value: PROTOBUF, label: 'Protobuf, as JSON' }];
  return [
    { name: 'encoding', label: 'Encoding', type: 'select', options, value: isProtobuf ? PROTOBUF : 'json/plain' },
    {
      name: 'messageType', label: 'Message type', value: isProtobuf ? types.join(', ') : '', required: true,
      placeholder: 'shop.v1.Order', shownIf: ({ encoding }) => encoding === PROTOBUF,
      help: 'For several arguments, separate their types with commas. An argument with an empty type is plain JSON.',
    },
  ];
}

/**
 * Returns `json/plain` payloads in the chosen format. Throws an `Error` unless there is a type for each.
 * @param {Message[]} payloads
 * @param {Format} format
 */
export function withFormat(payloads, { encoding, messageType = '' }) {
  if (encoding !== PROTOBUF || payloads.length === 0) return payloads;
  const types = messageType.split(',').map((type) => type.trim());
  if (types.length !== payloads.length || !types.some(Boolean)) {
    throw new Error(`Give one message type for each argument. The input has ${payloads.length}.`);
  }
  /** @param {string} type */
  const metadata = (type) => ({ encoding: toBase64(PROTOBUF), messageType: toBase64(type) });
  return payloads.map((payload, index) => (types[index] ? { ...payload, metadata: metadata(types[index]) } : payload));
}

/**
 * Turns a form's input into a `Payloads` message, or `undefined` if it is blank. The input is one JSON value, or one
 * value per line for several arguments.
 * @param {string} text
 * @param {{namespace: string, signal?: AbortSignal}} options
 * @param {Format} [format]
 * @throws {Error} if the input is not JSON, or the codec server fails
 */
export async function encodeInput(text, { namespace, signal }, format = {}) {
  if (text.trim() === '') return undefined;
  return { payloads: await applyCodec('encode', withFormat(parseArguments(text), format), { namespace, signal }) };
}

/**
 * Returns a view of a `Payloads` message, an array of payloads or one payload. It fills in when the codec server
 * responds, and keeps its state inside `patch`.
 * @param {Message|Message[]|undefined} value
 * @param {{namespace: string, signal?: AbortSignal}} options
 */
export function payloadsView(value, options) {
  const payloads = Array.isArray(value) ? value : value?.payloads ?? (value?.metadata || value?.data ? [value] : []);
  if (payloads.length === 0) return none();
  const status = h('div', { class: 'row hint' }, h('span', { class: 'spinner' }), 'Decoding…');
  const view = h('div', { class: 'payloads', key: JSON.stringify(payloads), keep: true },
    session().codecEndpoint && status, payloads.map(payloadBlock));
  // Deferred, because `patch` discards this view if it already shows the same payloads.
  if (session().codecEndpoint) setTimeout(() => view.isConnected && decodeInto(view, payloads, options));
  return view;
}

/**
 * Returns preformatted text with a copy button. Long text is cut until the user asks for all of it.
 * @param {string} text
 * @param {{caption?: string|null, actions?: Child}} [options]
 */
export function codeBlock(text, { caption, actions } = {}) {
  const isLong = text.length > SHOWN_CHARS_MAX;
  const code = h('pre', { tabindex: 0 }, truncate(text, SHOWN_CHARS_MAX));
  /** @param {Event & {currentTarget: Element}} event */
  const showAll = (event) => {
    replace(code, text).focus();
    event.currentTarget.remove();
  };
  return h('div', { class: 'code-block', key: isLong ? text : null, keep: isLong },
    caption && h('div', { class: 'hint' }, caption), actions, code, copyButton(text),
    isLong && button('Show all', { small: true, onclick: showAll }));
}

/**
 * @param {HTMLElement} view
 * @param {Message[]} payloads
 * @param {CodecOptions} options
 */
async function decodeInto(view, payloads, options) {
  try {
    replace(view, (await applyCodec('decode', payloads, options)).map(payloadBlock));
  } catch {
    // The frame shows the reason, once for all payloads.
    replace(/** @type {Element} */ (view.firstChild), 'Not decoded');
  }
}

/**
 * @param {Json} message
 * @returns {Message[]}
 */
function labelsOf(message) {
  if (!(message instanceof Object)) return [];
  const own = [message.encodedAttributes, message.userMetadata?.summary].filter((payload) => payload?.data);
  return [...own, ...Object.values(message).flatMap(labelsOf)];
}

/** @param {Message} payload */
function payloadBlock(payload) {
  const { kind, text, encoding, messageType, size } = decodePayload(payload);
  const details = [encoding, messageType, formatBytes(size), kind === 'binary' && 'shown as base64'];
  const isPlain = encoding === 'json/plain' && kind === 'json';
  const caption = isPlain || kind === 'null' ? null : truncate(details.filter(Boolean).join(' · '), 300);
  const hasTextView = kind !== 'binary' && (text.length > SHORT_CHARS_MAX || (kind === 'json' && text.includes('\\n')));
  const onclick = () => showText(kind === 'json' ? readable(text) : text);
  const actions = hasTextView && button('View as text', { small: true, onclick });
  return codeBlock(kind === 'json' ? prettyJson(text) : text, { caption, actions });
}

/**
 * Shows all of a text, in a dialog that is its only scroll area.
 * @param {string} text
 */
function showText(text) {
  const save = button('Download', { icon: 'download', onclick: () => download('payload.txt', text, 'text/plain') });
  dialog({ title: 'Payload as text', wide: true },
    h('div', { class: 'stack' }, h('div', { class: 'row' }, save, copyButton(text)),
      h('pre', { class: 'text-view' }, text)));
}

/**
 * Returns JSON text as one `path: value` for each value in it, with strings unescaped and numbers exact.
 * @param {string} json
 */
function readable(json) {
  /** @param {Json} value @param {string} path @returns {string[]} */
  const lines = (value, path) => {
    const entries = value instanceof Object ? Object.entries(value) : [];
    if (entries.length > 0) return entries.flatMap(([name, inner]) => lines(inner, path ? `${path}.${name}` : name));
    const text = typeof value === 'string' ? value : JSON.stringify(value);
    if (!path) return [text];
    return [text.includes('\n') ? `${path}:\n${text}\n` : `${path}: ${text}`];
  };
  try {
    /** @param {string} _ @param {unknown} value @param {{source: string}} [context] */
    const exact = (_, value, context) => (typeof value === 'number' ? context?.source ?? value : value);
    return lines(JSON.parse(json, exact), '').join('\n');
  } catch {
    return json;
  }
}

/**
 * Returns the payloads of one JSON value, or of one value per line. Throws an `Error` if the text is neither.
 * @param {string} text
 */
export function parseArguments(text) {
  try {
    return [jsonPayload(text)];
  } catch (error) {
    try {
      return text.split('\n').filter((line) => line.trim() !== '').map(jsonPayload);
    } catch {
      throw error;
    }
  }
}

/** @param {string|undefined} text */
function fromBase64(text) {
  try {
    const binary = atob(text ?? '');
    return new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
  } catch {
    return new Uint8Array();
  }
}

/** @param {string} text */
function toBase64(text) {
  return btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(''));
}

/** @param {Uint8Array} bytes */
function toText(bytes) {
  try {
    return new TextDecoder('utf-8', { fatal: true }).decode(bytes);
  } catch {
    return null;
  }
}
