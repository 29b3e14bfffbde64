// Draw the lanes of a system under test. From the top, a member has log lines, its state, client operations and links.

import { STATE_HEIGHT } from './layout.js';
import { divideRows, paintBars } from './paint_lanes.js';
import { paintTraffic } from './paint_packets.js';
import { BAD, INK, OP_COLOURS, SOFT } from './palette.js';
import { firstNotBelow } from './sorted.js';

/** @import { LaneBox } from './layout.js' */
/** @import { Painter } from './paint.js' */

const ROLE_COLOURS = ['#0067a3', '#6656a6', '#6f6f00', '#0b7373', '#a84f84'];
/** @type {Record<string, string>} */
const STATE_COLOURS = {
  running: '#cfd7df',
  starting: '#f3dfb0',
  exited: '#f0c4cd',
  killed: '#f0c4cd',
  stopped: '#f0c4cd',
  'no power': '#f0c4cd',
  'shard lost': '#f0c4cd',
};
/** @type {Record<string, string>} */
export const FAULT_LANE_COLOURS = { fault: '#e9c98a', step: '#c5def2', 'failed step': '#f0c4cd' };
/** @type {Record<string, string>} */
export const SYSTEM_OP_COLOURS = { ...OP_COLOURS, refused: '#9aa6b2', affected: BAD };

/** @param {number} number */
const roleColour = (number) => ROLE_COLOURS[(number - 1) % ROLE_COLOURS.length];

/** @param {Painter} p */
export function paintSystem(p) {
  const { run } = p;
  divideRows(p);
  paintFaults(p);
  if (run.traffic) p.figures.arrows = paintTraffic(p, run.traffic);
  paintStates(p);
  paintLogTicks(p);
  paintBars(p, run.operations, SYSTEM_OP_COLOURS, SOFT);
  paintEvidence(p);
  for (const e of run.restarts) restartMark(p.g, p.view.x(run.x[e]), p.layout.lanes[run.lane[e]].line);
  for (const held of [true, false]) { // violations are drawn on top
    for (const e of run.assertions.filter((event) => Boolean(run.field(event, 'held')) === held)) {
      assertionMark(p.g, p.view.x(run.x[e]), p.layout.lanes[run.lane[e]].line, held);
    }
  }
}

/**
 * @param {CanvasRenderingContext2D} g
 * @param {number} x
 * @param {number} y
 * @param {boolean} held
 */
export function assertionMark(g, x, y, held) {
  g.fillStyle = held ? OP_COLOURS.acked : BAD;
  g.fill(new Path2D(`M${x} ${y - 6} l6 6 l-6 6 l-6 -6 z`));
}

/**
 * Draw the fault lane. The name of a short fault extends beyond its bar, up to the next fault.
 * @param {Painter} p
 */
function paintFaults(p) {
  const { g, view, run: { faults } } = p;
  const [box] = p.layout.lanes;
  /** @type {number[]} */
  const nextOfRow = [];
  for (let b = faults.count - 1; b >= 0; b--) {
    const extent = p.extent(faults.start[b], faults.end[b], 3);
    if (!extent) continue;
    const [left, row] = [Math.max(extent[0], view.gutter), faults.row[b]];
    const y = box.base + row * box.row;
    g.fillStyle = FAULT_LANE_COLOURS[faults.what(b)];
    g.fillRect(left, y, extent[1] - left, box.row - 1);
    const text = p.fitted(faults.label(b), (nextOfRow[row] ?? view.width) - left - 12, 11, 600);
    p.words(text, left + 9, y + box.row / 2, { colour: '#573a05', weight: 600 });
    nextOfRow[row] = left;
  }
}

/** @param {Painter} p */
function paintStates(p) {
  const { g, view, layout, run: { roles } } = p;
  roles.within(view.first, view.last, (b) => {
    const extent = p.extent(roles.start[b], roles.end[b], 2);
    if (!extent) return;
    const [left, right] = [Math.max(extent[0], view.gutter), extent[1]];
    const { line } = layout.lanes[roles.lane[b]];
    const [state, role] = [roles.what(b), roles.label(b)];
    g.fillStyle = role
      ? roleColour(roles.number[b])
      : (Object.hasOwn(STATE_COLOURS, state) && STATE_COLOURS[state]) || '#d9d2ea';
    g.fillRect(left, line - STATE_HEIGHT / 2, right - left, STATE_HEIGHT);
    const text = role && state !== 'running' ? `${role} (${state})` : role || state;
    const weight = role ? 700 : 400;
    p.words(p.fitted(text, right - left - 12, 11, weight), left + 9, line + 0.5, {
      colour: role ? '#fff' : INK,
      weight,
    });
  });
}

/** @param {Painter} painter */
function paintLogTicks({ g, run, view, layout }) {
  g.fillStyle = INK;
  run.outputOf.forEach(({ x }, lane) => {
    for (
      let at = firstNotBelow(x, view.first);
      x[at] <= view.last;
      at = firstNotBelow(x, x[at] + 2 * view.scale, at + 1)
    ) {
      g.fillRect(view.x(x[at]) - 0.5, layout.lanes[lane].line - STATE_HEIGHT / 2 - 8, 1, 6);
    }
  });
}

/**
 * Mark the affected and cited operations on top of all others, so that no neighbour can cover them.
 * @param {Painter} p
 */
function paintEvidence(p) {
  const { g, run, layout } = p;
  const { operations } = run;
  /** @type {Map<number, number>} */
  const reached = new Map();
  const labels = [];
  g.fillStyle = BAD;
  for (const b of run.evidence) {
    const extent = p.extent(operations.start[b], operations.end[b], 2);
    if (!extent) continue;
    const [left] = extent;
    const box = layout.lanes[operations.lane[b]];
    if (operations.number[b]) labels.push({ box, left, text: `#${operations.number[b]}` });
    const y = box.base + operations.row[b] * box.row;
    if (operations.what(b) !== 'affected' || left < (reached.get(y) ?? -Infinity) + 1) continue;
    reached.set(y, left);
    affectedMark(g, left, y, Math.max(2, box.row - 1.5));
  }
  /** @type {Map<LaneBox, number>} */
  const free = new Map();
  for (const { box, left, text } of labels) { // neighbouring labels move aside, because each is in the report's table
    const x = Math.max(left - 2, free.get(box) ?? p.view.gutter);
    p.words(text, x, box.links - 4, { colour: BAD, size: 10, weight: 700, halo: '#fff' });
    free.set(box, x + p.wide(text, 10, 700) + 3);
  }
}

/**
 * Draw a pin, which differs from an ordinary operation in shape as well as in colour.
 * @param {CanvasRenderingContext2D} g
 * @param {number} x
 * @param {number} y
 * @param {number} height
 */
export function affectedMark(g, x, y, height) {
  g.fillStyle = BAD;
  g.fillRect(x, y, 2, height);
  g.fillRect(x - 1, y - 3, 4, 4);
}

/**
 * @param {CanvasRenderingContext2D} g
 * @param {number} x
 * @param {number} y
 */
export function restartMark(g, x, y) {
  g.fillStyle = INK;
  g.beginPath();
  g.moveTo(x, y - 7);
  g.lineTo(x + 8, y);
  g.lineTo(x, y + 7);
  g.fill();
}

/**
 * Name the rows of a member's lane, in the gutter.
 * @param {Painter} p
 * @param {number} lane
 */
export function nameMemberRows(p, lane) {
  const { traffic } = p.run;
  const box = p.layout.lanes[lane];

  /**
   * @param {string} text
   * @param {number} y
   */
  const label = (text, y) =>
    p.words(p.fitted(text, p.view.gutter - 14, 10), p.view.gutter - 7, y, { colour: SOFT, size: 10, align: 'right' });
  if (box.rows) label('client', box.base + 6);
  if (!traffic || p.figures.mode !== 'density') return;
  traffic.linksOf[lane].forEach((link, row) => {
    label(link.source < 0 ? '← a service' : `→ ${traffic.name(link.target)}`, box.links + (row + 1) * box.linkRow - 6);
  });
}
