// Vertical layout of the lanes: their heights, the baselines that arrows attach to, and the rows of their bars.

/** @import { Run } from './data.js' */

const AXIS_HEIGHT = 24;
const FAULT_STRIP_HEIGHT = 22; // a system under test has a lane for its faults instead
/** @type {Record<string, number>} */
const LANE_HEIGHT_MIN = { replica: 74, agent: 40, client: 26, proxy: 30, other: 26 };
/**
 * For a cluster whose replicas and agents would not fit otherwise.
 * @type {Record<string, number>}
 */
const COMPACT_HEIGHT = { replica: 52, agent: 32 };
const ROW_MAX = 13;
const LINK_ROW = 12;
export const STATE_HEIGHT = 14; // of the bar that shows the state of a member

/**
 * The place of a lane, in pixels from the top of the diagram before it is scrolled.
 * @typedef {object} LaneBox
 * @property {number} top
 * @property {number} height
 * @property {number} line The baseline.
 * @property {number} name The middle of the lane's name.
 * @property {number} base The top of the bars.
 * @property {number} floor The bottom of the bars.
 * @property {number} rows The number of rows of bars.
 * @property {number} row The height of a row of bars.
 * @property {number} links The top of a member's links.
 * @property {number} linkRow The height of one link.
 */

export class Layout {
  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    /** @type {LaneBox[]} */
    this.lanes = run.lanes.map(() => ({
      top: 0,
      height: 0,
      line: 0,
      name: 0,
      row: 0,
      rows: 0,
      base: 0,
      floor: 0,
      links: 0,
      linkRow: 0,
    }));
    this.total = 0;
    /** The height of everything above the lanes, in pixels. */
    this.head = AXIS_HEIGHT + (run.system ? 0 : FAULT_STRIP_HEIGHT);
  }

  /**
   * Divide `height` pixels among the lanes. Lanes that do not fit can be scrolled to.
   * @param {number} height
   */
  fit(height) {
    const room = height - this.head - 8;
    if (this.run.system) {
      this.#fitMembers(room);
      return;
    }
    const { lanes } = this.run;
    let wanted = lanes.map((lane, l) => this.#wanted(lane.kind, this.rows(l)));
    /** @param {number[]} heights */
    const sum = (heights) => heights.reduce((a, b) => a + b, 0);
    if (sum(wanted.filter((_, l) => lanes[l].kind in COMPACT_HEIGHT)) > room) {
      wanted = wanted.map((height, l) => COMPACT_HEIGHT[lanes[l].kind] ?? height);
    }
    const total = sum(wanted);
    const weights = this.run.lanes.map((lane, l) => (lane.kind === 'replica' ? 3 : this.rows(l) > 1 ? 1 : 0.4));
    const weight = weights.reduce((a, b) => a + b, 0) || 1;
    const spare = Math.max(0, room - total);
    let top = this.head;
    this.run.lanes.forEach((lane, l) => {
      const box = this.lanes[l];
      box.top = top;
      box.height = wanted[l] + Math.min((spare * weights[l]) / weight, lane.kind === 'replica' ? 96 : 60);
      box.rows = this.rows(l);
      const bars = lane.kind === 'client' || lane.kind === 'proxy';
      box.line = lane.kind === 'replica' ? top + box.height * 0.52 : top + (bars ? 7 : Math.min(13, box.height / 4));
      box.name = lane.kind === 'replica' ? box.line : top + 14;
      box.base = box.line + (bars ? 5 : Math.min(9, box.height / 6));
      box.row = 0;
      top += box.height;
      box.floor = top - Math.min(5, box.height / 12);
    });
    this.total = top;
  }

  /**
   * Give each member room for its state, its operations and a row for each link. The links take any spare room.
   * @param {number} room
   */
  #fitMembers(room) {
    const { lanes, traffic } = this.run;
    const parts = lanes.map(({ kind }, l) => {
      if (kind === 'faults') return { base: 19, bars: Math.max(1, this.rows(l)) * ROW_MAX, margin: 0, links: 0 };
      const bars = this.rows(l) ? Math.min(8 + 5 * this.rows(l), 48) : 0;
      return { base: 30, bars, margin: bars ? 8 : 0, links: Math.max(1, traffic?.linksOf[l].length ?? 0) };
    });
    const fixed = parts.reduce((sum, part) => sum + part.base + part.bars + part.margin + 4, 0);
    const links = parts.reduce((sum, part) => sum + part.links, 0);
    const linkRow = Math.max(LINK_ROW, Math.min(Math.floor((room - fixed) / links), 3 * LINK_ROW));
    let top = this.head;
    parts.forEach((part, l) => {
      const box = Object.assign(this.lanes[l], {
        top,
        line: top + 19,
        name: top + 19,
        base: top + part.base,
        rows: this.rows(l),
        linkRow,
      });
      box.floor = box.base + part.bars;
      box.links = box.floor + part.margin;
      box.height = box.links + part.links * linkRow + 4 - top;
      top += box.height;
    });
    this.total = top;
  }

  /**
   * @param {string} kind
   * @param {number} rows
   */
  #wanted(kind, rows) {
    return Math.max(
      LANE_HEIGHT_MIN[kind],
      (kind === 'agent' ? 28 : 14) + Math.min(rows, 12) * (kind === 'client' ? 2.5 : 4),
    );
  }

  /** @param {number} lane */
  rows(lane) {
    return Math.max(...this.run.barTables.map((bars) => bars.rows[lane] || 0));
  }

  /**
   * Divide each lane among the rows that are in view, so that fewer rows give taller bars.
   * @param {number[]} used
   */
  rowsFor(used) {
    this.lanes.forEach((box, l) => {
      box.row = Math.min(ROW_MAX, (box.floor - box.base) / Math.max(used[l], 1));
    });
  }

  /**
   * Return the lane at a screen y coordinate, or -1.
   * @param {number} y
   */
  at(y) {
    return this.lanes.findIndex((box) => y >= box.top && y < box.top + box.height);
  }
}
