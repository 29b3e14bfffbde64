// What each button and each key does. templates/page.html lists the keys for the reader.

import { $ } from './dom.js';
import { followReportClick } from './report_links.js';

/** @import { Timeline } from './timeline.js' */

/** @param {Timeline} timeline */
export function connectControls(timeline) {
  const { runs, run, view, panel, selection, navigation } = timeline;
  /** @param {number} factor */
  const zoom = (factor) => {
    view.zoom(factor);
    timeline.moved();
  };
  $('zoom-in').onclick = () => zoom(1 / 1.6);
  $('zoom-out').onclick = () => zoom(1.6);
  $('fit').onclick = () => {
    view.fit();
    view.scroll = 0;
    timeline.moved();
  };
  $('logical').hidden = Boolean(run.system);
  $('logical').onclick = () => {
    view.isLogical = !view.isLogical;
    timeline.moved();
  };
  $('fold').onclick = () => panel.toggle();
  $('host').checked = run !== runs[0];
  $('host').onchange = () => timeline.switchLanes().moved();
  $('affected').hidden = !run.affected.length;
  $('affected-previous').onclick = () => selection.pickAffected(-1);
  $('affected-next').onclick = () => selection.pickAffected(1);
  $('violation').hidden = !runs.at(-1)?.violation && !run.claims.length;
  $('violation').onclick = () => navigation.toViolation();
  $('to-timeline').onclick = () => navigation.toTimeline();
  $('to-report').onclick = () => navigation.toReport();
  $('theme').onclick = switchTheme;
  $('report').onclick = (click) => followReportClick(timeline, click);
  $('cursor').oninput = () => {
    const fraction = $('cursor').valueAsNumber / Number($('cursor').max);
    selection.point(view.first + fraction * view.duration);
  };
}

/**
 * Return the action of each key.
 * @param {Timeline} timeline
 * @returns {Record<string, (isShiftHeld: boolean) => void>}
 */
export function shortcutsOf(timeline) {
  const { run, state, view, panel, search, selection, navigation } = timeline;

  /**
   * @param {number} direction
   * @param {boolean} isShiftHeld
   */
  const pan = (direction, isShiftHeld) => view.pan(direction * view.span * (isShiftHeld ? 0.8 : 0.12));
  return {
    '+': () => view.zoom(1 / 1.5),
    '=': () => view.zoom(1 / 1.5),
    '-': () => view.zoom(1.5),
    _: () => view.zoom(1.5),
    f: () => view.fit(),
    0: () => view.fit(),
    l: () => {
      view.isLogical = !view.isLogical && !run.system;
    },
    Home: () => view.show(-view.duration * 0.02, view.duration),
    End: () => view.show(run.end - view.duration * 0.98, view.duration),
    ArrowLeft: (isShiftHeld) => pan(-1, isShiftHeld),
    ArrowRight: (isShiftHeld) => pan(1, isShiftHeld),
    ArrowUp: () => {
      view.scroll -= 60;
    },
    ArrowDown: () => {
      view.scroll += 60;
    },
    c: () => {
      if (state.picked >= 0) view.centre(run.x[state.picked]);
    },

    Enter: () => selection.pickMiddle(),
    Escape: () => selection.clear(),
    ',': () => selection.pickNeighbour(-1),
    '.': () => selection.pickNeighbour(1),
    '[': () => selection.follow(-1),
    ']': () => selection.follow(1),
    '<': () => selection.moveCursor(-12),
    '>': () => selection.moveCursor(12),
    a: () => selection.pickAffected(1),
    A: () => selection.pickAffected(-1),

    '/': () => search.focus(),
    n: () => search.next(1),
    N: () => search.next(-1),
    v: () => navigation.toViolation(),
    t: () => navigation.toTimeline(),
    r: () => navigation.toReport(),
    p: () => panel.toggle(),
    '?': () => {
      panel.setVisible(true);
      panel.open('help');
    },
  };
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const dark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  dataset.theme = dark ? 'light' : 'dark';
}
