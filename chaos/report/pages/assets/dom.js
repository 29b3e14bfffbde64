// Find and create elements. Trace content is inserted as text, never as markup.

import { present } from '../../picture/present.js';

/** @typedef {Record<'chart' | 'overview', HTMLCanvasElement>} Canvases */
/** @typedef {Record<'cursor' | 'find' | 'host' | 'log-find' | 'position' | 'speed', HTMLInputElement>} Inputs */
/** @typedef {Node | string | number} Content */
/** @typedef {Canvases & Inputs} TypedElements */

/**
 * Return the element of templates/page.html that has this ID.
 * @template {string} Id
 * @param {Id} id
 */
export function $(id) {
  const found = present(document.getElementById(id));
  return /** @type {Id extends keyof TypedElements ? TypedElements[Id] : HTMLElement} */ (found);
}

/**
 * Create an element with text or children. Attributes never contain script.
 * @template {keyof HTMLElementTagNameMap} Name
 * @param {Name} name
 * @param {Record<string, string | number>} [attributes]
 * @param {...Content} children
 */
export function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, String(value));
  made.append(...children.map((each) => (each instanceof Node ? each : String(each))));
  return made;
}

/**
 * Return the text as an element, with the first match of `query` highlighted.
 * @param {string} text
 * @param {string} query
 */
export function marked(text, query) {
  const at = text.toLowerCase().indexOf(query.toLowerCase());
  if (at < 0 || !query) return element('span', {}, text);
  return element(
    'span',
    {},
    text.slice(0, at),
    element('mark', {}, text.slice(at, at + query.length)),
    text.slice(at + query.length),
  );
}
