// Calls to the codec server. They go straight from the browser, so the node never sees a decoded payload.

import { session } from './api.js';

/** @import { Message } from './api.js' */

const TIMEOUT_MS = 10_000;

/**
 * Emits `failure` when decoding fails, with `{message, signInUrl?}` as its `detail`, so that the frame can show one
 * warning for all payloads.
 */
export const codecEvents = new EventTarget();

/**
 * Passes payloads through the codec server, or returns them as they are if there is none.
 * @param {'encode'|'decode'} direction
 * @param {Message[]} payloads
 * @param {{namespace: string, signal?: AbortSignal}} options
 * @throws {Error} if the codec server fails
 */
export async function applyCodec(direction, payloads, { namespace, signal }) {
  const { codecEndpoint: endpoint, codecAuth } = session();
  if (!endpoint || payloads.length === 0) return payloads;
  const base = endpoint.replace(/\/$/, '').replace(/\{namespace\}|%7Bnamespace%7D/, encodeURIComponent(namespace));
  try {
    return await post(`${base}/${direction}`, payloads, namespace, signal);
  } catch (error) {
    if (signal?.reason?.name === 'AbortError') throw signal.reason;
    const message = `The codec server could not ${direction} payloads: ${reasonOf(/** @type {Error} */ (error))}.`;
    const detail = { message, signInUrl: codecAuth?.cookies && base };
    if (direction === 'decode') codecEvents.dispatchEvent(new CustomEvent('failure', { detail }));
    throw new Error(message);
  }
}

/**
 * @param {string} url
 * @param {Message[]} payloads
 * @param {string} namespace
 * @param {AbortSignal|undefined} signal
 * @returns {Promise<Message[]>}
 */
async function post(url, payloads, namespace, signal) {
  const { codecAuth: { cookies, token } = {}, codecToken, authRequired } = session();
  const { hostname, origin } = new URL(url);
  // Cookies are not kept apart by port.
  if (cookies && authRequired && hostname === location.hostname && origin !== location.origin) {
    throw new Error('it needs a host name of its own, or it would receive your session cookie');
  }
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(url, {
    method: 'POST',
    headers: {
      'Content-Type': 'application/json', 'X-Namespace': namespace,
      ...(codecToken && { Authorization: `Bearer ${codecToken}` }),
    },
    credentials: cookies ? 'include' : 'same-origin',
    // A redirect leads to a sign-in page, which must not receive the payloads.
    redirect: 'manual',
    body: JSON.stringify({ payloads }),
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  });
  if (response.type === 'opaqueredirect') throw new Error('it responded with a redirect, perhaps to a sign-in page');
  if ([401, 403].includes(response.status)) {
    const hint = token && !codecToken ? '. It needs a token, so sign in with single sign-on or a JWT' : '';
    throw new Error(`it denied you access (HTTP ${response.status})${hint}`);
  }
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  const result = (await response.json()).payloads;
  if (result?.length !== payloads.length) throw new Error('it returned a different number of payloads');
  return result;
}

/** @param {Error} error */
function reasonOf(error) {
  if (error.name === 'TimeoutError') return 'it did not respond in time';
  // Browsers do not tell a script which of the two it was.
  return error.name === 'TypeError' ? 'it cannot be reached, or does not allow this page with CORS' : error.message;
}
