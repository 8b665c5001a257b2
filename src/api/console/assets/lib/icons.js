// Line icons on a 24-unit grid.

import { svg } from './dom.js';

const CIRCLE = 'M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18z';
/** @type {Record<string, string>} */
const PATHS = {
  activity: 'M3 12h4l3-7 4 14 3-7h4',
  archive: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4',
  batch: 'M12 3l9 5-9 5-9-5zM3 12.5l9 5 9-5M3 17l9 5 9-5',
  check: 'M5 13l4 4L19 7',
  clock: `${CIRCLE}M12 7v5l3 2`,
  close: 'M6 6l12 12M18 6L6 18',
  cluster: 'M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01',
  copy: 'M9 9h11v11H9zM5 15H4V4h11v1',
  deployment: 'M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9',
  down: 'M6 9l6 6 6-6',
  download: 'M12 4v11M7 11l5 5 5-5M5 20h14',
  error: `${CIRCLE}M12 8v5M12 16h.01`,
  info: `${CIRCLE}M12 11v5M12 8h.01`,
  keyboard: 'M3 6h18v12H3zM7 10h.01M12 10h.01M17 10h.01M8 14h8',
  left: 'M15 6l-6 6 6 6',
  link: 'M9 7H7a5 5 0 0 0 0 10h2M15 7h2a5 5 0 0 1 0 10h-2M8 12h8',
  lock: 'M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3',
  namespace: 'M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z',
  pause: 'M9 5v14M15 5v14',
  play: 'M7 5l12 7-12 7z',
  plus: 'M12 5v14M5 12h14',
  queue: 'M4 6h16M4 12h16M4 18h9M17 15l3 3-3 3',
  refresh: 'M20 12a8 8 0 1 1-2.5-5.8L20 9M20 4v5h-5',
  right: 'M9 6l6 6-6 6',
  schedule: 'M4 6h16v14H4zM4 11h16M8 3v4M16 3v4',
  search: 'M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14zM16 16l5 5',
  signOut: 'M10 4H5v16h5M15 8l4 4-4 4M19 12H9',
  up: 'M6 15l6-6 6 6',
  user: 'M12 4a4 4 0 1 0 0 8 4 4 0 0 0 0-8zM5 20a7 5 0 0 1 14 0',
  warning: 'M12 4l9.5 16h-19zM12 10v4M12 17h.01',
  worker: 'M7 7h10v10H7zM10 3v4M14 3v4M10 17v4M14 17v4M3 10h4M3 14h4M17 10h4M17 14h4',
  workflow: 'M3 4h7v6H3zM14 14h7v6h-7zM6.5 10v7H14M10 7h7.5v7',
};

/**
 * Returns a decorative icon in the current text colour. `name` is a key of `PATHS`.
 * @param {string} name
 */
export function icon(name) {
  return svg('svg', { class: 'icon', viewBox: '0 0 24 24', 'aria-hidden': true }, svg('path', { d: PATHS[name] }));
}
