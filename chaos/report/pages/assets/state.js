// What the reader has selected, found and hidden. The painters only read it.

/** @import { Cones } from './causes.js' */
/** @import { Run } from './data.js' */

export class TimelineState {
  /** The selected event, or -1. */
  picked = -1;
  /** The index of the selected packet, or -1. */
  packet = -1;
  /**
   * The causal past and future of the selected event.
   * @type {Cones | null}
   */
  cone = null;
  query = '';
  /**
   * The events that match the query, or that a sentence or a violation cites.
   * @type {number[] | null}
   */
  hits = null;
  /** @type {number[]} */
  packetHits = [];
  /** The current one of `hits` followed by `packetHits`, or -1. */
  hit = -1;
  /** Whether lost messages are drawn. */
  lost = true;

  /** @param {Run} run */
  constructor(run) {
    const lastBand = run.bands.findLast((band) => band.end >= run.clock.zero); // earlier ones belong to other runs
    /** @type {number} In microseconds on the axis. */
    this.cursor = lastBand ? (lastBand.start + lastBand.end) / 2 : run.end;
    /** @type {boolean[]} Whether each class of message is drawn. */
    this.classes = run.messages.classes.map(() => true);
  }
}
