// Describe elements as data and patch the document to match, which keeps focus, selection and typed text.
// Strings always become text nodes. The Content Security Policy forbids every API that parses HTML.

const SVG = 'http://www.w3.org/2000/svg';

/** Describe an element: h('a.button', {href, onclick}, 'text', ...). The attributes are optional. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split('.');
  const first = rest[0];
  const props = first?.constructor === Object && !first.tag ? { ...rest.shift() } : {};
  props.class = [...classes, props.class].filter(Boolean).join(' ') || null;
  return { tag, props, children: rest };
}

/** Make the children of `parent` match `children`. A child that is null or false holds its place. */
export function patch(parent, children) {
  const wanted = [children].flat(Infinity);
  wanted.forEach((child, index) => {
    const old = parent.childNodes[index];
    const node = child?.tag ? element(parent, old, child) : text(old, child === false ? '' : String(child ?? ''));
    if (!old) parent.append(node);
    else if (node !== old) old.replaceWith(node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function text(old, value) {
  if (old?.nodeType !== Node.TEXT_NODE) return document.createTextNode(value);
  if (old.data !== value) old.data = value;
  return old;
}

function element(parent, old, { tag, props, children }) {
  let node = old;
  if (old?.localName !== tag || old.props.key !== props.key) {
    const svg = tag === 'svg' || parent.namespaceURI === SVG;
    node = svg ? document.createElementNS(SVG, tag) : document.createElement(tag);
  }
  const before = node.props ?? {};
  for (const name of Object.keys({ ...before, ...props })) {
    const value = props[name];
    if (value === before[name] || name === 'key') continue;
    if (name.startsWith('on')) node[name] = value ?? null;
    else if (value == null || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? '' : value);
  }
  node.props = props;
  patch(node, children);
  return node;
}
