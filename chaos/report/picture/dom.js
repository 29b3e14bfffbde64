// Describe elements as data and patch the document to match, which keeps focus, selection and typed text.
// Strings always become text nodes. The Content Security Policy forbids every API that parses HTML.

const SVG = 'http://www.w3.org/2000/svg';

/** @typedef {string | number | boolean | null | undefined} Scalar */
/** @typedef {{ [attribute: string]: Scalar | ((event: never) => unknown) }} Props */
/** @typedef {{ tag: string, props: Props, children: Child[] }} Description */
/** @typedef {Description | Scalar | Children} Child */
/** @typedef {Child[]} Children */

/**
 * The attributes that each element was last given.
 * @type {WeakMap<Node, Props>}
 */
const applied = new WeakMap();

/**
 * @param {Props | Child} value
 * @returns {value is Props}
 */
const isProps = (value) => value instanceof Object && value.constructor === Object && !('tag' in value);

/**
 * Describe an element: h('a.button', {href, onclick}, 'text', ...). The attributes are optional.
 * @param {string} selector
 * @param {[Props, ...Child[]] | Child[]} content
 * @returns {Description}
 */
export function h(selector, ...content) {
  const [tag, ...classes] = selector.split('.');
  const [first] = content;
  const props = isProps(first) ? { ...first } : {};
  props.class = [...classes, props.class].filter(Boolean).join(' ') || null;
  return { tag, props, children: content.flatMap((part) => (isProps(part) ? [] : [part])) };
}

/**
 * Make the children of `parent` match `children`. A child that is null or false holds its place.
 * @param {Element} parent
 * @param {Child} children
 */
export function patch(parent, children) {
  const wanted = flattened(children);
  wanted.forEach((child, index) => {
    const old = parent.childNodes[index];
    const isElement = typeof child === 'object' && child !== null;
    const node = isElement ? element(parent, old, child) : text(old, child === false ? '' : String(child ?? ''));
    if (!old) parent.append(node);
    else if (node !== old) old.replaceWith(node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/**
 * @param {Child} child
 * @returns {(Description | Scalar)[]}
 */
const flattened = (child) => (Array.isArray(child) ? child.flatMap(flattened) : [child]);

/**
 * @param {Node | undefined} old
 * @param {string} value
 */
function text(old, value) {
  if (!(old instanceof Text)) return document.createTextNode(value);
  if (old.data !== value) old.data = value;
  return old;
}

/**
 * @param {Element} parent
 * @param {Node | undefined} old
 * @param {Description} description
 */
function element(parent, old, { tag, props, children }) {
  const isReusable = old instanceof Element && old.localName === tag && applied.get(old)?.key === props.key;
  const node = isReusable ? old : create(parent, tag);
  const before = applied.get(node) ?? {};
  for (const name of Object.keys({ ...before, ...props })) {
    const value = props[name];
    if (value === before[name] || name === 'key') continue;
    if (name.startsWith('on')) Reflect.set(node, name, value ?? null);
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? '' : String(value));
  }
  applied.set(node, props);
  patch(node, children);
  return node;
}

/**
 * @param {Element} parent
 * @param {string} tag
 */
function create(parent, tag) {
  const isSvg = tag === 'svg' || parent.namespaceURI === SVG;
  return isSvg ? document.createElementNS(SVG, tag) : document.createElement(tag);
}
