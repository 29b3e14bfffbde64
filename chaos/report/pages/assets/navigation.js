// Move the view to something that the reader asked for: an event, a packet, a sentence, a period or a violation.

import { $ } from './dom.js';
import { PACKET_ARROWS_MAX } from './paint_packets.js';

/** @import { Timeline } from './timeline.js' */
/** @import { Packet } from './traffic.js' */

export class Navigation {
  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
  }

  toTimeline() {
    $('timeline').scrollIntoView();
    $('chart').focus({ preventScroll: true });
  }

  toReport() {
    window.scrollTo(0, 0);
    $('report').focus({ preventScroll: true });
  }

  /**
   * Scroll an event into view, without zooming.
   * @param {number} e
   */
  showEvent(e) {
    const { run, view } = this.timeline;
    const x = view.x(run.x[e]);
    if (x < view.gutter + 40 || x > view.width - 60) view.centre(run.x[e]);
    this.#showLane(run.lane[e]);
  }

  /** @param {number} lane */
  #showLane(lane) {
    const { view, layout } = this.timeline;
    const box = layout.lanes[lane];
    const top = box.top - view.scroll;
    if (top < layout.head || top + box.height > view.height) view.scroll = box.top - layout.head - 20;
  }

  /**
   * Show the events that a sentence cites, with a margin around them.
   * @param {Report.StoryLine} sentence
   */
  tell(sentence) {
    const { run, state, view, panel, selection } = this.timeline;
    const places = sentence.refs.map((e) => run.x[e]);
    if (sentence.timed || !places.length) places.push(sentence.x);
    const [low, high] = [Math.min(...places), Math.max(...places)];
    const width = Math.max((high - low) * 1.5, Math.min(run.end, run.system ? 2e6 : 400e3));
    view.show((low + high) / 2 - width / 2, width);
    selection.point(sentence.timed ? sentence.x : high);
    panel.here(sentence);
    const subject = sentence.refs.find((e) => Math.abs(run.x[e] - sentence.x) < 1000) ?? sentence.refs[0];
    if (subject !== undefined) this.#showLane(run.lane[subject]);
    state.hits = sentence.refs;
    state.packetHits = [];
    state.query = '';
    this.timeline.moved();
  }

  /**
   * Open the timeline on a period of the run, with the cursor in its middle.
   * @param {number} from
   * @param {number} to
   */
  visit(from, to) {
    const { run, view, selection } = this.timeline;
    const width = Math.max((to - from) * 1.4, Math.min(run.end, 2e6));
    view.show((from + to - width) / 2, width);
    selection.point((from + to) / 2);
    this.toTimeline();
  }

  /** @param {number} e */
  visitEvent(e) {
    if (e < 0) return;
    const { run, view, selection } = this.timeline;
    this.visit(run.x[e], run.x[e]);
    if (run.system) view.zoom(0.5); // near enough to read the labels of packets
    selection.pick(e, true);
  }

  /**
   * Select a packet, and zoom in until there are few enough for arrows.
   * @param {Packet} packet
   */
  visitPacket(packet) {
    const { run, view, selection } = this.timeline;
    /** @param {number} width */
    const isCrowded = (width) => !run.traffic?.within(packet.sent - width, packet.sent + width, PACKET_ARROWS_MAX);
    let width = Math.min(view.duration, 1e6);
    while (width > 100 && isCrowded(width)) width /= 2;
    view.show(packet.sent - width / 2, width);
    this.#showLane(packet.source < 0 ? packet.target : packet.source);
    selection.pickPacket(packet, packet.sent);
  }

  /**
   * Put the cursor on the moment of a violated claim, and show all operations that it affects.
   * @param {Report.ClaimMark} claim
   */
  visitClaim(claim) {
    const { run: { roles }, view, selection } = this.timeline;
    const first = claim.since;
    let last = claim.until;
    // The member's next change often completes the picture, as when an old primary steps down.
    roles.within(last, last + (last - first), (b) => {
      if (roles.lane[b] === claim.lane) last = Math.max(last, roles.start[b]);
    });
    const margin = Math.max(2e6, (last - first) * 0.08);
    view.show(first - margin, last - first + 2 * margin);
    if (claim.lane >= 0) this.#showLane(claim.lane);
    selection.point(claim.x);
    this.toTimeline();
  }

  /** Go to the first violation, of an invariant or else of a claim. */
  toViolation() {
    const { run } = this.timeline;
    if (run.violation || !run.claims.length) this.toInvariant();
    else this.visitClaim(run.claims[0]);
  }

  /** Go to the first violated invariant, which is always in Skerry's own lanes. */
  toInvariant() {
    const { runs, run, state, panel } = this.timeline;
    const violation = runs.at(-1)?.violation;
    if (!violation) return;
    if (run.system) {
      this.timeline.switchLanes().navigation.toInvariant();
      return;
    }
    panel.setVisible(true);
    this.visitEvent(violation.event);
    state.hits = violation.refs;
  }
}
