// Settings that the browser remembers: the theme, the time zone, saved views and the like.

const PREFIX = 'bristlecone.';
// Also the only store if the browser denies access to local storage.
const cache = new Map();
// Another tab has changed a setting.
addEventListener('storage', () => cache.clear());

/** Returns the stored string, or `fallback`. */
export function preference(name, fallback = null) {
  try {
    if (!cache.has(name)) cache.set(name, localStorage.getItem(PREFIX + name));
  } catch {
    cache.set(name, null);
  }
  return cache.get(name) ?? fallback;
}

/** Stores a string. */
export function setPreference(name, value) {
  cache.set(name, value);
  try {
    localStorage.setItem(PREFIX + name, value);
  } catch {
    // The setting then lasts until the next reload.
  }
}
