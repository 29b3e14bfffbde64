// The drawing of replicas, nodes and the directed links between them, and of the hash ring.

import { h } from './dom.js';
import { empty, nodeCount, plural, table, tone } from './widgets.js';

const WIDTH = 860;
const RADIUS = 48;
const NODES_MAX = 10;
const NODE_Y = 392;

/** An allocation's ID without its namespace. The IDs of replicas and nodes have none. */
export const shortName = (id) => id.split('/').pop();
export const impairment = (state, from, to) => state.links.find((link) => link.from === from && link.to === to);

/** Describe a link's impairment in a few words. */
export function describeLink(link) {
  if (!link) return 'healthy';
  if (link.cut) return 'cut';
  return [
    (link.latency_ms || link.jitter_ms) && `${link.latency_ms}${link.jitter_ms ? ` ± ${link.jitter_ms}` : ''} ms`,
    link.loss && `${+(link.loss * 100).toFixed(1)}% loss`,
    link.bytes_per_s && `${+(link.bytes_per_s / 1000).toFixed(1)} kB/s`,
    link.reset && 'reset',
  ].filter(Boolean).join(', ') || 'impaired';
}

const linkTone = (link) => (!link ? 'plain' : link.cut ? 'bad' : 'warn');
const halted = (process) => ({ paused: 'paused', stopped: 'killed' })[process];
export const replicaState = (replica) => halted(replica.process) ?? replica.role;
export const nodeState = (node) => halted(node.process)
  ?? (node.provisional ? 'provisional' : node.connected || node.state === 'lost' ? node.state : 'disconnected');

/** Describe how one replica reaches another, as it reports it. */
export function describeRoute(state, from, to) {
  const route = state.replicas.find(({ id }) => id === from)?.routes?.find((each) => each.to === to);
  if (!route) return null;
  const delay = route.round_trip_ms === null ? 'no response' : `${route.round_trip_ms.toFixed(1)} ms round trip`;
  return `${route.via.length ? `via ${route.via.join(', ')}` : 'direct'}, ${delay}`;
}

/** The relayed routes, each as a list of replicas from its origin to its destination. */
export const relayedPaths = (state) => state.replicas.flatMap(({ id, routes }) => (routes ?? []).filter(({ via }) => via.length).map(({ to, via }) => [id, ...via, to]));

function aroundEllipse(ids) {
  const [centre, rx, ry] = ids.length <= 3 ? [196, 270, 138] : [176, 290, 120];
  return Object.fromEntries(ids.map((id, n) => {
    const angle = (2 * Math.PI * n) / ids.length;
    return [id, ids.length === 1 ? [WIDTH / 2, 150] : [WIDTH / 2 + rx * Math.sin(angle), centre - ry * Math.cos(angle)]];
  }));
}

function positions(state, nodes) {
  const at = aroundEllipse(state.replicas.map(({ id }) => id));
  const step = Math.min(150, (WIDTH - 10) / nodes.length);
  nodes.forEach((node, n) => { at[node.id] = [WIDTH / 2 + (n - (nodes.length - 1) / 2) * step, NODE_Y]; });
  return at;
}

/** Return a function that gives the attributes of a shape that the user can select. */
const picker = (selected, select) => (target, label) => {
  const pressed = JSON.stringify(target) === JSON.stringify(selected);
  const onkeydown = (event) => {
    if (event.key !== 'Enter' && event.key !== ' ') return;
    event.preventDefault();
    select(target, true);
  };
  return { role: 'button', tabindex: 0, 'aria-label': label, 'aria-pressed': String(pressed), onclick: () => select(target), onkeydown };
};

/** Draw an arrow from each of the circles `ids` to every other. `state.links` has the impaired ones. */
function arrows(state, ids, at, pick) {
  function arrow(from, to) {
    const link = impairment(state, from, to);
    const [[x1, y1], [x2, y2]] = [at[from], at[to]];
    const length = Math.hypot(x2 - x1, y2 - y1);
    const degrees = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
    const [start, end, middle] = [RADIUS + 7, length - RADIUS - 7, length / 2];
    const label = `Link from ${shortName(from)} to ${shortName(to)}: ${describeLink(link)}`;
    return h('g.link', { ...pick({ from, to }, label), class: linkTone(link), transform: `translate(${x1} ${y1}) rotate(${degrees}) translate(0 -9)` },
      h('rect.hit', { x: start - 3, y: -9, width: end - start + 6, height: 18, rx: 9 }),
      h('path.wire', { d: `M${start} 0H${end - 8}` }),
      h('path.head', { d: `M${end} 0l-10 -4.5v9z` }),
      link?.cut && h('path.cross', { d: `M${middle - 5} -5l10 10m0 -10l-10 10` }),
      link && !link.cut && h('text', { transform: `translate(${middle} -12) rotate(${Math.abs(degrees) > 90 ? 180 : 0})` }, describeLink(link)));
  }
  return h('g', ids.map((from) => ids.map((to) => from !== to && arrow(from, to))));
}

const linkLegend = () => [h('span.line', 'healthy'), h('span.line.bad', 'cut'), h('span.line.warn', 'impaired')];

/** Draw a job's allocations and the links between them. For `selected` and `select`, see `topology`. */
export function jobTopology(network, selected, select) {
  const ids = network.allocations.map(({ id }) => id);
  const at = aroundEllipse(ids);
  const pick = picker(selected, select);
  const shape = ({ id, state, node }) => h('g.replica', { ...pick({ id }, `Allocation ${shortName(id)}: ${state} on ${node}`), class: tone(state), transform: `translate(${at[id]})` },
    h('circle.halo', { r: RADIUS + 5 }), h('circle.body', { r: RADIUS }),
    h('text.name', { y: -16 }, shortName(id).length > 8 ? id.slice(id.lastIndexOf('.')) : shortName(id)),
    h('text.role', { y: 3 }, state), h('text.detail', { y: 19 }, `on ${node.slice(0, 10)}`));
  return [
    h('svg.topology', { viewBox: `0 0 ${WIDTH} ${ids.length > 1 && ids.length !== 3 ? 390 : 330}`, role: 'group', 'aria-label': 'Allocations and their links' },
      arrows(network, ids, at, pick), h('g', network.allocations.map(shape))),
    h('p.legend', linkLegend()),
  ];
}

/** Draw the cluster. `selected` is {id} or {from, to}; `select` is called with the same. */
export function topology(state, selected, select) {
  const nodes = state.nodes.slice(0, NODES_MAX);
  const at = positions(state, nodes);
  const pick = picker(selected, select);

  /** Draw a route beside the links that it uses, bending past each relay on the side of the centre. */
  function route(path) {
    const centre = [0, 1].map((axis) => ids.reduce((sum, id) => sum + at[id][axis], 0) / ids.length);
    const towards = ([x, y], [tx, ty], by) => [x + ((tx - x) * by) / Math.hypot(tx - x, ty - y), y + ((ty - y) * by) / Math.hypot(tx - x, ty - y)];
    const bends = path.slice(1, -1).map((id) => towards(at[id], centre, RADIUS + 3));
    const [first, last] = [towards(at[path[0]], bends[0], RADIUS + 4), towards(at[path.at(-1)], bends.at(-1), RADIUS + 4)];
    const degrees = (Math.atan2(last[1] - bends.at(-1)[1], last[0] - bends.at(-1)[0]) * 180) / Math.PI;
    return h('g.route', { 'data-path': path.join(' ') },
      h('path.wire', { d: `M${[first, ...bends, towards(last, bends.at(-1), 8)].join('L')}` }),
      bends.map(([cx, cy]) => h('circle', { cx, cy, r: 5 })),
      h('path.head', { d: 'M0 0l-13 -6v12z', transform: `translate(${last}) rotate(${degrees})` }));
  }

  function nodeLink(node, replica) {
    const link = impairment(state, node.id, replica.id) ?? impairment(state, replica.id, node.id);
    if (!link && node.session !== replica.id) return null;
    const d = `M${at[node.id][0]} ${NODE_Y - 22}L${at[replica.id]}`;
    return h('g.link.session', { ...pick({ from: node.id, to: replica.id }, `Link from ${node.id} to ${replica.id}: ${describeLink(link)}`), class: linkTone(link) },
      h('path.hit', { d }), h('path.wire', { d }));
  }

  function replicaShape(replica) {
    const word = replicaState(replica);
    const detail = replica.responding ? `term ${replica.term} · lag ${replica.lag}` : 'no response';
    return h('g.replica', { ...pick({ id: replica.id }, `Replica ${replica.id}: ${word}, ${detail}`), class: tone(word), 'data-id': replica.id, 'data-role': word, transform: `translate(${at[replica.id]})` },
      h('circle.halo', { r: RADIUS + 5 }), h('circle.body', { r: RADIUS }),
      h('text.name', { y: -16 }, replica.id), h('text.role', { y: 3 }, word),
      h('text.detail', { y: 19 }, replica.responding && `term ${replica.term}`),
      replica.lag > 0 && h('g.lag', { transform: `translate(${at[replica.id][0] < WIDTH / 2 ? -72 : 72} -34)` },
        h('rect', { x: -34, y: -9, width: 68, height: 18, rx: 9 }), h('text', `lag ${replica.lag}`)));
  }

  function nodeShape(node) {
    const word = nodeState(node);
    const half = nodes.length > 7 ? 39 : 52;
    return h('g.node', { ...pick({ id: node.id }, `Node ${node.id}: ${word}`), class: tone(word), transform: `translate(${at[node.id]})` },
      h('rect.halo', { x: -half - 4, y: -26, width: 2 * half + 8, height: 52, rx: 12 }),
      h('rect.body', { x: -half, y: -22, width: 2 * half, height: 44, rx: 8 }),
      h('text.name', { y: -8 }, node.id.slice(0, 10)), h('text.detail', { y: 10 }, word === 'ready' ? plural(node.allocations, 'alloc') : word));
  }

  const ids = state.replicas.map((replica) => replica.id);
  // All routes at once would hide the links, so draw those of the selection, or else those of the leader.
  const relayed = relayedPaths(state).filter((path) => path.every((id) => ids.includes(id)));
  const origin = [selected?.from, selected?.id, state.status?.leader, relayed[0]?.[0]].find((id) => ids.includes(id));
  const shown = relayed.filter((path) => path[0] === origin && (selected?.from !== origin || path.at(-1) === selected.to));
  return [
    h('svg.topology', { viewBox: `0 0 ${WIDTH} ${nodes.length ? 424 : 350}`, role: 'group', 'aria-label': 'Topology' },
      h('g', nodes.map((node) => state.replicas.map((replica) => nodeLink(node, replica)))),
      arrows(state, ids, at, pick),
      h('g', state.replicas.map(replicaShape)), h('g', shown.map(route)), h('g', nodes.map(nodeShape))),
    h('p.legend', linkLegend(), h('span.line.thin', 'agent session'),
      shown.length > 0 && h('span.line.relayed', `relayed from ${origin}`),
      state.nodes.length > nodes.length && h('a', { href: '#/nodes' }, plural(nodeCount(state) - nodes.length, 'more node'))),
  ];
}

/** Draw the hash ring. `ring` has each owner's `share` and its `arcs`, as [start, end] fractions of the circle. */
export function hashRing(state, ring) {
  if (!ring?.owners.length) return empty('No replica owns a shard yet.');
  const point = (fraction, radius) => [radius * Math.sin(2 * Math.PI * fraction), -radius * Math.cos(2 * Math.PI * fraction)];
  const xy = (fraction, radius) => point(fraction, radius).map((value) => value.toFixed(2)).join(' ');
  const colour = (id) => `series-${Math.max(0, state.replicas.findIndex((replica) => replica.id === id)) % 5}`;
  const laneWidth = Math.min(12, 36 / ring.owners.length); // thousands of arcs are legible only with a lane per owner
  const lane = (id) => 86 - laneWidth * Math.max(0, ring.owners.findIndex((owner) => owner.id === id));
  for (const owner of ring.owners) {
    const r = lane(owner.id);
    owner.path ??= owner.arcs.map(([start, end]) => `M${xy(start, r)}A${r} ${r} 0 ${+(end - start > 0.5)} 1 ${xy(Math.min(end, 0.99999), r)}`).join('');
  }
  const labelled = state.nodes.length <= 16;
  let [previous, level] = [-1, 0];
  const marks = [...state.nodes].sort((a, b) => a.position - b.position).map((node) => {
    level = labelled && node.position - previous < 0.035 ? (level + 1) % 2 : 0; // close neighbours alternate distances
    previous = node.position;
    const [[cx, cy], [x, y]] = [point(node.position, lane(node.owner)), point(node.position, level ? 118 : 105)];
    return h('g', { class: colour(node.owner) }, h('circle', { cx, cy, r: labelled ? 7 : 3 }, h('title', `${node.id}: planned by ${node.owner}`)), labelled && h('text', { x, y }, node.id.slice(0, 6)));
  });
  const owned = (id) => state.nodes.filter((node) => node.owner === id).map((node) => node.id);
  return h('div.ring',
    h('svg', { viewBox: '-128 -128 256 256', role: 'img', 'aria-label': 'The hash ring; the table lists the same data' },
      ring.owners.map((owner) => h('path', { d: owner.path, 'stroke-width': laneWidth - 2, class: colour(owner.id) })), marks,
      h('text.count', { y: -8 }, state.nodes.length), h('text.unit', { y: 14 }, 'nodes')),
    table(['Owner', '#Share', 'Nodes'], ring.owners.map((owner) => [
      h('span.swatch', { class: colour(owner.id) }, owner.id), `${(owner.share * 100).toFixed(1)}%`,
      owned(owner.id).length > 6 ? owned(owner.id).length : owned(owner.id).join(', ') || '–'])));
}
