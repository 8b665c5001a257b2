// Sentences as data, so that the code that explains a run needs no DOM and user data stays apart from our words.

/**
 * A part of a sentence: our own words, a name that a user chose, or a time in milliseconds since the Unix epoch.
 * @typedef {string | {name: string} | {time: number|null}} Part
 */

/**
 * A template tag that builds a sentence. A value may be a part, a number or another sentence.
 * @param {TemplateStringsArray} words
 * @param {...(Part|Part[]|number|undefined)} values
 * @returns {Part[]}
 */
export function say(words, ...values) {
  const parts = words.flatMap((word, index) => [word, values[index] ?? ''].flat());
  return parts.map((part) => (typeof part === 'number' ? part.toLocaleString('en-US') : part)).filter(Boolean);
}

/**
 * Marks text that a user chose, such as a task queue's name. Long text is cut.
 * @param {string|undefined} text
 */
export function name(text) {
  return { name: clip(text, 120) };
}

/**
 * Marks a time, given in milliseconds.
 * @param {number|null} time
 */
export function at(time) {
  return { time };
}

/**
 * Returns at most `length` characters of the first line of `text`, with an ellipsis if that line is longer.
 * @param {string|undefined} text
 * @param {number} length
 */
export function clip(text, length) {
  const [line] = String(text ?? '').slice(0, length + 1).split('\n', 1);
  // A substring keeps its whole source in memory, so the characters are copied.
  return [...line.slice(0, length)].join('') + (line.length > length ? '…' : '');
}
