// The dialogs that create and edit a schedule. An edit changes only what the user has changed, so that the parts
// which the form does not show, such as exclusions, stay as they are.

import { identity, isAbort, requestIds, rpc } from '../lib/api.js';
import { h } from '../lib/dom.js';
import { durationMs, exactDuration, parseDuration } from '../lib/format.js';
import { href, navigate } from '../lib/router.js';
import { changesOf, errorText, explainConflict, formDialog, toast } from '../lib/ui.js';
import { DAY_FIELDS, dayFields, pickedCalendar, repeatOf } from './schedule-days.js';
import { timesPreview } from './schedule-preview.js';
import { cronString } from './schedule-spec.js';
import { workflowForm } from './start/form.js';

/** @import { CallOptions, Message } from '../lib/api.js' */
/** @import { Field, FormValues } from '../lib/dialogs.js' */

const LIMITS = 'Limits and policies';
const OVERLAP_CHOICES = [
  ['SKIP', 'Skip the new run'], ['BUFFER_ONE', 'Let one run wait'], ['BUFFER_ALL', 'Let all runs wait'],
  ['CANCEL_OTHER', 'Cancel the open run'], ['TERMINATE_OTHER', 'Terminate the open run'], ['ALLOW_ALL', 'Start anyway'],
].map(([name, label]) => ({ value: `SCHEDULE_OVERLAP_POLICY_${name}`, label }));

/**
 * Opens the dialog for a new schedule, and then its page.
 * @param {{namespace: string, signal?: AbortSignal}} page
 */
export async function createSchedule({ namespace, signal }) {
  const workflow = await workflowForm({ namespace, signal }, {});
  const { rules, watch } = rulesWithPreview(namespace, {});
  /** @type {Field[]} */
  const fields = [
    { name: 'scheduleId', label: 'Schedule ID', required: true }, ...rules, ...workflow.fields,
    { name: 'paused', label: 'Create it paused', type: 'checkbox' },
  ];
  const requestId = requestIds();
  /** @param {FormValues} values */
  const submit = async (values) => {
    const { scheduleId, paused } = values;
    const schedule = { ...withRules({ state: { paused } }, rules, values), action: await actionOf(workflow, values) };
    const request = { namespace, scheduleId, schedule, identity: identity(), requestId: requestId(values) };
    await rpc('CreateSchedule', request);
    return href('namespaces', namespace, 'schedules', scheduleId);
  };
  const form = { wide: true, fields, submit, watch };
  const url = await formDialog({ title: 'Create a schedule', submitLabel: 'Create', ...form });
  if (url && !signal?.aborted) navigate(url);
}

/**
 * Opens the dialog for an existing schedule, and calls `refresh` after a change.
 * @param {{namespace: string, scheduleId: string, signal: AbortSignal, refresh: () => void}} page
 */
export async function editSchedule({ namespace, scheduleId, signal, refresh }) {
  /** @param {CallOptions} [options] */
  const describe = (options) => rpc('DescribeSchedule', { namespace, scheduleId }, options);
  try {
    const { schedule: shown, conflictToken } = await describe({ signal });
    const workflow = await workflowForm({ namespace, signal }, shown.action?.startWorkflow ?? {});
    const { rules, watch } = rulesWithPreview(namespace, shown);
    const requestId = requestIds();
    /** @param {FormValues} values */
    const submit = async (values) => {
      // Runs that start while the dialog is open count down the remaining ones, without changing the token.
      const { state } = (await describe()).schedule;
      const schedule = { ...withRules({ ...shown, state }, rules, values), action: await actionOf(workflow, values) };
      const request = { namespace, scheduleId, schedule, conflictToken, identity: identity() };
      await rpc('UpdateSchedule', { ...request, requestId: requestId(values) }).catch(explainConflict);
    };
    signal.throwIfAborted();
    const form = { wide: true, fields: [...rules, ...workflow.fields], submit, watch };
    if (!(await formDialog({ title: 'Edit this schedule', submitLabel: 'Save', ...form }))) return;
    toast('Schedule saved');
    refresh();
  } catch (error) {
    if (!isAbort(error)) toast(errorText(error), 'danger');
  }
}

/**
 * @param {Awaited<ReturnType<typeof workflowForm>>} workflow
 * @param {FormValues} values
 */
async function actionOf(workflow, values) {
  return { startWorkflow: await workflow.read(values) };
}

/**
 * @param {string} namespace
 * @param {Message} schedule
 */
function rulesWithPreview(namespace, schedule) {
  const { element, watch } = timesPreview((values) => withRules(schedule, rules, values).spec, async (spec) => {
    const { times = [], isIncomplete } = await rpc('PreviewSchedule', { namespace, spec });
    if (times.length === 0) {
      return isIncomplete ? 'No time was found in the near future.' : 'No time matches, so it runs only if triggered.';
    }
    const format = formatIn(spec.timezoneName);
    return [`Next times (${format.resolvedOptions().timeZone}):`,
      h('ul', null, times.map((/** @type {string} */ at) =>
        h('li', null, h('time', { datetime: at }, format.format(new Date(at))))))];
  });
  const rules = ruleFields(schedule, element);
  return { rules, watch };
}

/**
 * Returns a format with the day of the week, in the schedule's zone if the browser knows that.
 * @param {string} zone
 */
function formatIn(zone) {
  /** @param {string} timeZone */
  const format = (timeZone) => new Intl.DateTimeFormat('en-GB', { dateStyle: 'full', timeStyle: 'medium', timeZone });
  try {
    return format(zone || 'UTC');
  } catch {
    return format('UTC');
  }
}

/**
 * Divides a spec's calendars into the one that the day fields show, if any, and those that are cron strings.
 * @param {Message} spec
 * @returns {{picked: Message|undefined, others: Message[]}}
 */
function calendarsOf({ structuredCalendar: all = [] }) {
  const picked = all.find(repeatOf);
  return { picked, others: all.filter((/** @type {Message} */ calendar) => calendar !== picked) };
}

/**
 * @param {Message} schedule
 * @param {Element} preview
 * @returns {Field[]}
 */
function ruleFields({ spec = {}, policies = {}, state = {} }, preview) {
  const { picked, others } = calendarsOf(spec);
  /** @param {string} name @param {string} label @param {Field['value']} value @param {Partial<Field>} rest */
  const limit = (name, label, value, rest) => ({ name, label, value, half: true, section: LIMITS, ...rest });
  // Seconds are kept unless the field is changed.
  /** @param {string} name @param {string} label */
  const moment = (name, label) => limit(name, label, spec[name]?.slice(0, 16), { type: 'datetime-local' });
  return [
    ...dayFields(picked),
    {
      name: 'cron', label: 'Cron strings', type: 'textarea', rows: 2, placeholder: '0 8 * * MON-FRI',
      value: others.map(cronString).join('\n'),
      help: 'One per line: minute, hour, day of the month, month, day of the week.',
    },
    {
      name: 'zone', label: 'Time zone', value: spec.timezoneName, placeholder: 'UTC', half: true,
      options: Intl.supportedValuesOf('timeZone'),
    },
    {
      name: 'intervals', label: 'Intervals', value: (spec.interval ?? []).map(intervalText).join(', '), half: true,
      placeholder: '15m, or 1h/5m for five past each hour', after: preview,
    },
    limit('overlapPolicy', 'If a run is still open', policies.overlapPolicy ?? OVERLAP_CHOICES[0].value,
      { type: 'select', options: OVERLAP_CHOICES }),
    limit('remaining', 'Runs left', state.limitedActions ? state.remainingActions ?? 0 : '',
      { type: 'number', min: 0, placeholder: 'No limit' }),
    moment('startTime', 'From (UTC)'),
    moment('endTime', 'Until (UTC)'),
    limit('jitter', 'Jitter', exactDuration(spec.jitter), { placeholder: 'None' }),
    limit('catchupWindow', 'Catch-up window', exactDuration(policies.catchupWindow), { placeholder: '365d' }),
    limit('notes', 'Notes', state.notes, { half: false }),
    limit('pauseOnFailure', 'Pause when a run fails', policies.pauseOnFailure, { type: 'checkbox' }),
  ];
}

/**
 * Returns `schedule` with the changes in `values`. Throws an `Error` if one is malformed.
 * @param {Message} schedule
 * @param {Field[]} fields
 * @param {FormValues} values
 */
function withRules(schedule, fields, values) {
  const isChanged = changesOf(fields, values);
  const [spec, policies, state] = [schedule.spec, schedule.policies, schedule.state].map((part) => ({ ...part }));
  /** @param {string} text @param {string} separator */
  const split = (text, separator) => text.split(separator).map((part) => part.trim()).filter(Boolean);
  if (isChanged('cron', ...DAY_FIELDS)) {
    const { picked, others } = calendarsOf(spec);
    const days = isChanged(...DAY_FIELDS) ? pickedCalendar(values) : picked;
    const known = new Map(others.map((calendar) => [cronString(calendar), calendar]));
    const lines = split(values.cron, '\n');
    spec.structuredCalendar = [days, ...lines.map((line) => known.get(line))].filter(Boolean);
    spec.cronString = lines.filter((line) => !known.has(line));
  }
  if (isChanged('intervals')) spec.interval = split(values.intervals, ',').map(parseInterval);
  if (isChanged('zone')) Object.assign(spec, { timezoneName: values.zone.trim(), timezoneData: undefined });
  for (const name of ['startTime', 'endTime'].filter((at) => isChanged(at))) {
    spec[name] = values[name] ? new Date(`${values[name]}Z`).toISOString() : undefined;
  }
  if (isChanged('jitter')) spec.jitter = parseDuration(values.jitter);
  if (isChanged('catchupWindow')) policies.catchupWindow = parseDuration(values.catchupWindow);
  for (const name of ['overlapPolicy', 'pauseOnFailure']) if (isChanged(name)) policies[name] = values[name];
  if (isChanged('notes')) state.notes = values.notes;
  if (isChanged('remaining')) {
    Object.assign(state, { limitedActions: values.remaining !== '', remainingActions: values.remaining || 0 });
  }
  return { ...schedule, spec, policies, state };
}

/** @param {Message} message */
function intervalText({ interval, phase }) {
  return exactDuration(interval) + (durationMs(phase) ? `/${exactDuration(phase)}` : '');
}

/** @param {string} text */
function parseInterval(text) {
  const [interval, ...phase] = text.split('/');
  return { interval: parseDuration(interval), phase: parseDuration(phase.join('/')) };
}
