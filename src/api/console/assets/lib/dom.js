// Builds and updates DOM trees. Strings only ever become text nodes or attribute values, never markup.

/**
 * @typedef {{key?: string, keep?: unknown, handlers: Map<string, Function>}} NodeState What `patch` knows about a node.
 */

/**
 * @typedef {Node|string|number|bigint|boolean|null|undefined|Child[]} Child
 * Arrays are flattened. `null`, `undefined` and booleans render as nothing, so `condition && h(...)` works.
 */

/**
 * @typedef {Record<string, unknown>} Props
 * Attributes by their HTML names (`for`, `aria-label`, `data-id`). `true` sets an empty attribute and `false` or
 * `null` none, except that `aria-*` gets the word. These names are special:
 * - `class`: a string, or an array whose falsy entries are dropped.
 * - `style`: an object, such as `{width: '40%', '--depth': 2}`. The security policy forbids style attributes.
 * - `onclick`, `oninput`...: event handlers. `value`, `checked`: the initial state of a form control.
 * - `key`: identifies the element among its siblings for `patch`.
 * - `keep`: with `key`, makes `patch` leave the element as it is, for widgets that hold their own state.
 */

const SVG_NAMESPACE = 'http://www.w3.org/2000/svg';
// Control characters, and the bidirectional controls that can make one id look like another.
const INVISIBLE = /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f\u202a-\u202e\u2066-\u2069]/g;
/** @type {WeakMap<Node, NodeState>} */
const states = new WeakMap();

/**
 * Creates an HTML element.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Props|null} [props]
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, props, ...children) {
  return build(document.createElement(tag), props, children);
}

/**
 * Creates an SVG element. Takes the same arguments as `h`.
 * @param {keyof SVGElementTagNameMap} tag
 * @param {Props|null} [props]
 * @param {...Child} children
 * @returns {SVGElement}
 */
export function svg(tag, props, ...children) {
  return build(document.createElementNS(SVG_NAMESPACE, tag), props, children);
}

/**
 * Replaces the children of `target`, and returns it.
 * @template {Element} Target
 * @param {Target} target
 * @param {...Child} children
 */
export function replace(target, ...children) {
  target.replaceChildren(fragment(children));
  return target;
}

/**
 * Makes the children of `target` look like `children`, and changes only what differs. Focus, text selection, scroll
 * positions, typed values and open `<details>` therefore survive a refresh. Returns `target`.
 *
 * Pass newly built nodes. Most of them are discarded, so a handler must use `event.currentTarget` instead of
 * capturing an element, unless it is inside an element with `key` and `keep`.
 * @template {Element} Target
 * @param {Target} target
 * @param {...Child} children
 */
export function patch(target, ...children) {
  patchChildren(target, toNodes(children));
  return target;
}

/**
 * Returns `text` with control characters written as `\uNNNN`. All text nodes pass through it.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(INVISIBLE, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, '0')}`);
}

/**
 * @template {HTMLElement|SVGElement} Built
 * @param {Built & {value?: unknown, checked?: unknown}} element
 * @param {Props|null|undefined} props
 * @param {Child[]} children
 * @returns {Built}
 */
function build(element, props, children) {
  const { key, keep, value, checked, ...rest } = props ?? {};
  const handlers = new Map();
  for (const [name, setting] of Object.entries(rest)) {
    if (!name.startsWith('on')) setAttribute(element, name, setting);
    else if (setting) handlers.set(name.slice(2).toLowerCase(), setting);
  }
  if (key != null || handlers.size > 0) setState(element, { key: key?.toString(), keep, handlers });
  for (const node of toNodes(children)) element.append(node);
  // After the children, because a `<select>` needs its options first.
  if (value != null) element.value = value;
  if (checked != null) element.checked = checked;
  return element;
}

/**
 * @param {HTMLElement|SVGElement} element
 * @param {string} name
 * @param {unknown} value
 */
function setAttribute(element, name, value) {
  if (value == null || (value === false && !name.startsWith('aria-'))) return;
  if (name === 'style') {
    for (const [property, setting] of Object.entries(value)) {
      if (property.includes('-')) element.style.setProperty(property, setting);
      else /** @type {CSSStyleDeclaration & Record<string, string>} */ (element.style)[property] = setting;
    }
  } else if (Array.isArray(value)) {
    element.setAttribute(name, value.filter(Boolean).join(' '));
  } else {
    element.setAttribute(name, value === true && !name.startsWith('aria-') ? '' : /** @type {string} */ (value));
  }
}

/**
 * @param {Element} element
 * @param {NodeState} state
 */
function setState(element, state) {
  states.set(element, state);
  for (const type of state.handlers.keys()) element.addEventListener(type, dispatch);
}

/**
 * One shared listener, so that `patch` can swap an element's handlers without removing listeners.
 * @param {Event} event
 */
function dispatch(event) {
  states.get(/** @type {Node} */ (event.currentTarget))?.handlers.get(event.type)?.(event);
}

/** @param {Child[]} children */
function toNodes(children) {
  return /** @type {unknown[]} */ (children)
    .flat(Infinity)
    .filter((child) => child != null && typeof child !== 'boolean' && child !== '')
    .map((child) => (child instanceof Node ? child : document.createTextNode(visible(String(child)))));
}

/** @param {Child[]} children */
function fragment(children) {
  const result = document.createDocumentFragment();
  for (const node of toNodes(children)) result.append(node);
  return result;
}

/**
 * @param {Node} parent
 * @param {Node[]} wanted
 */
function patchChildren(parent, wanted) {
  /** @type {Map<string, ChildNode[]>} */
  const candidates = new Map();
  for (const node of [...parent.childNodes].reverse()) {
    const name = identity(node);
    if (!candidates.has(name)) candidates.set(name, []);
    /** @type {ChildNode[]} */ (candidates.get(name)).push(node);
  }
  const nodes = wanted.map((node) => {
    const existing = candidates.get(identity(node))?.pop();
    return existing ? patchNode(existing, node) : node;
  });
  // Removing first means that surviving nodes rarely move. A node that moves loses the focus.
  for (const unused of candidates.values()) unused.forEach((node) => node.remove());
  const focused = /** @type {HTMLElement|null} */ (document.activeElement);
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
  if (focused !== document.activeElement && focused?.isConnected) focused.focus({ preventScroll: true });
}

/** @param {Node} node */
function identity(node) {
  return `${node.nodeName} ${states.get(node)?.key ?? ''}`;
}

/**
 * @param {Node} existing
 * @param {Node} wanted
 * @returns {Node}
 */
function patchNode(existing, wanted) {
  const state = states.get(wanted);
  if (existing === wanted || state?.keep) return existing;
  if (!(existing instanceof Element)) {
    const text = /** @type {Text} */ (existing);
    const { data } = /** @type {Text} */ (wanted);
    if (text.data !== data) text.data = data;
    return existing;
  }
  if (state) setState(existing, state);
  else states.delete(existing);
  patchAttributes(/** @type {HTMLElement} */ (existing), /** @type {HTMLElement} */ (wanted));
  patchChildren(existing, [...wanted.childNodes]);
  return existing;
}

/**
 * @param {HTMLElement} existing
 * @param {HTMLElement} wanted
 */
function patchAttributes(existing, wanted) {
  for (const name of new Set([...existing.getAttributeNames(), ...wanted.getAttributeNames()])) {
    const value = wanted.getAttribute(name);
    if (name === 'open' || value === existing.getAttribute(name)) continue;
    if (name === 'style') existing.style.cssText = wanted.style.cssText;
    else if (value === null) existing.removeAttribute(name);
    else existing.setAttribute(name, value);
  }
}
