// Play a run back on the picture of the cluster. chaos/report/pages/playback.py says what it shows at each moment.

import { h, patch } from '../../picture/dom.js';
import { picture } from '../../picture/picture.js';
import { present } from '../../picture/present.js';
import { $ } from './dom.js';
import { drawFlights, flightsAt } from './flights.js';
import { notesAt } from './notes.js';
import { firstNotBelow, lastUpTo } from './sorted.js';

/** @import { Select } from '../../picture/shapes.js' */
/** @import { Run } from './data.js' */
/** @import { Timeline } from './timeline.js' */

/** @typedef {{ x: number, text: string }} Step */

const RATE_MAX = 6; // seconds of the run per second, far from any step
const RATE_MIN = 0.04; // at a step, unless the next one is closer than CAPTION_S at this rate
const BRAKING = 4; // per second: the rate is this times the distance to the nearest step
const CAPTION_S = 0.9;
const STILL_S = 2; // how long each step is shown to a reader who prefers reduced motion
const MOVE_MS = 500;
const FRAME_S_MAX = 0.1; // a hidden tab gets no frames

const prefersStill = () => matchMedia('(prefers-reduced-motion: reduce)').matches;

/**
 * Return the picture at a position on the axis.
 * @param {Run} run
 * @param {number} us
 * @returns {Api.Picture}
 */
export function pictureAt({ playback }, us) {
  /**
   * @template T
   * @param {[start: number, end: number, value: T][]} track
   */
  const values = (track) => track.filter(([start, end]) => start <= us && us < end).map(([, , value]) => value);
  return {
    ...values(playback.networks)[0],
    replicas: values(playback.replicas),
    nodes: values(playback.nodes),
    copies: values(playback.copies),
    waiting: values(playback.waiting),
    stale_s: null,
    is_system: playback.is_system,
  };
}

/**
 * Return how many seconds of the run pass in a second. An election takes milliseconds and a lease many seconds, so it
 * is slow near the sorted `times` of the steps, and fast between them.
 * @param {number[]} times
 * @param {number} us
 */
export function rateAt(times, us) {
  const last = lastUpTo(times, us);
  const [before, after] = [times[last] ?? -Infinity, times[last + 1] ?? Infinity];
  const distanceS = Math.min(us - before, after - us) / 1e6;
  return Math.min(RATE_MAX, Math.max(RATE_MIN, BRAKING * distanceS), (after - before) / 1e6 / CAPTION_S);
}

export class Playback {
  isPlaying = false;
  /** The index of the step that the caption shows, or -1. Several steps may have the same time. */
  step = -1;
  /** @type {Step[]} */
  steps = [];
  /** @type {number[]} The time of each step. */
  times = [];
  /** @type {{ steps: Step[], step: number } | undefined} */
  #listedSteps;
  #frame = 0;

  /** @param {Timeline} timeline */
  constructor(timeline) {
    const { run, signal } = timeline;
    this.timeline = timeline;
    this.run = run;
    this.start = Math.min(run.clock.zero, run.end);
    this.us = this.start;
    this.story = storySteps(run, this.start);
    this.#useSteps(this.story);
    this.#connect();
    signal.addEventListener('abort', () => this.pause());
    // Drawing waits until the section is about to be seen, so that the report opens no slower.
    const sizes = new ResizeObserver(() => this.draw());
    const sight = new IntersectionObserver(([{ isIntersecting }]) => {
      if (isIntersecting) sizes.observe($('scene'));
      else sizes.disconnect();
    });
    sight.observe($('scene'));
    signal.addEventListener('abort', () => [sizes, sight].forEach((observer) => observer.disconnect()));
  }

  #connect() {
    const { timeline, run } = this;
    Object.assign($('position'), { min: this.start, max: run.end });
    $('position').oninput = () => this.seek($('position').valueAsNumber);
    $('play').onclick = () => this.toggle();

    /**
     * @param {number} direction
     * @returns {(click: PointerEvent) => void}
     */
    const step = (direction) => (click) => {
      this.stepBy(direction);
      if (click.pointerType) $('playback').focus({ preventScroll: true }); // so that Space plays, and does not step again
    };
    $('step-back').onclick = step(-1);
    $('step-on').onclick = step(1);
    $('unfollow').onclick = () => timeline.follow.select(null);
    $('playback-link').onclick = () => timeline.address.share($('playback-link'));
    $('playback-timeline').onclick = () => this.#toTimeline();
    $('to-playback').onclick = () => {
      this.open();
      if (!this.isPlaying && !prefersStill()) this.play();
    };
    $('play-cursor').onclick = () => this.open(timeline.state.cursor);
  }

  /**
   * Return the action of each key while the playback has the focus.
   * @returns {Record<string, () => void>}
   */
  get shortcuts() {
    return {
      ' ': () => this.toggle(),
      ArrowLeft: () => this.stepBy(-1),
      ArrowRight: () => this.stepBy(1),
      Home: () => this.seek(this.start),
      End: () => this.seek(this.run.end),
      Escape: () => this.timeline.follow.select(null),
      t: () => this.#toTimeline(),
    };
  }

  /**
   * Scroll to the playback, and give it the keyboard.
   * @param {number} [us]
   */
  open(us = this.us) {
    $('playback').scrollIntoView();
    $('playback').focus({ preventScroll: true });
    this.seek(us);
  }

  #toTimeline() {
    const { navigation, follow } = this.timeline;
    this.pause();
    if (follow.life) follow.reveal();
    else navigation.visit(this.us, this.us);
  }

  /** Tell the steps of the life that is followed now, or else those of the story. */
  followChanged() {
    this.#useSteps(this.timeline.follow.life?.steps ?? this.story);
    this.step = lastUpTo(this.times, this.us);
    this.draw();
  }

  /** @param {Step[]} steps */
  #useSteps(steps) {
    this.steps = steps;
    this.times = steps.map((step) => step.x);
  }

  /**
   * Go to a position on the axis.
   * @param {number} us
   * @param {number} [step]
   */
  seek(us, step = lastUpTo(this.times, Math.floor(us))) {
    this.us = Math.max(0, Math.min(this.run.end, us));
    this.step = step;
    this.draw();
    if (!this.isPlaying) this.timeline.address.saveSoon('playback');
  }

  /**
   * Pause at the step with this index.
   * @param {number} step
   */
  goTo(step) {
    this.pause();
    if (this.steps[step]) this.seek(this.steps[step].x, step);
  }

  /**
   * Pause at the next (1) or the previous (-1) step.
   * @param {number} direction
   */
  stepBy(direction) {
    const isPast = direction < 0 && this.us > this.times[this.step];
    this.goTo(isPast ? this.step : this.step + direction);
  }

  toggle() {
    if (this.isPlaying) this.pause();
    else this.play();
  }

  pause() {
    if (!this.isPlaying) return;
    this.isPlaying = false;
    cancelAnimationFrame(this.#frame);
    this.seek(Math.floor(this.us), this.step);
  }

  play() {
    const [first, last] = this.timeline.follow.life
      ? [this.times[0], present(this.times.at(-1))]
      : [this.start, this.run.end];
    if (this.us >= last || this.us < first) this.seek(first);
    this.isPlaying = true;
    let [previousMs, shownS] = [performance.now(), 0];
    /** @param {number} nowMs */
    const advance = (nowMs) => {
      const elapsedS = Math.max(0, Math.min(FRAME_S_MAX, (nowMs - previousMs) / 1000)) * Number($('speed').value);
      previousMs = nowMs;
      // No frame passes a step, so that each has its turn as the caption.
      const next = Math.min(last, this.times[firstNotBelow(this.times, Math.floor(this.us) + 1)] ?? last);
      shownS += elapsedS;
      if (!prefersStill()) {
        this.seek(Math.min(next, this.us + 1e6 * elapsedS * rateAt(this.times, Math.floor(this.us))));
      } else if (shownS >= STILL_S) {
        shownS = 0;
        this.seek(next);
      }
      if (this.us >= last) this.pause();
      else this.#frame = requestAnimationFrame(advance);
    };
    this.#frame = requestAnimationFrame(advance);
    this.draw();
  }

  draw() {
    const { run, us, timeline: { follow, signal } } = this;
    if (signal.aborted) return;
    const state = pictureAt(run, us);
    /** @type {Select} */
    const select = ({ id, allocation }) => follow.toggle(allocation ?? id);
    const { life } = follow;
    const selected = life && (life.kind === 'allocation' ? { allocation: life.id } : { id: life.id });
    const before = chipPlaces();
    patch(
      $('picture'),
      picture(state, { selected, select, hasFixedLinks: true, focus: follow.focus(state), notes: notesAt(run, us) }),
    );
    if (!prefersStill()) moveChips(before);
    drawFlights(flightsAt(run, us, rateAt(this.times, Math.floor(us)), life), prefersStill());

    $('play').textContent = this.isPlaying ? 'Pause' : 'Play';
    $('position').valueAsNumber = us;
    $('position').setAttribute('aria-valuetext', run.clock.format(us));
    $('position-time').textContent = `${run.clock.milliseconds(us)} s`;
    this.#showSteps();
  }

  #showSteps() {
    const { run, steps, step, timeline: { follow: { life } } } = this;
    if (this.#listedSteps?.steps === steps && this.#listedSteps.step === step) return;
    this.#listedSteps = { steps, step };
    /** @param {Step} step */
    const time = ({ x }) => h('time', run.clock.milliseconds(x));
    patch($('caption'), steps[step] ? [time(steps[step]), h('span', steps[step].text)] : h('span', 'Press Play.'));
    $('unfollow').hidden = !life;
    $('steps-title').textContent = life ? life.title : 'Story';
    $('steps-note').textContent = life ? life.outcome : 'Click anything in the picture to follow it.';

    /**
     * @param {Step} each
     * @param {number} index
     */
    const item = (each, index) =>
      h(
        'li',
        { class: index === step ? 'here' : index > step && 'later' },
        h('button', { type: 'button', onclick: () => this.goTo(index) }, time(each), h('span', each.text)),
      );
    patch($('steps'), steps.map(item));
    const current = /** @type {HTMLElement} */ ($('steps').children[step]);
    // `scrollIntoView` would also scroll the page.
    $('steps').scrollTop = current ? current.offsetTop - $('steps').offsetTop - $('steps').clientHeight / 3 : 0;
  }
}

/**
 * Return the sentences of the story in the order of time. One that cites an event in its millisecond gets that event's
 * exact time, so that the picture shows what it tells.
 * @param {Run} run
 * @param {number} start
 */
function storySteps(run, start) {
  /** @param {Report.StoryLine} line */
  const exact = ({ x, refs }) => Math.max(x, ...refs.map((e) => run.x[e]).filter((us) => us < x + 1000));
  const timed = run.story.filter((line) => (line.timed || line.tone === 'bad') && line.x >= start);
  return timed.map((line) => ({ x: exact(line), text: line.text })).sort((a, b) => a.x - b.x);
}

/** Return where each allocation is drawn: its chips, each with its rectangle and the node that it is on. */
function chipPlaces() {
  const chips = [...$('picture').querySelectorAll('[data-copy]')];
  /** @param {Element} chip */
  const place = (chip) => ({
    chip,
    box: chip.getBoundingClientRect(),
    node: chip.closest('[data-id]')?.getAttribute('data-id'),
  });
  return Map.groupBy(chips.map(place), ({ chip }) => chip.getAttribute('data-copy'));
}

/**
 * Let each allocation that has appeared on another node come from where it was.
 * @param {ReturnType<typeof chipPlaces>} before
 */
function moveChips(before) {
  for (const [allocation, places] of chipPlaces()) {
    const earlier = before.get(allocation) ?? [];
    for (const { chip, box, node } of earlier.length ? places : []) {
      if (earlier.some((place) => place.node === node)) continue;
      const from = earlier[0].box;
      chip.animate([{ translate: `${from.x - box.x}px ${from.y - box.y}px` }, { translate: '0 0' }], MOVE_MS);
    }
  }
}
