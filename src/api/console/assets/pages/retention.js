// Shows and changes how long a namespace keeps closed runs. The retention of an outcome is an entry of its data.

import { denied, rpc } from '../lib/api.js';
import { h } from '../lib/dom.js';
import { durationMs, formatCount, formatDuration, plural } from '../lib/format.js';
import { errorText } from '../lib/states.js';
import { button, confirm, formDialog, idText, keyValues, notice, table, time, toast } from '../lib/ui.js';

/** @import { Message } from '../lib/api.js' */
/** @import { FormValues } from '../lib/dialogs.js' */
/** @import { Count } from '../lib/format.js' */

const KEY_PREFIX = 'bristlecone.retention.';
const OUTCOMES = [
  ['completed', 'Completed'], ['failed', 'Failed'], ['timed-out', 'Timed out'], ['canceled', 'Canceled'],
  ['terminated', 'Terminated'], ['continued-as-new', 'Continued as new'],
].map(([name, label]) => ({ key: KEY_PREFIX + name, label }));
/** @type {Record<string, number>} */
const UNIT_SECONDS = { d: 86_400, h: 3600, m: 60, s: 1 };

/**
 * Returns whether a key of a namespace's data sets the retention of an outcome.
 * @param {string} key
 */
export function isRetentionKey(key) {
  return OUTCOMES.some((outcome) => outcome.key === key);
}

/**
 * Returns `[label, duration]` for each outcome that has its own retention in a `NamespaceInfo`.
 * @param {Message} row
 */
export function outcomeRetentions({ data = {} }) {
  return OUTCOMES.filter(({ key }) => data[key]).map(({ key, label }) => [label, data[key]]);
}

/**
 * Returns the rows that describe a namespace's retention.
 * @param {Message} info
 * @param {Message} config
 */
export function retentionRows(info, config) {
  const own = outcomeRetentions(info).map(([label, period]) => [`${label} runs`, `${period} after they close`]);
  const label = own.length > 0 ? 'Default retention' : 'Retention';
  return [[label, `${formatDuration(config.workflowExecutionRetentionTtl)} after a workflow closes`], ...own];
}

/**
 * Returns the button that changes a namespace's retention, and then calls `done`.
 * @param {Message} info
 * @param {Message} config
 * @param {() => void} done
 */
export function retentionButton({ name: namespace, data = {} }, config, done) {
  const current = exact(/** @type {number} */ (durationMs(config.workflowExecutionRetentionTtl)) / 1000);
  // Only the changed values are sent, so that this does not undo what someone else has set meanwhile.
  /** @param {FormValues} values */
  const submit = async (values) => {
    const entries = OUTCOMES.map(({ key }) => [key, values[key].trim()]);
    /** @type {Message} */
    const request = { namespace, updateInfo: { data: {} } };
    for (const [key, period] of entries) if (period !== (data[key] ?? '')) request.updateInfo.data[key] = period;
    if (values.default !== current) {
      const seconds = Math.round(parseFloat(values.default) * UNIT_SECONDS[values.default.at(-1)]);
      request.config = { workflowExecutionRetentionTtl: `${seconds}s` };
    }
    const defaultRetention = request.config?.workflowExecutionRetentionTtl;
    return apply({ namespace, defaultRetention, data: request.updateInfo.data }, request);
  };
  const onclick = async () => {
    const saved = await formDialog({
      title: 'Change retention', submitLabel: 'Save', danger: true, submit,
      message: 'This also applies to runs that are already closed. Before any is deleted, you are asked again.',
      fields: [
        {
          name: 'default', label: 'Default', value: current, required: true, pattern: '[0-9]+([.][0-9]+)?[dhms]',
          help: 'Such as 36h or 90d. It applies to the outcomes that are left empty.',
        },
        ...OUTCOMES.map(({ key, label }) => ({ name: key, label, value: data[key] ?? '' })),
      ],
    });
    if (!saved) return;
    toast('The retention was changed.');
    done();
  };
  return button('Change retention', { small: true, disabled: denied(namespace, 'admin'), onclick });
}

/**
 * Returns the notice about a `PendingRetention`, with buttons that undo or confirm it and then call `done`.
 * @param {string} namespace
 * @param {Message} pending
 * @param {() => void} done
 */
export function pendingRetentionNotice(namespace, { until, changes, undo }, done) {
  /** @param {string} label @param {() => Promise<unknown>} act @param {string} message */
  const action = (label, act, message) => button(label, {
    small: true, disabled: denied(namespace, 'admin'),
    onclick: async () => {
      try {
        if (await act()) toast(message);
      } catch (error) {
        toast(errorText(error), 'danger');
      }
      done();
    },
  });
  return notice('warning', h('div', { class: 'stack' },
    h('div', null, h('strong', null, 'The retention was shortened: '), `${changes.join('; ')}. `,
      'Nothing more is deleted until ', time(until, { zone: true }), '.'),
    h('div', null,
      action('Undo', () => rpc('UpdateNamespace', undo), 'The former settings apply again.'), ' ',
      action('Review and apply now', () => apply({ namespace, includePending: true }), 'The change applies now.'))));
}

/**
 * Previews a change, asks if it affects closed runs, and makes it without a grace period.
 * @param {Message} preview a `PreviewRetentionRequest`
 * @param {Message} [update] the `UpdateNamespaceRequest`, unless the change is already pending
 * @returns {Promise<boolean>} whether the change was made
 */
async function apply(preview, update) {
  const { loss, confirmation } = await rpc('PreviewRetention', preview);
  const action = async () => {
    if (update) await rpc('UpdateNamespace', update);
    if (confirmation) await rpc('ConfirmRetention', confirmation);
    return true;
  };
  if (!loss || loss.closedRuns === '0') return action();
  const expired = Number(loss.expiredRuns);
  return confirm({
    title: 'Shorten the retention?', message: lossDetails(preview.namespace, loss), danger: true, action,
    confirmLabel: expired > 0 ? `Delete ${plural(expired, 'run')}` : 'Shorten the retention',
  });
}

/**
 * @param {string} namespace
 * @param {Message} loss
 */
function lossDetails(namespace, { changes, closedRuns, expiredRuns, sample = [] }) {
  /** @param {Count} runs */
  const count = (runs) => (runs === undefined ? 'Unknown: the count did not finish' : formatCount(runs));
  return h('div', { class: 'stack' },
    keyValues([
      ['Namespace', namespace], ['Change', changes.join('; ')],
      ['Closed runs affected', count(closedRuns)], ['Deleted at once', count(expiredRuns)],
    ]),
    sample.length > 0 && table({
      label: 'Sample', rows: sample, key: (run) => run.runId,
      columns: [
        { title: 'For example', cell: (run) => idText(run.id) },
        { title: 'Outcome', cell: (run) => run.outcome },
        { title: 'Closed', class: 'nowrap', cell: (run) => time(run.closeTime, { relative: true }) },
      ],
    }),
    h('p', null, 'There is no grace period, and the deletion cannot be undone.'));
}

/**
 * Formats seconds in the largest unit that divides them.
 * @param {number} seconds
 */
function exact(seconds) {
  const [unit, size] = Object.entries(UNIT_SECONDS).find(([, at]) => seconds % at === 0) ?? ['s', 1];
  return `${seconds / size}${unit}`;
}
