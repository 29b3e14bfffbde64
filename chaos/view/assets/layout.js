// Vertical layout of the lanes: their heights, the baselines that arrows attach to, and the rows of their bars.

const HEAD = 46; // the fault strip and the axis above the lanes, in pixels
const LANE_HEIGHT_MIN = { replica: 74, agent: 40, client: 26, proxy: 30, other: 26 };
const ROW_MAX = 13;

class Layout {
  constructor(run) {
    this.run = run;
    this.lanes = run.lanes.map(() => ({ top: 0, height: 0, line: 0, name: 0, row: 0, rows: 0, base: 0 }));
    this.total = 0;
  }

  /** Divide `height` pixels among the lanes. Lanes that do not fit can be scrolled to. */
  fit(height) {
    const room = height - HEAD - 8;
    const wanted = this.run.lanes.map((lane, l) => this.#wanted(lane.kind, this.rows(l)));
    const total = wanted.reduce((a, b) => a + b, 0);
    const weights = this.run.lanes.map((lane, l) => (lane.kind === 'replica' ? 3 : this.rows(l) > 1 ? 1 : 0.4));
    const weight = weights.reduce((a, b) => a + b, 0) || 1;
    const spare = Math.max(0, room - total);
    let top = HEAD;
    this.run.lanes.forEach((lane, l) => {
      const box = this.lanes[l];
      box.top = top;
      box.height = wanted[l] + Math.min((spare * weights[l]) / weight, lane.kind === 'replica' ? 96 : 60);
      box.rows = this.rows(l);
      const bars = lane.kind === 'client' || lane.kind === 'proxy';
      box.line = lane.kind === 'replica' ? top + box.height * 0.52 : top + (bars ? 7 : 13);
      box.name = lane.kind === 'replica' ? box.line : top + 14;
      box.base = box.line + (bars ? 5 : 9);
      box.row = 0;
      top += box.height;
    });
    this.total = top;
  }

  #wanted(kind, rows) { return Math.max(LANE_HEIGHT_MIN[kind], (kind === 'agent' ? 28 : 14) + Math.min(rows, 12) * (kind === 'client' ? 2.5 : 4)); }

  rows(lane) {
    const { workloads, operations } = this.run;
    return Math.max(workloads.rows[lane] || 0, operations.rows[lane] || 0);
  }

  /** Divide each lane among the rows that are in view, so that fewer rows give taller bars. */
  rowsFor(used) {
    this.lanes.forEach((box, l) => {
      box.row = Math.min(ROW_MAX, (box.top + box.height - 5 - box.base) / Math.max(used[l], 1));
    });
  }

  /** Return the lane at a screen y coordinate, or -1. */
  at(y) { return this.lanes.findIndex((box) => y >= box.top && y < box.top + box.height); }
}
