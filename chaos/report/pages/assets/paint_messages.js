// Draw messages as arrows, or as density strips on the lanes when there are too many.
// A message that never arrived is drawn as a stub with a cross. A series of them becomes one band.

import { present } from '../../picture/present.js';
import { inCone } from './paint_lanes.js';
import { BAD, CLASS_COLOURS, FUTURE, PAST } from './palette.js';
import { firstNotBelow } from './sorted.js';

/** @import { Cones } from './causes.js' */
/** @import { Run } from './data.js' */
/** @import { Line, Painter } from './paint.js' */
/** @import { View } from './view.js' */

const ARROWS_MAX = 1600;
const BAND_GAP = 90; // pixels; lost messages that are closer together belong to one series
const BAND_CROSSES_MIN = 4;
const BAND_HEIGHT = 12;
const ELECTION_GAP = 24; // pixels between two election messages on a link, while the others are not drawn
const LABELS_MAX = 60;

/**
 * Draw the messages in view, and return how many were drawn as arrows.
 * @param {Painter} p
 */
export function paintMessages(p) {
  const { run, view, state } = p;
  const { messages } = run;
  const { cone } = state;
  /** @type {number[]} */
  const shown = [];
  /** @type {number[]} */
  const lost = [];
  let hidden = 0;
  messages.within(view.first, view.last, (m) => {
    if (!state.classes[messages.class[m]] || (cone?.isLife && !inFuture(cone, run, m))) return;
    if (messages.received[m] < 0) { if (state.lost) lost.push(m); }
    else if (messages.from[m] !== messages.to[m]) shown.push(m);
    else hidden++;
  });
  const dense = shown.length > ARROWS_MAX;
  p.figures.mode = dense ? 'density' : 'arrows';
  p.figures.inView = shown.length + lost.length + hidden;
  let arrows = shown;
  if (dense) {
    paintDensity(p);
    const election = messages.classes.indexOf('election');
    const rare = spacedOut(p, shown.filter((m) => messages.class[m] === election), ELECTION_GAP);
    arrows = rare.length <= ARROWS_MAX / 2 ? rare : [];
    if (cone) {
      arrows = arrows.concat(
        thinned(shown.filter((m) => inPast(cone, run, m) || inFuture(cone, run, m)), ARROWS_MAX / 2),
      );
    }
  }
  paintArrows(p, arrows);
  const { bands, single } = lostSeries(p, lost);
  p.inBands = new Set(bands.flat());
  for (const band of bands) paintBand(p, band);
  paintStubs(p, spacedOut(p, single, 3));
  if (!dense && arrows.length + single.length <= LABELS_MAX) nameMessages(p, [...single, ...arrows]);
  return arrows.length;
}

/**
 * Leave out the messages that follow another on the same link by less than `gap` pixels.
 * @param {Painter} p
 * @param {number[]} list
 * @param {number} gap
 */
function spacedOut(p, list, gap) {
  const { messages } = p.run;
  /** @type {Map<string, number>} */
  const taken = new Map();
  return list.filter((m) => {
    const [x, link] = [p.view.x(messages.start[m]), `${messages.from[m]} ${messages.to[m]}`];
    if (x - (taken.get(link) ?? -Infinity) < gap) return false;
    taken.set(link, x);
    return true;
  });
}

/**
 * Divide lost messages, which are in order, into the series of one sender that become bands, and the others.
 * @param {Pick<Painter, 'run' | 'view'>} p
 * @param {number[]} lost
 */
export function lostSeries({ run: { messages }, view }, lost) {
  /** @type {{ members: number[], crosses: number, x: number }[]} */
  const series = [];
  /** @type {Map<number, typeof series[number]>} */
  const latest = new Map();
  for (const m of lost) {
    const x = view.x(messages.start[m]);
    let current = latest.get(messages.from[m]);
    if (!current || x - current.x > BAND_GAP) {
      current = { members: [], crosses: 0, x: -Infinity };
      latest.set(messages.from[m], current);
      series.push(current);
    }
    // The messages of one broadcast are no repetition.
    if (x - current.x >= 3) Object.assign(current, { crosses: current.crosses + 1, x });
    current.members.push(m);
  }
  /** @param {{ crosses: number }} oneSeries */
  const isBand = ({ crosses }) => crosses >= BAND_CROSSES_MIN;
  return {
    bands: series.filter(isBand).map(({ members }) => members),
    single: series.filter((each) => !isBand(each)).flatMap(({ members }) => members),
  };
}

/**
 * Draw a series of lost messages at the top of their sender's lane, and say how many went where.
 * @param {Painter} p
 * @param {number[]} band
 */
function paintBand(p, band) {
  const { g, run, layout, targets } = p;
  const { messages } = run;
  const extent = p.extent(messages.start[band[0]], messages.start[present(band.at(-1))], 6);
  if (!extent) return;
  const [left, right] = extent;
  const top = layout.lanes[messages.from[band[0]]].top + 1;
  const lanes = [...new Set(band.map((m) => messages.to[m]))].filter((l) => l >= 0).sort((a, b) => a - b);
  const receivers = lanes.length ? ` to ${lanes.map((l) => run.lanes[l].name).join(', ')}` : '';
  const text = `× ${band.length.toLocaleString('en')} lost${receivers}`;
  g.fillStyle = '#fbdde3';
  g.fillRect(left, top, right - left, BAND_HEIGHT);
  g.fillStyle = BAD;
  g.fillRect(left, top + BAND_HEIGHT - 1, right - left, 1);
  const label = p.fitted(text, right - left - 6, 10, 600) || '×';
  // A role's name begins where the series does.
  const end = Math.min(right, p.view.width) - 3;
  p.words(label, end, top + BAND_HEIGHT / 2, { colour: BAD, size: 10, weight: 600, align: 'right' });
  const describe = () => `${text}\nHeartbeats are sampled. Zoom in to see each one.`;
  targets.push({ area: [left, top, right - left, BAND_HEIGHT], describe });
}

/**
 * @param {number[]} list
 * @param {number} most
 */
function thinned(list, most) {
  if (list.length <= most) return list;
  const step = list.length / most;
  return Array.from({ length: Math.floor(most) }, (_, i) => list[Math.floor(i * step)]);
}

/**
 * @param {Cones} cone
 * @param {Run} run
 * @param {number} m
 */
function inPast(cone, run, m) {
  return cone.past.member[run.messages.received[m]] === 1;
}
/**
 * @param {Cones} cone
 * @param {Run} run
 * @param {number} m
 */
function inFuture(cone, run, m) {
  return cone.future.member[run.messages.sent[m]] === 1;
}

/**
 * Draw the arrows, with one path per style.
 * @param {Painter} p
 * @param {number[]} list
 */
function paintArrows(p, list) {
  const { g, run, state } = p;
  const { messages } = run;
  const heads = list.length < 500;
  /** @type {Map<string, Path2D>} */
  const paths = new Map();
  /** @param {string} style */
  const path = (style) => {
    if (!paths.has(style)) paths.set(style, new Path2D());
    return present(paths.get(style));
  };
  for (const m of list) {
    if (state.cone && inPast(state.cone, run, m)) arrow(path('past'), ends(p, m), true);
    else if (state.cone && inFuture(state.cone, run, m)) arrow(path('future'), ends(p, m), true);
    else arrow(path(messages.classes[messages.class[m]]), ends(p, m), heads);
  }
  const crowded = list.length > 700 ? 0.4 : list.length > 250 ? 0.6 : 0.85;
  for (const [style, found] of paths) {
    const marked = style === 'past' || style === 'future';
    g.strokeStyle = style === 'past' ? PAST : style === 'future' ? FUTURE : CLASS_COLOURS[style];
    g.globalAlpha = marked
      ? 0.9
      : state.cone
      ? 0.13
      : style === 'election' && p.figures.mode === 'arrows'
      ? 0.9
      : style === 'election' && list.length > 60
      ? 0.35
      : crowded;
    g.lineWidth = marked || style === 'election' ? 1.5 : 1;
    g.stroke(found);
  }
  g.globalAlpha = 1;
}

/**
 * Label each message with its type, beside its arrow or cross, unless another label is in the way.
 * @param {Painter} p
 * @param {number[]} list
 */
function nameMessages(p, list) {
  const { messages } = p.run;
  /** @type {{ x: number, y: number, right: number }[]} */
  const taken = [];
  for (const m of list) {
    const lost = messages.received[m] < 0;
    const [x1, y1, x2, y2] = lost ? [stub(p, m)[0], 0, 0, stub(p, m)[2]] : ends(p, m);
    const [x, y] = lost ? [x1 + 11, y2] : [x1 + (x2 - x1) * 0.35 + 5, y1 + (y2 - y1) * 0.35];
    const [text] = messages.types[messages.type[m]];
    const right = x + p.wide(text, 9.5);
    if (
      x < p.view.gutter || right > p.view.width ||
      taken.some((other) => Math.abs(other.y - y) < 11 && x < other.right && right > other.x)
    ) continue;
    taken.push({ x, y, right });
    p.words(text, x, y, {
      size: 9.5,
      colour: lost ? BAD : CLASS_COLOURS[messages.classes[messages.class[m]]],
      halo: '#ffffffb0',
    });
  }
}

/**
 * Return the two ends of the arrow of a message.
 * @param {Painter} p
 * @param {number} m
 * @returns {Line}
 */
export function ends(p, m) {
  const { run, view, layout } = p;
  const { messages } = run;
  const [from, to] = [layout.lanes[messages.from[m]], layout.lanes[messages.to[m]]];
  return [view.x(messages.start[m]), from.line, view.x(messages.end[m]), to.line];
}

/**
 * @param {Path2D} path
 * @param {Line} line
 * @param {boolean} head
 */
export function arrow(path, [x1, y1, x2, y2], head) {
  path.moveTo(x1, y1);
  path.lineTo(x2, y2);
  if (!head) return;
  const angle = Math.atan2(y2 - y1, x2 - x1);
  for (const turn of [-0.42, 0.42]) {
    path.moveTo(x2, y2);
    path.lineTo(x2 - 7 * Math.cos(angle + turn), y2 - 7 * Math.sin(angle + turn));
  }
}

/**
 * Draw lost messages a third of the way to their destination.
 * @param {Painter} p
 * @param {number[]} lost
 */
function paintStubs(p, lost) {
  const { g, run, state } = p;
  const { messages } = run;
  for (const m of lost) {
    const [x, from, to] = stub(p, m);
    g.globalAlpha = state.cone && !inCone(state.cone, messages.sent[m]) ? 0.25 : 0.9;
    g.strokeStyle = BAD;
    g.lineWidth = 1;
    g.setLineDash(messages.state[m] === 1 ? [] : [3, 2]);
    g.beginPath();
    g.moveTo(x, from);
    g.lineTo(x + 5, to);
    g.stroke();
    g.setLineDash([]);
    p.cross(x + 5, to, 2.6);
    g.globalAlpha = 1;
  }
}

/**
 * Return [x, from y, to y] for a message that never arrived.
 * @param {Painter} p
 * @param {number} m
 */
export function stub(p, m) {
  const { run, view, layout } = p;
  const { messages } = run;
  const from = layout.lanes[messages.from[m]].line;
  const to = messages.to[m] < 0 ? from - 26 : layout.lanes[messages.to[m]].line;
  const reach = Math.sign(to - from || 1) * Math.min(Math.abs(to - from) * 0.36, 34);
  return [view.x(messages.start[m]), from, from + reach];
}

/**
 * Draw each lane's sent and received message counts, in bins of three pixels, on either side of its baseline.
 * @param {Painter} p
 */
function paintDensity(p) {
  const { g, run, view, layout, state } = p;
  const key = state.classes.join();
  if (p.touches?.key !== key) p.touches = touches(run, state.classes, key);
  const bin = 3;
  const bins = Math.ceil((view.width - view.gutter) / bin);
  const found = p.touches.of.map((times) => densities(times, view, bin, bins));
  const most = Math.max(...found.map((each) => each.most), 1);
  run.lanes.forEach((_, l) => {
    const box = layout.lanes[l];
    const room = run.lanes[l].kind === 'replica' ? Math.max(6, Math.min(box.height / 2 - 22, 30)) : 9;
    const foot = run.lanes[l].kind === 'replica' ? box.line - 19 : box.line - 2;
    g.fillStyle = state.cone ? '#8fa1b344' : '#8fa1b3aa';
    found[l].counts.forEach((count, b) => {
      if (!count) return;
      const tall = Math.max(1, Math.sqrt(count / most) * room);
      g.fillRect(view.gutter + b * bin, foot - tall, bin - 0.5, tall);
    });
  });
}

/**
 * @param {Run} run
 * @param {boolean[]} classes
 * @param {string} key
 */
function touches(run, classes, key) {
  const { messages } = run;
  /** @type {number[][]} */
  const of = run.lanes.map(() => []);
  for (let m = 0; m < messages.count; m++) {
    if (!classes[messages.class[m]]) continue;
    of[messages.from[m]].push(messages.start[m]);
    if (messages.received[m] >= 0) of[messages.to[m]].push(messages.end[m]);
  }
  return { key, of: of.map((list) => Float64Array.from(list).sort()) };
}

/**
 * @param {Float64Array} list
 * @param {View} view
 * @param {number} bin
 * @param {number} bins
 */
function densities(list, view, bin, bins) {
  const counts = new Uint32Array(bins);
  let most = 0;
  let from = firstNotBelow(list, view.us(view.gutter));
  for (let b = 0; b < bins && from < list.length; b++) {
    const to = firstNotBelow(list, view.us(view.gutter + (b + 1) * bin), from);
    counts[b] = to - from;
    most = Math.max(most, counts[b]);
    from = to;
  }
  return { counts, most };
}
