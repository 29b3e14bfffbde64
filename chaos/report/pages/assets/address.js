// Keep the view in the fragment of the URL, so that a reader can share it with someone who has the same file.

import { $, element } from './dom.js';
import { showLegend } from './legend.js';
import { TABS } from './panel.js';

/** @import { Clock } from './clock.js' */
/** @import { Timeline } from './timeline.js' */

const SAVE_PAUSE_MS = 150;

/**
 * Return the fragment that describes a timeline. Its times are seconds on the run's clock.
 * @param {Pick<Timeline, 'runs' | 'run' | 'view' | 'state' | 'follow'>} timeline
 */
export function fragmentOf({ runs, run, view, state, follow }) {
  /** @param {number} us */
  const seconds = (us) => run.clock.toSeconds(us).toFixed(6);
  const parts = [`t=${seconds(view.first)}`, `w=${(view.duration / 1e6).toFixed(6)}`];
  if (state.picked >= 0) parts.push(`ev=${encodeURIComponent(run.ref(state.picked))}`);
  else parts.push(`at=${seconds(state.cursor)}`);
  if (state.packet >= 0) parts.push(`packet=${state.packet}`);
  if (run !== runs[0]) parts.push('lanes=skerry');
  if (follow?.life) parts.push(`follow=${encodeURIComponent(follow.life.id)}`);
  if (view.isLogical) parts.push('order=logical');
  if (state.query) parts.push(`q=${encodeURIComponent(state.query)}`);
  const hidden = run.messages.classes.filter((_, index) => !state.classes[index]);
  if (hidden.length) parts.push(`off=${hidden.join(',')}`);
  return `#${parts.join('&')}`;
}

/**
 * Return the fragment that opens a moment of the playback.
 * @param {Timeline} timeline
 */
function playbackFragment({ runs, run, playback, follow }) {
  const parts = [`play=${run.clock.toSeconds(Math.floor(playback.us)).toFixed(6)}`];
  if (run !== runs[0]) parts.push('lanes=skerry');
  if (follow.life) parts.push(`follow=${encodeURIComponent(follow.life.id)}`);
  return `#${parts.join('&')}`;
}

/**
 * Parse a fragment. Times become microseconds on the axis, and a missing or malformed number becomes NaN.
 * @param {string} fragment
 * @param {Clock} clock
 */
export function parseFragment(fragment, clock) {
  // A plus sign is part of a ref or a query, and not an encoded space.
  const parameters = new URLSearchParams(fragment.slice(1).replaceAll('+', '%2B'));
  /** @param {string} name */
  const number = (name) => Number(parameters.get(name) ?? NaN);
  return {
    first: clock.fromSeconds(number('t')),
    duration: number('w') * 1e6,
    cursor: clock.fromSeconds(number('at')),
    moment: Math.round(clock.fromSeconds(number('play'))),
    follow: parameters.get('follow'),
    packet: Number.parseInt(parameters.get('packet') ?? '', 10),
    ref: parameters.get('ev'),
    query: parameters.get('q'),
    panel: parameters.get('panel'),
    hiddenClasses: parameters.get('off')?.split(',') ?? [],
    isLogical: parameters.get('order') === 'logical',
    showsHost: parameters.get('lanes') === 'skerry',
  };
}

export class Address {
  #lastHash = location.hash;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #saveTimer;
  /** The part of the page that the reader has used last: `timeline` or `playback`. */
  #part = 'timeline';

  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
    const changed = () => {
      if (location.hash !== this.#lastHash) this.load();
    };
    window.addEventListener('hashchange', changed, { signal: timeline.signal });
  }

  /**
   * Save once the view has stopped moving. Browsers limit how often a page may change its history.
   * @param {string} part
   */
  saveSoon(part) {
    this.#part = part;
    clearTimeout(this.#saveTimer);
    this.#saveTimer = setTimeout(() => this.#save(), SAVE_PAUSE_MS);
  }

  #save() {
    if (this.timeline.signal.aborted) return;
    if (location.hash !== this.#lastHash) return; // a new address is waiting for its `hashchange` event
    const fragment = this.#part === 'playback' ? playbackFragment(this.timeline) : fragmentOf(this.timeline);
    try {
      history.replaceState(null, '', fragment);
    } catch {
      // Some browsers refuse this for local files. The view still works.
    }
    this.#lastHash = location.hash;
  }

  /**
   * Copy the URL of the current view, or else show it in place of the button.
   * @param {HTMLElement} button
   */
  async share(button) {
    this.#save();
    try {
      await navigator.clipboard.writeText(location.href);
      button.textContent = 'Copied';
    } catch {
      // The dashboard shows the report in a frame, which has neither the clipboard nor an address bar.
      const field = element('input', { value: location.href, readonly: '', 'aria-label': 'Link to this view' });
      button.replaceWith(element('label', {}, 'Copy this link: ', field));
      field.focus();
      field.select();
    }
  }

  /** Show the view that the URL describes. */
  load() {
    const { timeline } = this;
    const { runs, run, state, view, panel, search, selection } = timeline;
    this.#lastHash = location.hash;
    const wanted = parseFragment(location.hash, run.clock);
    if (run !== runs.at(wanted.showsHost ? -1 : 0)) {
      timeline.switchLanes().address.load();
      return;
    }
    timeline.follow.select(wanted.follow);
    if (Number.isFinite(wanted.moment)) {
      timeline.playback.open(wanted.moment);
      return;
    }
    state.classes = run.messages.classes.map((name) => !wanted.hiddenClasses.includes(name));
    showLegend(timeline);
    view.isLogical = wanted.isLogical && !run.system;
    if (wanted.query) {
      $('find').value = wanted.query;
      search.find(wanted.query);
    }

    const e = wanted.ref ? run.find(wanted.ref) : -1;
    const { traffic } = run;
    const hasPacket = traffic && wanted.packet >= 0 && wanted.packet < traffic.sent.length;
    if (e >= 0) selection.pick(e);
    else if (hasPacket) selection.pickPacket(traffic.packet(wanted.packet));
    else if (Number.isFinite(wanted.cursor)) selection.point(wanted.cursor);

    if (location.hash) $('timeline').scrollIntoView();
    if (Number.isFinite(wanted.first) && wanted.duration > 0) view.show(wanted.first, wanted.duration);
    else if (e >= 0) view.show(run.x[e] - 500e3, 1e6);
    else if (timeline.follow.life) timeline.follow.reveal();

    if (wanted.panel === 'none') panel.setVisible(false);
    else if (wanted.panel && TABS.includes(wanted.panel)) panel.open(wanted.panel);
    timeline.measure();
  }
}
