// The picture of a cluster: its replicas, the links between them, and its nodes with the work on them.
// It is a function of one state, which chaos/report/picture/state.py defines.

import { h } from './dom.js';
import { absent, effectOn, halted, impairment, isBlocked } from './effects.js';
import {
  arrows,
  circle,
  effectTag,
  layout,
  linkLabel,
  linkLegend,
  linkTone,
  picker,
  RADIUS,
  towards,
} from './shapes.js';
import { copiesOn, tally, waitingRow } from './work.js';
import { present } from './present.js';

/** @import { Child } from './dom.js' */
/** @import { Effect } from './effects.js' */
/** @import { Down, Picker, Point, Select, Target } from './shapes.js' */

const NODES_MAX = 20;
const TROUBLED_NODES_MAX = 8; // of more than NODES_MAX nodes, these are drawn and the others are grouped by shard
const COLOURS = 5;
/** @type {Record<string, string>} */
const TONES = {
  leader: 'accent',
  primary: 'accent',
  ready: 'good',
  lost: 'bad',
  unhealthy: 'bad',
  'no response': 'bad',
  exited: 'bad',
};
const TROUBLES = ['candidate', 'pre-candidate', 'cordoned', 'draining', 'disconnected', 'provisional'];

/**
 * @typedef {object} Options
 * @property {Target | null} selected
 * @property {Select} select Called with what the user has clicked.
 * @property {boolean} [hasFixedLinks] Whether links are only shown, and cannot be selected.
 * @property {string[]} [focus] If given, all other replicas, nodes and allocations are dimmed.
 * @property {(id: string) => Child[]} [notes] Returns up to two rows of shapes to draw beside a replica.
 * @property {Child} [legend] More entries for the legend.
 */

/** @typedef {Pick<Api.Node, 'state' | 'connected' | 'provisional'> & { failing_check?: string | null }} NodeReport */

/** @param {string} word */
const toneOf = (word) => TONES[word] ?? (TROUBLES.includes(word) ? 'warn' : 'plain');

/**
 * @param {string} label
 * @returns {Effect}
 */
const absence = (label) => ({ label, fields: [], mark: '?', tone: 'warn' });

/**
 * @param {number} count
 * @param {string} noun
 */
const counted = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;
/** @param {number} s */
const age = (s) => (s < 60 ? `${Math.round(s)} s` : `${Math.floor(s / 60)} min`);

/**
 * @param {Options} options
 * @param {string} id
 */
const dimmed = (options, id) => (options.focus && !options.focus.includes(id) ? ' dim' : '');

/** @param {Api.Member} replica */
export const replicaState = (replica) =>
  halted(replica.process) ?? (replica.responding ? replica.role : absent(replica.process)) ?? 'no response';
/** @param {NodeReport} node */
const ownState = (node) => (node.failing_check && node.state === 'ready' ? 'unhealthy' : node.state);
/** @param {NodeReport} node */
export const reportedState = (node) =>
  node.provisional ? 'provisional' : node.connected || node.state === 'lost' ? ownState(node) : 'disconnected';

/**
 * Return the class that has the colour of a replica's shard.
 * @param {Api.Picture} state
 * @param {string | null} id
 */
export const shardColour = (state, id) =>
  `series-${Math.max(0, state.replicas.findIndex((replica) => replica.id === id)) % COLOURS}`;

/**
 * Draw a cluster.
 * @param {Api.Picture} state
 * @param {Options} options
 */
export function picture(state, options) {
  const selectable = picker(options.selected, options.select);
  /** @type {Picker} */
  const pick = (target, label) =>
    target.from && options.hasFixedLinks ? { role: 'img', 'aria-label': label } : selectable(target, label);
  const down = Object.fromEntries([...state.replicas, ...state.nodes].map(({ id, process }) => [id, halted(process)]));
  const ids = state.replicas.map((replica) => replica.id);
  const routes = shownRoutes(state, ids, options.selected);
  const hasNodes = state.nodes.length > 0;
  return [
    ids.length > 0 && replicas(state, options, pick, down, routes),
    hasNodes && nodes(state, options, pick, down),
    waitingRow(state, options, pick),
    hasNodes && tally(state),
    h(
      'p.legend',
      linkLegend(),
      hasNodes && h('span', h('span.link.session.plain.held', ids[0]), ' has the node’s session'),
      routes.length > 0 && h('span.line.relayed', `relayed from ${routes[0][0]}`),
      options.legend,
    ),
  ];
}

/**
 * All routes at once would hide the links, so return those of the selection, or else those of the leader.
 * @param {Api.Picture} state
 * @param {string[]} ids
 * @param {Target | null} selected
 */
function shownRoutes(state, ids, selected) {
  const relayed = state.routes.filter((path) => path.every((id) => ids.includes(id)));
  const leader = state.replicas.find(({ responding, role }) => responding && role === 'leader');
  const origin = [selected?.from, selected?.id, leader?.id, relayed[0]?.[0]].find((id) => id && ids.includes(id));
  return relayed.filter((path) => path[0] === origin && (selected?.from !== origin || path.at(-1) === selected?.to));
}

/**
 * @param {Api.Picture} state
 * @param {Options} options
 * @param {Picker} pick
 * @param {Down} down
 * @param {string[][]} routes
 */
function replicas(state, options, pick, down, routes) {
  const all = state.replicas.map((replica) => replica.id);
  const groups = state.sides.map((side) => all.filter((id) => side.includes(id))).filter((group) => group.length);
  const ids = groups.length > 1 ? [...new Set([...groups.flat(), ...all])] : all;
  const { at, viewBox } = layout(ids, { apart: groups.length > 1 ? groups[0].length : 0, hasNotes: !!options.notes });
  /** @param {string[]} group */
  const outline = (group) => h('path.side', { d: `M${group.map((id) => at[id]).join('L')}Z` });
  return h(
    'svg.topology',
    { viewBox, role: 'group', 'aria-label': `${state.is_system ? 'Members' : 'Replicas'} and their links` },
    h('g', groups.length > 1 && groups.map(outline)),
    arrows(state, all, at, pick, down),
    h('g', state.replicas.map((replica) => replicaShape(state, replica, at[replica.id], options, pick))),
    h('g', routes.map((path) => route(path, ids, at))),
  );
}

/**
 * Draw a route beside the links that it uses, bending past each relay on the side of the centre.
 * @param {string[]} path
 * @param {string[]} ids
 * @param {Record<string, Point>} at
 */
function route(path, ids, at) {
  const centre = [0, 1].map((axis) => ids.reduce((sum, id) => sum + at[id][axis], 0) / ids.length);
  const bends = path.slice(1, -1).map((id) => towards(at[id], centre, RADIUS + 3));
  const lastBend = present(bends.at(-1));
  const [first, last] = [
    towards(at[path[0]], bends[0], RADIUS + 4),
    towards(at[present(path.at(-1))], lastBend, RADIUS + 4),
  ];
  const degrees = (Math.atan2(last[1] - lastBend[1], last[0] - lastBend[0]) * 180) / Math.PI;
  return h(
    'g.route',
    { 'data-path': path.join(' ') },
    h('path.wire', { d: `M${[first, ...bends, towards(last, lastBend, 8)].join('L')}` }),
    bends.map(([cx, cy]) => h('circle', { cx, cy, r: 5 })),
    h('path.head', { d: 'M0 0l-13 -6v12z', transform: `translate(${last}) rotate(${degrees})` }),
  );
}

/**
 * @param {Api.Picture} state
 * @param {Api.Member} replica
 * @param {Point} point
 * @param {Options} options
 * @param {Picker} pick
 */
function replicaShape(state, replica, point, options, pick) {
  const { id, responding, role, term, lag, age_s: ageS } = replica;
  const word = replicaState(replica);
  const effect = effectOn(state, replica) ?? (role && !responding ? absence(word) : null);
  const lastKnown = role ? [`was ${role.replace('pre-', '')}`, ageS === null ? '' : `${age(ageS)} ago`] : [word, ''];
  const behind = lag ? `, lag ${lag > 999 ? `${Math.round(lag / 1000)}k` : lag}` : '';
  const lines = responding ? [role, state.is_system ? '' : `term ${term ?? '–'}${behind}`] : lastKnown;
  const hasShard = state.nodes.some((node) => node.owner === id);
  const label = `${state.is_system ? 'Member' : 'Replica'} ${id}: ${
    [effect?.label, ...lines].filter(Boolean).join(', ')
  }`;
  /** @param {number} row */
  const rowY = (row) => (point[1] < -1 ? -RADIUS - 16 - 17 * row : RADIUS + 16 + 17 * row);
  return circle(
    {
      ...pick({ id }, label),
      class: `${responding ? toneOf(word) : 'plain stale'}${dimmed(options, id)}`,
      'data-id': id,
      'data-role': word,
      transform: `translate(${point})`,
    },
    [id, ...lines],
    effect,
    hasShard && h('rect.shard', { class: shardColour(state, id), x: 30, y: -46, width: 18, height: 18, rx: 4 }),
    (options.notes?.(id) ?? []).map((row, n) => h('g.note', { transform: `translate(0 ${rowY(n)})` }, row)),
  );
}

/**
 * Draw the nodes, with a box around each side of a partition.
 * @param {Api.Picture} state
 * @param {Options} options
 * @param {Picker} pick
 * @param {Down} down
 */
function nodes(state, options, pick, down) {
  const ids = state.replicas.map((replica) => replica.id);
  // The limit must hide neither a fault nor the selection.
  /** @param {Api.Node} node */
  const isTroubled = (node) =>
    node.id === options.selected?.id || effectOn(state, node) || reportedState(node) !== 'ready' ||
    ids.some((id) => impairment(state, node.id, id) ?? impairment(state, id, node.id));
  const drawn = state.nodes.length > NODES_MAX
    ? state.nodes.filter(isTroubled).slice(0, TROUBLED_NODES_MAX)
    : state.nodes;
  /** @param {Api.Node} node */
  const sideOf = (node) => state.sides.findIndex((side) => side.includes(node.id));
  const bySide = Map.groupBy(state.nodes, sideOf);
  /** @param {Api.Node[]} group */
  const boxes = (group) => [
    group.filter((node) => drawn.includes(node)).map((node) => nodeShape(state, node, options, pick, down)),
    [...Map.groupBy(group.filter((node) => !drawn.includes(node)), (node) => node.owner)].map(([owner, members]) =>
      shardShape(state, owner, members)
    ),
  ];

  /**
   * @param {string[]} side
   * @param {number} n
   */
  const sideBox = (side, n) =>
    h(
      'div.side',
      { key: `side ${n}`, role: 'group', 'aria-label': `Side ${n + 1}` },
      h('small', `with ${ids.filter((id) => side.includes(id)).join(', ') || 'no replica'}`),
      bySide.has(n) ? boxes(bySide.get(n) ?? []) : h('span.soft', 'no node'),
    );
  return h(
    'div.nodes',
    { role: 'group', 'aria-label': 'Nodes and their links', class: state.sides.length > 0 && 'apart' },
    state.sides.map(sideBox),
    boxes(bySide.get(-1) ?? []),
  );
}

/**
 * Draw many nodes of one shard as one box.
 * @param {Api.Picture} state
 * @param {string | null} owner
 * @param {Api.Node[]} members
 */
function shardShape(state, owner, members) {
  const states = [...Map.groupBy(members, reportedState)].map(([word, same]) => `${same.length} ${word}`);
  const ids = new Set(members.map((node) => node.id));
  const allocations = state.copies?.filter((copy) => ids.has(copy.node)).length ??
    members.reduce((sum, node) => sum + node.allocations, 0);
  return h(
    'div.node.group.plain',
    { key: `shard ${owner}` },
    h('div.shard', { class: shardColour(state, owner) }, `shard of ${owner ?? 'nobody'}`),
    h(
      'div',
      h('b', counted(members.length, 'node')),
      h('small', `${states.join(', ')}; ${counted(allocations, 'alloc')}`),
    ),
  );
}

/**
 * @param {Api.Picture} state
 * @param {Api.Node} node
 * @param {Options} options
 * @param {Picker} pick
 * @param {Down} down
 */
function nodeShape(state, node, options, pick, down) {
  const word = reportedState(node);
  const whyAbsent = absent(node.process);
  const effect = effectOn(state, node) ?? (whyAbsent ? absence(whyAbsent) : null);
  const seen = state.stale_s !== null ? `was ${word}` : word === 'ready' && effect ? 'still seen as ready' : word;
  const report = state.copies ? seen : `${seen}, ${counted(node.allocations, 'alloc')}`;
  const kind = effect ? `faulty ${effect.tone}` : state.stale_s !== null ? 'plain stale' : toneOf(word);
  return h(
    'div.node',
    { key: node.id, class: kind + dimmed(options, node.id), 'data-id': node.id },
    h('div.shard', { class: shardColour(state, node.owner) }, `shard of ${node.owner ?? 'nobody'}`),
    h(
      'div.title',
      pick({ id: node.id }, `Node ${node.id}: ${effect ? `${effect.label}, ` : ''}${report}`),
      h('b', node.id),
      effectTag(effect),
      h('small', report),
    ),
    copiesOn(state, node.id, options, pick),
    h('div.links', state.replicas.map(({ id }) => nodeLink(state, node, id, pick, down))),
  );
}

/**
 * A node's link to a replica. As a line, it would have to pass behind the replicas in between.
 * @param {Api.Picture} state
 * @param {Api.Node} node
 * @param {string} replica
 * @param {Picker} pick
 * @param {Down} down
 */
function nodeLink(state, node, replica, pick, down) {
  /** @type {[from: string, to: string][]} */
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
