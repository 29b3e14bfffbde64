// The search box: find events by ref, text or fields, and packets by payload.

import { present } from '../../picture/present.js';
import { describeEvent } from './describe.js';
import { $ } from './dom.js';
import { plain } from './text.js';

/** @import { Run } from './data.js' */
/** @import { Timeline } from './timeline.js' */

const TYPING_PAUSE_MS = 200;
const FIELD = /^(\w+)=(\S+)$/;

/**
 * Return the events that match a query, in any case.
 *
 * A query is a phrase, unless it names a field, as in `kind=place node=a6`. Then each of its words must match.
 * @param {Run} run
 * @param {string} query
 */
export function matchingEvents(run, query) {
  const wanted = query.toLowerCase();
  const words = wanted.split(/\s+/);
  const terms = words.some((word) => FIELD.test(word)) ? words : [wanted];
  const events = [];
  for (let e = 0; e < run.count; e++) if (terms.every((term) => isHit(run, e, term))) events.push(e);
  return events;
}

/**
 * A system's operation is one hit, at its invocation. It matches as displayed, or by the fields of either event.
 * @param {Run} run
 * @param {number} e
 * @param {string} term
 */
function isHit(run, e, term) {
  const { operations } = run;
  const b = run.system ? run.operationOf.get(e) : undefined;
  if (b === undefined) return matches(run, e, term);
  if (e !== operations.first[b]) return false;
  const isDisplayed = !FIELD.test(term) && describeEvent(run, e).toLowerCase().includes(term);
  return isDisplayed || matches(run, e, term) || matches(run, operations.last[b], term);
}

/**
 * A field must have the whole value, so that `term=4` does not find term 41. An event is also about its own node.
 * @param {Run} run
 * @param {number} e
 * @param {string} term
 */
function matches(run, e, term) {
  const [, name, wanted] = FIELD.exec(term) ?? [];
  if (!name) return run.text(e).includes(term);
  if (name === 'kind' || name === 'k') {
    if (run.name(e) === wanted) return true;
  } else if (name === 'node' && run.node(e).toLowerCase() === wanted) return true;
  const value = run.field(e, name);
  // A line of output may have such a pair in its text.
  if (value === undefined) return run.name(e) === 'output' && run.text(e).includes(term);
  const texts = [value].flat().map((each) => plain(each).toLowerCase());
  return texts.some((text) => text === wanted || text === `default/${wanted}`);
}

export class Search {
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #typingTimer;

  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
    const box = $('find');
    box.oninput = () => {
      clearTimeout(this.#typingTimer);
      this.#typingTimer = setTimeout(() => this.find(box.value), TYPING_PAUSE_MS);
    };
    box.onkeydown = (key) => {
      if (key.key !== 'Enter') return;
      clearTimeout(this.#typingTimer);
      if (box.value.trim() !== timeline.state.query) this.find(box.value);
      this.next(key.shiftKey ? -1 : 1);
    };
    timeline.signal.addEventListener('abort', () => {
      clearTimeout(this.#typingTimer);
      box.value = '';
    });
  }

  focus() {
    $('find').focus();
    $('find').select();
  }

  /**
   * List the matches of a query. If it is the ref of an event, select that event.
   * @param {string} query
   */
  find(query) {
    const { run, state, panel, selection } = this.timeline;
    state.query = query.trim();
    state.hit = -1;
    state.hits = null;
    state.packetHits = [];
    const exact = state.query ? run.find(state.query) : -1;
    if (exact >= 0) {
      state.hits = [exact];
      selection.pick(exact, true);
    } else if (state.query) {
      state.hits = matchingEvents(run, state.query);
      if (run.traffic?.hasPayloads) state.packetHits = run.traffic.find(state.query);
      panel.open('found');
    }
    panel.found(state.query, state.hits ?? [], state.packetHits);
    this.timeline.moved();
  }

  /**
   * Go to the next (1) or the previous (-1) match. Packets come after events.
   * @param {number} step
   */
  next(step) {
    const { run, state, selection, navigation } = this.timeline;
    const { hits, packetHits } = state;
    if (!hits) return;
    const count = hits.length + packetHits.length;
    if (!count) return;
    // Before the first step there is no current match, and a step back leads to the last one.
    const current = state.hit < 0 && step < 0 ? 0 : state.hit;
    state.hit = (current + step + count) % count;
    if (state.hit < hits.length) selection.pick(hits[state.hit], true);
    else navigation.visitPacket(present(run.traffic).packet(packetHits[state.hit - hits.length]));
  }
}
