// Settings that the browser remembers: the theme, the time zone, saved views and the like.

const PREFIX = 'bristlecone.';
// Also the only store if the browser denies access to local storage.
const cache = new Map();
// Another tab has changed a setting.
addEventListener('storage', () => cache.clear());

/**
 * Returns the stored string, or `fallback`.
 * @template {string|null} [Fallback=null]
 * @param {string} name
 * @param {Fallback} [fallback]
 * @returns {string|Fallback}
 */
export function preference(name, fallback = /** @type {Fallback} */ (null)) {
  try {
    if (!cache.has(name)) cache.set(name, localStorage.getItem(PREFIX + name));
  } catch {
    cache.set(name, null);
  }
  return cache.get(name) ?? fallback;
}

/**
 * Stores a string.
 * @param {string} name
 * @param {string} value
 */
export function setPreference(name, value) {
  cache.set(name, value);
  try {
    localStorage.setItem(PREFIX + name, value);
  } catch {
    // The setting then lasts until the next reload.
  }
}
