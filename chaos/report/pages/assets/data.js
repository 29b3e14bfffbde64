// Decode the run into typed arrays of events, messages and bars, and provide queries over them.
// The format (version 1) is written by chaos/report/pages/page_data.py.

async function unpack(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let i = 0; i < bytes.length; i++) bytes[i] = binary.charCodeAt(i);
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'));
  return new Response(stream).json();
}

/** Return running sums, which undoes delta encoding. */
function sums(list) {
  const found = new Float64Array(list.length);
  let total = 0;
  for (let i = 0; i < list.length; i++) found[i] = total += list[i];
  return found;
}

/** Return the first index in sorted `list` whose value is at least `value`. */
function firstNotBelow(list, value, low = 0, high = list.length) {
  while (low < high) {
    const middle = (low + high) >> 1;
    if (list[middle] < value) low = middle + 1;
    else high = middle;
  }
  return low;
}

/** Spans sorted by start, for interval queries. */
class Spans {
  constructor(start, end) {
    this.start = start;
    this.end = end;
    this.reach = new Float64Array(Math.ceil(start.length / Spans.BLOCK));
    for (let i = 0; i < start.length; i++) {
      const block = (i / Spans.BLOCK) | 0;
      if (i % Spans.BLOCK === 0 || end[i] > this.reach[block]) this.reach[block] = end[i];
    }
  }

  /** Call `visit(i)` for every span that overlaps [from, to], and return their number. */
  within(from, to, visit) {
    const last = firstNotBelow(this.start, to + 1e-9);
    let count = 0;
    for (let i = 0; i < last; i++) {
      if (i % Spans.BLOCK === 0 && this.reach[i / Spans.BLOCK] < from) {
        i += Spans.BLOCK - 1;
        continue;
      }
      if (this.end[i] < from) continue;
      count++;
      visit(i);
    }
    return count;
  }
}
Spans.BLOCK = 64;

function barsOf(raw) {
  const start = sums(raw.start);
  const end = start.map((each, i) => each + raw.length[i]);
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
    what: (i) => raw.words[raw.what[i]],
    label: (i) => raw.words[raw.label[i]],
    within: (a, b, visit) => spans.within(a, b, visit),
  };
}

class Run {
  constructor(raw) {
    const events = raw.events;
    this.summary = raw.summary;
    this.zero = raw.zero;
    this.end = raw.end;
    this.lanes = raw.lanes.map(([name, kind]) => ({ name, kind }));
    this.count = events.count;
    this.start = events.start;
    this.kinds = events.kinds;
    this.lives = events.lives;
    this.kind = Uint16Array.from(events.kind);
    this.life = Uint16Array.from(events.life);
    this.lane = this.life.map((life) => events.lives[life][0]);
    this.x = sums(events.x);
    this.ms = sums(events.ms);
    this.counter = events.counter;
    this.past = events.t;
    this.shape = Uint16Array.from(events.shape);
    this.shapes = events.shapes;
    this.columns = events.columns.map((each) => each.map(readColumn));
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
    this.ofLane = this.lanes.map(() => []);
    for (let e = 0; e < this.count; e++) this.ofLane[this.lane[e]].push(e);
    // the axis may run ahead of the clock's order by less than a millisecond
    for (const list of this.ofLane) list.sort((a, b) => this.x[a] - this.x[b] || a - b);
    this.xOfLane = this.ofLane.map((list) => Float64Array.from(list, (e) => this.x[e]));
    this.messages = this.#messages(raw.messages);
    this.system = raw.system;
    this.evidence = [];
    if (raw.system) this.#members(raw.system);
  }

  #members(raw) {
    const { operations } = this;
    this.faults = barsOf(raw.faults);
    this.restarts = new Set(raw.restarts);
    this.assertions = raw.assertions;
    this.traffic = raw.traffic && new Traffic(raw.traffic, this.lanes);
    this.operationOf = new Map();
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

  #messages(raw) {
    const sent = Uint32Array.from(sums(raw.sent));
    const order = Uint32Array.from(sent.keys()).sort((a, b) => this.x[sent[a]] - this.x[sent[b]] || a - b);
    const pick = (list) => Int32Array.from(order, (m) => list[m]);
    const found = {
      count: order.length,
      sent: pick(sent),
      to: pick(raw.to),
      type: pick(raw.type),
      state: pick(raw.state),
      types: raw.types,
      classes: raw.classes,
    };
    found.received = Int32Array.from(order, (m) => (raw.state[m] === 0 ? sent[m] + raw.flight[m] : -1));
    found.from = found.sent.map((e) => this.lane[e]);
    found.start = Float64Array.from(found.sent, (e) => this.x[e]);
    found.end = Float64Array.from(
      found.received,
      (e, m) => (e < 0 ? found.start[m] : Math.max(this.x[e], found.start[m])),
    );
    found.class = found.type.map((type) => raw.classes.indexOf(raw.types[type][1]));
    const spans = new Spans(found.start, found.end);
    found.within = (a, b, visit) => spans.within(a, b, visit);
    return found;
  }

  name(e) {
    return this.kinds[this.kind[e]];
  }
  node(e) {
    return this.lanes[this.lane[e]].name;
  } // a client's name, for its operations
  ref(e) {
    return `${this.lives[this.life[e]][1]}/${this.i[e]}`;
  }

  field(e, name) {
    const at = this.shapes[this.shape[e]].indexOf(name);
    return at < 0 ? undefined : this.columns[this.shape[e]][at](this.row[e]);
  }

  fields(e) {
    return this.shapes[this.shape[e]].map((name, at) => [name, this.columns[this.shape[e]][at](this.row[e])]);
  }

  /** Return the event with this ref, or -1. */
  find(ref) {
    const number = Number(ref.slice(ref.lastIndexOf('/') + 1));
    for (let e = this.i.indexOf(number); e >= 0; e = this.i.indexOf(number, e + 1)) if (this.ref(e) === ref) return e;
    return -1;
  }

  /** Return the kind, ref and fields as lower-case text for searching. */
  text(e) {
    this.texts ||= new Array(this.count);
    return (this.texts[e] ||= `${this.name(e)} ${this.ref(e)} ${
      this.fields(e).map(([k, v]) => `${k}=${plain(v)}`).join(' ')
    }`.toLowerCase());
  }

  hlc(e) {
    return ((BigInt(this.start + this.ms[e]) << 16n) | BigInt(this.counter[e])).toString();
  }

  /** Return the wall time on the event's node, in seconds. */
  wall(e) {
    return this.past[e] === null
      ? 'out of range'
      : (((this.start + this.ms[e]) * 1000 + this.past[e]) / 1e6).toFixed(6);
  }

  /** Return the wall time as a UTC timestamp, for comparing with other logs. */
  utc(e) {
    const at = new Date(Number(this.wall(e)) * 1000);
    return Number.isNaN(at.getTime()) ? 'out of range' : at.toISOString().replace('T', ' ').replace('Z', '');
  }
}

function readColumn(raw) {
  if (raw.d) {
    const values = sums(raw.d);
    return (row) => values[row];
  }
  return raw.v ? (row) => raw.v[raw.c[row]] : (row) => raw.r[row];
}

function perIncarnation(list, life, lives, step) {
  const found = new Float64Array(list.length);
  const latest = new Float64Array(lives).fill(-step);
  for (let e = 0; e < list.length; e++) found[e] = latest[life[e]] = latest[life[e]] + step + list[e];
  return found;
}

function plain(value) {
  return typeof value === 'string' ? value : JSON.stringify(value);
}
