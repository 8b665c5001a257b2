// Describes a `ScheduleSpec` in words. The server has already turned cron strings into structured calendars.

import { durationMs } from '../lib/format.js';

const DAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat', 'Sun'];
const MONTHS = ['', 'Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
const UNITS = [['d', 86_400], ['h', 3600], ['m', 60], ['s', 1]];

/** Returns a line for each rule of `spec`, such as `Every 1h` or `At 09:30 on Mon–Fri (Europe/Berlin)`. */
export function describeSpec(spec = {}) {
  const zone = ` (${spec.timezoneName || (spec.timezoneData ? 'custom time zone' : 'UTC')})`;
  const lines = [
    ...(spec.interval ?? []).map(({ interval, phase }) =>
      `Every ${exactDuration(interval)}${durationMs(phase) ? `, offset by ${exactDuration(phase)}` : ''}`),
    ...(spec.structuredCalendar ?? []).map((calendar) => `At ${describeCalendar(calendar)}${zone}`),
    ...(spec.excludeStructuredCalendar ?? []).map((calendar) => `Except at ${describeCalendar(calendar)}${zone}`),
  ];
  return lines.length > 0 ? lines : ['Only when triggered'];
}

// Unlike `formatDuration`, this never drops a unit.
function exactDuration(duration) {
  let rest = durationMs(duration) / 1000;
  return UNITS.flatMap(([unit, size]) => {
    const count = size === 1 ? rest : Math.floor(rest / size);
    rest -= count * size;
    return count > 0 ? [`${count}${unit}`] : [];
  }).join(' ');
}

function describeCalendar({ second, minute, hour, dayOfWeek, dayOfMonth, month, year }) {
  const clause = (prefix, ranges, first, last, names) =>
    (covers(ranges, first, last) ? '' : `${prefix} ${describeRanges(ranges, names)}`);
  return [
    describeClock(hour, minute, second), clause('on', dayOfWeek, 0, 6, DAYS), clause('on day', dayOfMonth, 1, 31),
    clause('in', month, 1, 12, MONTHS), year && `in ${describeRanges(year)}`,
  ].filter(Boolean).join(' ');
}

function describeClock(hour, minute, second) {
  const single = (ranges) => {
    const [{ start = 0, end = 0 } = {}] = ranges ?? [];
    return ranges?.length === 1 && end <= start ? String(start).padStart(2, '0') : null;
  };
  const [hours, minutes, seconds] = [hour, minute, second].map(single);
  if (hours && minutes && seconds) return `${hours}:${minutes}${seconds === '00' ? '' : `:${seconds}`}`;
  const part = (name, ranges, last) =>
    (covers(ranges, 0, last) ? `every ${name}` : `${name} ${describeRanges(ranges)}`);
  return [seconds !== '00' && part('second', second, 59), part('minute', minute, 59), part('hour', hour, 23)]
    .filter(Boolean).join(' of ');
}

function covers(ranges, first, last) {
  return ranges?.some(({ start = 0, end = 0, step = 1 }) => start <= first && end >= last && step === 1);
}

function describeRanges(ranges = [], names = []) {
  const name = (value) => names[value] ?? value;
  return ranges.map(({ start = 0, end = 0, step = 1 }) => {
    if (end <= start) return name(start);
    return `${name(start)}–${name(end)}${step > 1 ? ` in steps of ${step}` : ''}`;
  }).join(', ') || 'none';
}
