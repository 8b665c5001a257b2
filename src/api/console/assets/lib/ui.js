// The console's components. All of them are safe to rebuild inside `patch`. Their styles are in styles/base.css.

export * from './dialogs.js';
export * from './live.js';
export * from './states.js';
export * from './widgets.js';
export { icon } from './icons.js';
