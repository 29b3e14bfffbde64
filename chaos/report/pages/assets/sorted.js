// Queries over sorted lists of times.

/**
 * Return the first index in sorted `list` whose value is at least `value`.
 * @param {ArrayLike<number>} list
 * @param {number} value
 * @param {number} low
 * @param {number} high
 * @returns {number}
 */
export function firstNotBelow(list, value, low = 0, high = list.length) {
  while (low < high) {
    const middle = (low + high) >> 1;
    if (list[middle] < value) low = middle + 1;
    else high = middle;
  }
  return low;
}

/**
 * Return the last index in sorted `list` whose value is at most `value`, or -1.
 * @param {ArrayLike<number>} list
 * @param {number} value
 */
export const lastUpTo = (list, value) => firstNotBelow(list, value + 0.5) - 1;

/** Spans sorted by start, for interval queries. */
export class Spans {
  /** A query skips this many spans at once if all of them end too early. */
  static BLOCK = 64;

  /**
   * @param {ArrayLike<number>} start
   * @param {ArrayLike<number>} end
   */
  constructor(start, end) {
    this.start = start;
    this.end = end;
    this.reach = new Float64Array(Math.ceil(start.length / Spans.BLOCK));
    for (let i = 0; i < start.length; i++) {
      const block = (i / Spans.BLOCK) | 0;
      if (i % Spans.BLOCK === 0 || end[i] > this.reach[block]) this.reach[block] = end[i];
    }
  }

  /**
   * Call `visit(i)` for every span that overlaps [from, to], and return their number.
   * @param {number} from
   * @param {number} to
   * @param {(index: number) => void} visit
   */
  within(from, to, visit) {
    const last = firstNotBelow(this.start, to + 1e-9);
    let count = 0;
    for (let i = 0; i < last; i++) {
      if (i % Spans.BLOCK === 0 && this.reach[i / Spans.BLOCK] < from) {
        i += Spans.BLOCK - 1;
        continue;
      }
      if (this.end[i] < from) continue;
      count++;
      visit(i);
    }
    return count;
  }
}
