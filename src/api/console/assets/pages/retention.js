// Shows and changes how long a namespace keeps closed runs. The retention of an outcome is an entry of its data.

import { denied, rpc } from '../lib/api.js';
import { durationMs, formatDuration } from '../lib/format.js';
import { button, formDialog, toast } from '../lib/ui.js';

const KEY_PREFIX = 'bristlecone.retention.';
const OUTCOMES = [
  ['completed', 'Completed'], ['failed', 'Failed'], ['timed-out', 'Timed out'], ['canceled', 'Canceled'],
  ['terminated', 'Terminated'], ['continued-as-new', 'Continued as new'],
].map(([name, label]) => ({ key: KEY_PREFIX + name, label }));
const UNIT_SECONDS = { d: 86_400, h: 3600, m: 60, s: 1 };

/** Returns whether a key of a namespace's data sets the retention of an outcome. */
export function isRetentionKey(key) {
  return OUTCOMES.some((outcome) => outcome.key === key);
}

/** Returns `[label, duration]` for each outcome that has its own retention in a `NamespaceInfo`. */
export function outcomeRetentions({ data = {} }) {
  return OUTCOMES.filter(({ key }) => data[key]).map(({ key, label }) => [label, data[key]]);
}

/** Returns the rows that describe a namespace's retention. */
export function retentionRows(info, config) {
  const own = outcomeRetentions(info).map(([label, period]) => [`${label} runs`, `${period} after they close`]);
  const label = own.length > 0 ? 'Default retention' : 'Retention';
  return [[label, `${formatDuration(config.workflowExecutionRetentionTtl)} after a workflow closes`], ...own];
}

/** Returns the button that changes a namespace's retention, and then calls `done`. */
export function retentionButton({ name: namespace, data = {} }, config, done) {
  const current = exact(durationMs(config.workflowExecutionRetentionTtl) / 1000);
  // Only the changed values are sent, so that this does not undo what someone else has set meanwhile.
  const submit = (values) => {
    const entries = OUTCOMES.map(({ key }) => [key, values[key].trim()]);
    const request = { namespace, updateInfo: { data: {} } };
    for (const [key, period] of entries) if (period !== (data[key] ?? '')) request.updateInfo.data[key] = period;
    if (values.default !== current) {
      const seconds = Math.round(parseFloat(values.default) * UNIT_SECONDS[values.default.at(-1)]);
      request.config = { workflowExecutionRetentionTtl: `${seconds}s` };
    }
    return rpc('UpdateNamespace', request);
  };
  const onclick = async () => {
    const saved = await formDialog({
      title: 'Change retention', submitLabel: 'Save', danger: true, submit,
      message: 'This also applies to runs that are already closed. A shorter retention deletes runs for good.',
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

/** Formats seconds in the largest unit that divides them. */
function exact(seconds) {
  const [unit, size] = Object.entries(UNIT_SECONDS).find(([, at]) => seconds % at === 0) ?? ['s', 1];
  return `${seconds / size}${unit}`;
}
