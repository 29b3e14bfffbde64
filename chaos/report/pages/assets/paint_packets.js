// Draw the traffic of a system under test: an arrow for each packet or, if they are too many, a strip for each link.
// Everything that is drawn is also added to `p.targets`, so that the pointer finds exactly what the reader sees.

import { STATE_HEIGHT } from './layout.js';
import { arrow } from './paint_messages.js';
import { BAD, SOFT } from './palette.js';
import { duration } from './text.js';

/** @import { Area, Line, Painter } from './paint.js' */
/** @import { Link, Packet, Traffic } from './traffic.js' */

/**
 * The arrow of a packet, or one end of it.
 * @typedef {object} Arrow
 * @property {Packet} packet
 * @property {Line} line
 * @property {string} colour
 * @property {number[]} dash
 * @property {string} label
 * @property {boolean} departs
 * @property {boolean} arrives
 */

export const PACKET_ARROWS_MAX = 250;
const FLIGHT_PIXELS_MAX = 300; // a longer arrow would be too flat to follow, so only its two ends are drawn
const BUCKET_PIXELS = 5;
/** @type {Record<string, { colour: string, dash: number[], text: string }>} */
export const PACKET_STYLES = {
  delivered: { colour: '#7d91a5', dash: [], text: 'delivered' },
  delayed: { colour: '#c77700', dash: [], text: 'delayed' },
  dropped: { colour: BAD, dash: [], text: 'dropped' },
  unknown: { colour: '#55524a', dash: [2, 3], text: 'fate unknown' },
  open: { colour: '#0b8686', dash: [7, 2], text: 'opened' },
  reset: { colour: '#9b2fae', dash: [7, 2], text: 'refused or reset' },
};

/**
 * Draw the traffic in view, and return how many packets were drawn as arrows.
 * @param {Painter} p
 * @param {Traffic} traffic
 */
export function paintTraffic(p, traffic) {
  const { view, figures } = p;
  const visible = traffic.within(view.first, view.last, PACKET_ARROWS_MAX);
  const countedOnly = traffic.counted.filter(([start, end]) => start <= view.last && end >= view.first);
  const isDense = !visible || countedOnly.length > 0;
  figures.mode = isDense ? 'density' : 'arrows';
  figures.countedOnly = countedOnly.length > 0;
  figures.inView = isDense
    ? traffic.links.reduce((sum, link) => sum + traffic.count(link, view.first, view.last).all, 0)
    : visible.length;
  for (const gap of traffic.gaps) paintGap(p, gap);
  if (isDense) paintLinks(p, traffic);
  for (const [start, end] of countedOnly) paintCountedOnly(p, start, end);
  if (!visible) return 0;
  const arrows = visible.flatMap((index) => arrowsOf(p, traffic.packet(index)));
  for (const each of arrows) paintPacket(p, traffic, each);
  namePackets(p, arrows);
  return visible.length;
}

/**
 * @param {Painter} p
 * @param {Traffic['gaps'][number]} gap
 */
function paintGap(p, { lane, start, end, why }) {
  const extent = p.extent(start, end, 2);
  if (!extent) return;
  const box = p.layout.lanes[lane];
  const left = Math.max(extent[0], p.view.gutter);
  /** @type {Area} */
  const area = [left, box.links, extent[1] - left, box.top + box.height - box.links - 2];
  gapBox(p.g, ...area);
  const text = `not captured: ${why}`;
  p.words(p.fitted(text, area[2] - 8, 10), left + 4, box.links + area[3] / 2, { colour: SOFT, size: 10 });
  p.targets.push({ area, describe: () => text });
}

/**
 * @param {CanvasRenderingContext2D} g
 * @param {Area} area
 */
export function gapBox(g, ...area) {
  g.fillStyle = '#eeeeea';
  g.fillRect(...area);
  g.strokeStyle = '#8b8b83';
  g.lineWidth = 1;
  g.setLineDash([2, 3]);
  g.strokeRect(...area);
  g.setLineDash([]);
}

/**
 * @param {Painter} p
 * @param {number} start
 * @param {number} end
 */
function paintCountedOnly(p, start, end) {
  const extent = p.extent(start, end, 2);
  if (!extent) return;
  const [left, right] = extent;
  const y = p.view.scroll + p.view.height - 15;
  p.g.fillStyle = '#e3e8ed';
  p.g.fillRect(left, y, right - left, 15);
  p.words(p.fitted('counts only', right - left - 8, 10), Math.max(left, p.view.gutter) + 4, y + 8, { size: 10 });
}

/**
 * Draw each link's packets as columns, stacked by outcome. All links share one scale.
 * @param {Painter} p
 * @param {Traffic} traffic
 */
function paintLinks(p, traffic) {
  const { g, view, layout } = p;
  const step = traffic.bin * Math.ceil((BUCKET_PIXELS * view.scale) / traffic.bin);
  /** @param {number} us */
  const bucketOf = (us) => Math.floor(us / step) * step;
  /** @type {{ us: number, foot: number, counts: Record<string, number>, room: number }[]} */
  const columns = [];
  let most = 1;
  layout.lanes.forEach((box, lane) =>
    traffic.linksOf[lane].forEach((link, row) => {
      const top = box.links + row * box.linkRow;
      if (top + box.linkRow < view.scroll || top > view.scroll + view.height) return;
      const foot = top + box.linkRow - 1;
      g.fillStyle = '#1c273318';
      g.fillRect(view.gutter, foot, view.width, 1);
      for (let us = bucketOf(view.first); us < view.us(view.width); us += step) {
        const counts = traffic.count(link, us, us + step);
        if (counts.all) columns.push({ us, foot, counts, room: box.linkRow - 2 });
        most = Math.max(most, counts.all);
      }
      /** @param {number} us */
      const describe = (us) => describeBucket(traffic, link, bucketOf(us), step);
      p.targets.push({ area: [view.gutter, top, view.width, box.linkRow], link, describe });
    })
  );
  g.globalAlpha = 0.62; // the roles and the operations come first
  for (const [outcome, { colour }] of Object.entries(PACKET_STYLES)) {
    g.fillStyle = colour;
    for (const column of columns.filter(({ counts }) => counts[outcome])) {
      const { us, counts, room } = column;
      const whole = 3 + (room - 3) * Math.sqrt(counts.all / most);
      const height = Math.max(2, (whole * counts[outcome]) / counts.all); // one drop in a thousand stays visible
      column.foot -= height;
      g.fillRect(view.x(us), column.foot, step / view.scale - 1, height);
    }
  }
  g.globalAlpha = 1;
}

/**
 * @param {Traffic} traffic
 * @param {Link} link
 * @param {number} us
 * @param {number} step
 */
function describeBucket(traffic, link, us, step) {
  const counts = traffic.count(link, us, us + step);
  const parts = Object.entries(PACKET_STYLES).filter(([outcome]) => counts[outcome]).map(([outcome, { text }]) =>
    `${counts[outcome]} ${text}`
  );
  const period = `in ${duration(step)} from ${traffic.clock.format(us)}`;
  return `${traffic.route(link)}: ${parts.join(', ') || 'no packets'}\n${period} · click to zoom in`;
}

/**
 * Return a packet's arrow, or the two ends of a long one. A packet that was not seen to arrive ends on the way.
 * @param {Painter} painter
 * @param {Packet} packet
 * @returns {Arrow[]}
 */
function arrowsOf({ view, layout }, packet) {
  const { source, target, sent, flight_us: flight } = packet;

  /**
   * @param {number} lane
   * @param {number} other
   */
  const lineOf = (lane, other) => (lane < 0 ? layout.lanes[Math.max(other, 0)].line + 56 : layout.lanes[lane].line);
  const [from, to] = [lineOf(source, target), lineOf(target === source ? -1 : target, source)];
  const edge = (Math.sign(to - from) * STATE_HEIGHT) / 2;
  const reach = Math.sign(to - from) * Math.min(90, 26 + Math.abs(to - from) * 0.17);
  const [x1, x2] = [view.x(sent), view.x(sent + Math.max(0, flight ?? 0))];
  const opens = packet.outcome === 'delivered' && ['open', 'accept'].includes(packet.kind);
  const { colour, dash } = PACKET_STYLES[opens ? 'open' : packet.outcome];
  const label = packet.kind === 'data' ? packet.text || `${packet.payload_bytes} B` : packet.kind;
  /** @type {Arrow} */
  const whole = { packet, colour, dash, label, departs: true, arrives: true, line: [x1, from + edge, x2, to - edge] };
  /** @type {Arrow} */
  const departure = { ...whole, arrives: false, line: [x1, from + edge, x1 + 8, from + reach] };
  if (flight === null) return [departure];
  if (x2 - x1 <= FLIGHT_PIXELS_MAX) return [whole];
  return [
    { ...departure, label: `arrives in ${duration(flight)}: ${label}` },
    {
      ...whole,
      departs: false,
      label: `sent ${duration(flight)} ago: ${label}`,
      line: [x2 - 8, to - reach, x2, to - edge],
    },
  ];
}

/**
 * @param {Painter} p
 * @param {Traffic} traffic
 * @param {Arrow} arrow
 */
function paintPacket(p, traffic, { packet, line, colour, dash, departs, arrives }) {
  const { g, view, state } = p;
  const [x1, y1, x2, y2] = line;
  const picked = state.packet === packet.index;
  const path = new Path2D();
  arrow(path, line, arrives);
  g.strokeStyle = colour;
  g.lineWidth = picked ? 3 : 1;
  g.setLineDash(dash);
  g.stroke(path);
  g.setLineDash([]);
  g.fillStyle = colour;
  if (departs) g.fillRect(x1 - 2, y1 - 3, 4, 6); // tells an arrow that starts on a lane from one that crosses it
  if (packet.fate === 'dropped') p.cross(x2, y2, 3);
  if (packet.fate === 'unknown') {
    p.words('?', x2, y2 + Math.sign(y2 - y1) * 5, { colour, weight: 700, align: 'center' });
  }
  if (picked && arrives) {
    const error = traffic.clockError / view.scale;
    g.fillStyle = '#1c273355';
    g.fillRect(x2 - error, y2 - 3, 2 * error, 6);
  }
  p.targets.push({ line, packet, describe: () => `${traffic.describe(packet)}\n${packet.text}`.trim() });
}

/**
 * Return the x at which a line passes a row of text at height `y`, or NaN if it does not.
 * @param {Line} line
 * @param {number} y
 */
function crossingAt([x1, y1, x2, y2], y) {
  return y < Math.min(y1, y2) - 6 || y > Math.max(y1, y2) + 6 ? NaN : x1 + ((x2 - x1) * (y - y1)) / (y2 - y1);
}

/**
 * Label the arrows that have room for it, with their payload or their kind.
 * @param {Painter} p
 * @param {Arrow[]} arrows
 */
function namePackets(p, arrows) {
  /** @type {{ x: number, y: number, right: number }[]} */
  const taken = [];
  for (const { line: [x1, y1, x2, y2], packet, colour, label, departs, arrives } of arrows) {
    let along = Math.min(1, (y2 > y1 ? 48 : 30) / Math.abs(y2 - y1));
    if (departs !== arrives) along = departs ? 1 : 0.3; // a stub's label stays clear of the lane's bar
    const [x, y] = [x1 + (x2 - x1) * along + 6, y1 + (y2 - y1) * along];
    const crossing = arrows.map((other) => crossingAt(other.line, y)).filter((at) => at > x);
    const room = Math.min(280, p.view.width - x - 8, ...crossing.map((at) => at - x - 5));
    if (room < Math.min(60, 6 * label.length)) continue; // a few letters would only add clutter
    const text = p.fitted(label, room, 10);
    const right = x + p.wide(text, 10) + 6;
    if (
      x < p.view.gutter || right > p.view.width ||
      taken.some((other) => Math.abs(other.y - y) < 12 && x < other.right && right > other.x)
    ) continue;
    taken.push({ x, y, right });
    p.words(text, x, y, { size: 10, colour: packet.outcome === 'delivered' ? SOFT : colour, halo: '#ffffffd0' });
  }
}
