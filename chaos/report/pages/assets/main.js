// Entry point: holds the page state and connects the data, view, painters, panel and input.

async function open() {
  const began = performance.now();
  let runs;
  try {
    runs = (await unpack($('data').textContent)).map((raw) => new Run(raw));
  } catch (error) {
    $('status').textContent =
      `This page's data cannot be read: ${error.message}. It needs a browser from 2024 or later.`;
    throw error;
  }
  // The run of a system under test has two timelines on one axis: the system's, and then Skerry's own.
  $('host-switch').hidden = runs.length < 2;
  present(runs, runs[0]).load();
  window.skerry.loaded_ms = performance.now() - began;
  document.documentElement.dataset.ready = 'yes';
}

/** Show one of the timelines, and return its actions. `before` has the view and the cursor of the one that it replaces. */
function present(runs, run, before) {
  const listeners = new AbortController();
  const { signal } = listeners;
  const { affected, operations, traffic } = run;
  const lastBand = run.bands.findLast((band) => band.end >= run.zero); // earlier ones belong to other runs
  const state = {
    picked: -1,
    packet: -1,
    cursor: lastBand ? (lastBand.start + lastBand.end) / 2 : run.end,
    cone: null,
    hits: null,
    packetHits: [],
    hit: -1,
    query: '',
    lost: true,
    classes: run.messages.classes.map(() => true),
  };
  ZERO = run.zero;
  const view = new View(run.end);
  const layout = new Layout(run);
  const painter = new Painter($('chart'), run, view, layout, state);
  const strip = new Overview($('overview'), run, view, state);
  const causes = new Causes(run);
  const picker = new Picker(run, view, layout, state, painter);

  const moment = new Moment(run);

  let asked = false;
  function draw() {
    asked = false;
    if (signal.aborted) return;
    painter.draw();
    strip.draw();
    moment.show(state.cursor, view);
    log.follow(state.cursor, state.picked);
    tellStatus();
  }
  const redraw = () => {
    if (!asked) {
      asked = true;
      requestAnimationFrame(draw);
    }
  };
  let saving = 0;
  const moved = () => {
    redraw();
    clearTimeout(saving);
    saving = setTimeout(save, 150);
  };

  function tellStatus() {
    const { figures } = painter;
    const span = view.span * view.scale;
    let what = `${counted(figures.inView ?? 0, run.system ? 'packet' : 'message')} in view`;
    if (run.system && !traffic) what = 'this run has no packet capture';
    else if (figures.countedOnly) what += ': where it says “counts only”, the packets are in traffic.pcapng';
    else if (figures.mode === 'density') what += ': too many for arrows, zoom in to see them';
    const place = affected.indexOf(run.operationOf?.get(state.picked));
    $('affected-count').textContent = `${place < 0 ? '' : `${place + 1} of `}${
      affected.length.toLocaleString('en')
    } affected`;
    const text = run.count
      ? `${duration(span)} shown from ${clock(Math.max(view.first, 0), Math.max(span / 100, 1))} · ${what}`
      : 'nothing was recorded';
    if ($('status').textContent !== text) $('status').textContent = text;
  }

  function pick(e, reveal = false) {
    state.picked = e;
    state.packet = -1;
    if (e >= 0) state.cursor = run.x[e];
    state.cone = e < 0 || run.system ? null : causes.of(e);
    panel.event(e, state.cone);
    if (e >= 0) panel.open('event');
    if (e >= 0 && reveal) show(e);
    moved();
  }

  /** Select a packet, with the cursor at one of its ends. By default, that is the first one in view. */
  function pickPacket(packet, us) {
    const inView = (end) => end >= view.first && end <= view.last;
    point(us ?? [packet.sent, packet.sent + packet.flight_us].find(inView) ?? packet.sent);
    state.packet = packet.index;
    if (!inView(state.cursor)) view.centre(state.cursor);
    panel.packet(packet);
    panel.open('event');
  }

  /** Select a packet, and zoom in until there are few enough for arrows. */
  function visitPacket(packet) {
    let width = Math.min(view.last - view.first, 1e6);
    while (width > 100 && !traffic.within(packet.sent - width, packet.sent + width, PACKET_ARROWS_MAX)) width /= 2;
    view.show(packet.sent - width / 2, width);
    showLane(packet.source < 0 ? packet.target : packet.source);
    pickPacket(packet, packet.sent);
  }

  function click(x, y) {
    const [e, target] = [picker.at(x, y), picker.target(x, y)];
    if (e >= 0) pick(e);
    else if (target?.packet) pickPacket(target.packet);
    else if (x >= GUTTER) point(view.us(x));
    if (e < 0 && target?.link) view.zoom(Math.min(0.25, PACKET_ARROWS_MAX / 4 / painter.figures.inView), x);
  }

  /** Select the next or the previous affected operation, counting from the selected one or else from the cursor. */
  function nextAffected(step) {
    if (!affected.length) return;
    const place = affected.indexOf(run.operationOf.get(state.picked));
    const earlier = affected.filter((b) => operations.end[b] + 1000 < state.cursor).length; // a claim's moment is rounded
    const next = place >= 0 ? place + step : earlier + Math.min(step, 0);
    pick(operations.first[affected.at(next % affected.length)], true);
  }

  /** Replace this timeline with the other one, at the same time and zoom. Return its actions. */
  function switchLanes() {
    listeners.abort();
    resizes.disconnect();
    clearTimeout(saving);
    clearTimeout(typing);
    $('find').value = '';
    return present(runs, runs.find((other) => other !== run), {
      first: view.first,
      width: view.last - view.first,
      cursor: state.cursor,
    });
  }

  /** Scroll an event into view. Zoom in only if no detail would be visible otherwise. */
  function show(e) {
    const x = view.x(run.x[e]);
    if (x < GUTTER + 40 || x > view.width - 60) view.centre(run.x[e]);
    showLane(run.lane[e]);
  }

  function showLane(lane) {
    const box = layout.lanes[lane];
    if (box.top - view.scroll < HEAD || box.top + box.height - view.scroll > view.height) {
      view.scroll = box.top - HEAD - 20;
    }
  }

  function neighbour(e, step) {
    const list = run.ofLane[run.lane[e]];
    return list[causes.position[e] + step] ?? -1;
  }

  /** Show the events that a sentence cites, with a margin around them. */
  function tell(sentence) {
    const places = sentence.refs.map((e) => run.x[e]);
    if (sentence.timed || !places.length) places.push(sentence.x);
    const [low, high] = [Math.min(...places), Math.max(...places)];
    const width = Math.max((high - low) * 1.5, Math.min(run.end, run.system ? 2e6 : 400e3));
    view.show((low + high) / 2 - width / 2, width);
    point(sentence.timed ? sentence.x : high);
    panel.here(sentence);
    state.hits = sentence.refs;
    state.packetHits = [];
    state.query = '';
    moved();
  }

  /** Move the cursor to a time. The selected event is always at the cursor, so the selection ends. */
  function point(us) {
    if (state.picked >= 0 || state.packet >= 0) {
      pick(-1);
      panel.open('story');
    }
    state.cursor = Math.max(0, Math.min(run.end, us));
    moved();
  }

  function step(pixels) {
    point(state.cursor + pixels * view.scale);
    if (state.cursor < view.first || state.cursor > view.last) view.centre(state.cursor);
  }

  function toTimeline() {
    $('timeline').scrollIntoView();
    $('chart').focus({ preventScroll: true });
  }

  function toReport() {
    window.scrollTo(0, 0);
    $('report').focus({ preventScroll: true });
  }

  /** Open the timeline on a period of the run, with the cursor in its middle. */
  function visit(from, to) {
    const width = Math.max((to - from) * 1.4, Math.min(run.end, 2e6));
    view.show((from + to - width) / 2, width);
    point((from + to) / 2);
    toTimeline();
  }

  function visitEvent(e) {
    if (e < 0) return;
    visit(run.x[e], run.x[e]);
    if (run.system) view.zoom(0.5); // near enough to read the labels of packets
    pick(e, true);
  }

  /** Put the cursor on the moment of a violated claim, and show all operations that it affects. */
  function visitClaim(claim) {
    const { roles } = run;
    const first = claim.since;
    let last = claim.until;
    // The member's next change often completes the picture, as when an old primary steps down.
    roles.within(last, last + (last - first), (b) => {
      if (roles.lane[b] === claim.lane) last = Math.max(last, roles.start[b]);
    });
    const margin = Math.max(2e6, (last - first) * 0.08);
    view.show(first - margin, last - first + 2 * margin);
    if (claim.lane >= 0) showLane(claim.lane);
    point(claim.x);
    toTimeline();
  }

  function toViolation() {
    if (run.violation || !run.claims.length) toInvariant();
    else visitClaim(run.claims[0]);
  }

  function toInvariant() {
    if (!runs.at(-1).violation) return;
    if (run.system) {
      switchLanes().toInvariant();
      return;
    }
    if ($('panel').hidden) fold();
    visitEvent(run.violation.event);
    state.hits = run.violation.refs;
  }

  /** Follow a click on a button or a plot of the report. */
  function leaveReport(click) {
    const [button, plot] = [click.target.closest('button'), click.target.closest('svg[data-x]')];
    const { claim, cited, ref } = button?.dataset ?? {};
    const needsOtherLanes = claim || cited ? run !== runs[0] : ref && run.system;
    if (needsOtherLanes) switchLanes().leaveReport(click);
    else if (claim && claim === runs.at(-1).violation?.name) toInvariant();
    else if (claim) visitClaim(run.claims.find(({ name }) => name === claim));
    else if (cited) visitEvent(operations.first[operations.number.indexOf(Number(cited))] ?? -1);
    else if (button?.dataset.span) visit(...button.dataset.span.split(' ').map(fromSeconds));
    else if (ref) visitEvent(run.find(ref));
    else if (button) toInvariant();
    else if (plot) {
      const [left, right, low, high] = plot.dataset.x.split(' ').map(Number);
      const { x } = new DOMPoint(click.clientX, click.clientY).matrixTransform(plot.getScreenCTM().inverse());
      const us = fromSeconds(low + ((x - left) / (right - left)) * (high - low));
      if (x >= left && x <= right) visit(us, us);
    }
  }

  function switchTheme() {
    const { dataset } = document.documentElement;
    const dark = dataset.theme ? dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
    dataset.theme = dark ? 'light' : 'dark';
  }

  /** A system's operation is one hit, at its invocation. It matches as displayed, or by the fields of either event. */
  function isHit(e, wanted) {
    const b = run.system ? run.operationOf.get(e) : undefined;
    if (b === undefined) return run.text(e).includes(wanted);
    if (e !== operations.first[b]) return false;
    return [describeEvent(run, e).toLowerCase(), run.text(e), run.text(operations.last[b])].some((text) =>
      text.includes(wanted)
    );
  }

  function find(query) {
    state.query = query.trim();
    state.hit = -1;
    state.hits = null;
    state.packetHits = [];
    if (state.query) {
      const exact = run.find(state.query);
      if (exact >= 0) {
        state.hits = [exact];
        panel.found(state.query, state.hits);
        pick(exact, true);
        return;
      }
      const wanted = state.query.toLowerCase();
      state.hits = [];
      for (let e = 0; e < run.count; e++) if (isHit(e, wanted)) state.hits.push(e);
      if (traffic?.hasPayloads) state.packetHits = traffic.find(state.query);
    }
    panel.found(state.query, state.hits || [], state.packetHits);
    if (state.query) panel.open('found');
    moved();
  }

  function nextHit(step) {
    const { hits, packetHits } = state;
    const count = hits ? hits.length + packetHits.length : 0;
    if (!count) return;
    state.hit = (state.hit + step + count) % count;
    if (state.hit < hits.length) pick(hits[state.hit], true);
    else visitPacket(traffic.packet(packetHits[state.hit - hits.length]));
  }

  /** Go to the other end of the selected message, or else to the next leader. */
  function follow(step) {
    const joined = state.picked < 0 ? [] : (step < 0 ? causes.before : causes.after).get(state.picked) || [];
    if (joined.length) {
      pick(joined[0], true);
      return;
    }
    const { roles } = run;
    const from = state.picked >= 0 ? run.x[state.picked] : view.us(GUTTER + view.span / 2);
    const leaders = [];
    for (let b = 0; b < roles.count; b++) {
      if (run.system ? roles.number[b] : roles.what(b) === 'leader') leaders.push(roles.first[b]);
    }
    const ahead = leaders.filter((e) => (step > 0 ? run.x[e] > from : run.x[e] < from));
    if (ahead.length) pick(step > 0 ? ahead[0] : ahead.at(-1), true);
  }

  function middle() {
    const us = view.us(GUTTER + view.span / 2);
    let best = -1;
    for (let e = 0; e < run.count; e++) {
      if (
        best < 0 ||
        Math.abs(run.x[e] - us) + weight(run.name(e)) * view.scale <
          Math.abs(run.x[best] - us) + weight(run.name(best)) * view.scale
      ) best = e;
    }
    return best;
  }

  function fold() {
    $('panel').hidden = !$('panel').hidden;
    $('fold').setAttribute('aria-expanded', !$('panel').hidden);
    measure();
  }

  const keys = {
    '+': () => view.zoom(1 / 1.5),
    '=': () => view.zoom(1 / 1.5),
    '-': () => view.zoom(1.5),
    _: () => view.zoom(1.5),
    f: () => view.fit(),
    0: () => view.fit(),
    Home: () => view.show(-view.span * view.scale * 0.02, view.span * view.scale),
    End: () => view.show(run.end - view.span * view.scale * 0.98, view.span * view.scale),
    ArrowLeft: (shift) => view.pan(-view.span * (shift ? 0.8 : 0.12)),
    ArrowRight: (shift) => view.pan(view.span * (shift ? 0.8 : 0.12)),
    ArrowUp: () => {
      view.scroll -= 60;
    },
    ArrowDown: () => {
      view.scroll += 60;
    },
    Enter: () => pick(middle()),
    c: () => {
      if (state.picked >= 0) view.centre(run.x[state.picked]);
    },
    ',': () => {
      if (state.picked >= 0) {
        const to = neighbour(state.picked, -1);
        if (to >= 0) pick(to, true);
      }
    },
    '.': () => {
      if (state.picked >= 0) {
        const to = neighbour(state.picked, 1);
        if (to >= 0) pick(to, true);
      }
    },
    '[': () => follow(-1),
    ']': () => follow(1),
    n: () => nextHit(1),
    N: () => nextHit(-1),
    '/': () => {
      $('find').focus();
      $('find').select();
    },
    '?': () => {
      if ($('panel').hidden) fold();
      panel.open('help');
    },
    '<': () => step(-12),
    '>': () => step(12),
    v: toViolation,
    t: toTimeline,
    r: toReport,
    a: () => nextAffected(1),
    A: () => nextAffected(-1),
    p: fold,
    Escape: () => {
      pick(-1);
      state.hits = null;
      panel.here(null);
    },
  };

  const actions = {
    moved,
    pick,
    pickPacket,
    visitPacket,
    click,
    tell,
    neighbour,
    leaveReport,
    toInvariant,
    load,
    causes: (e) => causes.before.get(e) || [],
    effects: (e) => causes.after.get(e) || [],
    key: (key, shift) => {
      if (!keys[key]) return false;
      if (key !== 'r') $('timeline').scrollIntoView();
      keys[key](shift);
      moved();
      return true;
    },
    hover: (x, y) => hover(x, y),
    share: async (button) => {
      save();
      try {
        await navigator.clipboard.writeText(location.href);
        button.textContent = 'Copied';
      } catch {
        button.textContent = 'Copy it from the address bar';
      }
    },
  };

  function hover(x, y) {
    const e = x < 0 ? -1 : picker.at(x, y);
    const tip = $('tip');
    const lane = x < 0 || x >= GUTTER || y < HEAD ? undefined : run.lanes[layout.at(y + view.scroll)];
    const target = picker.target(x, y);
    $('chart').classList.toggle('over', e >= 0 || Boolean(target?.packet));
    tip.hidden = e < 0 && !lane && !target;
    if (tip.hidden) return;
    if (e >= 0) {
      tip.textContent = `${describeEvent(run, e)}\n${clock(run.x[e], 1)}${run.system ? '' : ` · ${run.ref(e)}`}`;
    } else tip.textContent = lane ? lane.name : target.describe(view.us(x));
    const top = $('chart').offsetTop + y;
    tip.style.left = `${Math.max(4, Math.min(x + 14, view.width - tip.offsetWidth - 6))}px`;
    tip.style.top = `${
      top + 18 + tip.offsetHeight > $('stage').clientHeight ? top - tip.offsetHeight - 12 : top + 18
    }px`;
  }

  function measure() {
    if (painter.measure() && strip.measure()) draw();
  }

  function save() {
    if (signal.aborted) return;
    if (location.hash !== lastHash) return; // a new address is waiting for its `hashchange` event
    const parts = [`t=${toSeconds(view.first).toFixed(6)}`, `w=${((view.span * view.scale) / 1e6).toFixed(6)}`];
    if (state.picked >= 0) parts.push(`ev=${encodeURIComponent(run.ref(state.picked))}`);
    else parts.push(`at=${toSeconds(state.cursor).toFixed(6)}`);
    if (state.packet >= 0) parts.push(`packet=${state.packet}`);
    if (run !== runs[0]) parts.push('lanes=skerry');
    if (state.query) parts.push(`q=${encodeURIComponent(state.query)}`);
    const off = run.messages.classes.filter((_, c) => !state.classes[c]);
    if (off.length) parts.push(`off=${off.join(',')}`);
    try {
      history.replaceState(null, '', `#${parts.join('&')}`);
    } catch { /* some browsers refuse this for local files; the view still works */ }
    lastHash = location.hash;
  }

  let lastHash = location.hash;
  function load() {
    lastHash = location.hash;
    const asked = new URLSearchParams(location.hash.slice(1).replaceAll('+', '%2B'));
    if (run !== runs.at(asked.get('lanes') === 'skerry' ? -1 : 0)) {
      switchLanes().load();
      return;
    }
    const off = (asked.get('off') || '').split(',');
    run.messages.classes.forEach((name, c) => {
      state.classes[c] = !off.includes(name);
    });
    legend();
    if (asked.get('q')) {
      $('find').value = asked.get('q');
      find(asked.get('q'));
    }
    const packet = Number.parseInt(asked.get('packet'), 10);
    const e = asked.get('ev') ? run.find(asked.get('ev')) : -1;
    if (e >= 0) pick(e);
    else if (packet >= 0 && packet < traffic?.sent.length) pickPacket(traffic.packet(packet));
    else if (Number.isFinite(Number(asked.get('at') ?? NaN))) point(fromSeconds(asked.get('at')));
    if (location.hash) $('timeline').scrollIntoView();
    const [t, w] = [fromSeconds(Number(asked.get('t') ?? NaN)), Number(asked.get('w') ?? NaN) * 1e6];
    if (Number.isFinite(t) && w > 0) view.show(t, w);
    else if (e >= 0) view.show(run.x[e] - 500e3, 1e6);
    if (asked.get('panel')) {
      if (asked.get('panel') === 'none') { if (!$('panel').hidden) fold(); }
      else if ($(`tab-${asked.get('panel')}`)) panel.open(asked.get('panel'));
    }
    measure();
  }

  function legend() {
    const used = new Set(run.messages.class);
    const items = run.messages.classes.flatMap((
      name,
      c,
    ) => (used.has(c)
      ? [toggle(CLASS_LABELS[name], (g) => stroke(g, CLASS_COLOURS[name]), state.classes[c], () => {
        state.classes[c] = !state.classes[c];
        legend();
        moved();
      })]
      : [])
    );
    const { dropped, unseen } = run.summary;
    if (dropped + unseen) {
      items.push(toggle(`lost (${dropped} dropped, ${unseen} never received)`, stubIcon, state.lost, () => {
        state.lost = !state.lost;
        legend();
        moved();
      }));
    }
    for (const [text, paint] of legendEntries(run)) items.push(element('span', {}, icon(paint), text));
    if (traffic?.clockError) {
      items.push(
        element('span', { class: 'caveat' }, `The nodes' clocks may differ by ${duration(traffic.clockError)}.`),
      );
    }
    for (const text of run.system?.caveats ?? []) items.push(element('span', { class: 'caveat' }, text));
    $('legend').replaceChildren(...items);
  }

  const { summary } = run;
  const facts = run.system ? [traffic ? counted(traffic.total, 'packet') : 'no capture'] : [
    counted(summary.events, 'event'),
    counted(summary.messages, 'message'),
    duration(summary.seconds * 1e6),
    ...summary.scenarios,
  ];
  $('facts').textContent = facts.join(' · ');
  $('facts').title = $('facts').textContent;
  const panel = new Panel(run, actions);
  const log = new MergedLog(run, actions);
  legend();
  listen($('chart'), $('overview'), strip, view, actions, signal);
  $('zoom-in').onclick = () => {
    view.zoom(1 / 1.6);
    moved();
  };
  $('zoom-out').onclick = () => {
    view.zoom(1.6);
    moved();
  };
  $('fit').onclick = () => {
    view.fit();
    view.scroll = 0;
    moved();
  };
  $('fold').onclick = fold;
  $('host').checked = run !== runs[0];
  $('host').onchange = () => switchLanes().moved();
  $('affected').hidden = !affected.length;
  $('affected-previous').onclick = () => nextAffected(-1);
  $('affected-next').onclick = () => nextAffected(1);
  $('violation').hidden = !runs.at(-1).violation && !run.claims.length;
  $('violation').onclick = toViolation;
  $('to-timeline').onclick = toTimeline;
  $('to-report').onclick = toReport;
  $('theme').onclick = switchTheme;
  $('report').onclick = leaveReport;
  $('cursor').oninput = () => point(view.first + ($('cursor').value / $('cursor').max) * (view.last - view.first));
  let typing = 0;
  $('find').oninput = () => {
    clearTimeout(typing);
    typing = setTimeout(() => find($('find').value), 200);
  };
  $('find').onkeydown = (key) => {
    if (key.key === 'Enter') {
      clearTimeout(typing);
      if ($('find').value.trim() !== state.query) find($('find').value);
      nextHit(key.shiftKey ? -1 : 1);
    }
  };
  if (window.innerWidth < 560 && !before) fold();
  painter.measure();
  view.fit();
  const [, , since, until] = (document.querySelector('svg[data-x]')?.dataset.x ?? '').split(' ').map(fromSeconds);
  if (since > 0) view.show(since, until - since); // the cluster is older than this run
  if (before) {
    view.show(before.first, before.width);
    state.cursor = before.cursor;
  }
  measure();
  const resizes = new ResizeObserver(measure);
  resizes.observe($('stage'));
  window.addEventListener('hashchange', () => {
    if (location.hash !== lastHash) load();
  }, { signal });
  window.addEventListener('beforeprint', measure, { signal });
  window.addEventListener('afterprint', measure, { signal });
  // Expose statistics and the view to tests and benchmarks. They change the page only through the normal actions.
  window.skerry = { run, view, state, layout, picker, figures: painter.figures, actions, draw };
  return actions;
}

function toggle(text, paint, on, act) {
  const button = element('button', { type: 'button', 'aria-pressed': String(on) }, icon(paint), text);
  button.onclick = act;
  return button;
}

function icon(paint) {
  const canvas = element('canvas', { width: 40, height: 24, 'aria-hidden': 'true' });
  canvas.style.width = '20px';
  canvas.style.height = '12px';
  const g = canvas.getContext('2d');
  g.scale(2, 2);
  paint(g);
  return canvas;
}

function stroke(g, colour, dash = []) {
  g.strokeStyle = colour;
  g.lineWidth = 2;
  g.setLineDash(dash);
  g.beginPath();
  g.moveTo(1, 10);
  g.lineTo(18, 3);
  g.stroke();
  g.setLineDash([]);
  g.beginPath();
  g.moveTo(12, 2);
  g.lineTo(18, 3);
  g.lineTo(15, 8);
  g.stroke();
}

function stubIcon(g) {
  g.strokeStyle = BAD;
  g.lineWidth = 1.5;
  g.beginPath();
  g.moveTo(2, 10);
  g.lineTo(10, 6);
  g.moveTo(8, 3);
  g.lineTo(13, 9);
  g.moveTo(8, 9);
  g.lineTo(13, 3);
  g.stroke();
}

/** Return the legend entries that apply to this run. */
function legendEntries(run) {
  const box = (colour, y, height) => (g) => {
    g.fillStyle = colour;
    g.fillRect(0, y, 20, height);
  };
  const has = (kind) => run.kinds.includes(kind);
  const found = run.system ? systemLegend(run) : [];
  if (run.roles.count && !run.system) found.push(['leader, colour = term', box(termColour(2), 1, 10)]);
  if (has('commit')) {
    found.push(['commit', (g) => {
      g.fillStyle = '#0b6e4f';
      g.beginPath();
      g.moveTo(10, 1);
      g.lineTo(15, 11);
      g.lineTo(5, 11);
      g.fill();
    }]);
  }
  if (has('lease')) {
    found.push(['lease granted', (g) => {
      g.fillStyle = '#8a6116';
      g.beginPath();
      g.moveTo(10, 1);
      g.lineTo(15, 6);
      g.lineTo(10, 11);
      g.lineTo(5, 6);
      g.fill();
    }], ['lease expired', (g) => {
      g.strokeStyle = BAD;
      g.lineWidth = 1.5;
      g.beginPath();
      g.moveTo(10, 1.5);
      g.lineTo(14.5, 6);
      g.lineTo(10, 10.5);
      g.lineTo(5.5, 6);
      g.closePath();
      g.stroke();
    }]);
  }
  if (has('place')) {
    found.push(['placement decided', (g) => {
      g.fillStyle = '#0072b2';
      g.fillRect(6, 2, 8, 8);
    }]);
  }
  if (run.workloads.count) found.push(['workload', box(RUN_COLOURS.running, 3, 6)]);
  const ends = new Set(Array.from({ length: run.workloads.count }, (_, b) => run.workloads.what(b)));
  for (
    const [text, ...ways] of [['succeeded', 'ok'], ['stopped', 'stopped'], ['failed', 'failed', 'oom', 'timeout'], [
      'fenced',
      'fenced',
      'lease',
    ], ['lost', 'lost']]
  ) {
    if (ways.some((way) => ends.has(way))) found.push([text, box(RUN_COLOURS[ways[0]], 3, 6)]);
  }
  if (run.operations.count && !run.system) {
    found.push(['acknowledged', box(OP_COLOURS.acked, 3, 6)], ['rejected', (g) => {
      g.strokeStyle = OP_COLOURS.refused;
      g.lineWidth = 1.5;
      g.strokeRect(1, 3, 18, 6);
    }], ['unknown', (g) => {
      g.strokeStyle = OP_COLOURS.unknown;
      g.lineWidth = 1.5;
      g.strokeRect(1, 3, 18, 6);
      g.fillStyle = OP_COLOURS.unknown;
      g.fillRect(2, 5.4, 16, 1.2);
    }]);
  }
  if (run.absences.count) {
    found.push(['down', (g) => {
      g.fillStyle = '#5a687640';
      g.fillRect(0, 0, 20, 12);
      g.strokeStyle = '#1c273366';
      g.beginPath();
      for (let x = -6; x < 20; x += 6) {
        g.moveTo(x, 12);
        g.lineTo(x + 12, 0);
      }
      g.stroke();
    }]);
  }
  if (run.bands.some((band) => band.sides.length)) {
    found.push(['sides of a partition', (g) => {
      g.fillStyle = SIDES[1];
      g.fillRect(0, 0, 10, 12);
      g.fillStyle = SIDES[0];
      g.fillRect(10, 0, 10, 12);
    }]);
  }
  return found;
}

open();
