// The legend. Its entries for messages are buttons that hide or show them.

import { present } from '../../picture/present.js';
import { $, element } from './dom.js';
import { affectedMark, assertionMark, FAULT_LANE_COLOURS, restartMark, SYSTEM_OP_COLOURS } from './paint_members.js';
import { gapBox, PACKET_STYLES } from './paint_packets.js';
import {
  BAD,
  CLASS_COLOURS,
  CLASS_LABELS,
  INK,
  OBSERVED,
  OBSERVED_STATES,
  OP_COLOURS,
  RUN_COLOURS,
  SIDES,
  termColour,
} from './palette.js';
import { duration } from './text.js';

/** @import { Run } from './data.js' */
/** @import { Timeline } from './timeline.js' */

// The ends of a workload that share an entry, because they have the same colour.
const WORKLOAD_ENDS = {
  succeeded: ['ok'],
  'ran until stopped': ['stopped'],
  failed: ['failed', 'oom', 'timeout'],
  fenced: ['fenced', 'lease'],
  lost: ['lost'],
};

/** @typedef {(g: CanvasRenderingContext2D) => void} Paint */
/** @typedef {[text: string, paint: Paint]} LegendEntry */

/** @param {Timeline} timeline */
export function showLegend(timeline) {
  const { run, state } = timeline;
  const changed = () => {
    showLegend(timeline);
    timeline.moved();
  };
  const items = [];
  const used = new Set(run.messages.class);
  for (const [index, name] of run.messages.classes.entries()) {
    if (!used.has(index)) continue;
    items.push(toggle(CLASS_LABELS[name], (g) => stroke(g, CLASS_COLOURS[name]), state.classes[index], () => {
      state.classes[index] = !state.classes[index];
      changed();
    }));
  }
  const { dropped, unseen } = run.summary;
  if (dropped + unseen) {
    items.push(toggle(`lost (${dropped} dropped, ${unseen} never received)`, stubIcon, state.lost, () => {
      state.lost = !state.lost;
      changed();
    }));
  }
  for (const [text, paint] of legendEntries(run)) items.push(element('span', {}, icon(paint), text));
  if (run.traffic?.clockError) {
    items.push(
      element('span', { class: 'caveat' }, `The nodes' clocks may differ by ${duration(run.traffic.clockError)}.`),
    );
  }
  for (const text of run.system?.caveats ?? []) items.push(element('span', { class: 'caveat' }, text));
  $('legend').replaceChildren(...items);
}

/**
 * @param {string} text
 * @param {Paint} paint
 * @param {boolean} on
 * @param {() => void} act
 */
function toggle(text, paint, on, act) {
  const button = element('button', { type: 'button', 'aria-pressed': String(on) }, icon(paint), text);
  button.onclick = act;
  return button;
}

/** @param {Paint} paint */
function icon(paint) {
  const canvas = element('canvas', { width: 40, height: 24, 'aria-hidden': 'true' });
  canvas.style.width = '20px';
  canvas.style.height = '12px';
  const g = present(canvas.getContext('2d'));
  g.scale(2, 2);
  paint(g);
  return canvas;
}

/**
 * @param {CanvasRenderingContext2D} g
 * @param {string} colour
 * @param {number[]} [dash]
 */
function stroke(g, colour, dash = []) {
  g.strokeStyle = colour;
  g.lineWidth = 2;
  g.setLineDash(dash);
  g.beginPath();
  g.moveTo(1, 10);
  g.lineTo(18, 3);
  g.stroke();
  g.setLineDash([]);
  g.beginPath();
  g.moveTo(12, 2);
  g.lineTo(18, 3);
  g.lineTo(15, 8);
  g.stroke();
}

/** @param {CanvasRenderingContext2D} g */
function stubIcon(g) {
  g.strokeStyle = BAD;
  g.lineWidth = 1.5;
  g.beginPath();
  g.moveTo(2, 10);
  g.lineTo(10, 6);
  g.moveTo(8, 3);
  g.lineTo(13, 9);
  g.moveTo(8, 9);
  g.lineTo(13, 3);
  g.stroke();
}

/**
 * Return the legend entries that apply to this run.
 * @param {Run} run
 * @returns {LegendEntry[]}
 */
function legendEntries(run) {
  /**
   * @param {string} colour
   * @param {number} y
   * @param {number} height
   * @returns {Paint}
   */
  const box = (colour, y, height) => (g) => {
    g.fillStyle = colour;
    g.fillRect(0, y, 20, height);
  };
  /** @param {string} kind */
  const has = (kind) => run.kinds.includes(kind);
  const found = run.system ? systemLegend(run) : [];
  if (run.roles.count && !run.system) found.push(['leader, colour = term', box(termColour(2), 1, 10)]);
  if (has('commit')) {
    found.push(['commit', (g) => {
      g.fillStyle = '#0b6e4f';
      g.beginPath();
      g.moveTo(10, 1);
      g.lineTo(15, 11);
      g.lineTo(5, 11);
      g.fill();
    }]);
  }
  if (has('lease')) {
    found.push(['lease granted', (g) => {
      g.fillStyle = '#8a6116';
      g.beginPath();
      g.moveTo(10, 1);
      g.lineTo(15, 6);
      g.lineTo(10, 11);
      g.lineTo(5, 6);
      g.fill();
    }], ['lease expired', (g) => {
      g.strokeStyle = BAD;
      g.lineWidth = 1.5;
      g.beginPath();
      g.moveTo(10, 1.5);
      g.lineTo(14.5, 6);
      g.lineTo(10, 10.5);
      g.lineTo(5.5, 6);
      g.closePath();
      g.stroke();
    }]);
  }
  if (has('place')) {
    found.push(['placement decided', (g) => {
      g.fillStyle = '#0072b2';
      g.fillRect(6, 2, 8, 8);
    }]);
  }
  if (run.workloads.count) found.push(['workload', box(RUN_COLOURS.running, 3, 6)]);
  const ends = new Set(Array.from({ length: run.workloads.count }, (_, b) => run.workloads.what(b)));
  for (const [text, ways] of Object.entries(WORKLOAD_ENDS)) {
    if (ways.some((way) => ends.has(way))) found.push([text, box(RUN_COLOURS[ways[0]], 3, 6)]);
  }
  if (run.operations.count && !run.system) {
    found.push(['acknowledged', box(OP_COLOURS.acked, 3, 6)], ['rejected', (g) => {
      g.strokeStyle = OP_COLOURS.refused;
      g.lineWidth = 1.5;
      g.strokeRect(1, 3, 18, 6);
    }], ['unknown', (g) => {
      g.strokeStyle = OP_COLOURS.unknown;
      g.lineWidth = 1.5;
      g.strokeRect(1, 3, 18, 6);
      g.fillStyle = OP_COLOURS.unknown;
      g.fillRect(2, 5.4, 16, 1.2);
    }]);
  }
  if (run.absences.count) {
    found.push(['down', (g) => {
      g.fillStyle = '#5a687640';
      g.fillRect(0, 0, 20, 12);
      g.strokeStyle = '#1c273366';
      g.beginPath();
      for (let x = -6; x < 20; x += 6) {
        g.moveTo(x, 12);
        g.lineTo(x + 12, 0);
      }
      g.stroke();
    }]);
  }
  const absences = Array.from({ length: run.absences.count }, (_, b) => run.absences.what(b));
  if (absences.some((what) => what in OBSERVED_STATES)) {
    found.push(['observed fault', box(`${OBSERVED}59`, 0, 12)]);
  }
  if (run.bands.some((band) => band.sides.length)) {
    found.push(['sides of a partition', (g) => {
      g.fillStyle = SIDES[1];
      g.fillRect(0, 0, 10, 12);
      g.fillStyle = SIDES[0];
      g.fillRect(10, 0, 10, 12);
    }]);
  }
  return found;
}

/**
 * Return the [text, paint] entries of the legend that apply to this system.
 * @param {Run} run
 */
function systemLegend(run) {
  const { operations, traffic } = run;

  /**
   * @param {string} colour
   * @returns {Paint}
   */
  const box = (colour) => (g) => {
    g.fillStyle = colour;
    g.fillRect(7, 1, 6, 10);
  };
  const outcomes = new Set(Array.from({ length: operations.count }, (_, b) => operations.what(b)));
  /** @type {LegendEntry[]} */
  const entries = [['acked', 'operation ok'], ['refused', 'failed'], ['unknown', 'outcome unknown']]
    .filter(([outcome]) => outcomes.has(outcome)).map(([outcome, text]) => [text, box(SYSTEM_OP_COLOURS[outcome])]);
  if (outcomes.has('affected')) entries.push(['affected by violation', (g) => affectedMark(g, 9, 3, 9)]);
  const inFaultLane = new Set(Array.from({ length: run.faults.count }, (_, b) => run.faults.what(b)));
  for (const what of ['step', 'failed step']) {
    if (inFaultLane.has(what)) entries.push([`${what} of the test`, box(FAULT_LANE_COLOURS[what])]);
  }
  entries.push(['log line', (g) => {
    g.fillStyle = INK;
    g.fillRect(10, 3, 1, 6);
  }]);
  if (run.restarts.size) entries.push(['restart', (g) => restartMark(g, 6, 6)]);
  if (run.assertions.length) entries.push(['assertion', (g) => assertionMark(g, 10, 6, true)]);
  if (!traffic) return entries;
  const seen = new Set(traffic.links.flatMap((link) => link.series.map((series) => series.outcome))).add('open');
  for (const [outcome, { colour, dash, text }] of Object.entries(PACKET_STYLES)) {
    if (seen.has(outcome)) {
      entries.push([
        outcome === 'delivered' ? 'packet delivered' : text,
        outcome === 'dropped' ? stubIcon : (g) => stroke(g, colour, dash),
      ]);
    }
  }
  if (traffic.gaps.length) entries.push(['not captured', (g) => gapBox(g, 1, 1, 18, 10)]);
  return entries;
}
