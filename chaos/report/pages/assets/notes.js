// What a playback draws beside a replica or a member: the end of its log, and the outcomes that its clients got.

import { h } from '../../picture/dom.js';
import { TERMS } from './palette.js';
import { lastUpTo } from './sorted.js';

/** @import { Child } from '../../picture/dom.js' */
/** @import { Run } from './data.js' */

const ENTRIES = 6;
const ENTRY_WIDTH = 15;
const RECENT_US = 1e6;
const OUTCOMES = {
  acked: ['good', 'ok'],
  affected: ['bad', 'affected'],
  refused: ['bad', 'failed'],
  unknown: ['warn', 'unknown'],
};

/**
 * Return the `notes` of the picture at a time.
 * @param {Run} run
 * @param {number} us
 * @returns {(id: string) => Child[]}
 */
export function notesAt(run, us) {
  const { operations, lanes } = run;
  /** @type {Map<unknown, string[]>} */
  const outcomes = new Map();
  operations.within(us - RECENT_US, us, (b) => {
    const member = run.system ? lanes[operations.lane[b]].name : run.field(operations.first[b], 'replica');
    if (operations.end[b] > us) return;
    if (!outcomes.has(member)) outcomes.set(member, []);
    outcomes.get(member)?.push(operations.what(b));
  });
  return (id) => {
    const log = run.logs.find(({ lane }) => lanes[lane].name === id);
    return [log && logEnd(log, us), clients(outcomes.get(id) ?? [])].filter(Boolean);
  };
}

/**
 * Draw the last entries of a log with their terms. A committed one is filled.
 * @param {Run['logs'][number]} log
 * @param {number} us
 */
function logEnd(log, us) {
  const at = Math.max(0, lastUpTo(log.x, us));
  const [last, commit, terms] = [log.last[at], log.commit[at], log.terms[log.version[at]]];
  const indexes = Array.from({ length: Math.min(ENTRIES, last) }, (_, n) => last - n);

  /**
   * @param {number} index
   * @param {number} n
   */
  function entry(index, n) {
    const term = terms.findLast(([first]) => first <= index)?.[1] ?? 0;
    const colour = term > 0 ? `c${(term - 1) % TERMS.length}` : 'soft';
    return h(
      'g.entry',
      { class: `${colour}${index <= commit ? ' committed' : ''}`, transform: `translate(${20 - n * ENTRY_WIDTH} 0)` },
      h('rect', { x: -7, y: -7, width: 14, height: 14, rx: 2 }),
      h('text', term || '?'),
    );
  }
  const title = h('title', `The log ends at index ${last}, and is known to be committed up to ${commit}.`);
  return [title, indexes.map(entry), h('text.index', { x: 31 }, last)];
}

/** @param {string[]} outcomes */
function clients(outcomes) {
  const counts = Object.entries(OUTCOMES).map(([name, [tone, word]]) => {
    const count = outcomes.filter((outcome) => outcome === name).length;
    return count > 0 && h('tspan', { class: tone }, ` ${count} ${word}`);
  });
  return outcomes.length > 0 && h('text.clients', 'clients:', counts);
}
