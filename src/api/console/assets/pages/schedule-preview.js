// Shows times that the server computes from a form's values, while the user types.

import { h, replace } from '../lib/dom.js';
import { errorText } from '../lib/ui.js';

/** @import { Message } from '../lib/api.js' */
/** @import { FormValues } from '../lib/dialogs.js' */
/** @import { Child } from '../lib/dom.js' */

const TYPING_PAUSE_MS = 250;

/**
 * Returns the preview's `element`, and `watch` for `formDialog`. An error of either function is shown in its place.
 * @param {(values: FormValues) => Message} toRequest
 * @param {(request: Message) => Promise<Child>} load called only if the request has changed
 */
export function timesPreview(toRequest, load) {
  const element = h('div', { class: 'preview hint', role: 'status', 'aria-label': 'Preview' });
  /** @type {string|undefined} */
  let latest;
  /** @type {number|undefined} */
  let timer;
  /** @param {FormValues} values */
  const show = async (values) => {
    try {
      const request = toRequest(values);
      const key = JSON.stringify(request);
      if (key === latest) return;
      latest = key;
      const view = await load(request).catch(errorText);
      if (key === latest) replace(element, view);
    } catch (error) {
      latest = undefined;
      replace(element, errorText(error));
    }
  };
  /** @param {FormValues} values */
  const watch = (values) => {
    clearTimeout(timer);
    timer = setTimeout(show, TYPING_PAUSE_MS, values);
  };
  return { element, watch };
}
