// The search box: find events by ref or text, and packets by payload.

import { describeEvent } from './describe.js';
import { $ } from './dom.js';

/** @import { Run } from './data.js' */
/** @import { Timeline } from './timeline.js' */

const TYPING_PAUSE_MS = 200;

/**
 * Return the events that contain the text, in any case.
 * @param {Run} run
 */
export function matchingEvents(run, text) {
  const wanted = text.toLowerCase();
  const events = [];
  for (let e = 0; e < run.count; e++) if (isHit(run, e, wanted)) events.push(e);
  return events;
}

/**
 * A system's operation is one hit, at its invocation. It matches as displayed, or by the fields of either event.
 * @param {Run} run
 */
function isHit(run, e, wanted) {
  const { operations } = run;
  const b = run.system ? run.operationOf.get(e) : undefined;
  if (b === undefined) return run.text(e).includes(wanted);
  if (e !== operations.first[b]) return false;
  const texts = [describeEvent(run, e).toLowerCase(), run.text(e), run.text(operations.last[b])];
  return texts.some((text) => text.includes(wanted));
}

export class Search {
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

  /** List the matches of a query. If it is the ref of an event, select that event. */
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

  /** Go to the next (1) or the previous (-1) match. Packets come after events. */
  next(step) {
    const { run, state, selection, navigation } = this.timeline;
    const { hits, packetHits } = state;
    const count = hits ? hits.length + packetHits.length : 0;
    if (!count) return;
    // Before the first step there is no current match, and a step back leads to the last one.
    const current = state.hit < 0 && step < 0 ? 0 : state.hit;
    state.hit = (current + step + count) % count;
    if (state.hit < hits.length) selection.pick(hits[state.hit], true);
    else navigation.visitPacket(run.traffic.packet(packetHits[state.hit - hits.length]));
  }
}
