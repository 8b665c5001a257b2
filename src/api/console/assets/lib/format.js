// Turns API values into text. Functions return `NONE` for a missing value.

import { serverNow } from './api.js';
import { preference } from './preferences.js';

/**
 * @typedef {string|number|Date|null|undefined} Time An RFC 3339 string, Unix milliseconds or a `Date`, if there is one.
 */
/**
 * @typedef {string|number|null|undefined} Duration A proto duration such as `"1.5s"` or milliseconds, if there is one.
 */
/** @typedef {number|`${number}`|null|undefined} Count Proto JSON writes 64-bit integers as strings, and omits zeros. */

/** Shown in place of a missing value. */
export const NONE = '—';

/** @type {[string, number][]} */
const DURATION_UNITS = [['d', 86_400_000], ['h', 3_600_000], ['m', 60_000], ['s', 1000]];
const BYTE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
const integers = new Intl.NumberFormat('en-US');
const compact = new Intl.NumberFormat('en-US', { notation: 'compact', maximumSignificantDigits: 3 });
const timeFormats = new Map();

/**
 * Returns the Unix milliseconds of an RFC 3339 string, a `Date` or a number, or `null` if there is none.
 * @param {Time} time
 */
export function timeMs(time) {
  const ms = time == null ? NaN : new Date(time).getTime();
  return Number.isNaN(ms) ? null : ms;
}

/**
 * Returns the milliseconds of a proto duration such as `"1.5s"`, or `null`. A number is returned as it is.
 * @param {Duration} duration
 */
export function durationMs(duration) {
  const ms = typeof duration === 'string' ? parseFloat(duration) * 1000 : duration;
  return Number.isFinite(ms) ? /** @type {number} */ (ms) : null;
}

/**
 * Returns `2026-12-26 20:13:19` in the user's chosen zone. Options add milliseconds and the zone, or drop the date.
 * @param {Time} time
 */
export function formatTime(time, { millis = false, zone = false, date = true } = {}) {
  const ms = timeMs(time);
  if (ms === null) return NONE;
  const part = Object.fromEntries(timeFormat().formatToParts(ms).map(({ type, value }) => [type, value]));
  const clock = `${part.hour}:${part.minute}:${part.second}${millis ? `.${part.fractionalSecond}` : ''}`;
  return [date && `${part.year}-${part.month}-${part.day}`, clock, zone && part.timeZoneName].filter(Boolean).join(' ');
}

/**
 * Returns `5m 3s ago` or `in 2h 5m`.
 * @param {Time} time
 */
export function formatRelative(time, now = serverNow()) {
  const ms = timeMs(time);
  if (ms === null) return NONE;
  const distance = Math.round(Math.abs(ms - now) / 1000) * 1000;
  if (distance === 0) return 'now';
  return ms < now ? `${formatDuration(distance)} ago` : `in ${formatDuration(distance)}`;
}

/**
 * Returns `0.42ms`, `850ms`, `1.5s`, `3m 20s` or `2d 4h`, for milliseconds or a proto duration.
 * @param {Duration} duration
 */
export function formatDuration(duration) {
  const ms = durationMs(duration);
  if (ms === null) return NONE;
  if (ms <= 0) return '0s';
  if (ms < 999.5) return `${Number(ms.toPrecision(ms < 10 ? 2 : 3))}ms`;
  if (ms < 59_950) return `${Number((ms / 1000).toFixed(1))}s`;
  const rounded = Math.round(ms / 1000) * 1000;
  const index = DURATION_UNITS.findIndex(([, size]) => rounded >= size);
  const [[unit, size], [nextUnit, nextSize]] = DURATION_UNITS.slice(index);
  const rest = Math.floor((rounded % size) / nextSize);
  return `${Math.floor(rounded / size)}${unit}${rest > 0 ? ` ${rest}${nextUnit}` : ''}`;
}

/**
 * Returns `1d 2h 5s` for a proto duration, or nothing for zero. Unlike `formatDuration`, it never drops a unit.
 * @param {Duration} duration
 */
export function exactDuration(duration) {
  let rest = durationMs(duration) ?? 0;
  return DURATION_UNITS.flatMap(([unit, size]) => {
    const count = unit === 's' ? Number((rest / size).toFixed(9)) : Math.floor(rest / size);
    rest -= count * size;
    return count > 0 ? [`${count}${unit}`] : [];
  }).join(' ');
}

/**
 * Returns the proto duration of text such as `1h 30m`, or `undefined` if it is blank. Throws an `Error`.
 * @param {string} text
 */
export function parseDuration(text) {
  if (text.trim() === '') return undefined;
  const sizes = new Map([...DURATION_UNITS, ['ms', 1]]);
  let ms = 0;
  const rest = text.replace(/(\d+(?:\.\d+)?)\s*(ms|[dhms])/g, (_, count, unit) => {
    ms += count * /** @type {number} */ (sizes.get(unit));
    return '';
  });
  if (rest.trim() !== '') throw new Error(`${quote(text)} is not a duration such as 30s, 1h 30m or 2d.`);
  return `${(ms / 1000).toFixed(6).replace(/\.?0+$/, '')}s`;
}

/**
 * Returns `1.5 MiB`, for a number or a 64-bit integer's string.
 * @param {Count} bytes
 */
export function formatBytes(bytes) {
  if (bytes == null) return NONE;
  const index = Math.min(Math.floor(Math.log2(Math.max(Number(bytes), 1)) / 10), BYTE_UNITS.length - 1);
  const value = Number(bytes) / 1024 ** index;
  return `${Number(value.toFixed(value < 100 ? 1 : 0))} ${BYTE_UNITS[index]}`;
}

/**
 * Returns `1,234,567`. A missing count is 0, because proto JSON omits zeros.
 * @param {Count} count
 */
export function formatCount(count) {
  return integers.format(count ?? 0);
}

/**
 * Returns three significant digits: `0.25`, `12.3` or `1.23K`. A missing number is 0.
 * @param {Count} number
 */
export function formatNumber(number) {
  return compact.format(number ?? 0);
}

/**
 * Returns `1 worker` or `3 workers`.
 * @param {Count} count
 * @param {string} one
 */
export function plural(count, one, many = `${one}s`) {
  return `${formatCount(count)} ${Number(count) === 1 ? one : many}`;
}

/**
 * Returns an enum value or a CamelCase name as words.
 * @param {string|null|undefined} value
 * @example enumName('WORKFLOW_EXECUTION_STATUS_TIMED_OUT', 'WORKFLOW_EXECUTION_STATUS') === 'Timed out'
 */
export function enumName(value, prefix = '') {
  if (value == null) return NONE;
  const name = String(value).startsWith(prefix) ? String(value).slice(prefix.length) : String(value);
  const words = name.replace(/([a-z])([A-Z])/g, '$1 $2').replaceAll('_', ' ').trim().toLowerCase();
  return words.charAt(0).toUpperCase() + words.slice(1);
}

/**
 * Shortens `text` to at most `length` characters, with an ellipsis.
 * @param {string} text
 * @param {number} length
 */
export function truncate(text, length) {
  return text.length <= length ? text : `${text.slice(0, length - 1).toWellFormed()}…`;
}

/**
 * Returns `text` as a string literal of the filter language.
 * @param {string} text
 */
export function quote(text) {
  return `"${text.replace(/[\\"]/g, '\\$&').replaceAll('\n', '\\n').replaceAll('\r', '\\r')}"`;
}

/** @returns {Intl.DateTimeFormat} */
function timeFormat() {
  const zone = preference('timeZone', 'local');
  if (!timeFormats.has(zone)) {
    timeFormats.set(zone, new Intl.DateTimeFormat('en-US', {
      year: 'numeric', month: '2-digit', day: '2-digit', hour: '2-digit', minute: '2-digit', second: '2-digit',
      fractionalSecondDigits: 3, hourCycle: 'h23', timeZoneName: 'short', timeZone: zone === 'utc' ? 'UTC' : undefined,
    }));
  }
  return timeFormats.get(zone);
}
