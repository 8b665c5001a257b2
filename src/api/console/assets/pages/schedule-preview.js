// Shows times that the server computes from a form's values, while the user types.

import { h, replace } from '../lib/dom.js';
import { errorText } from '../lib/ui.js';

/** @import { Child } from '../lib/dom.js' */

const TYPING_PAUSE_MS = 250;

/**
 * Returns the preview's `element`, and `watch` for `formDialog`. An error of either function is shown in its place.
 * @param {(values: Object) => Object} toRequest
 * @param {(request) => Promise<Child>} load called only if the request has changed
 */
export function timesPreview(toRequest, load) {
  const element = h('div', { class: 'preview hint', role: 'status', 'aria-label': 'Preview' });
  let latest, timer;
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
  const watch = (values) => {
    clearTimeout(timer);
    timer = setTimeout(show, TYPING_PAUSE_MS, values);
  };
  return { element, watch };
}
