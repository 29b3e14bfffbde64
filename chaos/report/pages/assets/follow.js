// Follow one write, allocation or node: in the picture, in the timeline and in sentences.
// chaos/report/follow/ derives their lives.

import { present } from '../../picture/present.js';
import { sums } from './columns.js';

/** @import { Timeline } from './timeline.js' */

/** @typedef {{ e: number, x: number, text: string }} LifeStep */
/**
 * @typedef {object} Life
 * @property {string} id
 * @property {string} kind `write`, `allocation` or `node`.
 * @property {string} title
 * @property {string} outcome
 * @property {LifeStep[]} steps At least one, in order.
 * @property {Set<number>} events Those of the steps, and the arrivals of their messages.
 */

/**
 * The field that names what an event is about, by kind.
 * @type {Record<string, string>}
 */
const SUBJECTS = { op: 'id', proposal: 'id', run: 'allocation', place: 'allocation' };

export class Follow {
  /** @type {Life | null} */
  life = null;
  /** @type {Float64Array | undefined} */
  #events;

  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
    this.run = timeline.run;
  }

  /**
   * Return the life with this ID, or null if the page has none.
   * @param {string | null | undefined} id
   * @returns {Life | null}
   */
  find(id) {
    const { run, timeline: { causes } } = this;
    const { lives } = run;
    const row = id ? lives.id.indexOf(id) : -1;
    if (!id || row < 0 || !lives.steps[row]) return null;
    const events = this.#events ??= sums(lives.event);
    const first = lives.steps.slice(0, row).reduce((sum, count) => sum + count, 0);
    const steps = Array.from({ length: lives.steps[row] }, (_, n) => {
      const e = events[first + n];
      return { e, x: run.x[e], text: lives.words[lives.text[first + n]] };
    }).sort((a, b) => a.x - b.x);
    const arrivals = steps.filter(({ e }) => run.name(e) === 'send').flatMap(({ e }) => causes.after.get(e) ?? []);
    const kind = lives.words[lives.kind[row]];
    return {
      id,
      kind,
      title: `Following ${kind === 'node' ? '' : `the ${kind} `}${id.replace(/^default\//, '')}`,
      outcome: lives.words[lives.outcome[row]],
      steps,
      events: new Set([...steps.map(({ e }) => e), ...arrivals]),
    };
  }

  /**
   * Return the ID of the write or the allocation that an event is about, if any.
   * @param {number} e
   */
  subjectOf(e) {
    const name = e >= 0 && !this.run.system && SUBJECTS[this.run.name(e)];
    const subject = name && this.run.field(e, name);
    return typeof subject === 'string' ? subject : undefined;
  }

  /**
   * Follow the life with this ID, or nothing.
   * @param {string | null | undefined} id
   */
  select(id) {
    const { state, causes, playback, panel } = this.timeline;
    const [before, life] = [this.life, this.find(id)];
    if (!life && !before) return;
    this.life = life;
    state.cone = life && causes.only(life.events);
    if (!state.query) state.hits = life && [...life.events];
    panel.story();
    playback.followChanged();
    this.timeline.moved('playback');
  }

  /** @param {string | undefined} id */
  toggle(id) {
    if (id !== undefined) this.select(id === this.life?.id ? null : id);
  }

  /**
   * Follow a life from its first step, in the playback.
   * @param {string} id
   */
  open(id) {
    const { playback } = this.timeline;
    this.select(id);
    playback.open();
    playback.goTo(0);
  }

  /** Show the whole life in the timeline. */
  reveal() {
    const { view, navigation, panel } = this.timeline;
    const { steps } = present(this.life);
    const [first, last] = [steps[0].x, present(steps.at(-1)).x];
    const margin = Math.max(100, (last - first) * 0.1);
    view.show(first - margin, last - first + 2 * margin);
    panel.open('story');
    navigation.toTimeline();
    this.timeline.moved();
  }

  /**
   * Return the IDs of what the picture does not dim, or undefined if nothing is followed.
   * @param {Api.Picture} state
   */
  focus(state) {
    const { life, run } = this;
    if (!life) return undefined;
    const ownCopies = (state.copies ?? []).filter((copy) => [copy.node, copy.allocation].includes(life.id));
    const actors = life.kind === 'write' ? [...life.events].map((e) => run.node(e)) : [];
    const session = state.nodes.find((node) => node.id === life.id)?.session;
    return [
      life.id,
      ...(session ? [session] : []),
      ...actors,
      ...ownCopies.flatMap((copy) => [copy.node, copy.allocation]),
    ];
  }
}
