// Decode the packets of a system under test, and the counts of its links.
// chaos/report/pages/packets.py writes the format.

import { readColumn, sums } from './columns.js';
import { firstNotBelow } from './sorted.js';
import { counted, duration } from './text.js';

/** @import { Clock } from './clock.js' */
/** @import { Field, Lane } from './data.js' */

/**
 * The fields of a packet that `traffic_table` derives. It copies the others.
 * @typedef {object} Derived
 * @property {number} index
 * @property {number} sent A position on the axis.
 * @property {number} source A lane, or -1 for a service's address. So is `target`.
 * @property {number} target
 * @property {string} outcome
 * @property {number | null} flight_us
 */
/** @typedef {Omit<Report.Packet, 'source' | 'target' | 'sent_us' | 'received_us'> & Derived} Packet */
/**
 * The packets of a link that had one outcome. `x` has the times of the bins, and `totals` the count before each.
 * @typedef {{ outcome: string, x: Float64Array, totals: Float64Array }} Series
 */
/** @typedef {{ source: number, target: number, series: Series[] }} Link */

const PACKET_KINDS = {
  data: 'data',
  open: 'open connection',
  accept: 'connection accepted',
  refuse: 'connection refused',
  reset: 'connection reset',
  close: 'close connection',
};

export class Traffic {
  /**
   * @param {Report.TrafficTable} raw
   * @param {Lane[]} lanes
   * @param {Clock} clock
   */
  constructor(raw, lanes, clock) {
    this.lanes = lanes;
    this.clock = clock;
    this.total = raw.total;
    this.bin = raw.bin_us;
    this.counted = raw.counted;
    this.gaps = raw.gaps.map(([lane, start, end, why]) => ({ lane, start, end, why }));
    this.clockError = raw.clock_error_us;
    this.hasPayloads = raw.has_payloads;
    /** @type {[string, (index: number) => unknown][]} */
    this.columns = Object.entries(raw.columns).map(([name, column]) => [name, readColumn(column)]);
    this.text = readColumn(raw.columns.text);
    this.sent = sums(raw.sent);
    const flight = readColumn(raw.columns.flight_us);
    const received = this.sent.map((sent, index) => sent + Math.max(0, Number(flight(index))));
    this.byArrival = Uint32Array.from(received.keys()).sort((a, b) => received[a] - received[b]);
    this.arrivals = Float64Array.from(this.byArrival, (index) => received[index]);
    /** @type {Map<string, Link>} */
    const links = new Map();
    for (const { source, target, outcome, bins, counts } of raw.links) {
      const key = `${source} ${target}`;
      if (!links.has(key)) links.set(key, { source, target, series: [] });
      links.get(key)?.series.push({
        outcome,
        x: sums(bins).map((bin) => bin * this.bin),
        totals: sums([0].concat(counts)),
      });
    }
    this.links = [...links.values()];
    // A link is drawn on its sender's lane. A service's address has no lane.
    this.linksOf = lanes.map((_, lane) =>
      this.links.filter((link) => (link.source < 0 ? link.target : link.source) === lane)
    );
  }

  /** @param {number} index */
  packet(index) {
    const fields = Object.fromEntries(this.columns.map(([name, read]) => [name, read(index)]));
    return /** @type {Packet} */ ({ index, sent: this.sent[index], ...fields });
  }

  /**
   * Return the indexes of the packets that were sent or received in a period, or null if either are more than `most`.
   * @param {number} from
   * @param {number} to
   * @param {number} most
   */
  within(from, to, most) {
    const [first, last] = [firstNotBelow(this.sent, from), firstNotBelow(this.sent, to)];
    const arrived = this.byArrival.subarray(firstNotBelow(this.arrivals, from), firstNotBelow(this.arrivals, to));
    if (last - first > most || arrived.length > most) return null;
    return [...new Set([...Array.from({ length: last - first }, (_, at) => first + at), ...arrived])];
  }

  /**
   * Return the indexes of the packets whose payload has every word. Protocols put their own bytes between the words.
   * @param {string} query
   */
  find(query) {
    const words = query.toLowerCase().split(/\s+/);
    return Array.from(this.sent.keys()).filter((index) => {
      const text = String(this.text(index)).toLowerCase();
      return words.every((word) => text.includes(word));
    });
  }

  /**
   * Return the number of a link's packets by outcome, in the bins that start in [from, to).
   * @param {Link} link
   * @param {number} from
   * @param {number} to
   */
  count(link, from, to) {
    /** @type {Record<string, number>} */
    const counts = { all: 0 };
    for (const { outcome, x, totals } of link.series) {
      counts[outcome] = totals[firstNotBelow(x, to)] - totals[firstNotBelow(x, from)];
      counts.all += counts[outcome];
    }
    return counts;
  }

  /** @param {number} lane */
  name(lane) {
    return lane < 0 ? 'a service' : this.lanes[lane].name;
  }
  /** @param {{ source: number, target: number }} link */
  route({ source, target }) {
    return `${this.name(source)} → ${this.name(target)}`;
  }

  /** @param {Packet} packet */
  describe(packet) {
    const what = packet.kind === 'data' ? counted(packet.payload_bytes, 'byte') : PACKET_KINDS[packet.kind];
    const fate = packet.fate === 'unknown' ? 'fate unknown' : packet.fate;
    return `${this.route(packet)}: ${what}${packet.is_forged ? ' by the network' : ''}, ${fate}`;
  }

  /**
   * Return the [name, value] rows of a packet's details.
   * @param {Packet} packet
   */
  details(packet) {
    const error = this.clockError ? ` ± ${duration(this.clockError)}` : '';
    let received = packet.fate === 'dropped' ? 'never' : 'the capture does not show';
    if (packet.flight_us !== null) {
      received = `${this.clock.format(packet.sent + packet.flight_us, 1)}, after ${duration(packet.flight_us)}${error}`;
    }
    if (packet.flight_us !== null && packet.fate === 'unknown') received += ' at the latest';
    /** @type {Field[]} */
    const rows = [['sent', this.clock.format(packet.sent, 1)], ['received', received], [
      'ports',
      `${packet.protocol.toUpperCase()} ${packet.source_port} → ${packet.target_port}`,
    ]];
    if (packet.retransmissions) rows.push(['sent again', counted(packet.retransmissions, 'time')]);
    if (packet.payload_bytes) {
      rows.push(['payload', this.hasPayloads ? packet.text : 'not captured: the scenario did not ask for payloads']);
    }
    return rows;
  }
}
