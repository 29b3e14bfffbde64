// The causal past and future of an event (Lamport's "happened before").
// Each replica or agent counts as one sequential process. Messages and requests order events across processes.
// Clients and the proxy are not sequential: each of their requests and faults is independent.

import { present } from '../../picture/present.js';

/** @import { Run } from './data.js' */

/**
 * The events on one side of an event.
 * @typedef {object} Cone
 * @property {Uint8Array} member 1 for each event in the cone.
 * @property {number} size
 * @property {(number | null)[]} edge For each lane, the time to which the cone reaches.
 */
/** @typedef {{ event: number, isLife: boolean, past: Cone, future: Cone }} Cones */
/** @typedef {Map<number, number[]>} Edges */

export class Causes {
  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    this.position = new Uint32Array(run.count);
    for (const list of run.ofLane) {
      list.forEach((e, p) => {
        this.position[e] = p;
      });
    }
    this.chained = run.lanes.map((lane) => lane.kind !== 'client' && lane.kind !== 'proxy');
    /** @type {Edges} */
    this.before = new Map();
    /** @type {Edges} */
    this.after = new Map();
    const { messages } = run;
    for (let m = 0; m < messages.count; m++) {
      if (messages.received[m] >= 0) this.#join(messages.sent[m], messages.received[m]);
    }
    this.#joinOperations();
  }

  /**
   * @param {number} cause
   * @param {number} effect
   */
  #join(cause, effect) {
    push(this.after, cause, effect);
    push(this.before, effect, cause);
  }

  /** Order a client's request before the replica receives it, and the replica's response before the client's. */
  #joinOperations() {
    const { run } = this;
    const kind = run.kinds.indexOf('op');
    /** @type {Map<unknown, number>} */
    const asked = new Map();
    /** @type {Map<unknown, number>} */
    const told = new Map();
    for (let e = 0; kind >= 0 && e < run.count; e++) {
      if (run.kind[e] !== kind) continue;
      const id = run.field(e, 'id');
      const calls = run.lanes[run.lane[e]].kind === 'client';
      const opens = run.field(e, 'ph') === 'invoke';
      const [request, response] = [asked.get(id), told.get(id)];
      if (calls && opens) asked.set(id, e);
      else if (!calls && opens && request !== undefined) this.#join(request, e);
      else if (!calls && !opens) told.set(id, e);
      else if (calls) {
        if (request !== undefined) this.#join(request, e);
        if (response !== undefined && run.field(response, 'ph') === run.field(e, 'ph')) this.#join(response, e);
      }
    }
  }

  /**
   * Return the past and future cones of an event: their members, sizes and extent on each lane.
   * @param {number} e
   * @returns {Cones}
   */
  of(e) {
    const past = this.#spread(e, -1, this.before);
    const future = this.#spread(e, 1, this.after);
    return { event: e, isLife: false, past, future };
  }

  /**
   * Return cones that contain only these events.
   * @param {Iterable<number>} events
   * @returns {Cones}
   */
  only(events) {
    const member = new Uint8Array(this.run.count);
    for (const e of events) member[e] = 1;
    const edge = this.run.lanes.map(() => null);
    return { event: -1, isLife: true, past: { member, size: 0, edge }, future: { member, size: 0, edge } };
  }

  /**
   * @param {number} e
   * @param {number} step
   * @param {Edges} edges
   */
  #spread(e, step, edges) {
    const { run } = this;
    const member = new Uint8Array(run.count);
    const reach = run.lanes.map(() => (step < 0 ? -1 : Infinity));
    const waiting = [e];
    let size = 0;
    while (waiting.length) {
      const from = present(waiting.pop());
      const lane = run.lane[from];
      const list = run.ofLane[lane];
      for (let p = this.position[from]; p >= 0 && p < list.length && !member[list[p]]; p += step) {
        member[list[p]] = 1;
        size++;
        for (const other of edges.get(list[p]) || []) if (!member[other]) waiting.push(other);
        if (!this.chained[lane]) break;
      }
      const p = this.position[from];
      reach[lane] = step < 0 ? Math.max(reach[lane], p) : Math.min(reach[lane], p);
    }
    const edge = reach.map((p, lane) =>
      this.chained[lane] && p >= 0 && p < Infinity ? run.x[run.ofLane[lane][p]] : null
    );
    return { member, size: size - 1, edge };
  }
}

/**
 * @param {Edges} map
 * @param {number} key
 * @param {number} value
 */
function push(map, key, value) {
  const list = map.get(key);
  if (list) list.push(value);
  else map.set(key, [value]);
}
