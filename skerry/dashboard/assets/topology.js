// The drawing of replicas, nodes and the directed links between them, and of the hash ring.
// A shape's text is what the cluster reports. Its tag and outline are what has been injected.

import { h } from './dom.js';
import { absent, describeLink, effectOn, EFFECTS, halted, impairment, isBlocked, linksEffect } from './effects.js';
import { badge, empty, isPhone, nodeCount, plural, seconds, table, tone } from './widgets.js';

const RADIUS = 52;
// From a circle's centre to the axis of the arrows that pass it, with room for their labels.
const CLEARANCE = RADIUS + 32;
const MARGIN = RADIUS + 8;
const NODES_MAX = 10;
const CIRCLES_MAX = 7; // with more, the arrows are too close to each other to be selected
const LARGE_NAME_MAX = 7;
const [UPPER_LINE_MAX, LOWER_LINE_MAX] = [9, 12]; // a circle is narrower near its top
const GRID_STEPS = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] };

/** An allocation's ID without its namespace. The IDs of replicas and nodes have none. */
export const shortName = (id) => id.split('/').pop();

const linkTone = (link) => (!link ? 'plain' : isBlocked(link) ? 'bad' : 'warn');
const absence = (label) => ({ label, fields: [], mark: '?', tone: 'warn' });
const effectText = (effect) => `${effect.mark} ${effect.label}`;
export const effectTag = (effect) => effect && h('span.tag', { class: effect.tone }, effectText(effect));
export const replicaState = (replica) =>
  halted(replica.process) ?? (replica.responding ? replica.role : absent(replica.process) ?? 'no response');
const ownState = (node) => (node.failing_check && node.state === 'ready' ? 'unhealthy' : node.state);
export const reportedState = (node) =>
  node.provisional ? 'provisional' : node.connected || node.state === 'lost' ? ownState(node) : 'disconnected';
export const nodeState = (node) => halted(node.process) ?? absent(node.process) ?? reportedState(node);

/**
 * Describe how one replica reaches another, as it reports it.
 * @param {Api.DashboardState} state
 */
export function describeRoute(state, from, to) {
  const route = state.replicas.find(({ id, responding }) => id === from && responding)?.report?.routes.find((each) =>
    each.to === to
  );
  if (!route) return null;
  const delay = route.round_trip_ms === null ? 'no response' : `${route.round_trip_ms.toFixed(1)} ms round trip`;
  return `${route.via.length ? `via ${route.via.join(', ')}` : 'direct'}, ${delay}`;
}

/**
 * The relayed routes, each as a list of replicas from its origin to its destination.
 * @param {Api.DashboardState} state
 */
export const relayedPaths = (state) =>
  state.replicas.filter(({ responding }) => responding).flatMap(({ id, report }) =>
    (report?.routes ?? []).filter(({ via }) => via.length).map(({ to, via }) => [id, ...via, to])
  );

/**
 * Place circles on an ellipse. Return each one's position and the drawing's size.
 * The closest that an arrow comes to a third circle is r (1 − cos step), on a circle of radius r. Stretching only adds
 * to that.
 */
function layout(ids) {
  const step = (2 * Math.PI) / ids.length;
  const ry = ids.length > 3 ? Math.max(130, CLEARANCE / (1 - Math.cos(step))) : 130;
  const rx = isPhone() ? ry : Math.max(ry, 290);
  const start = ids.length === 2 ? -Math.PI / 2 : 0;
  const points = ids.map((_, n) => [rx * Math.sin(start + n * step), -ry * Math.cos(start + n * step)]);
  const extent = (axis, least) => {
    const [low, high] = [Math.min, Math.max].map((pick) => pick(...points.map((point) => point[axis])));
    const size = Math.max(least, high - low + 2 * MARGIN);
    return [(low + high - size) / 2, size];
  };
  const [[x, width], [y, height]] = [extent(0, isPhone() ? 340 : 800), extent(1, 0)];
  return { at: Object.fromEntries(ids.map((id, n) => [id, points[n]])), viewBox: [x, y, width, height].join(' ') };
}

/** Return the point that is `distance` away from `start`, in the direction of `end`. */
function towards(start, end, distance) {
  const [dx, dy] = [end[0] - start[0], end[1] - start[1]];
  const length = Math.hypot(dx, dy);
  return [start[0] + (dx * distance) / length, start[1] + (dy * distance) / length];
}

/** Return a function that gives the attributes of a shape that the user can select. */
const picker = (selected, select) => (target, label) => {
  const pressed = JSON.stringify(target) === JSON.stringify(selected);
  const onkeydown = (event) => {
    if (event.key !== 'Enter' && event.key !== ' ') return;
    event.preventDefault();
    select(target, true);
  };
  return {
    role: 'button',
    tabindex: 0,
    'aria-label': label,
    'aria-pressed': String(pressed),
    onclick: () => select(target),
    onkeydown,
  };
};

/** Describe a link for a screen reader and a tooltip. `down` maps the processes that do not run to the reason. */
function linkLabel(network, from, to, down) {
  const link = impairment(network, from, to);
  const end = [from, to].find((id) => down[id]);
  const condition = end && !link ? `${shortName(end)} is ${down[end]}` : describeLink(link);
  return `Link from ${shortName(from)} to ${shortName(to)}: ${condition}`;
}

/** Draw an arrow from each of the circles `ids` to every other. `network.links` has the impaired ones. */
function arrows(network, ids, at, pick, down) {
  function arrow(from, to) {
    const link = impairment(network, from, to);
    const isDown = !link && (down[from] || down[to]);
    const [[x1, y1], [x2, y2]] = [at[from], at[to]];
    const length = Math.hypot(x2 - x1, y2 - y1);
    const degrees = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
    const [start, end, middle] = [RADIUS + 7, length - RADIUS - 7, length / 2];
    return h(
      'g.link',
      {
        ...pick({ from, to }, linkLabel(network, from, to, down)),
        class: isDown ? 'down' : linkTone(link),
        transform: `translate(${x1} ${y1}) rotate(${degrees}) translate(0 -9)`,
      },
      h('rect.hit', { x: start - 3, y: -9, width: end - start + 6, height: 18, rx: 9 }),
      h('path.wire', { d: `M${start} 0H${isDown ? end : end - 8}` }),
      !isDown && h('path.head', { d: `M${end} 0l-10 -4.5v9z` }),
      isBlocked(link) && h('path.cross', { d: `M${middle - 5} -5l10 10m0 -10l-10 10` }),
      link && !link.cut &&
        h(
          'text',
          { transform: `translate(${middle} -13) rotate(${Math.abs(degrees) > 90 ? 180 : 0})` },
          describeLink(link),
        ),
    );
  }
  return h('g', ids.map((from) => ids.map((to) => from !== to && arrow(from, to))));
}

/** Break a name into at most two lines that fit a circle. A longer one loses its middle. */
function nameLines(name) {
  if (name.length < LOWER_LINE_MAX) return [name];
  if (name.length > UPPER_LINE_MAX + LOWER_LINE_MAX) {
    return [`${name.slice(0, UPPER_LINE_MAX - 1)}…`, name.slice(-LOWER_LINE_MAX)];
  }
  const afterHyphen = name.lastIndexOf('-', UPPER_LINE_MAX) + 1;
  const end = afterHyphen && name.length - afterHyphen <= LOWER_LINE_MAX ? afterHyphen : UPPER_LINE_MAX;
  return [name.slice(0, end), name.slice(end)];
}

/** Draw a replica or an allocation, with a tag if a fault has an `effect` on it. */
function circle(props, texts, effect) {
  const [name, role, detail] = texts;
  const lines = nameLines(name);
  const top = (effect ? -27 : -18) + (lines.length > 1 ? 6 : 0);
  const nameText = (line, n) =>
    h('text.name', { y: top + 13 * n - 7 * (lines.length - 1), class: name.length > LARGE_NAME_MAX && 'long' }, line);
  return h(
    'g.replica',
    props,
    h('title', props['aria-label']),
    h('circle.halo', { r: RADIUS + 6 }),
    h('circle.body', { r: RADIUS }),
    lines.map(nameText),
    h('text.role', { y: top + 19 }, role),
    h('text.detail', { y: top + 33 }, detail),
    effect &&
      h(
        'g.effect',
        { class: effect.tone },
        h('circle', { r: RADIUS }),
        h('rect', { x: -46, y: 19, width: 92, height: 21, rx: 5 }),
        h('text', { y: 29.5 }, effectText(effect)),
      ),
  );
}

const linkLegend = () => [
  h('span.line', 'healthy'),
  h('span.line.bad', '✕ cut'),
  h('span.line.warn', '≈ slow'),
  h('span.line.down', 'an end is down'),
];

/** Move the focus to the next control of the grid with an arrow key. Tab would have to pass through every link. */
function moveInGrid(event) {
  if (!(event.key in GRID_STEPS)) return;
  event.preventDefault();
  const [down, right] = GRID_STEPS[event.key];
  const cell = event.target.closest('td, th');
  const control = (steps) =>
    event.currentTarget.rows[cell.parentNode.rowIndex + steps * down]?.cells[cell.cellIndex + steps * right]
      ?.querySelector('[role=button]');
  (control(1) ?? control(2))?.focus(); // the diagonal has none
}

/** Draw members as a grid, with a cell for the link from each row to each column. */
function linkGrid(network, members, pick, down) {
  function cell(from, to) {
    if (from === to) return h('td');
    const link = impairment(network, from, to);
    const label = linkLabel(network, from, to, down);
    const kind = !link && (down[from] || down[to]) ? 'down' : linkTone(link);
    return h(
      'td',
      h(
        'div.link',
        { ...pick({ from, to }, label), tabindex: -1, title: label, class: kind },
        link && (isBlocked(link) ? '✕' : '≈'),
      ),
    );
  }
  const row = ({ id, name, label, state, effect }, n) =>
    h(
      'tr',
      { key: id },
      h(
        'th',
        { scope: 'row' },
        h(
          'div.member',
          { ...pick({ id }, label), title: label },
          h('span.soft', n + 1),
          h('b', name),
          effectTag(effect) || (state !== 'running' && badge(state)),
        ),
      ),
      members.map((peer) => cell(id, peer.id)),
    );
  return [
    h(
      'div.scroll',
      h(
        'table.link-grid',
        { 'aria-label': 'Allocations and their links', onkeydown: moveInGrid },
        h(
          'thead',
          h(
            'tr',
            h('th', 'from ↓ to →'),
            members.map(({ name }, n) => h('th', { scope: 'col', title: name }, n + 1)),
          ),
        ),
        h('tbody', members.map(row)),
      ),
    ),
    h(
      'p.legend',
      h('span', 'Each cell is a link. Arrow keys move between them.'),
      h('span', '✕ cut'),
      h('span', '≈ slow'),
      h('span', 'dotted: an end is down'),
    ),
  ];
}

/**
 * Draw the allocations of a job or application, and the links between them. For `selected` and `select`, see
 * `topology`.
 */
export function workloadTopology(network, selected, select) {
  const allocations = [...network.allocations].sort((a, b) => a.id.localeCompare(b.id, 'en', { numeric: true }));
  const ids = allocations.map(({ id }) => id);
  const pick = picker(selected, select);
  const down = Object.fromEntries(
    allocations.map(({ id, state }) => [id, ['killed', 'paused'].includes(state) && state]),
  );
  const spansNamespaces = new Set(ids.map((id) => id.split('/')[0])).size > 1;
  const members = allocations.map(({ id, state, node }) => {
    const job = id.slice(0, id.lastIndexOf('.'));
    const name = ids.some((other) => other.startsWith(`${job}.`) && other !== id) ? id : job;
    const onLinks = linksEffect(network, id, ids);
    // Other jobs may still reach it.
    const effect = EFFECTS[down[id]] ?? (onLinks === EFFECTS.isolated ? EFFECTS.noPeers : onLinks);
    return {
      id,
      state,
      node,
      effect,
      name: spansNamespaces ? name : shortName(name),
      label: `Allocation ${shortName(id)}: ${state} on ${node}`,
    };
  });
  const areNamesDistinct = new Set(members.map(({ name }) => nameLines(name).join(''))).size === ids.length;
  if (ids.length > CIRCLES_MAX || !areNamesDistinct) return linkGrid(network, members, pick, down);

  const { at, viewBox } = layout(ids);
  const shape = ({ id, state, node, effect, name, label }) =>
    circle(
      { ...pick({ id }, label), class: effect ? 'plain' : tone(state), transform: `translate(${at[id]})` },
      [name, !down[id] && state, `on ${node.slice(0, 10)}`],
      effect,
    );
  return [
    h(
      'svg.topology',
      { viewBox, role: 'group', 'aria-label': 'Allocations and their links' },
      arrows(network, ids, at, pick, down),
      h('g', members.map(shape)),
    ),
    ids.length > 1 && h('p.legend', linkLegend()),
  ];
}

/**
 * Draw the cluster. `selected` is {id} or {from, to}; `select` is called with the same.
 * @param {Api.DashboardState} state
 */
export function topology(state, selected, select) {
  const ids = state.replicas.map((replica) => replica.id);
  const { at, viewBox } = layout(ids);
  const pick = picker(selected, select);
  const down = Object.fromEntries([...state.replicas, ...state.nodes].map(({ id, process }) => [id, halted(process)]));
  // The limit must not hide a fault.
  const severity = (node) =>
    effectOn(state, node) ? 2 : +ids.some((id) => impairment(state, node.id, id) ?? impairment(state, id, node.id));
  const drawn = [...state.nodes].sort((a, b) => severity(b) - severity(a)).slice(0, NODES_MAX);
  const nodes = state.nodes.filter((node) => drawn.includes(node));

  /** Draw a route beside the links that it uses, bending past each relay on the side of the centre. */
  function route(path) {
    const centre = [0, 1].map((axis) => ids.reduce((sum, id) => sum + at[id][axis], 0) / ids.length);
    const bends = path.slice(1, -1).map((id) => towards(at[id], centre, RADIUS + 3));
    const [first, last] = [
      towards(at[path[0]], bends[0], RADIUS + 4),
      towards(at[path.at(-1)], bends.at(-1), RADIUS + 4),
    ];
    const degrees = (Math.atan2(last[1] - bends.at(-1)[1], last[0] - bends.at(-1)[0]) * 180) / Math.PI;
    return h(
      'g.route',
      { 'data-path': path.join(' ') },
      h('path.wire', { d: `M${[first, ...bends, towards(last, bends.at(-1), 8)].join('L')}` }),
      bends.map(([cx, cy]) => h('circle', { cx, cy, r: 5 })),
      h('path.head', { d: 'M0 0l-13 -6v12z', transform: `translate(${last}) rotate(${degrees})` }),
    );
  }

  /** A node's link to a replica. As a line, it would have to pass behind the replicas in between. */
  function nodeLink(node, replica) {
    const directions = [[node.id, replica], [replica, node.id]];
    const [from, to] = directions.find((ends) => isBlocked(impairment(state, ...ends))) ??
      directions.find((ends) => impairment(state, ...ends)) ?? directions[0];
    const link = impairment(state, from, to);
    const label = linkLabel(state, from, to, down) + (node.session === replica ? ', has the session' : '');
    const kind = !link && (down[from] || down[to]) ? 'down' : linkTone(link);
    return h(
      'span.link.session',
      { ...pick({ from, to }, label), title: label, class: node.session === replica ? `${kind} held` : kind },
      link && (isBlocked(link) ? '✕' : '≈'),
      replica,
    );
  }

  function replicaShape(replica) {
    const { id, responding, role, report, lag, age_s: ageS } = replica;
    const word = replicaState(replica);
    const effect = effectOn(state, replica) ?? (role && !responding ? absence(word) : null);
    const lastKnown = role ? [`was ${role.replace('pre-', '')}`, `${seconds(ageS)} ago`] : ['no response', ''];
    const lines = responding
      ? [role, `term ${report?.term ?? '–'}${lag ? `, lag ${lag > 999 ? `${Math.round(lag / 1000)}k` : lag}` : ''}`]
      : lastKnown;
    return circle(
      {
        ...pick({ id }, `Replica ${id}: ${[effect?.label, ...lines].filter(Boolean).join(', ')}`),
        class: responding ? tone(word) : 'plain stale',
        'data-id': id,
        'data-role': word,
        transform: `translate(${at[id]})`,
      },
      [id, ...lines],
      effect,
    );
  }

  function nodeShape(node) {
    const word = reportedState(node);
    const effect = effectOn(state, node) ?? (absent(node.process) ? absence(absent(node.process)) : null);
    const report = state.stale_s !== null
      ? `was ${word}`
      : word !== 'ready'
      ? word
      : effect
      ? 'still seen as ready'
      : `ready, ${plural(node.allocations, 'alloc')}`;
    const kind = effect ? `faulty ${effect.tone}` : state.stale_s !== null ? 'plain stale' : tone(word);
    return h(
      'div.node',
      { key: node.id, class: kind },
      h(
        'div',
        pick({ id: node.id }, `Node ${node.id}: ${effect ? `${effect.label}, ` : ''}${report}`),
        h('div.title', h('b', node.id), effectTag(effect)),
        h('small', report),
      ),
      h('div.links', ids.map((id) => nodeLink(node, id))),
    );
  }

  // All routes at once would hide the links, so draw those of the selection, or else those of the leader.
  const relayed = relayedPaths(state).filter((path) => path.every((id) => ids.includes(id)));
  const origin = [selected?.from, selected?.id, state.status?.leader, relayed[0]?.[0]].find((id) => ids.includes(id));
  const shown = relayed.filter((path) =>
    path[0] === origin && (selected?.from !== origin || path.at(-1) === selected.to)
  );
  return [
    h(
      'svg.topology',
      { viewBox, role: 'group', 'aria-label': 'Replicas and their links' },
      arrows(state, ids, at, pick, down),
      h('g', state.replicas.map(replicaShape)),
      h('g', shown.map(route)),
    ),
    h('div.nodes', { role: 'group', 'aria-label': 'Nodes and their links' }, nodes.map(nodeShape)),
    h(
      'p.legend',
      linkLegend(),
      nodes.length > 0 && h('span', h('span.link.session.plain.held', ids[0]), ' has the node’s session'),
      shown.length > 0 && h('span.line.relayed', `relayed from ${origin}`),
      state.nodes.length > nodes.length &&
        h('a', { href: '#/nodes' }, plural(nodeCount(state) - nodes.length, 'more node')),
    ),
  ];
}

/**
 * Draw the hash ring. `ring` has each owner's `share` and its `arcs`, as [start, end] fractions of the circle.
 * @param {Api.DashboardState} state
 */
export function hashRing(state, ring) {
  if (!ring?.owners.length) return empty('No replica owns a shard yet.');
  const point = (fraction, radius) => [
    radius * Math.sin(2 * Math.PI * fraction),
    -radius * Math.cos(2 * Math.PI * fraction),
  ];
  const xy = (fraction, radius) => point(fraction, radius).map((value) => value.toFixed(2)).join(' ');
  const colour = (id) => `series-${Math.max(0, state.replicas.findIndex((replica) => replica.id === id)) % 5}`;
  const laneWidth = Math.min(12, 36 / ring.owners.length); // thousands of arcs are legible only with a lane per owner
  const lane = (id) => 86 - laneWidth * Math.max(0, ring.owners.findIndex((owner) => owner.id === id));
  for (const owner of ring.owners) {
    const r = lane(owner.id);
    owner.path ??= owner.arcs.map(([start, end]) =>
      `M${xy(start, r)}A${r} ${r} 0 ${+(end - start > 0.5)} 1 ${xy(Math.min(end, 0.99999), r)}`
    ).join('');
  }
  const labelled = state.nodes.length <= 16;
  let [previous, level] = [-1, 0];
  const marks = [...state.nodes].sort((a, b) => a.position - b.position).map((node) => {
    level = labelled && node.position - previous < 0.035 ? (level + 1) % 2 : 0; // close neighbours alternate distances
    previous = node.position;
    const [[cx, cy], [x, y]] = [point(node.position, lane(node.owner)), point(node.position, level ? 118 : 105)];
    return h(
      'g',
      { class: colour(node.owner) },
      h('circle', { cx, cy, r: labelled ? 7 : 3 }, h('title', `${node.id}: planned by ${node.owner}`)),
      labelled && h('text', { x, y }, node.id.slice(0, 6)),
    );
  });
  const owned = (id) => state.nodes.filter((node) => node.owner === id).map((node) => node.id);
  return h(
    'div.ring',
    h(
      'svg',
      { viewBox: '-128 -128 256 256', role: 'img', 'aria-label': 'The hash ring; the table lists the same data' },
      ring.owners.map((owner) => h('path', { d: owner.path, 'stroke-width': laneWidth - 2, class: colour(owner.id) })),
      marks,
      h('text.count', { y: -8 }, state.nodes.length),
      h('text.unit', { y: 14 }, 'nodes'),
    ),
    table(
      ['Owner', '#Share', 'Nodes'],
      ring.owners.map((owner) => [
        h('span.swatch', { class: colour(owner.id) }, owner.id),
        `${(owner.share * 100).toFixed(1)}%`,
        owned(owner.id).length > 6 ? owned(owner.id).length : owned(owner.id).join(', ') || '–',
      ]),
    ),
  );
}
