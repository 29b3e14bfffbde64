// The visible range of the diagram, and the conversion between pixels and microseconds on the axis.

import { firstNotBelow } from './sorted.js';

export const GUTTER_MIN = 74;
const STEPS_MAX = 1000; // more would be closer together than the pixels

export class View {
  /** Whether the events in view are spread evenly in their logical order, however close in time they are. */
  isLogical = false;
  /** The time at the left edge, in microseconds. */
  first = 0;
  /** Microseconds per pixel. */
  scale = 1;
  #times;
  /** @type {Float64Array | undefined} */
  #sortedTimes;
  #steps = { first: NaN, last: NaN, at: /** @type {number[] | null} */ (null) };

  /**
   * @param {number} end
   * @param {Float64Array} times Of all events.
   */
  constructor(end, times = new Float64Array()) {
    this.#times = times;
    this.end = Math.max(end, 1000);
    this.width = 800;
    this.height = 400;
    this.scroll = 0;
    this.gutter = GUTTER_MIN; // width of the lane names in pixels; grows for long names if there is space
    this.fit();
  }

  get span() {
    return this.width - this.gutter - 12;
  } // in pixels
  get last() {
    return this.first + this.span * this.scale;
  } // right edge, in microseconds
  get duration() {
    return this.span * this.scale;
  } // in microseconds
  get middle() {
    return this.us(this.gutter + this.span / 2);
  }
  /** @param {number} us */
  includes(us) {
    return us >= this.first && us <= this.last;
  }
  /** @param {number} us */
  x(us) {
    const { steps } = this;
    if (!steps || !(us > this.first && us < this.last)) return this.gutter + (us - this.first) / this.scale;
    const next = firstNotBelow(steps, us);
    const step = next - (steps[next] - us) / (steps[next] - steps[next - 1]);
    return this.gutter + (step / (steps.length - 1)) * this.span;
  }
  /** @param {number} x */
  us(x) {
    const { steps } = this;
    const share = (x - this.gutter) / this.span;
    if (!steps || !(share > 0 && share < 1)) return this.first + (x - this.gutter) * this.scale;
    const step = share * (steps.length - 1);
    const previous = Math.floor(step);
    return steps[previous] + (step - previous) * (steps[previous + 1] - steps[previous]);
  }

  /** In logical order, the times that are evenly spaced from edge to edge. Null if the axis is linear. */
  get steps() {
    if (!this.isLogical) return null;
    const { first, last } = this;
    if (first !== this.#steps.first || last !== this.#steps.last) {
      this.#sortedTimes ??= Float64Array.from(new Set(this.#times)).sort();
      const [from, to] = [firstNotBelow(this.#sortedTimes, first), firstNotBelow(this.#sortedTimes, last)];
      const inside = to - from > STEPS_MAX ? null : [...this.#sortedTimes.slice(from, to)].filter((us) => us > first);
      this.#steps = { first, last, at: inside && [first, ...inside, last] };
    }
    return this.#steps.at;
  }

  fit() {
    this.show(-this.end * 0.012, this.end * 1.024);
  }

  /**
   * Show `width` microseconds from `first`.
   * @param {number} first
   * @param {number} width
   */
  show(first, width) {
    this.scale = Math.min(Math.max(width / this.span, 0.02), (this.end * 1.6) / this.span);
    this.first = first;
    this.clamp();
  }

  /**
   * @param {number} factor
   * @param {number} [at]
   */
  zoom(factor, at = this.gutter + this.span / 2) {
    const held = this.us(at);
    this.scale = Math.min(Math.max(this.scale * factor, 0.02), (this.end * 1.6) / this.span);
    this.first = held - (at - this.gutter) * this.scale;
    this.clamp();
  }

  /** @param {number} pixels */
  pan(pixels) {
    this.first += pixels * this.scale;
    this.clamp();
  }

  /** @param {number} us */
  centre(us) {
    this.first = us - (this.span * this.scale) / 2;
    this.clamp();
  }

  /** Keep part of the run in view. */
  clamp() {
    const width = this.span * this.scale;
    this.first = Math.min(Math.max(this.first, -width * 0.6), this.end - width * 0.4);
  }

  /**
   * @param {number} width
   * @param {number} height
   * @param {number} gutter
   */
  resize(width, height, gutter) {
    const shown = this.span * this.scale;
    this.gutter = gutter;
    this.width = width;
    this.height = height;
    this.scale = shown / this.span;
  }
}
