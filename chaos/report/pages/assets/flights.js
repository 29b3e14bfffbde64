// The messages and packets that travel across the picture during a playback.

import { h, patch } from '../../picture/dom.js';
import { present } from '../../picture/present.js';
import { $ } from './dom.js';
import { firstNotBelow } from './sorted.js';

/** @import { Run } from './data.js' */
/** @import { Life } from './follow.js' */
/** @import { Traffic } from './traffic.js' */

/**
 * A message or a packet between two named lanes. Its times are in microseconds.
 * @typedef {object} Flight
 * @property {string} from
 * @property {string} to
 * @property {number} sent The event, or -1 for a packet.
 * @property {number} start
 * @property {number} length
 * @property {string} kind
 * @property {boolean} isLost
 */

const FLIGHT_S = 0.6; // on the screen. A message really takes less than a millisecond, and would not be seen.
const PER_LINK = 2;
const EXAMINED_MAX = 5000;
const LOST_AT = 0.5; // of the way
/**
 * The shapes differ, so that colour is not needed to tell them apart.
 * @type {Record<string, string>}
 */
const SHAPES = { election: 'M0 -8L8 0 0 8 -8 0Z', call: 'M-5 -5H5V5H-5Z', lost: 'M-6 -6L6 6M6 -6L-6 6' };
const DOT = 'M-4.5 0a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0 -9 0';

/**
 * Return a sample of what is under way at a time, when `rate` seconds of the run pass in a second. With a `life`, only
 * its messages are.
 * @param {Run} run
 * @param {number} us
 * @param {number} rate
 * @param {Life | null} life
 */
export function flightsAt(run, us, rate, life) {
  const window = FLIGHT_S * rate * 1e6;
  // The first message of each link in each slot is drawn. Slots stay put as time passes, so no flight ends halfway.
  const slot = 2 ** Math.round(Math.log2(window / PER_LINK));
  const since = Math.floor((us - window) / slot) * slot;
  const flights = run.traffic ? packets(run.traffic, since, us) : messages(run, since, us);
  /** @param {Flight} flight */
  const concerns = ({ from, to, sent }) =>
    !life || life.events.has(sent) || (life.kind === 'node' && [from, to].includes(life.id));
  /** @param {Flight} flight */
  const groupOf = ({ from, to, start, kind }) => `${from} ${to} ${Math.floor(start / slot)} ${kind === 'election'}`;
  const groups = Map.groupBy(flights.filter(concerns), groupOf);
  /** @param {Flight} flight */
  const progress = (flight) => (us - flight.start) / Math.max(window, flight.length);
  return [...groups.values()].map(([first]) => ({ ...first, progress: progress(first) })).filter((flight) =>
    flight.progress <= 1
  );
}

/**
 * @param {Run} run
 * @param {number} since
 * @param {number} us
 */
function messages({ messages, lanes }, since, us) {
  /** @type {Flight[]} */
  const found = [];
  messages.within(since, us, (m) => {
    if (found.length >= EXAMINED_MAX || messages.to[m] < 0) return;
    found.push({
      from: lanes[messages.from[m]].name,
      to: lanes[messages.to[m]].name,
      sent: messages.sent[m],
      start: messages.start[m],
      length: messages.end[m] - messages.start[m],
      kind: messages.classes[messages.class[m]],
      isLost: messages.received[m] < 0,
    });
  });
  return found;
}

/**
 * @param {Traffic} traffic
 * @param {number} since
 * @param {number} us
 * @returns {Flight[]}
 */
function packets(traffic, since, us) {
  const { lanes } = traffic;
  const first = firstNotBelow(traffic.sent, since);
  const length = Math.min(EXAMINED_MAX, firstNotBelow(traffic.sent, us) - first);
  const sent = Array.from({ length }, (_, n) => traffic.packet(first + n));
  return sent.filter(({ source, target }) => source >= 0 && target >= 0).map((packet) => ({
    from: lanes[packet.source].name,
    to: lanes[packet.target].name,
    sent: -1,
    start: packet.sent,
    length: packet.flight_us ?? 0,
    kind: packet.kind === 'data' ? 'replication' : 'call',
    isLost: packet.outcome === 'dropped',
  }));
}

/**
 * Draw flights over the picture. If they are to be `still`, each is drawn in the middle of its way.
 * @param {(Flight & { progress: number })[]} flights
 * @param {boolean} still
 */
export function drawFlights(flights, still) {
  const frame = $('flights').getBoundingClientRect();
  /** @type {Map<string | null, { centre: number[], radius: number }>} */
  const ends = new Map();
  for (const shape of $('picture').querySelectorAll('[data-id]')) {
    const body = shape.querySelector('.body');
    const { x, y, width, height } = (body ?? shape).getBoundingClientRect();
    const centre = [x + width / 2 - frame.x, y + (body ? height / 2 : 0) - frame.y];
    ends.set(shape.getAttribute('data-id'), { centre, radius: body ? width / 2 : 0 });
  }
  /** @param {typeof flights[number]} flight */
  function shape({ from, to, kind, isLost, progress }) {
    const [source, target] = [present(ends.get(from)), present(ends.get(to))];
    const [dx, dy] = [0, 1].map((axis) => target.centre[axis] - source.centre[axis]);
    const length = Math.hypot(dx, dy);
    const way = Math.min(still ? 0.5 : progress, isLost ? LOST_AT : 1);
    const along = (source.radius + way * (length - source.radius - target.radius)) / length;
    // Like the arrows, each direction keeps to its own side.
    const [x, y] = [
      source.centre[0] + along * dx + (7 * dy) / length,
      source.centre[1] + along * dy - (7 * dx) / length,
    ];
    const look = isLost && way >= LOST_AT ? 'lost' : kind;
    return h('path', { class: look, d: SHAPES[look] ?? DOT, transform: `translate(${x} ${y})` });
  }
  patch($('flights'), flights.filter(({ from, to }) => from !== to && ends.has(from) && ends.has(to)).map(shape));
}
