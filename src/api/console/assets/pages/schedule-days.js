// The form fields that pick a time and its days without cron syntax. They stand for one `StructuredCalendarSpec`.

import { DAYS, MONTHS, covers, valuesOf } from './schedule-spec.js';

/** @import { Message } from '../lib/api.js' */
/** @import { Field, FormValues } from '../lib/dialogs.js' */
/** @import { CalendarRange } from './schedule-spec.js' */

/** The names of the fields. */
export const DAY_FIELDS = ['repeat', 'clock', 'weekdays', 'monthDays', 'months'];

const REPEATS = [
  ['', 'Only by cron strings or intervals'], ['daily', 'Every day'], ['weekly', 'On days of the week'],
  ['monthly', 'On days of the month'],
].map(([value, label]) => ({ value, label }));

/**
 * Returns how the fields would express a calendar, or an empty string if they cannot.
 * @param {Message} calendar
 */
export function repeatOf({ second, minute, hour, dayOfWeek, dayOfMonth, month, year, comment }) {
  const isOneTime = valuesOf(second).join() === '0' && valuesOf(minute).length === 1 && valuesOf(hour).length === 1;
  if (!isOneTime || year || comment || !dayOfWeek || !dayOfMonth || !month) return '';
  if (covers(dayOfMonth, 1, 31) && covers(month, 1, 12)) return covers(dayOfWeek, 0, 6) ? 'daily' : 'weekly';
  return covers(dayOfWeek, 0, 6) ? 'monthly' : '';
}

/**
 * @param {Message} [calendar] one that the fields can express
 * @returns {Field[]}
 */
export function dayFields(calendar) {
  const repeat = calendar ? repeatOf(calendar) : '';
  /** @param {CalendarRange[]} ranges */
  const twoDigits = (ranges) => String(valuesOf(ranges)[0]).padStart(2, '0');
  /** @param {number} end */
  const upTo = (end) => valuesOf([{ start: 1, end }]);
  /**
   * @param {string} name
   * @param {string} label
   * @param {string} mode
   * @param {number[]} all
   * @param {string} part
   * @param {string[]} [names]
   * @param {number[]} [initial]
   * @returns {Field}
   */
  const toggles = (name, label, mode, all, part, names = [], initial = []) => {
    const chosen = repeat === mode ? valuesOf(calendar?.[part]) : initial;
    return {
      name, label, type: 'toggles', value: all.filter((at) => chosen.includes(at)).join(),
      options: all.map((at) => ({ value: String(at), label: names[at] ?? String(at) })),
      shownIf: (values) => values.repeat === mode,
    };
  };
  return [
    { name: 'repeat', label: 'Repeat', type: 'select', options: REPEATS, value: repeat, half: true },
    {
      name: 'clock', label: 'Time of day', type: 'time', half: true, required: true,
      value: calendar ? `${twoDigits(calendar.hour)}:${twoDigits(calendar.minute)}` : '09:00',
      shownIf: (values) => values.repeat !== '',
    },
    toggles('weekdays', 'Days of the week', 'weekly', [...upTo(6), 0], 'dayOfWeek', DAYS),
    toggles('monthDays', 'Days of the month', 'monthly', upTo(31), 'dayOfMonth'),
    toggles('months', 'Months', 'monthly', upTo(12), 'month', MONTHS, upTo(12)),
  ];
}

/**
 * Returns the calendar that the fields' values stand for, if any. Throws an `Error` if they are incomplete.
 * @param {FormValues} values
 */
export function pickedCalendar({ repeat, clock, weekdays, monthDays, months }) {
  if (!repeat) return undefined;
  if (!clock) throw new Error('Choose a time of day.');
  /** @param {string} mode @param {string} text @param {string} noun @param {number} start @param {number} end */
  const ranges = (mode, text, noun, start, end) => {
    const chosen = text.split(',');
    if (repeat !== mode || chosen.length > end - start) return [{ start, end }];
    if (!text) throw new Error(`Choose at least one ${noun}.`);
    return chosen.map((at) => ({ start: Number(at) }));
  };
  const [hour, minute] = clock.split(':').map((/** @type {string} */ at) => [{ start: Number(at) }]);
  return {
    second: [{ start: 0 }], minute, hour, dayOfWeek: ranges('weekly', weekdays, 'day', 0, 6),
    dayOfMonth: ranges('monthly', monthDays, 'day', 1, 31), month: ranges('monthly', months, 'month', 1, 12),
  };
}
