// Decode the run into typed arrays of events, messages and bars, and provide queries over them.
// The format (version 1) is written by chaos/report/pages/page_data.py.

import { Clock } from './clock.js';
import { readColumn, sums } from './columns.js';
import { Spans } from './sorted.js';
import { plain } from './text.js';
import { Traffic } from './traffic.js';

/**
 * Decode base64, gzip and JSON.
 * @param {string} text
 * @returns {Promise<Report.PageData[]>}
 */
export async function unpack(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let i = 0; i < bytes.length; i++) bytes[i] = binary.charCodeAt(i);
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'));
  return await new Response(stream).json();
}

/** @typedef {ReturnType<typeof barsOf>} Bars */
/** @typedef {{ name: string, kind: string }} Lane */
/** @typedef {[name: string, value: unknown]} Field */
/** @typedef {(from: number, to: number, visit: (index: number) => void) => number} Within See `Spans.within`. */

/** @type {Report.BarTable} */
const NO_BARS = {
  lane: [],
  start: [],
  length: [],
  what: [],
  label: [],
  first: [],
  last: [],
  row: [],
  number: [],
  words: [],
};

/**
 * Decode a table of bars, such as roles or operations. `first` and `last` are the events at the ends of each.
 * @param {Report.BarTable} raw
 */
function barsOf(raw) {
  const start = sums(raw.start);
  const end = start.map((each, i) => each + raw.length[i]);
  /** @type {number[]} */
  const rows = [];
  raw.lane.forEach((lane, i) => {
    rows[lane] = Math.max(rows[lane] || 0, raw.row[i] + 1);
  });
  const spans = new Spans(start, end);
  return {
    count: start.length,
    lane: raw.lane,
    start,
    end,
    row: raw.row,
    number: raw.number,
    first: raw.first,
    last: raw.last,
    rows,
    /** @param {number} i */
    what: (i) => raw.words[raw.what[i]],
    /** @param {number} i */
    label: (i) => raw.words[raw.label[i]],
    /** @type {Within} */
    within: (a, b, visit) => spans.within(a, b, visit),
  };
}

/** One timeline. Events (`e`), messages (`m`) and bars (`b`) are indexes into its arrays. `x` is in microseconds. */
export class Run {
  /** @type {string[] | undefined} */
  #texts;

  /** @param {Report.PageData} raw */
  constructor(raw) {
    const events = raw.events;
    this.summary = raw.summary;
    this.clock = new Clock(raw.zero);
    this.end = raw.end;
    this.lanes = raw.lanes.map(([name, kind]) => ({ name, kind }));
    this.count = events.count;
    this.start = events.start;
    this.kinds = events.kinds;
    this.incarnations = events.lives;
    this.kind = Uint16Array.from(events.kind);
    this.life = Uint16Array.from(events.life);
    this.lane = this.life.map((life) => events.lives[life][0]);
    this.x = sums(events.x);
    this.ms = sums(events.ms);
    this.counter = events.counter;
    this.past = events.t;
    this.shape = Uint16Array.from(events.shape);
    this.shapes = events.shapes;
    this.columns = events.columns.map((columns) => columns.map((column) => readColumn(column)));
    this.row = new Uint32Array(this.count);
    const rows = new Uint32Array(events.shapes.length);
    for (let e = 0; e < this.count; e++) this.row[e] = rows[this.shape[e]]++;
    this.i = perIncarnation(events.i, this.life, events.lives.length, 1);
    this.lc = perIncarnation(events.lc, this.life, events.lives.length, 0);
    this.bands = raw.bands;
    this.story = raw.story;
    this.violation = raw.violation;
    this.claims = raw.claims;
    this.network = raw.network;
    this.playback = raw.playback;
    this.lives = raw.lives;
    this.logs = raw.logs.map((log) => ({
      ...log,
      x: sums(log.x),
      last: sums(log.last),
      commit: sums(log.commit),
      version: sums(log.version),
    }));
    this.roles = barsOf(raw.roles);
    this.absences = barsOf(raw.absences);
    this.workloads = barsOf(raw.workloads);
    this.operations = barsOf(raw.operations);
    /** @type {number[][]} */
    this.ofLane = this.lanes.map(() => []);
    for (let e = 0; e < this.count; e++) this.ofLane[this.lane[e]].push(e);
    // the axis may run ahead of the clock's order by less than a millisecond
    for (const list of this.ofLane) list.sort((a, b) => this.x[a] - this.x[b] || a - b);
    this.xOfLane = this.ofLane.map((list) => Float64Array.from(list, (e) => this.x[e]));
    this.messages = this.#messages(raw.messages);
    this.system = raw.system;

    // The rest is empty, unless this is the timeline of a system under test.
    this.faults = barsOf(raw.system?.faults ?? NO_BARS);
    this.restarts = new Set(raw.system?.restarts);
    this.assertions = raw.system?.assertions ?? [];
    this.traffic = raw.system?.traffic ? new Traffic(raw.system.traffic, this.lanes, this.clock) : null;
    /** @type {Map<number, number>} The operation that each event begins or ends. */
    this.operationOf = new Map();
    /** @type {number[]} The operations that a violation affects or cites. */
    this.evidence = [];
    /** @type {{ events: number[], x: Float64Array }[]} The log lines of each lane. */
    this.outputOf = [];
    if (raw.system) this.#indexMembers();
  }

  #indexMembers() {
    const { operations } = this;
    for (let b = 0; b < operations.count; b++) {
      this.operationOf.set(operations.first[b], b).set(operations.last[b], b);
      if (operations.what(b) === 'affected' || operations.number[b]) this.evidence.push(b);
    }
    this.outputOf = this.ofLane.map((list) => {
      const events = list.filter((e) => this.name(e) === 'output');
      return { events, x: Float64Array.from(events, (e) => this.x[e]) };
    });
  }

  /** The tables whose bars are drawn in rows. */
  get barTables() {
    return [this.system ? this.faults : this.workloads, this.operations];
  }

  /** The operations that a violation affects, in order. */
  get affected() {
    return this.evidence.filter((b) => this.operations.what(b) === 'affected');
  }

  /** @param {Report.MessageTable} raw */
  #messages(raw) {
    const sent = Uint32Array.from(sums(raw.sent));
    const order = Uint32Array.from(sent.keys()).sort((a, b) => this.x[sent[a]] - this.x[sent[b]] || a - b);
    /** @param {ArrayLike<number>} list */
    const pick = (list) => Int32Array.from(order, (m) => list[m]);
    const [sends, types] = [pick(sent), pick(raw.type)];
    const received = Int32Array.from(order, (m) => (raw.state[m] === 0 ? sent[m] + raw.flight[m] : -1));
    const start = Float64Array.from(sends, (e) => this.x[e]);
    const end = Float64Array.from(received, (e, m) => (e < 0 ? start[m] : Math.max(this.x[e], start[m])));
    const spans = new Spans(start, end);
    return {
      count: order.length,
      sent: sends,
      received,
      start,
      end,
      from: sends.map((e) => this.lane[e]),
      to: pick(raw.to),
      state: pick(raw.state),
      type: types,
      types: raw.types,
      class: types.map((type) => raw.classes.indexOf(raw.types[type][1])),
      classes: raw.classes,
      /** @type {Within} */
      within: (from, to, visit) => spans.within(from, to, visit),
    };
  }

  /** @param {number} e */
  name(e) {
    return this.kinds[this.kind[e]];
  }

  /**
   * Return the name of the event's node or, for an operation, of its client.
   * @param {number} e
   */
  node(e) {
    return this.lanes[this.lane[e]].name;
  }

  /** @param {number} e */
  ref(e) {
    return `${this.incarnations[this.life[e]][1]}/${this.i[e]}`;
  }

  /**
   * @param {number} e
   * @param {string} name
   */
  field(e, name) {
    const at = this.shapes[this.shape[e]].indexOf(name);
    return at < 0 ? undefined : this.columns[this.shape[e]][at](this.row[e]);
  }

  /**
   * @param {number} e
   * @returns {Field[]}
   */
  fields(e) {
    return this.shapes[this.shape[e]].map((name, at) => [name, this.columns[this.shape[e]][at](this.row[e])]);
  }

  /**
   * Return the event with this ref, or -1.
   * @param {string} ref
   */
  find(ref) {
    const number = Number(ref.slice(ref.lastIndexOf('/') + 1));
    for (let e = this.i.indexOf(number); e >= 0; e = this.i.indexOf(number, e + 1)) if (this.ref(e) === ref) return e;
    return -1;
  }

  /**
   * Return the kind, ref and fields as lower-case text for searching.
   * @param {number} e
   */
  text(e) {
    this.#texts ??= new Array(this.count);
    if (!this.#texts[e]) {
      const fields = this.fields(e).map(([name, value]) => `${name}=${plain(value)}`);
      this.#texts[e] = `${this.name(e)} ${this.ref(e)} ${fields.join(' ')}`.toLowerCase();
    }
    return this.#texts[e];
  }

  /** @param {number} e */
  hlc(e) {
    return ((BigInt(this.start + this.ms[e]) << 16n) | BigInt(this.counter[e])).toString();
  }

  /**
   * Return the wall time on the event's node, in seconds.
   * @param {number} e
   */
  wall(e) {
    const past = this.past[e];
    return past === null ? 'out of range' : (((this.start + this.ms[e]) * 1000 + past) / 1e6).toFixed(6);
  }

  /**
   * Return the wall time as a UTC timestamp, for comparing with other logs.
   * @param {number} e
   */
  utc(e) {
    const at = new Date(Number(this.wall(e)) * 1000);
    return Number.isNaN(at.getTime()) ? 'out of range' : at.toISOString().replace('T', ' ').replace('Z', '');
  }
}

/**
 * @param {number[]} list
 * @param {Uint16Array} life
 * @param {number} lives
 * @param {number} step
 */
function perIncarnation(list, life, lives, step) {
  const found = new Float64Array(list.length);
  const latest = new Float64Array(lives).fill(-step);
  for (let e = 0; e < list.length; e++) found[e] = latest[life[e]] = latest[life[e]] + step + list[e];
  return found;
}
