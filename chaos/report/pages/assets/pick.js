// Hit testing: find the event, bar, message or fault under the pointer.

import { STATE_HEIGHT } from './layout.js';
import { FAULT_ROW } from './paint.js';
import { ends, stub } from './paint_messages.js';
import { firstNotBelow } from './sorted.js';

/** @import { Run } from './data.js' */
/** @import { Layout } from './layout.js' */
/** @import { Hit, Line, Painter } from './paint.js' */
/** @import { TimelineState } from './state.js' */
/** @import { View } from './view.js' */

export class Picker {
  /**
   * @param {Run} run
   * @param {View} view
   * @param {Layout} layout
   * @param {TimelineState} state
   * @param {Painter} painter
   */
  constructor(run, view, layout, state, painter) {
    this.run = run;
    this.view = view;
    this.layout = layout;
    this.state = state;
    this.painter = painter;
  }

  /**
   * Return the event at a point of the chart, or -1 if none is near.
   * @param {number} x
   * @param {number} y
   */
  at(x, y) {
    if (x < this.view.gutter) return -1;
    if (y < this.layout.head) return this.#fault(x, y);
    const height = y + this.view.scroll;
    const lane = this.layout.at(height);
    if (lane < 0) return -1;
    const bar = this.#bar(x, height, lane);
    if (bar >= 0) return bar;
    const box = this.layout.lanes[lane];
    if (this.run.system) return this.#member(x, height - box.line, lane);
    if (this.target(x, y)) return -1; // a band of lost messages
    const near = Math.abs(height - box.line) < 34 ? this.#event(x, lane, 9) : -1;
    if (near >= 0 && Math.abs(height - box.line) < 16) return near;
    const message = this.#message(x, height);
    return message >= 0 ? message : near;
  }

  /**
   * Return the nearest packet, or else the capture gap or the link at a point.
   * @param {number} x
   * @param {number} y
   */
  target(x, y) {
    if (x < this.view.gutter || y < this.layout.head) return undefined;
    const height = y + this.view.scroll;
    /** @param {Hit} target */
    const away = (target) => {
      if ('line' in target) return distance(x, height, target.line);
      const [left, top, width, tall] = target.area;
      return x >= left && x < left + width && height >= top && height < top + tall ? 5 : Infinity;
    };
    return this.painter.targets.filter((target) => away(target) <= 5).sort((a, b) => away(a) - away(b))[0];
  }

  /**
   * Return the log line, restart or state at a point that is `below` pixels under a member's baseline.
   * @param {number} x
   * @param {number} below
   * @param {number} lane
   */
  #member(x, below, lane) {
    const { run, view } = this;
    /** @param {number} e */
    const away = (e) => Math.abs(view.x(run.x[e]) - x);

    /**
     * @param {number[]} events
     * @param {number} most
     */
    const nearest = (events, most) =>
      events.filter((e) => run.lane[e] === lane && away(e) <= most).sort((a, b) => away(a) - away(b))[0] ?? -1;
    if (below > STATE_HEIGHT / 2) return -1;
    if (below < -STATE_HEIGHT / 2) {
      const output = run.outputOf[lane];
      const at = firstNotBelow(output.x, view.us(x));
      return nearest(output.events.slice(Math.max(0, at - 1), at + 1), 3);
    }
    let e = nearest([...run.restarts, ...run.assertions], 8);
    if (e < 0) {
      run.roles.within(view.us(x), view.us(x), (b) => {
        if (run.roles.lane[b] === lane) e = run.roles.first[b];
      });
    }
    return e;
  }

  /**
   * @param {number} x
   * @param {number} lane
   * @param {number} most
   */
  #event(x, lane, most) {
    const { run, view } = this;
    const list = run.xOfLane[lane];
    const middle = firstNotBelow(list, view.us(x));
    let best = -1;
    let least = most;
    for (let at = Math.max(0, middle - 200); at < Math.min(list.length, middle + 200); at++) {
      const e = run.ofLane[lane][at];
      const away = Math.abs(view.x(list[at]) - x) + weight(run.name(e));
      if (away < least) {
        least = away;
        best = e;
      }
    }
    return best;
  }

  /**
   * @param {number} x
   * @param {number} y
   * @param {number} lane
   */
  #bar(x, y, lane) {
    for (const bars of this.run.barTables) {
      if (!bars.rows[lane]) continue;
      const box = this.layout.lanes[lane];
      const row = Math.floor((y - box.base) / box.row);
      const [from, to] = [this.view.us(x - 3), this.view.us(x + 3)];
      let best = -1;
      bars.within(from, to, (b) => {
        const covered = best >= 0 && bars.what(best) === 'affected' && bars.what(b) !== 'affected';
        if (bars.lane[b] === lane && bars.row[b] === row && !covered) best = b;
      });
      if (best >= 0) return bars.first[best];
    }
    return -1;
  }

  /**
   * @param {number} x
   * @param {number} y
   */
  #message(x, y) {
    if (this.painter.figures.mode !== 'arrows') return -1;
    const { run, view, state } = this;
    const { messages } = run;
    let best = -1;
    let least = 5;
    messages.within(view.us(x - 6), view.us(x + 6), (m) => {
      if (!state.classes[messages.class[m]] || this.painter.inBands.has(m)) return;
      let line = ends(this.painter, m);
      if (messages.received[m] < 0) {
        const [left, from, to] = stub(this.painter, m);
        line = [left, from, left + 5, to];
      }
      const away = distance(x, y, line);
      if (away < least) {
        least = away;
        best = messages.sent[m];
      }
    });
    return best;
  }

  /**
   * Return the nearest fault in the fault strip.
   * @param {number} x
   * @param {number} y
   */
  #fault(x, y) {
    const us = this.view.us(x);
    const margin = 3 * this.view.scale;
    const row = (y - 2) / FAULT_ROW;
    const here = this.painter.faults.filter((each) => us >= each.start - margin && us <= each.end + margin);
    here.sort((a, b) => Math.abs(a.row + 0.5 - row) - Math.abs(b.row + 0.5 - row));
    return here.length ? here[0].event : -1;
  }
}

/**
 * Prefer rare event kinds to frequent ones at the same position.
 * @param {string} kind
 */
export function weight(kind) {
  return {
    role: 0,
    vote: 0,
    fault: 0,
    heal: 0,
    inv: 0,
    lease: 0,
    run: 0.5,
    commit: 1,
    place: 1,
    op: 1,
    drop: 1,
    send: 2,
    recv: 2,
  }[kind] ?? 1.5;
}

/**
 * Return the distance from a point to a line segment.
 * @param {number} x
 * @param {number} y
 * @param {Line} line
 */
function distance(x, y, line) {
  const [x1, y1, x2, y2] = line;
  const [dx, dy] = [x2 - x1, y2 - y1];
  const along = Math.max(0, Math.min(1, ((x - x1) * dx + (y - y1) * dy) / (dx * dx + dy * dy || 1)));
  return Math.hypot(x - x1 - along * dx, y - y1 - along * dy);
}
