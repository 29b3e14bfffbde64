// Draw the diagram: its text, backgrounds, faults and time axis. The paint_*.js modules draw the contents of the lanes.

import { present } from '../../picture/present.js';
import { paintLanes, paintMarks, paintRoleNames } from './paint_lanes.js';
import { nameMemberRows, paintSystem } from './paint_members.js';
import { paintMessages } from './paint_messages.js';
import { BAD, FONT, FUTURE, INK, LINE, OBSERVED, OBSERVED_STATES, PAST, SIDES, SOFT } from './palette.js';
import { counted } from './text.js';
import { GUTTER_MIN } from './view.js';

/** @import { Run } from './data.js' */
/** @import { Layout } from './layout.js' */
/** @import { TimelineState } from './state.js' */
/** @import { Link, Packet } from './traffic.js' */
/** @import { View } from './view.js' */

export const FAULT_ROW = 4; // pixels
const FAULT_ROWS = 3;

/** @typedef {[x1: number, y1: number, x2: number, y2: number]} Line */
/** @typedef {[left: number, top: number, width: number, height: number]} Area */
/**
 * Something that was drawn as a `line` or in an `area`, and that the pointer can find.
 * @typedef {({ line: Line } | { area: Area }) & { describe(us: number): string, packet?: Packet, link?: Link }} Hit
 */
/**
 * A bar of the fault strip. `next` is the start of the next bar in the first row.
 * @typedef {Record<'start' | 'end' | 'event' | 'row' | 'next', number> & { text: string, colour: string }} FaultBar
 */

export class Painter {
  /** Device pixels per CSS pixel. */
  ratio = 1;

  /**
   * @param {HTMLCanvasElement} canvas
   * @param {Run} run
   * @param {View} view
   * @param {Layout} layout
   * @param {TimelineState} state
   */
  constructor(canvas, run, view, layout, state) {
    this.canvas = canvas;
    this.run = run;
    this.view = view;
    this.layout = layout;
    this.state = state;
    this.g = present(canvas.getContext('2d', { alpha: false }));
    this.faults = run.system ? [] : faultsOf(run);
    /** @type {Hit[]} */
    this.targets = [];
    this.figures = { frames: 0, longest: 0, last: 0, arrows: 0, inView: 0, countedOnly: false, mode: '' };
    /** @type {Record<string, { events: number[], x: Float64Array }[]> | null} A cache of paint_lanes.js. */
    this.marks = null;
    /** @type {{ key: string, of: Float64Array[] } | null} A cache of paint_messages.js. */
    this.touches = null;
    /** @type {Set<number>} The lost messages that have no stub of their own. */
    this.inBands = new Set();
  }

  /** Resize the canvas to its CSS size. Return false if that is zero. */
  measure() {
    const { clientWidth: width, clientHeight: height } = this.canvas;
    if (!width || !height) return false;
    const ratio = Math.min(window.devicePixelRatio || 1, 3);
    this.canvas.width = Math.round(width * ratio);
    this.canvas.height = Math.round(height * ratio);
    this.ratio = ratio;
    const names = Math.max(0, ...this.run.lanes.map((lane) => this.wide(lane.name, 13, 650)));
    this.view.resize(width, height, Math.round(Math.max(GUTTER_MIN, Math.min(names + 20, width / 5))));
    this.layout.fit(height);
    return true;
  }

  draw() {
    const began = performance.now();
    const { g, view, layout } = this;
    view.scroll = Math.max(0, Math.min(view.scroll, layout.total - view.height + 6));
    g.setTransform(this.ratio, 0, 0, this.ratio, 0, 0);
    g.fillStyle = '#fff';
    g.fillRect(0, 0, view.width, view.height);
    g.save();
    g.beginPath();
    g.rect(0, layout.head, view.width, view.height - layout.head);
    g.clip();
    g.translate(0, -view.scroll);
    this.grounds();
    g.save();
    g.beginPath();
    g.rect(view.gutter, 0, view.width - view.gutter, layout.total + view.height);
    g.clip();
    this.sides();
    this.gridlines();
    this.targets = [];
    if (this.run.system) paintSystem(this);
    else {
      this.cones();
      paintLanes(this);
      this.figures.arrows = paintMessages(this);
      paintMarks(this);
      paintRoleNames(this);
    }
    this.violations();
    this.cursor();
    g.restore();
    this.names();
    g.restore();
    this.head();
    if (!this.run.count) {
      this.words('The trace has no events.', view.width / 2, view.height / 2, {
        align: 'center',
        colour: SOFT,
        size: 14,
      });
    }
    this.edges();
    const took = performance.now() - began;
    Object.assign(this.figures, {
      frames: this.figures.frames + 1,
      last: took,
      longest: Math.max(this.figures.longest, took),
    });
  }

  /**
   * @param {string} text
   * @param {number} x
   * @param {number} y
   * @param {{ colour?: string, size?: number, weight?: number, align?: CanvasTextAlign, halo?: string }} [style]
   */
  words(text, x, y, { colour = INK, size = 11, weight = 400, align = 'left', halo = '' } = {}) {
    const { g } = this;
    g.font = `${weight} ${size}px ${FONT}`;
    g.textAlign = align;
    g.textBaseline = 'middle';
    if (halo) {
      g.strokeStyle = halo;
      g.lineWidth = 3;
      g.lineJoin = 'round';
      g.strokeText(text, x, y);
    }
    g.fillStyle = colour;
    g.fillText(text, x, y);
  }

  /**
   * @param {string} text
   * @param {number} [size]
   * @param {number} [weight]
   */
  wide(text, size = 11, weight = 400) {
    this.g.font = `${weight} ${size}px ${FONT}`;
    return this.g.measureText(text).width;
  }

  /**
   * Truncate `text` to `room` pixels. Return "" if almost nothing fits.
   * @param {string} text
   * @param {number} room
   * @param {number} [size]
   * @param {number} [weight]
   */
  fitted(text, room, size = 11, weight = 400) {
    if (room < 14) return '';
    if (this.wide(text, size, weight) <= room) return text;
    let low = 0;
    let high = text.length;
    while (low < high) {
      const middle = (low + high + 1) >> 1;
      if (this.wide(`${text.slice(0, middle)}…`, size, weight) <= room) low = middle;
      else high = middle - 1;
    }
    return low < 2 ? '' : `${text.slice(0, low)}…`;
  }

  /**
   * Return the screen [left, right] of a span, clipped to the canvas, or null if it is not visible.
   * @param {number} start
   * @param {number} end
   * @param {number} [least]
   */
  extent(start, end, least = 0) {
    const { view } = this;
    const left = view.x(start);
    const right = Math.max(view.x(end), left + least);
    if (right < view.gutter || left > view.width) return null;
    return [Math.max(left, view.gutter - 4), Math.min(right, view.width + 4)];
  }

  grounds() {
    const { g, run, layout, view } = this;
    run.lanes.forEach((lane, l) => {
      const box = layout.lanes[l];
      g.fillStyle = l % 2 ? '#fbfcfd' : '#ffffff';
      g.fillRect(0, box.top, view.width, box.height);
      const border = l > 0 && run.lanes[l - 1].kind !== lane.kind;
      g.fillStyle = border ? '#b9c4ce' : '#edf0f3';
      g.fillRect(0, box.top, view.width, 1);
    });
  }

  sides() {
    const { g, layout, run } = this;
    const shown = run.bands.flatMap((band) => {
      const found = this.extent(band.start, band.end, 2);
      return found ? [{ band, left: found[0], right: found[1] }] : [];
    });
    for (const largest of [true, false]) { // draw the smaller sides last, so that concurrent partitions stay visible
      for (const { band, left, right } of shown) {
        band.sides.forEach((side, number) => {
          const tint = band.sides.length - 1 - number; // the largest side is last
          if ((tint === 0) !== largest) return;
          g.fillStyle = SIDES[tint && 1 + ((tint - 1) % (SIDES.length - 1))];
          for (const l of side) g.fillRect(left, layout.lanes[l].top, right - left, layout.lanes[l].height);
        });
      }
    }
    for (const { band, left, right } of shown) {
      if (!band.sides.length && band.links.length) this.links(band, left, right);
    }
    const { absences } = run;
    absences.within(this.view.first, this.view.last, (b) => {
      const found = this.extent(absences.start[b], absences.end[b], 2);
      if (!found) return;
      const box = layout.lanes[absences.lane[b]];
      const what = absences.what(b);
      g.fillStyle = what in OBSERVED_STATES ? `${OBSERVED}26` : what === 'pause' ? '#5a687626' : '#5a687640';
      g.fillRect(found[0], box.top, found[1] - found[0], box.height);
      if (what === 'disconnection') return; // the process still runs
      this.hatch(found[0], box.top, found[1] - found[0], box.height, ['pause', 'freeze'].includes(what) ? 14 : 8);
    });
  }

  /**
   * Draw each cut or degraded link as a connector between its lanes, at both ends of the fault.
   * @param {Report.Band} band
   * @param {number} left
   * @param {number} right
   */
  links(band, left, right) {
    const { g, layout } = this;
    const lines = band.links.flat().map((l) => layout.lanes[l].line);
    g.fillStyle = band.cut ? '#b3123a0c' : '#8a61160f';
    g.fillRect(left, Math.min(...lines), right - left, Math.max(...lines) - Math.min(...lines));
    if (this.run.system) return; // connectors would look like packets
    if (!band.cut && band.links.length > 8) return; // a whole machine is affected, which the background already shows
    band.links.slice(0, 24).forEach(([from, to], number) => {
      const x = left + 4 + number * 9;
      if (x > right) return;
      const [a, b] = [layout.lanes[from].line, layout.lanes[to].line];
      g.strokeStyle = band.cut ? BAD : '#8a6116';
      g.lineWidth = 1;
      g.setLineDash(band.cut ? [4, 3] : [1, 3]);
      g.beginPath();
      g.moveTo(x, a);
      g.lineTo(x, b);
      g.stroke();
      g.setLineDash([]);
      const sign = Math.sign(b - a);
      g.beginPath();
      g.moveTo(x - 3.5, b - sign * 8);
      g.lineTo(x, b - sign * 2);
      g.lineTo(x + 3.5, b - sign * 8);
      g.stroke();
      if (band.cut) this.cross(x, (a + b) / 2, 4);
    });
  }

  /**
   * @param {number} x
   * @param {number} y
   * @param {number} width
   * @param {number} height
   * @param {number} gap
   */
  hatch(x, y, width, height, gap) {
    const { g } = this;
    g.save();
    g.beginPath();
    g.rect(x, y, width, height);
    g.clip();
    g.strokeStyle = '#1c273330';
    g.lineWidth = 1;
    g.beginPath();
    const from = Math.floor((x - height) / gap) * gap;
    for (let at = from; at < x + width; at += gap) {
      g.moveTo(at, y + height);
      g.lineTo(at + height, y);
    }
    g.stroke();
    g.restore();
  }

  /**
   * @param {number} x
   * @param {number} y
   * @param {number} size
   */
  cross(x, y, size) {
    const { g } = this;
    g.strokeStyle = BAD;
    g.lineWidth = 1.6;
    g.beginPath();
    g.moveTo(x - size, y - size);
    g.lineTo(x + size, y + size);
    g.moveTo(x - size, y + size);
    g.lineTo(x + size, y - size);
    g.stroke();
  }

  gridlines() {
    const { g, view, layout } = this;
    g.fillStyle = '#1c273310';
    for (const us of this.run.clock.ticks(view.first, view.last, view.scale, 90).at) {
      g.fillRect(Math.round(view.x(us)), layout.head, 1, layout.total - layout.head);
    }
  }

  /** Draw the extent of the past and future cones on every lane. */
  cones() {
    const { g, view, layout, state } = this;
    const { cone } = state;
    if (!cone) return;
    this.run.lanes.forEach((_, l) => {
      const box = layout.lanes[l];
      const past = cone.past.edge[l];
      const future = cone.future.edge[l];
      g.globalAlpha = 0.22;
      if (past !== null && view.x(past) > view.gutter) {
        g.fillStyle = PAST;
        g.fillRect(view.gutter, box.line - 11, Math.min(view.x(past), view.width) - view.gutter, 22);
      }
      if (future !== null && view.x(future) < view.width) {
        g.fillStyle = FUTURE;
        const left = Math.max(view.x(future), view.gutter);
        g.fillRect(left, box.line - 11, Math.min(view.x(this.run.end), view.width) - left, 22);
      }
      g.globalAlpha = 1;
    });
  }

  /** Mark the first violated invariant, and each violated claim, across all lanes. */
  violations() {
    const { g, run, view, layout } = this;
    const marks = run.violation ? [{ name: run.violation.name, x: run.x[run.violation.event] }] : run.claims;
    let free = view.gutter;
    for (const mark of marks) {
      const x = view.x(mark.x);
      if (x < view.gutter || x > view.width) continue;
      g.fillStyle = BAD;
      const thickness = run.system ? 1 : 3; // a thick line would hide the operation that it points at
      g.fillRect(x - thickness / 2, layout.head, thickness, layout.total);
      const text = `violation: ${mark.name}`;
      const width = this.wide(text, 11, 700) + 18;
      const left = Math.max(free, x + width > view.width ? x - width : x);
      g.fillRect(left, layout.head + view.scroll, width, 17);
      this.words(text, left + 9, layout.head + view.scroll + 9, { colour: '#fff', weight: 700 });
      free = left + width + 2;
    }
  }

  cursor() {
    const { g, view, layout, state } = this;
    for (const e of state.hits ? state.hits.slice(0, 2000) : []) {
      const x = view.x(this.run.x[e]);
      if (x < view.gutter || x > view.width) continue;
      g.fillStyle = '#f2b600';
      g.fillRect(x - 1, layout.lanes[this.run.lane[e]].top + 2, 2, 7);
    }
    const x = view.x(state.cursor);
    g.fillStyle = INK;
    // The line would cover the arrow of a selected packet.
    g.fillRect(x - 0.75, layout.head + view.scroll, 1.5, state.packet < 0 ? layout.total : 0);
    g.beginPath();
    g.moveTo(x - 6, layout.head + view.scroll);
    g.lineTo(x + 6, layout.head + view.scroll);
    g.lineTo(x, layout.head + view.scroll + 8);
    g.fill();
    if (state.picked < 0) return;
    const box = layout.lanes[this.run.lane[state.picked]];
    const operation = this.run.operationOf.get(state.picked);
    const y = operation === undefined ? box.line : box.base + (this.run.operations.row[operation] + 0.5) * box.row;
    g.lineWidth = 4;
    g.strokeStyle = '#fff';
    g.beginPath();
    g.arc(x, y, 7.5, 0, 7);
    g.stroke();
    g.lineWidth = 2;
    g.strokeStyle = INK;
    g.stroke();
  }

  names() {
    const { g, run, view, layout } = this;
    run.lanes.forEach((lane, l) => {
      const box = layout.lanes[l];
      g.fillStyle = l % 2 ? '#fbfcfd' : '#ffffff';
      g.fillRect(0, box.top + 1, view.gutter, box.height - 1);
      g.fillStyle = LINE;
      g.fillRect(view.gutter - 1, box.top, 1, box.height);
      this.words(this.fitted(lane.name, view.gutter - 16, 13, 650), 10, box.name, { size: 13, weight: 650 });
      if (lane.kind === 'member') nameMemberRows(this, l);
      else if (!lane.name.startsWith(lane.kind) && box.height > 40 && lane.kind !== 'other') {
        this.words(lane.kind, 10, box.name + 14, { colour: SOFT, size: 10 });
      }
    });
  }

  head() {
    const { g, view, layout, run } = this;
    g.fillStyle = '#fff';
    g.fillRect(0, 0, view.width, layout.head);
    const { step, at } = run.clock.ticks(view.first, view.last, view.scale, 90);
    let free = view.gutter;
    for (const us of at) {
      const x = Math.round(view.x(us));
      if (x < view.gutter) continue;
      g.fillStyle = '#9aa6b2';
      g.fillRect(x, layout.head - 5, 1, 5);
      const half = this.wide(run.clock.format(us, step)) / 2 + 3;
      if (x < free + half || x > view.width - half) continue;
      free = x + half;
      this.words(run.clock.format(us, step), x, layout.head - 13, { colour: SOFT, align: 'center' });
    }
    g.fillStyle = '#b9c4ce';
    g.fillRect(0, layout.head - 1, view.width, 1);
    this.faults.forEach((fault) => this.fault(fault));
  }

  /**
   * Draw one bar of the fault strip. Its label may extend to the next fault.
   * @param {FaultBar} bar
   */
  fault({ start, end, text, colour, row, next }) {
    const { g, view } = this;
    const found = this.extent(start, end, 2);
    if (!found) return;
    g.fillStyle = colour;
    g.fillRect(found[0], 2 + row * FAULT_ROW, found[1] - found[0], 3);
    if (row) return;
    const left = Math.max(found[0], view.gutter + 2);
    const room = Math.min(view.x(next) - 8, view.width - 6) - left;
    this.words(this.fitted(text, room, 11, 600), left, 20, { colour, weight: 600 });
  }

  /** Fade the edges where more lanes can be scrolled to. */
  edges() {
    const { g, view, layout } = this;
    const below = layout.total - view.scroll - view.height;
    const more = layout.lanes.filter((box) => box.top + box.height / 2 - view.scroll > view.height).length;
    if (below > 8 && more) {
      this.words(`↓ ${counted(more, 'more lane')}`, view.width - 10, view.height - 10, {
        align: 'right',
        colour: SOFT,
        halo: '#fff',
      });
    }
    g.fillStyle = '#fff';
    g.fillRect(0, 0, view.gutter - 1, layout.head - 1);
    this.words('time', 10, layout.head - 13, { colour: SOFT, size: 11 });
    if (!this.run.system) this.words('faults', 10, 10, { colour: SOFT, size: 11 });
  }
}

/**
 * Return all faults in time order, with concurrent ones in different rows. Overflow shares the last row.
 * @param {Run} run
 * @returns {FaultBar[]}
 */
export function faultsOf(run) {
  const unplaced = { row: 0, next: Infinity };
  const faults = run.bands.map((band) => ({
    ...unplaced,
    start: band.start,
    end: band.end,
    event: band.first,
    text: band.label,
    colour: band.observed ? OBSERVED : band.cut ? BAD : '#8a6116',
  }));
  const { absences } = run;
  for (let b = 0; b < absences.count; b++) {
    const what = absences.what(b);
    if (what !== 'away') {
      faults.push({
        ...unplaced,
        start: absences.start[b],
        end: absences.end[b],
        event: absences.first[b],
        text: absences.label(b) || `${what} ${run.lanes[absences.lane[b]].name}`,
        colour: what in OBSERVED_STATES ? OBSERVED : '#46525e',
      });
    }
  }
  faults.sort((a, b) => a.start - b.start);
  /** @type {number[]} */
  const ends = Array(FAULT_ROWS).fill(-1);
  for (const fault of faults) {
    const free = ends.findIndex((end) => end <= fault.start);
    fault.row = free < 0 ? FAULT_ROWS - 1 : free;
    ends[fault.row] = Math.max(ends[fault.row], fault.end);
  }
  let next = Infinity;
  for (const fault of faults.toReversed()) {
    fault.next = next;
    if (!fault.row) next = fault.start;
  }
  return faults;
}
