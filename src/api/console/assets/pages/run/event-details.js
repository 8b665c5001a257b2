// The content of an expanded row: the fields of one or more events.

import { isAbort } from '../../lib/api.js';
import { h, replace } from '../../lib/dom.js';
import { enumName } from '../../lib/format.js';
import { copyButton, errorState, time } from '../../lib/ui.js';
import { resetButton } from './actions.js';
import { attributesOf } from './events.js';
import { endsTask } from './history.js';
import { eventHref, fieldsView } from './values.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { LoadedRun } from './run.js' */

/**
 * Returns an element that fills with an event's fields once the event has been read.
 * @param {LoadedRun} run
 * @param {number} id
 */
export function eventDetails(run, id) {
  const element = h('div', { class: 'run-event', key: id, keep: true });
  const load = async () => {
    element.ariaBusy = 'true';
    try {
      replace(element, eventView(run, await run.history.event(id)));
    } catch (error) {
      if (!isAbort(error)) replace(element, errorState(error, { title: 'The event cannot be read', retry: load }));
    }
    element.ariaBusy = null;
  };
  load();
  return element;
}

/**
 * @param {LoadedRun} run
 * @param {Message} event
 */
function eventView(run, event) {
  const entry = run.history.entries[event.eventId];
  const { userMetadata, links, principal } = event;
  return [
    h('div', { class: 'row' },
      h('h3', null, h('a', { href: eventHref(run, entry.id) }, `Event ${entry.id}`), ` ${enumName(entry.type)}`),
      h('span', { class: 'hint' }, time(entry.time, { millis: true })),
      h('span', { class: 'row push' },
        endsTask(entry) && resetButton(run, entry.id),
        copyButton(() => JSON.stringify(event, null, 2), 'Copy the event as JSON'))),
    fieldsView(run, { ...attributesOf(event), userMetadata, links, principal }),
  ];
}
