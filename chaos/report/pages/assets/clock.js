// The run's clock. Positions on the axis are microseconds since the start of the trace, which may be older than the
// run.

const STEPS = [1, 2, 5].flatMap((n) => [0, 1, 2, 3, 4, 5].map((e) => n * 10 ** e)).sort((a, b) => a - b)
  .concat([1e6, 2e6, 5e6, 10e6, 15e6, 30e6, 60e6, 120e6, 300e6, 600e6, 1800e6, 3600e6, 14400e6, 86400e6]);

export class Clock {
  /** @param {number} zero The position on the axis at which the clock shows 0. */
  constructor(zero) {
    this.zero = zero;
  }

  /** @param {number} us */
  toSeconds(us) {
    return (us - this.zero) / 1e6;
  }

  /** @param {number} seconds */
  fromSeconds(seconds) {
    return seconds * 1e6 + this.zero;
  }

  /**
   * Return ticks at round times, at least `gap` pixels apart. `scale` is in microseconds per pixel.
   * @param {number} first
   * @param {number} last
   * @param {number} scale
   * @param {number} gap
   */
  ticks(first, last, scale, gap) {
    const step = STEPS.find((candidate) => candidate / scale >= gap) ?? 86400e6 * Math.ceil((gap * scale) / 86400e6);
    const start = this.zero + Math.ceil((Math.max(first, 0) - this.zero) / step) * step;
    const at = [];
    for (let us = start; us <= last && at.length < 400; us += step) at.push(us);
    return { step, at };
  }

  /**
   * Format a time with the precision that `step` needs.
   * @param {number} us
   * @param {number} [step]
   */
  format(us, step = 1000) {
    const digits = [1e6, 1e5, 1e4, 1e3, 100, 10].filter((unit) => step < unit).length;
    const exact = this.toSeconds(us);
    if (exact < 120 || digits > 0) return `${exact.toFixed(digits)} s`;
    const seconds = Math.round(exact);
    const hours = Math.floor(seconds / 3600);
    const minutes = `${Math.floor((seconds % 3600) / 60)}:${String(seconds % 60).padStart(2, '0')}`;
    return hours ? `${hours}:${minutes.padStart(5, '0')}` : `${minutes} min`;
  }

  /**
   * Format a time in seconds. It is cut off after the millisecond, as in the story.
   * @param {number} us
   */
  milliseconds(us) {
    return (Math.floor((us - this.zero) / 1000) / 1000).toFixed(3);
  }
}
