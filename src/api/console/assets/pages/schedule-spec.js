// Describes a `ScheduleSpec` in words. The server has already turned cron strings into structured calendars.

import { durationMs, exactDuration } from '../lib/format.js';

/** @import { Message } from '../lib/api.js' */

/** @typedef {{start?: number, end?: number, step?: number}} CalendarRange A `Range` of a `StructuredCalendarSpec`. */

/** The names of the days of the week, by their numbers in a calendar. */
export const DAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat', 'Sun'];
/** The same for months. */
export const MONTHS = ['', 'Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
const DAY_SECONDS = 86_400;
const LISTED_TIMES_MAX = 4;

/**
 * Returns a line for each rule of `spec`, such as `Every 1h` or `At 09:30 on Mon–Fri (Europe/Berlin)`.
 * @param {Message} [spec]
 * @returns {string[]}
 */
export function describeSpec(spec = {}) {
  const zone = ` (${spec.timezoneName || (spec.timezoneData ? 'custom time zone' : 'UTC')})`;
  const lines = [
    ...(spec.interval ?? []).map((/** @type {Message} */ { interval, phase }) =>
      `Every ${exactDuration(interval)}${durationMs(phase) ? `, offset by ${exactDuration(phase)}` : ''}`),
    ...(spec.structuredCalendar ?? [])
      .map((/** @type {Message} */ calendar) => capitalize(describeCalendar(calendar)) + zone),
    ...(spec.excludeStructuredCalendar ?? [])
      .map((/** @type {Message} */ calendar) => `Except ${describeCalendar(calendar)}${zone}`),
  ];
  return lines.length > 0 ? lines : ['Only when triggered'];
}

/**
 * Returns a `StructuredCalendarSpec` as a cron string, with seconds and years only if it needs them.
 * @param {Message} calendar
 */
export function cronString({ second, minute, hour, dayOfMonth, month, dayOfWeek, year, comment }) {
  /** @param {CalendarRange[]} [ranges] @param {number} [first] @param {number} [last] */
  const field = (ranges = [], first, last) => ranges.map(({ start = 0, end = 0, step = 1 }) => {
    if (end <= start) return start;
    return `${start === first && end === last ? '*' : `${start}-${end}`}${step > 1 ? `/${step}` : ''}`;
  }).join(',') || '-';
  const seconds = field(second, 0, 59);
  return [
    seconds !== '0' && seconds, field(minute, 0, 59), field(hour, 0, 23), field(dayOfMonth, 1, 31), field(month, 1, 12),
    field(dayOfWeek, 0, 6), year ? field(year) : seconds !== '0' && '*', comment && `# ${comment.replace(/\s+/g, ' ')}`,
  ].filter(Boolean).join(' ').trim();
}

/** @param {string} text */
function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** @param {Message} calendar */
function describeCalendar({ second, minute, hour, dayOfWeek, dayOfMonth, month, year }) {
  /**
   * @param {string} prefix
   * @param {CalendarRange[]} ranges
   * @param {number} first
   * @param {number} last
   * @param {string[]} [names]
   */
  const clause = (prefix, ranges, first, last, names) =>
    (covers(ranges, first, last) ? '' : `${prefix} ${describeRanges(ranges, names)}`);
  return [
    describeClock(hour, minute, second), clause('on', dayOfWeek, 0, 6, DAYS), clause('on day', dayOfMonth, 1, 31),
    clause('in', month, 1, 12, MONTHS), year && `in ${describeRanges(year)}`,
  ].filter(Boolean).join(' ');
}

/**
 * @param {CalendarRange[]} hour
 * @param {CalendarRange[]} minute
 * @param {CalendarRange[]} second
 */
function describeClock(hour, minute, second) {
  const times = valuesOf(hour).flatMap((hours) => valuesOf(minute).flatMap((minutes) =>
    valuesOf(second).map((seconds) => hours * 3600 + minutes * 60 + seconds)));
  /** @param {number} time */
  const clock = (time) => new Date(time * 1000).toISOString().slice(11, 19).replace(/:00$/, '');
  if (times.length === 0) return 'at no time';
  if (times.length <= LISTED_TIMES_MAX) return `at ${times.map(clock).join(', ')}`;
  const [first, last, gap] = [times[0], /** @type {number} */ (times.at(-1)), times[1] - times[0]];
  if (times.every((time, index) => time === first + index * gap)) {
    const isAllDay = first === 0 && last + gap === DAY_SECONDS;
    return `every ${exactDuration(gap * 1000)}${isAllDay ? '' : ` from ${clock(first)} to ${clock(last)}`}`;
  }
  /** @param {string} name @param {CalendarRange[]} ranges @param {number} end */
  const part = (name, ranges, end) => (covers(ranges, 0, end) ? `every ${name}` : `${name} ${describeRanges(ranges)}`);
  const parts = [valuesOf(second).join() !== '0' && part('second', second, 59), part('minute', minute, 59)];
  return `at ${[...parts, part('hour', hour, 23)].filter(Boolean).join(' of ')}`;
}

/**
 * Returns the distinct values of some ranges, in order.
 * @param {CalendarRange[]} [ranges]
 */
export function valuesOf(ranges = []) {
  const values = ranges.flatMap(({ start = 0, end = 0, step = 1 }) =>
    Array.from({ length: Math.floor(Math.max(end - start, 0) / step) + 1 }, (_, index) => start + index * step));
  return [...new Set(values)].sort((a, b) => a - b);
}

/**
 * Returns whether one of the ranges has all values from `first` to `last`.
 * @param {CalendarRange[]} ranges
 * @param {number} first
 * @param {number} last
 */
export function covers(ranges, first, last) {
  return ranges?.some(({ start = 0, end = 0, step = 1 }) => start <= first && end >= last && step === 1);
}

/**
 * @param {CalendarRange[]} [ranges]
 * @param {string[]} [names]
 */
function describeRanges(ranges = [], names = []) {
  /** @param {number} value */
  const name = (value) => names[value] ?? value;
  return ranges.map(({ start = 0, end = 0, step = 1 }) => {
    if (end <= start) return name(start);
    return step > 1 ? valuesOf([{ start, end, step }]).map(name).join(', ') : `${name(start)}–${name(end)}`;
  }).join(', ') || 'none';
}
