// Searches the payloads of a history. The page keeps few of them, so this reads the history again, page by page.

import { applyCodec } from '../../lib/codec.js';
import { formatCount } from '../../lib/format.js';
import { decodePayload, payloadsIn, unescaped } from '../../lib/payloads.js';
import { errorText } from '../../lib/ui.js';

/** @import { Message } from '../../lib/api.js' */
/** @import { LoadedRun } from './run.js' */

/**
 * @typedef {{words: string[], searched: number, found: Map<number, string[]>, isReading?: boolean,
 *   error?: unknown}} SearchState
 */

/** Lets the user finish typing before the first read. */
const START_DELAY_MS = 300;

/** A search for some words, which follows the history as it grows. */
export class PayloadSearch {
  #run;
  #changed;
  /**
   * The words, the id of the last event that was searched, and the words that were found in each event.
   * @type {SearchState}
   */
  #state = { words: [], searched: 0, found: new Map() };

  /**
   * @param {LoadedRun} run
   * @param {() => void} changed called after each page
   */
  constructor(run, changed) {
    this.#run = run;
    this.#changed = changed;
  }

  /** How far the search has come, or `undefined` if it has finished. */
  get progress() {
    const { words, searched, error } = this.#state;
    if (error) return `The search of payloads stopped at event ${formatCount(searched)}. ${errorText(error)}`;
    if (words.length === 0 || searched >= this.#run.history.loaded) return undefined;
    return `Searching payloads: ${formatCount(searched)} of ${formatCount(this.#run.history.loaded)} events`;
  }

  /**
   * Starts or continues the search for `words`, which are in lower case. Without words, it stops.
   * @param {string[]} words
   */
  lookFor(words) {
    if (words.join(' ') !== this.#state.words.join(' ')) this.#state = { words, searched: 0, found: new Map() };
    const state = this.#state;
    if (state.isReading || state.error || !this.progress) return;
    state.isReading = true;
    setTimeout(() => this.#read(state), START_DELAY_MS);
  }

  /**
   * Returns whether a word was found in the payloads of an event.
   * @param {number} id
   * @param {string} word
   */
  has(id, word) {
    return this.#state.found?.get(id)?.includes(word) ?? false;
  }

  /** @param {SearchState} state */
  async #read(state) {
    const run = this.#run;
    while (state === this.#state && !state.error && state.searched < run.history.loaded && !run.signal.aborted) {
      try {
        const events = await run.history.eventsFrom(state.searched + 1);
        /** @type {[number, Message][]} */
        const payloads = events.flatMap((event) => payloadsIn(event).map((at) => [Number(event.eventId), at]));
        const decoded = await applyCodec('decode', payloads.map(([, payload]) => payload), run);
        for (const [index, [id]] of payloads.entries()) {
          const text = searchableText(decoded[index]);
          const words = state.words.filter((word) => text.includes(word));
          if (words.length > 0) state.found.set(id, [...(state.found.get(id) ?? []), ...words]);
        }
        state.searched = Number(/** @type {Message} */ (events.at(-1)).eventId);
      } catch (error) {
        state.error = error;
      }
      if (!run.signal.aborted) this.#changed();
    }
    state.isReading = false;
  }
}

/** @param {Message} payload */
function searchableText(payload) {
  const { kind, text } = decodePayload(payload);
  return kind === 'binary' ? '' : unescaped(text).toLowerCase();
}
