// Keeps content up to date. Import it from ui.js.

import { Code, isAbort } from './api.js';
import { h, patch } from './dom.js';
import { formatTime } from './format.js';
import { errorState, errorText, loadingState } from './states.js';
import { notice } from './widgets.js';

/** @import { Failure } from './api.js' */
/** @import { Child } from './dom.js' */

// After a slow call, wait this many times its duration, so that an open tab cannot keep a node busy.
const SLOW_CALL_FACTOR = 4;
const PAUSE_MS_MAX = 30_000;
const FAILURE_PAUSE_MS_MAX = 600_000;
// Repeating these calls soon would not help, and every denial goes to the audit log.
/** @type {(number|undefined)[]} */
const LASTING_FAILURES = [Code.PERMISSION_DENIED, Code.INVALID_ARGUMENT];

/**
 * Calls `fn` now, and again `ms` after each call ends, until `signal` aborts or `fn` returns `false`. Calls never
 * overlap, and pause while the tab is hidden. `fn` handles its own errors; one that escapes is logged.
 * @param {() => Promise<unknown>} fn
 * @param {number|(() => number|null)} ms `null` waits until the returned function is called
 * @param {AbortSignal} signal
 * @returns {() => void} a function that makes the next call happen without waiting
 */
export function poll(fn, ms, signal) {
  let due = false;
  let wake = () => {};
  const refresh = () => {
    due = true;
    wake();
  };
  /** @param {number|null} delay */
  const pause = (delay) => new Promise((resolve) => {
    const timer = delay === null ? undefined : setTimeout(resolve, delay);
    wake = () => resolve(clearTimeout(timer));
  });
  const interval = () => (typeof ms === 'function' ? ms() : ms);
  document.addEventListener('visibilitychange', () => document.hidden || interval() === null || refresh(), { signal });
  signal.addEventListener('abort', refresh);
  (async () => {
    while (!signal.aborted) {
      due = false;
      try {
        if ((await fn()) === false) return;
      } catch (error) {
        if (!isAbort(error)) reportError(error);
      }
      if (!due) await pause(interval());
      if (!due && document.hidden) await pause(null);
    }
  })();
  return refresh;
}

/**
 * Fills `target` with `view(await load())`, and refreshes it with `patch`. Shows the loading and error states. If a
 * refresh fails transiently, the last data stays, under a warning.
 * @template Data
 * @param {Element} target
 * @param {{load: () => Promise<Data>, view: (data: Data, refresh: () => void) => Child, signal: AbortSignal,
 *   ms?: number, paused?: () => boolean, failed?: (error: Failure, refresh: () => void) => Child,
 *   isSearch?: boolean}} options while `paused` returns true, data is refreshed only on request, or after a transient
 *   failure. `failed` may return a view to replace the error state. A search that the server finds too expensive
 *   is repeated less and less often
 * @returns {() => void} a function that refreshes now
 */
export function live(target, { load, view, signal, ms = 5000, paused, failed, isSearch = false }) {
  /** @type {{data: Data, time: number}|null} */
  let last = null;
  let delay = ms;
  /** @type {boolean|undefined} */
  let mustRetry = false;
  /** @param {Failure} error */
  const showError = (error) => {
    if (last && error.transient) return patch(target, staleNotice(error, last.time), view(last.data, refresh));
    last = null;
    return patch(target, failed?.(error, refresh) ?? errorState(error, { retry: refresh }));
  };
  patch(target, loadingState());
  const refresh = poll(async () => {
    const start = performance.now();
    mustRetry = false;
    try {
      last = { data: await load(), time: Date.now() };
      delay = Math.max(ms, Math.min((performance.now() - start) * SLOW_CALL_FACTOR, PAUSE_MS_MAX));
    } catch (error) {
      const { code, transient } = /** @type {Failure} */ (error);
      const backoff = Math.min(Math.max(2 * delay, PAUSE_MS_MAX), FAILURE_PAUSE_MS_MAX);
      if (isSearch && code === Code.FAILED_PRECONDITION) delay = backoff;
      else delay = LASTING_FAILURES.includes(code) ? PAUSE_MS_MAX : ms;
      mustRetry = transient;
      if (!signal.aborted) showError(/** @type {Failure} */ (error));
      return;
    }
    if (!signal.aborted) patch(target, view(last.data, refresh));
  }, () => (paused?.() && !mustRetry ? null : delay), signal);
  return refresh;
}

/**
 * @param {Failure} error
 * @param {number} time
 */
function staleNotice(error, time) {
  return h('div', { key: 'stale', role: 'status' },
    notice('warning', `Showing data from ${formatTime(time, { date: false })}. ${errorText(error)}`));
}
