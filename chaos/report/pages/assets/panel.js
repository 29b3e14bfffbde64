// The side panel: summary, selected event and search results. Trace content is inserted as text, never as markup.

const HITS_LISTED_MAX = 300;

const $ = (id) => document.getElementById(id);

/** Create an element with text or children. Attributes never contain script. */
function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children.map((each) => (each instanceof Node ? each : String(each))));
  return made;
}

class Panel {
  constructor(run, actions) {
    this.run = run;
    this.actions = actions;
    for (const name of ['story', 'event', 'found', 'help']) $(`tab-${name}`).onclick = () => this.open(name);
    document.querySelector('[role="tablist"]').onkeydown = (key) => this.#arrow(key);
    this.story();
    this.event(-1);
    this.found('', []);
    this.open('story');
  }

  open(name) {
    this.current = name;
    for (const each of ['story', 'event', 'found', 'help']) {
      $(`tab-${each}`).setAttribute('aria-selected', each === name);
      $(`tab-${each}`).tabIndex = each === name ? 0 : -1;
      $(`pane-${each}`).hidden = each !== name;
    }
  }

  #arrow(key) {
    const names = ['story', 'event', 'found', 'help'];
    const step = { ArrowLeft: -1, ArrowRight: 1 }[key.key];
    if (!step) return;
    key.preventDefault();
    this.open(names[(names.indexOf(this.current) + step + names.length) % names.length]);
    $(`tab-${this.current}`).focus();
  }

  story() {
    const list = element('ol', { class: 'story' });
    const violated = (sentence) => sentence.tone === 'bad';
    for (const sentence of [...this.run.story].sort((a, b) => violated(b) - violated(a))) { // violations first
      const button = element(
        'button',
        { type: 'button' },
        element('time', {}, sentence.timed ? toSeconds(sentence.x).toFixed(3) : ''),
        element('span', { class: sentence.tone }, sentence.text),
      );
      button.onclick = () => this.actions.tell(sentence);
      const item = element('li', {}, button);
      sentence.item = item;
      list.append(item);
    }
    $('pane-story').replaceChildren(
      this.run.story.length ? list : element('p', { class: 'empty' }, 'The trace has nothing to summarise.'),
    );
  }

  /** Highlight the selected sentence. */
  here(sentence) {
    for (const each of this.run.story) each.item.classList.toggle('here', each === sentence);
    if (sentence && this.current === 'story') sentence.item.scrollIntoView({ block: 'nearest' });
  }

  packet(packet) {
    const { traffic } = this.run;
    const row = element('div', { class: 'row' });
    const link = (text, index, us) => {
      if (index < 0 || index >= traffic.sent.length) return;
      const button = element('button', { type: 'button' }, text);
      button.onclick = () => this.actions.pickPacket(traffic.packet(index), us);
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

  /** Show an event. The events of a system under test have no cones, because packets do not show causality. */
  event(e, cone) {
    const pane = $('pane-event');
    if (e < 0) {
      pane.replaceChildren(
        element(
          'p',
          { class: 'empty' },
          'Click an event in the diagram, or press Enter to select the one nearest the centre. Its fields, causes and effects appear here.',
        ),
      );
      return;
    }
    const { run } = this;
    if (run.system) {
      pane.replaceChildren(this.#memberEvent(e));
      return;
    }
    const rows = [
      ['at', `${toSeconds(run.x[e]).toFixed(6)} s`],
      ['UTC', run.utc(e)],
      ['kind', run.name(e)],
      ...run.fields(e),
      ['lc', run.lc[e]],
      ['hlc', run.hlc(e)],
      ['t', run.wall(e)],
    ];
    const cones = element(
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
        cones,
        fieldTable(rows),
      ),
    );
  }

  #memberEvent(e) {
    const { run } = this;
    const { operations } = run;
    const b = run.operationOf.get(e);
    const times = b === undefined
      ? [['time', clock(run.x[e], 1)]]
      : [['start', clock(operations.start[b], 1)], ['end', clock(operations.end[b], 1)]];
    const fields = run.fields(operations.last[b] ?? e).filter(([name, value]) =>
      value !== '' && !['run', 'time', 'at'].includes(name)
    );
    const heading = element('h2', { class: operations.what(b) === 'affected' ? 'broken' : '' }, describeEvent(run, e));
    return element('div', { class: 'event' }, heading, this.#links(e), fieldTable([...times, ...fields]));
  }

  /** Build buttons that go to causes, effects and the neighbouring events on the lane. */
  #links(e) {
    const { actions } = this;
    const row = element('div', { class: 'row' });
    const link = (text, to) => {
      if (to === undefined || to < 0) return;
      const button = element('button', { type: 'button' }, text);
      button.onclick = () => actions.pick(to, true);
      row.append(button);
    };
    link('‹ before', actions.neighbour(e, -1));
    link('after ›', actions.neighbour(e, 1));
    if (this.run.violation?.event === e) {
      for (const other of this.run.violation.refs.filter((each) => each < e).slice(-3)) {
        link(`evidence: ${this.run.node(other)} ${this.run.name(other)} at ${clock(this.run.x[other])}`, other);
      }
    }
    for (const cause of actions.causes(e)) link(`↖ ${this.run.node(cause)} ${this.run.name(cause)}`, cause);
    for (const effect of actions.effects(e).slice(0, 6)) {
      link(`↘ ${this.run.node(effect)} ${this.run.name(effect)}`, effect);
    }
    const share = element('button', { type: 'button' }, 'Copy link');
    share.onclick = () => actions.share(share);
    row.append(share);
    return row;
  }

  found(query, hits, packetHits = []) {
    const { run, actions } = this;
    const { traffic } = run;
    const pane = $('pane-found');
    const note = (text) => pane.append(element('p', { class: 'empty' }, text));
    const row = (us, text, select) => {
      const button = element('button', { type: 'button' }, element('time', {}, milliseconds(us)), marked(text, query));
      button.onclick = select;
      return element('li', {}, button);
    };
    const list = (noun, indexes, toRow) => {
      note(
        `${counted(indexes.length, noun)} with “${query}”${
          indexes.length > HITS_LISTED_MAX ? `; the first ${HITS_LISTED_MAX}` : ''
        }`,
      );
      pane.append(element('ol', { class: 'hits' }, ...indexes.slice(0, HITS_LISTED_MAX).map(toRow)));
    };
    pane.replaceChildren();
    if (!query) {
      note(
        run.system
          ? 'Type any text above to search operations, log lines and captured payloads.'
          : 'Type a ref (node/incarnation/number) or any text above, such as a job name, term=4 or an error code.',
      );
      return;
    }
    list('event', hits, (e) => row(run.x[e], describeEvent(run, e), () => actions.pick(e, true)));
    if (!traffic?.hasPayloads) return;
    list('packet', packetHits, (index) => {
      const packet = traffic.packet(index);
      return row(packet.sent, `${traffic.describe(packet)}: ${packet.text}`, () => actions.visitPacket(packet));
    });
    note(
      `The page has only the start of each payload${
        traffic.counted.length ? ', and none where it says “counts only”' : ''
      }. traffic.pcapng has more.`,
    );
  }
}

function fieldTable(rows) {
  return element(
    'table',
    {},
    ...rows.map(([name, value]) =>
      element('tr', {}, element('th', { scope: 'row' }, name), element('td', {}, shown(value)))
    ),
  );
}

function shown(value) {
  return typeof value === 'string'
    ? value
    : JSON.stringify(value, null, value && typeof value === 'object' && JSON.stringify(value).length > 34 ? 1 : 0);
}

function marked(text, query) {
  const at = text.toLowerCase().indexOf(query.toLowerCase());
  if (at < 0 || !query) return element('span', {}, text);
  return element(
    'span',
    {},
    text.slice(0, at),
    element('mark', {}, text.slice(at, at + query.length)),
    text.slice(at + query.length),
  );
}
