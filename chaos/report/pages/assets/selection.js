// Select an event or a packet, or place the cursor. The selection is always at the cursor.

import { present } from '../../picture/present.js';
import { PACKET_ARROWS_MAX } from './paint_packets.js';
import { weight } from './pick.js';

/** @import { Timeline } from './timeline.js' */
/** @import { Packet } from './traffic.js' */

export class Selection {
  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
  }

  /**
   * Select an event, or nothing if `e` is -1. With `reveal`, scroll to it.
   * @param {number} e
   * @param {boolean} [reveal]
   */
  pick(e, reveal = false) {
    const { run, state, causes, panel, navigation, follow } = this.timeline;
    state.picked = e;
    state.packet = -1;
    // The cones of a write would contain half of the run, so it is followed instead.
    if (e >= 0 && !follow.life?.events.has(e)) follow.select(follow.subjectOf(e));
    if (!follow.life) state.cone = e < 0 || run.system ? null : causes.of(e);
    panel.event(e, state.cone);
    if (e >= 0) {
      state.cursor = run.x[e];
      panel.open('event');
      if (reveal) navigation.showEvent(e);
    }
    this.timeline.moved();
  }

  /**
   * Select a packet, with the cursor at one of its ends. By default, that is the first one in view.
   * @param {Packet} packet
   * @param {number} [us]
   */
  pickPacket(packet, us) {
    const { state, view, panel } = this.timeline;
    const endInView = [packet.sent, packet.sent + (packet.flight_us ?? 0)].find((end) => view.includes(end));
    this.point(us ?? endInView ?? packet.sent);
    state.packet = packet.index;
    if (!view.includes(state.cursor)) view.centre(state.cursor);
    panel.packet(packet);
    panel.open('event');
  }

  /**
   * Move the cursor to a time, which ends the selection.
   * @param {number} us
   */
  point(us) {
    const { run, state, panel } = this.timeline;
    if (state.picked >= 0 || state.packet >= 0) {
      this.pick(-1);
      panel.open('story');
    }
    state.cursor = Math.max(0, Math.min(run.end, us));
    this.timeline.moved();
  }

  /** End the selection, and remove the marks of a search or a sentence. */
  clear() {
    this.timeline.follow.select(null);
    this.pick(-1);
    this.timeline.state.hits = null;
    this.timeline.panel.here(null);
  }

  /**
   * Select whatever is at a point of the chart. A click on a link's strip also zooms in towards its packets.
   * @param {number} x
   * @param {number} y
   */
  click(x, y) {
    const { view, layout, picker, painter } = this.timeline;
    const e = picker.at(x, y);
    const target = picker.target(x, y);
    if (e >= 0) this.pick(e);
    else if (target?.packet) this.pickPacket(target.packet);
    else if (x >= view.gutter) this.point(view.us(x));
    else this.#followLane(layout.at(y + view.scroll));
    if (e < 0 && target?.link) view.zoom(Math.min(0.25, PACKET_ARROWS_MAX / 4 / painter.figures.inView), x);
  }

  /** @param {number} lane */
  #followLane(lane) {
    const { run, follow, panel } = this.timeline;
    this.pick(-1);
    follow.toggle(run.lanes[lane]?.name);
    panel.open('story');
    this.timeline.moved();
  }

  /** @param {number} pixels */
  moveCursor(pixels) {
    const { state, view } = this.timeline;
    this.point(state.cursor + pixels * view.scale);
    if (!view.includes(state.cursor)) view.centre(state.cursor);
  }

  /**
   * Return the next (1) or the previous (-1) event on the same lane, or -1 if there is none.
   * @param {number} e
   * @param {number} step
   */
  neighbour(e, step) {
    const { run, causes } = this.timeline;
    return run.ofLane[run.lane[e]][causes.position[e] + step] ?? -1;
  }

  /** @param {number} step */
  pickNeighbour(step) {
    const { picked } = this.timeline.state;
    const e = picked < 0 ? -1 : this.neighbour(picked, step);
    if (e >= 0) this.pick(e, true);
  }

  /** Select the event that is nearest to the middle of the view. */
  pickMiddle() {
    const { run, view } = this.timeline;
    /** @param {number} e */
    const away = (e) => Math.abs(run.x[e] - view.middle) + weight(run.name(e)) * view.scale;
    let best = -1;
    for (let e = 0; e < run.count; e++) if (best < 0 || away(e) < away(best)) best = e;
    this.pick(best);
  }

  /**
   * Select the next or the previous affected operation, counting from the selected one or else from the cursor.
   * @param {number} step
   */
  pickAffected(step) {
    const { run, state } = this.timeline;
    const { affected, operations } = run;
    if (!affected.length) return;
    const place = affected.indexOf(run.operationOf.get(state.picked) ?? -1);
    // A claim's moment is rounded to a millisecond.
    const earlier = affected.filter((b) => operations.end[b] + 1000 < state.cursor).length;
    const next = place >= 0 ? place + step : earlier + Math.min(step, 0);
    this.pick(operations.first[present(affected.at(next % affected.length))], true);
  }

  /**
   * Go to the other end of the selected message, or else to the next or the previous leader.
   * @param {number} step
   */
  follow(step) {
    const { run, state, view, causes } = this.timeline;
    const joined = (step < 0 ? causes.before : causes.after).get(state.picked);
    if (joined) {
      this.pick(joined[0], true);
      return;
    }
    const { roles } = run;
    const from = state.picked >= 0 ? run.x[state.picked] : view.middle;
    const leaders = roles.first.filter((_, b) => (run.system ? roles.number[b] : roles.what(b) === 'leader'));
    const next = step > 0 ? leaders.find((e) => run.x[e] > from) : leaders.findLast((e) => run.x[e] < from);
    if (next !== undefined) this.pick(next, true);
  }
}
