// Sends an update to a run, and shows its result.

import { identity, isAbort, requestIds, uuid } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { decodeLabels, encodeInput } from '../../lib/payloads.js';
import { button, dialog, errorText, formDialog, loadingState, notice, poll } from '../../lib/ui.js';
import { failureText } from './events.js';
import { INPUT_FIELDS, loadMetadata } from './query-tab.js';
import { failureView, payloads } from './values.js';

/** @import { Failure, Message } from '../../lib/api.js' */
/** @import { FormValues } from '../../lib/dialogs.js' */
/** @import { Run } from './run.js' */

const STAGE = 'UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE';
/** The server ends a long poll after 20 s, unless it is configured otherwise. */
const TIMEOUT_MS = 70_000;
const RETRY_PAUSE_MS = 1000;

/**
 * Opens the form, which stays open until the workflow has accepted the update.
 * @param {Run} run
 */
export async function sendUpdate(run) {
  let updateId = requestIds();
  const names = h('datalist', { id: `updates-${uuid()}` });
  loadMetadata(run).then(({ updates }) => replace(names, updates.map((value) => h('option', { value }))));
  /** @param {FormValues} values */
  const submit = async ({ name, input, ...format }) => {
    const meta = { updateId: updateId({ name, input, format }), identity: identity() };
    const response = await run.call('UpdateWorkflowExecution', {
      workflowExecution: run.execution, waitPolicy: { lifecycleStage: `${STAGE}_ACCEPTED` },
      request: { meta, input: { name, args: await encodeInput(input, run, format) } },
    }, { signal: undefined, timeoutMs: TIMEOUT_MS });
    if (response.stage === `${STAGE}_ADMITTED`) {
      throw new Error('No worker has taken the update yet, but one still may. Send it again to keep waiting: ' +
        'it is not applied twice.');
    }
    const { failure } = (await decodeLabels(response, run)).outcome ?? {};
    if (!failure) return response;
    // With the same id, another try would only return this failure again.
    updateId = requestIds();
    throw new Error(`The update was rejected or failed: ${failureText(failure)}`);
  };
  const response = await formDialog({
    title: 'Send an update', submitLabel: 'Send update', cancelLabel: 'Go back', submit,
    message: ['A worker must accept the update. It is then recorded in the history, and cannot be taken back.', names],
    fields: [{ name: 'name', label: 'Update name', required: true, list: names.id }, ...INPUT_FIELDS],
  });
  run.refresh?.();
  if (response && !run.signal.aborted) showResult(run, response);
}

/**
 * @param {Run} run
 * @param {Message} response
 */
function showResult(run, { updateRef, outcome: known }) {
  const body = h('div', { class: 'stack', 'aria-live': 'polite' },
    loadingState('Accepted. Waiting for the result, which will also be in the history…'));
  const element = dialog({ title: 'Result of the update' },
    h('div', { class: 'stack' }, body, h('footer', null, button('Done', { onclick: () => element.close() }))));
  const closed = new AbortController();
  element.addEventListener('close', () => closed.abort());
  const ask = async () => {
    const request = { updateRef, identity: identity(), waitPolicy: { lifecycleStage: `${STAGE}_COMPLETED` } };
    const options = { signal: closed.signal, timeoutMs: TIMEOUT_MS };
    return (await decodeLabels(await run.call('PollWorkflowExecutionUpdate', request, options), run)).outcome;
  };
  poll(async () => {
    try {
      const outcome = known ?? (await ask());
      if (!outcome) return true;
      replace(body, outcome.failure
        ? [notice('danger', 'The update failed.'), failureView(run, outcome.failure, { open: false })]
        : [notice('success', 'The update completed.'), outcome.success?.payloads && payloads(run, outcome.success)]);
    } catch (error) {
      if (/** @type {Failure} */ (error).transient) return true;
      if (!isAbort(error)) replace(body, notice('danger', errorText(error)));
    }
    return false;
  }, RETRY_PAUSE_MS, closed.signal);
}
