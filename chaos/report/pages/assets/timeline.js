// One timeline on the page: it creates the parts, and redraws them when the state or the view has changed.
// An action changes `state` or `view`, and then calls `moved`.

import { present } from '../../picture/present.js';
import { Address } from './address.js';
import { Causes } from './causes.js';
import { connectControls } from './controls.js';
import { $ } from './dom.js';
import { Follow } from './follow.js';
import { listen } from './input.js';
import { Layout } from './layout.js';
import { showLegend } from './legend.js';
import { MergedLog } from './log.js';
import { Moment } from './moment.js';
import { Navigation } from './navigation.js';
import { Overview } from './overview.js';
import { Painter } from './paint.js';
import { Panel } from './panel.js';
import { Picker } from './pick.js';
import { Playback } from './playback.js';
import { plotAxis } from './report_links.js';
import { Search } from './search.js';
import { Selection } from './selection.js';
import { TimelineState } from './state.js';
import { showFacts, showStatus, showTooltip } from './status.js';
import { View } from './view.js';

/** @import { Run } from './data.js' */

const PANEL_WINDOW_MIN = 560; // pixels; in a narrower window, the panel starts hidden

export class Timeline {
  #listeners = new AbortController();
  #isFrameRequested = false;

  /**
   * Show `run`, which is one of `runs`.
   * @param {Run[]} runs
   * @param {Run} run
   * @param {Timeline} [previous] The timeline that this one replaces. Its view and its cursor are kept.
   */
  constructor(runs, run, previous) {
    this.runs = runs;
    this.run = run;
    /** Aborted when the other timeline replaces this one. */
    this.signal = this.#listeners.signal;
    this.state = new TimelineState(run);
    this.view = new View(run.end, run.x);
    this.layout = new Layout(run);
    this.causes = new Causes(run);
    this.painter = new Painter($('chart'), run, this.view, this.layout, this.state);
    this.overview = new Overview($('overview'), run, this.view, this.state);
    this.picker = new Picker(run, this.view, this.layout, this.state, this.painter);
    this.selection = new Selection(this);
    this.navigation = new Navigation(this);
    this.search = new Search(this);
    this.address = new Address(this);
    this.follow = new Follow(this);
    this.playback = new Playback(this);
    this.panel = new Panel(this);
    this.moment = new Moment(run);
    this.log = new MergedLog(run, this.selection);

    showFacts(run);
    showLegend(this);
    listen(this);
    connectControls(this);
    this.#showFirstView(previous);
    this.#followSize();
    this.#exposeToTests();
  }

  draw() {
    this.#isFrameRequested = false;
    if (this.signal.aborted) return;
    this.painter.draw();
    this.overview.draw();
    this.moment.show(this.state.cursor, this.view);
    this.log.follow(this.state.cursor, this.state.picked);
    showStatus(this);
  }

  /**
   * Draw in the next frame, and record the view of this part of the page in the URL.
   * @param {string} [part]
   */
  moved(part = 'timeline') {
    if (!this.#isFrameRequested) requestAnimationFrame(() => this.draw());
    this.#isFrameRequested = true;
    this.address.saveSoon(part);
  }

  /** Fit the canvases to their size on the page, and draw at once. */
  measure() {
    if (this.painter.measure() && this.overview.measure()) this.draw();
  }

  /**
   * Replace this timeline with the other one, at the same time and zoom.
   * @returns {Timeline}
   */
  switchLanes() {
    this.#listeners.abort();
    return new Timeline(this.runs, present(this.runs.find((other) => other !== this.run)), this);
  }

  /** @param {Timeline} [previous] */
  #showFirstView(previous) {
    const { run, view } = this;
    this.painter.measure();
    view.fit();
    if (previous) {
      view.show(previous.view.first, previous.view.duration);
      this.state.cursor = previous.state.cursor;
    } else {
      const plot = document.querySelector('svg[data-x]');
      const axis = plot && plotAxis(plot, run.clock);
      if (axis && axis.since > 0) view.show(axis.since, axis.until - axis.since); // the cluster is older than this run
      if (window.innerWidth < PANEL_WINDOW_MIN) this.panel.setVisible(false);
    }
    this.measure();
  }

  #followSize() {
    const { signal } = this;
    const measure = () => this.measure();
    const resizes = new ResizeObserver(measure);
    resizes.observe($('stage'));
    signal.addEventListener('abort', () => resizes.disconnect());
    window.addEventListener('beforeprint', measure, { signal });
    window.addEventListener('afterprint', measure, { signal });
  }

  /** Browser tests and benchmarks read `window.skerry`. They change the page only through the normal actions. */
  #exposeToTests() {
    const { run, view, state, layout, picker } = this;
    const actions = {
      /** @type {Selection['pick']} */
      pick: (e, reveal) => this.selection.pick(e, reveal),
      /** @type {(x: number, y: number) => void} */
      hover: (x, y) => showTooltip(this, x, y),
    };
    const skerry = {
      run,
      view,
      state,
      layout,
      picker,
      actions,
      playback: this.playback,
      figures: this.painter.figures,
      draw: () => this.draw(),
    };
    Object.assign(window, { skerry });
  }
}
