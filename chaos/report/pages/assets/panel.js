// The side panel: summary, selected event and search results.

import { present } from '../../picture/present.js';
import { describeEvent } from './describe.js';
import { $, element, marked } from './dom.js';
import { counted } from './text.js';

/** @import { Cones } from './causes.js' */
/** @import { Field } from './data.js' */
/** @import { LifeStep } from './follow.js' */
/** @import { Timeline } from './timeline.js' */
/** @import { Packet } from './traffic.js' */

const HITS_LISTED_MAX = 300;
export const TABS = ['story', 'event', 'found', 'help'];

export class Panel {
  /** The open one of `TABS`. */
  current = 'story';
  /** @type {Map<Report.StoryLine, HTMLElement>} */
  #storyItems = new Map();

  /** @param {Timeline} timeline */
  constructor(timeline) {
    this.timeline = timeline;
    this.run = timeline.run;
    for (const name of TABS) $(`tab-${name}`).onclick = () => this.open(name);
    present($('tab-story').parentElement).onkeydown = (key) => this.#arrow(key);
    this.story();
    this.event(-1, null);
    this.found('', []);
    this.open('story');
  }

  /** @param {string} name */
  open(name) {
    this.current = name;
    for (const each of TABS) {
      $(`tab-${each}`).setAttribute('aria-selected', String(each === name));
      $(`tab-${each}`).tabIndex = each === name ? 0 : -1;
      $(`pane-${each}`).hidden = each !== name;
    }
  }

  /**
   * Show or hide the whole panel.
   * @param {boolean} isVisible
   */
  setVisible(isVisible) {
    $('panel').hidden = !isVisible;
    $('fold').setAttribute('aria-expanded', String(isVisible));
    this.timeline.measure();
  }

  toggle() {
    this.setVisible(Boolean($('panel').hidden));
  }

  /** @param {KeyboardEvent} key */
  #arrow(key) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key.key];
    if (!step) return;
    key.preventDefault();
    this.open(TABS[(TABS.indexOf(this.current) + step + TABS.length) % TABS.length]);
    $(`tab-${this.current}`).focus();
  }

  /** List the steps of the life that is followed, or else the story. */
  story() {
    if (this.timeline.follow.life) {
      $('pane-story').replaceChildren(this.#life());
      return;
    }
    const list = element('ol', { class: 'story' });
    /** @param {Report.StoryLine} sentence */
    const violated = (sentence) => Number(sentence.tone === 'bad');
    for (const sentence of [...this.run.story].sort((a, b) => violated(b) - violated(a))) { // violations first
      const button = element(
        'button',
        { type: 'button' },
        element('time', {}, sentence.timed ? this.run.clock.toSeconds(sentence.x).toFixed(3) : ''),
        element('span', { class: sentence.tone }, sentence.text),
      );
      button.onclick = () => this.timeline.navigation.tell(sentence);
      const item = element('li', {}, button);
      this.#storyItems.set(sentence, item);
      list.append(item);
    }
    $('pane-story').replaceChildren(
      this.run.story.length ? list : element('p', { class: 'empty' }, 'The trace has nothing to summarise.'),
    );
  }

  #life() {
    const { run, timeline: { follow, selection } } = this;
    const life = present(follow.life);

    /**
     * @param {() => void} action
     * @param {...(Node | string)} content
     */
    const button = (action, ...content) =>
      Object.assign(element('button', { type: 'button' }, ...content), { onclick: action });
    /** @param {LifeStep} step */
    const item = ({ e, x, text }) =>
      element(
        'li',
        {},
        button(
          () => selection.pick(e, true),
          element('time', {}, run.clock.milliseconds(x)),
          element('span', {}, text),
        ),
      );
    const actions = [
      button(() => follow.reveal(), 'Zoom to it'),
      button(() => follow.open(life.id), '▶ Play it'),
      button(() => selection.clear(), 'Stop following'),
    ];
    return element(
      'div',
      { class: 'life' },
      element('b', {}, life.title),
      element('p', { class: 'remark' }, life.outcome),
      element('div', { class: 'tools' }, ...actions),
      element('ol', { class: 'story' }, ...life.steps.map(item)),
    );
  }

  /**
   * Highlight the selected sentence.
   * @param {Report.StoryLine | null} sentence
   */
  here(sentence) {
    for (const [line, item] of this.#storyItems) item.classList.toggle('here', line === sentence);
    if (sentence && this.current === 'story') this.#storyItems.get(sentence)?.scrollIntoView({ block: 'nearest' });
  }

  /** @param {Packet} packet */
  packet(packet) {
    const traffic = present(this.run.traffic);
    const row = element('div', { class: 'row' });

    /**
     * @param {string} text
     * @param {number} index
     * @param {number} [us]
     */
    const link = (text, index, us) => {
      if (index < 0 || index >= traffic.sent.length) return;
      const button = element('button', { type: 'button' }, text);
      button.onclick = () => this.timeline.selection.pickPacket(traffic.packet(index), us);
      row.append(button);
    };
    link('‹ before', packet.index - 1);
    link('after ›', packet.index + 1);
    if (packet.flight_us !== null) {
      link('↖ departure', packet.index, packet.sent);
      link('↘ arrival', packet.index, packet.sent + packet.flight_us);
    }
    $('pane-event').replaceChildren(
      element(
        'div',
        { class: 'event' },
        row,
        element('h2', {}, traffic.describe(packet)),
        fieldTable(traffic.details(packet)),
      ),
    );
  }

  /**
   * Show an event. The events of a system under test have no cones, because packets do not show causality.
   * @param {number} e
   * @param {Cones | null} cone
   */
  event(e, cone) {
    const pane = $('pane-event');
    if (e < 0) {
      pane.replaceChildren(
        element(
          'p',
          { class: 'empty' },
          'Click an event in the diagram, or press Enter to select the one nearest the centre. ' +
            'Its fields, causes and effects appear here.',
        ),
      );
      return;
    }
    const { run } = this;
    if (run.system) {
      pane.replaceChildren(this.#memberEvent(e));
      return;
    }
    /** @type {Field[]} */
    const rows = [
      ['at', `${run.clock.toSeconds(run.x[e]).toFixed(6)} s`],
      ['UTC', run.utc(e)],
      ['kind', run.name(e)],
      ...run.fields(e),
      ['lc', run.lc[e]],
      ['hlc', run.hlc(e)],
      ['t', run.wall(e)],
    ];
    const cones = this.timeline.follow.life ? this.#life() : cone && element(
      'p',
      { class: 'cone' },
      element('b', { class: 'past' }, `${cone.past.size.toLocaleString('en')} before`),
      ' · ',
      element('b', { class: 'future' }, `${cone.future.size.toLocaleString('en')} after`),
      ` of ${counted(run.count - 1, 'event')}`,
    );
    const broken = run.violation?.event === e
      ? element(
        'p',
        { class: 'broken' },
        element('b', {}, `First violation: ${run.violation.name}. `),
        run.violation.detail,
      )
      : '';
    pane.replaceChildren(
      element(
        'div',
        { class: 'event' },
        broken,
        element('h2', {}, describeEvent(run, e)),
        element('p', { class: 'ref', title: 'Event ID' }, run.ref(e)),
        this.#links(e),
        cones ?? '',
        fieldTable(rows),
      ),
    );
  }

  /** @param {number} e */
  #memberEvent(e) {
    const { run } = this;
    const { operations } = run;
    const b = run.operationOf.get(e);
    /** @type {Field[]} */
    const times = b === undefined
      ? [['time', run.clock.format(run.x[e], 1)]]
      : [['start', run.clock.format(operations.start[b], 1)], ['end', run.clock.format(operations.end[b], 1)]];
    const fields = run.fields(b === undefined ? e : operations.last[b]).filter(([name, value]) =>
      value !== '' && !['run', 'time', 'at'].includes(name)
    );
    const isAffected = b !== undefined && operations.what(b) === 'affected';
    const heading = element('h2', { class: isAffected ? 'broken' : '' }, describeEvent(run, e));
    return element('div', { class: 'event' }, heading, this.#links(e), fieldTable([...times, ...fields]));
  }

  /**
   * Build buttons that go to causes, effects and the neighbouring events on the lane.
   * @param {number} e
   */
  #links(e) {
    const { address, causes, selection } = this.timeline;
    const row = element('div', { class: 'row' });

    /**
     * @param {string} text
     * @param {number} to
     */
    const link = (text, to) => {
      if (to === undefined || to < 0) return;
      const button = element('button', { type: 'button' }, text);
      button.onclick = () => selection.pick(to, true);
      row.append(button);
    };
    link('‹ before', selection.neighbour(e, -1));
    link('after ›', selection.neighbour(e, 1));
    if (this.run.violation?.event === e) {
      for (const other of this.run.violation.refs.filter((each) => each < e).slice(-3)) {
        link(
          `evidence: ${this.run.node(other)} ${this.run.name(other)} at ${this.run.clock.format(this.run.x[other])}`,
          other,
        );
      }
    }
    for (const cause of causes.before.get(e) ?? []) link(`↖ ${this.run.node(cause)} ${this.run.name(cause)}`, cause);
    for (const effect of (causes.after.get(e) ?? []).slice(0, 6)) {
      link(`↘ ${this.run.node(effect)} ${this.run.name(effect)}`, effect);
    }
    const share = element('button', { type: 'button' }, 'Copy link');
    share.onclick = () => address.share(share);
    row.append(share);
    return row;
  }

  /**
   * @param {string} query
   * @param {number[]} hits
   * @param {number[]} [packetHits]
   */
  found(query, hits, packetHits = []) {
    const { run, navigation, selection } = this.timeline;
    const { traffic } = run;
    const pane = $('pane-found');
    /** @param {string} text */
    const note = (text) => pane.append(element('p', { class: 'empty' }, text));

    /**
     * @param {number} us
     * @param {string} text
     * @param {() => void} select
     */
    const row = (us, text, select) => {
      const button = element(
        'button',
        { type: 'button' },
        element('time', {}, run.clock.milliseconds(us)),
        marked(text, query),
      );
      button.onclick = select;
      return element('li', {}, button);
    };

    /**
     * @param {string} noun
     * @param {number[]} indexes
     * @param {(index: number) => HTMLElement} toRow
     */
    const list = (noun, indexes, toRow) => {
      const limit = indexes.length > HITS_LISTED_MAX ? `; the first ${HITS_LISTED_MAX}` : '';
      note(
        `${counted(indexes.length, noun)} with “${query}”${limit}`,
      );
      pane.append(element('ol', { class: 'hits' }, ...indexes.slice(0, HITS_LISTED_MAX).map(toRow)));
    };
    pane.replaceChildren();
    if (!query) {
      note(
        run.system
          ? 'Type any text above to search operations, log lines and captured payloads.'
          : 'Type any text above, a ref (node/incarnation/number), or fields such as kind=place node=a6.',
      );
      return;
    }
    list('event', hits, (e) => row(run.x[e], describeEvent(run, e), () => selection.pick(e, true)));
    if (!traffic?.hasPayloads) return;
    list('packet', packetHits, (index) => {
      const packet = traffic.packet(index);
      return row(packet.sent, `${traffic.describe(packet)}: ${packet.text}`, () => navigation.visitPacket(packet));
    });
    const gaps = traffic.counted.length ? ', and none where it says “counts only”' : '';
    note(
      `The page has only the start of each payload${gaps}. traffic.pcapng has more.`,
    );
  }
}

/** @param {Field[]} rows */
function fieldTable(rows) {
  return element(
    'table',
    {},
    ...rows.map(([name, value]) =>
      element('tr', {}, element('th', { scope: 'row' }, name), element('td', {}, shown(value)))
    ),
  );
}

/** @param {unknown} value */
function shown(value) {
  return typeof value === 'string'
    ? value
    : JSON.stringify(value, null, value && typeof value === 'object' && JSON.stringify(value).length > 34 ? 1 : 0);
}
