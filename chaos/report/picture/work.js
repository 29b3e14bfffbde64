// The allocations in the picture: what really runs, beside what the majority believes.

import { h } from './dom.js';
import { shortName } from './shapes.js';

/** @import { Options } from './picture.js' */
/** @import { Picker } from './shapes.js' */

const CHIPS_MAX = 6; // on one node
const WAITING_MAX = 12;
const WAITING_LISTED_MAX = 100; // by the API

/** How each state of a copy is drawn. The most remarkable come first, and are drawn if there is not room for all. */
const STATES = {
  twice: { mark: '×2', tone: 'bad', words: 'running twice' },
  fenced: { mark: '✕', tone: 'warn', words: 'fenced' },
  unknown: { mark: '?', tone: 'plain', words: 'unknown' },
  down: { mark: '○', tone: 'plain', words: 'not running' },
  running: { mark: '●', tone: 'good', words: 'running' },
  believed: { mark: '·', tone: 'plain', words: 'only as the replicas believe' },
};
const BELIEFS = {
  running: 'the majority believes that it runs',
  unknown: 'the majority has lost its node',
  none: 'the majority does not know of it',
};

/**
 * Leave out the namespace, and the tag that chaos/trace/clients/load_jobs.py gives to the jobs of a load.
 * @param {string} allocation
 */
export const chipName = (allocation) => shortName(allocation).replace(/^(load.*)-[0-9a-f]{5}(?=\.)/, '$1');

/**
 * @param {Api.Copy} copy
 * @param {Options} options
 * @param {Picker} pick
 */
function chip(copy, { focus }, pick) {
  const { allocation, node, state, belief, is_provisional: isProvisional } = copy;
  const { mark, tone, words } = STATES[state];
  const label = `${allocation} on ${node}: ${words}${isProvisional ? ', provisional' : ''}; ${BELIEFS[belief]}`;
  const classes = [tone, state, belief !== 'running' && 'unexpected', focus && !focus.includes(allocation) && 'dim'];
  return h(
    'span.copy',
    { ...pick({ allocation }, label), title: label, class: classes.filter(Boolean).join(' '), 'data-copy': allocation },
    h('i', mark),
    chipName(allocation),
    isProvisional && h('i.provisional', 'P'),
  );
}

/**
 * Draw the copies on one node.
 * @param {Api.Picture} state
 * @param {string} node
 * @param {Options} options
 * @param {Picker} pick
 */
export function copiesOn(state, node, options, pick) {
  const order = Object.keys(STATES);
  /** @param {Api.Copy} copy */
  const rank = (copy) =>
    options.focus?.includes(copy.allocation) ? -1 : order.indexOf(copy.state) - (copy.is_provisional ? 2.5 : 0);
  const copies = (state.copies ?? []).filter((copy) => copy.node === node).sort((a, b) => rank(a) - rank(b));
  const rest = copies.length - CHIPS_MAX;
  return h(
    'div.copies',
    copies.slice(0, CHIPS_MAX).map((copy) => chip(copy, options, pick)),
    rest > 0 && h('span.more', `+${rest}`),
  );
}

/**
 * Draw the allocations that wait for a node.
 * @param {Api.Picture} state
 * @param {Options} options
 * @param {Picker} pick
 */
export function waitingRow({ waiting }, { focus }, pick) {
  /** @param {string} allocation */
  const isDim = (allocation) => Boolean(focus && !focus.includes(allocation));
  const shown = waiting.toSorted((a, b) => Number(isDim(a)) - Number(isDim(b))).slice(0, WAITING_MAX);
  /** @param {string} allocation */
  const waitingChip = (allocation) =>
    h(
      'span.copy.warn',
      {
        ...pick({ allocation }, `${allocation}: waiting for a node`),
        class: isDim(allocation) && 'dim',
        'data-copy': allocation,
      },
      h('i', '…'),
      chipName(allocation),
    );
  const more = waiting.length === WAITING_LISTED_MAX ? ' or more' : '';
  return waiting.length > 0 && h(
    'div.waiting',
    h('small', 'Waiting for a node:'),
    shown.map(waitingChip),
    waiting.length > shown.length && h('span.more', `+${waiting.length - shown.length}${more}`),
  );
}

/**
 * Count the copies twice: by what they do, and by what the majority believes. It also serves as their legend.
 * @param {Api.Picture} state
 */
export function tally({ copies }) {
  if (!copies) return h('p.tally', 'The allocations are only counted here, as the replicas believe them to be.');
  /** @param {(copy: Api.Copy) => boolean} matches */
  const count = (matches) => copies.filter(matches).length;

  /**
   * @param {number} number
   * @param {string} classes
   * @param {string} mark
   * @param {string} words
   */
  const entry = (number, classes, mark, words) =>
    number > 0 && h('span', h('span.copy', { class: classes }, h('i', mark)), ` ${number} ${words}`);
  const states = Object.entries(STATES).reverse().map(([name, { mark, tone, words }]) =>
    entry(count((copy) => copy.state === name), `${tone} ${name}`, mark, words)
  );
  /** @param {Api.Copy['belief']} belief */
  const believed = (belief) => count((copy) => copy.belief === belief);
  const provisional = count((copy) => copy.is_provisional);
  return h(
    'p.tally',
    h('span', h('b', `${copies.length} ${copies.length === 1 ? 'copy' : 'copies'}${copies.length ? ':' : ''}`)),
    states,
    copies.length > 0 && [
      h('span', h('b', 'The majority believes:'), ` ${believed('running')} running`),
      entry(believed('unknown'), 'plain unexpected', '\u00a0', 'on lost nodes'),
      entry(
        believed('none'),
        'plain unexpected',
        '\u00a0',
        `not in its log${provisional ? ` (${provisional} provisional: P)` : ''}`,
      ),
    ],
  );
}
