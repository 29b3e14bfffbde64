// The drawings that only the dashboard has: the links between allocations, and the hash ring.

import { h } from '../../../chaos/report/picture/dom.js';
import { absent, EFFECTS, halted, impairment, isBlocked, linksEffect } from '../../../chaos/report/picture/effects.js';
import { reportedState, shardColour } from '../../../chaos/report/picture/picture.js';
import { present } from '../../../chaos/report/picture/present.js';
import {
  arrows,
  circle,
  effectTag,
  layout,
  linkLabel,
  linkLegend,
  linkTone,
  nameLines,
  picker,
  shortName,
} from '../../../chaos/report/picture/shapes.js';
import { badge, empty, table, tone } from './widgets.js';

/** @import { Effect, ProcessState } from '../../../chaos/report/picture/effects.js' */
/** @import { NodeReport } from '../../../chaos/report/picture/picture.js' */
/** @import { Down, Picker, Select, Target } from '../../../chaos/report/picture/shapes.js' */

/** @typedef {Record<'id' | 'state' | 'node' | 'name' | 'label', string> & { effect: Effect | null }} DrawnAllocation */

const CIRCLES_MAX = 7; // with more, the arrows are too close to each other to be selected
/** @type {Record<string, [down: number, right: number]>} */
const GRID_STEPS = { ArrowUp: [-1, 0], ArrowDown: [1, 0], ArrowLeft: [0, -1], ArrowRight: [0, 1] };

/** @param {NodeReport & { process: ProcessState }} node */
export const nodeState = (node) => halted(node.process) ?? absent(node.process) ?? reportedState(node);

/**
 * Add what only the dashboard's state knows to a node that was read from one replica.
 * @param {Api.DashboardState} state
 * @param {Api.NodeSummary | Api.NodeResponse | Api.NodeView} node
 */
export function withLiveState(state, node) {
  const live = state.nodes.find(({ id }) => id === node.id);
  return { ...node, process: live?.process, provisional: live?.provisional ?? false };
}

/**
 * Describe how one replica reaches another, as it reports it.
 * @param {Api.DashboardState} state
 * @param {string} from
 * @param {string} to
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
 * Move the focus to the next control of the grid with an arrow key. Tab would have to pass through every link.
 * @param {KeyboardEvent & { target: Element, currentTarget: HTMLTableElement }} event
 */
function moveInGrid(event) {
  if (!(event.key in GRID_STEPS)) return;
  event.preventDefault();
  const [down, right] = GRID_STEPS[event.key];
  const cell = /** @type {HTMLTableCellElement} */ (event.target.closest('td, th'));
  const { rowIndex } = present(cell.closest('tr'));

  /**
   * @param {number} steps
   * @returns {HTMLElement | null | undefined}
   */
  const control = (steps) =>
    event.currentTarget.rows[rowIndex + steps * down]?.cells[cell.cellIndex + steps * right]?.querySelector(
      '[role=button]',
    );
  (control(1) ?? control(2))?.focus(); // the diagonal has none
}

/**
 * Draw members as a grid, with a cell for the link from each row to each column.
 * @param {Api.NetworkView} network
 * @param {DrawnAllocation[]} members
 * @param {Picker} pick
 * @param {Down} down
 */
function linkGrid(network, members, pick, down) {
  /**
   * @param {string} from
   * @param {string} to
   */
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

  /**
   * @param {DrawnAllocation} allocation
   * @param {number} n
   */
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
      h('span', '≈ impaired'),
      h('span', 'dotted: an end is down'),
    ),
  ];
}

/**
 * Draw the allocations of a job or application, and the links between them.
 * @param {Api.NetworkView} network
 * @param {Target | null} selected
 * @param {Select} select
 */
export function workloadTopology(network, selected, select) {
  const allocations = [...network.allocations].sort((a, b) => a.id.localeCompare(b.id, 'en', { numeric: true }));
  const ids = allocations.map(({ id }) => id);
  const pick = picker(selected, select);
  const down = Object.fromEntries(
    allocations.map(({ id, state }) => [id, (state === 'killed' || state === 'paused') && state]),
  );
  const spansNamespaces = new Set(ids.map((id) => id.split('/')[0])).size > 1;
  const members = allocations.map(({ id, state, node }) => {
    const job = id.slice(0, id.lastIndexOf('.'));
    const name = ids.some((other) => other.startsWith(`${job}.`) && other !== id) ? id : job;
    const halt = down[id];
    const onLinks = linksEffect(network, id, ids);
    // Other jobs may still reach it.
    const effect = halt ? EFFECTS[halt] : onLinks === EFFECTS.isolated ? EFFECTS.noPeers : onLinks;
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
  /** @param {DrawnAllocation} allocation */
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
 * The drawn arcs of each owner. There are thousands, and the page is drawn several times a second.
 * @type {WeakMap<Api.RingOwner, string>}
 */
const ringPaths = new WeakMap();

/**
 * Draw the hash ring. An owner's `arcs` are [start, end] fractions of the circle.
 * @param {Api.DashboardState} state
 * @param {Api.RingView} ring
 */
export function hashRing(state, ring) {
  if (!ring?.owners.length) return empty('No replica owns a shard yet.');

  /**
   * @param {number} fraction
   * @param {number} radius
   */
  const point = (fraction, radius) => [
    radius * Math.sin(2 * Math.PI * fraction),
    -radius * Math.cos(2 * Math.PI * fraction),
  ];

  /**
   * @param {number} fraction
   * @param {number} radius
   */
  const xy = (fraction, radius) => point(fraction, radius).map((value) => value.toFixed(2)).join(' ');
  /** @param {string | null} id */
  const colour = (id) => shardColour(state, id);
  const laneWidth = Math.min(12, 36 / ring.owners.length); // thousands of arcs are legible only with a lane per owner
  /** @param {string | null} id */
  const lane = (id) => 86 - laneWidth * Math.max(0, ring.owners.findIndex((owner) => owner.id === id));
  for (const owner of ring.owners) {
    const r = lane(owner.id);
    if (ringPaths.has(owner)) continue;
    const arcs = owner.arcs.map(([start, end]) =>
      `M${xy(start, r)}A${r} ${r} 0 ${+(end - start > 0.5)} 1 ${xy(Math.min(end, 0.99999), r)}`
    );
    ringPaths.set(owner, arcs.join(''));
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
  /** @param {string} id */
  const owned = (id) => state.nodes.filter((node) => node.owner === id).map((node) => node.id);
  return h(
    'div.ring',
    h(
      'svg',
      { viewBox: '-128 -128 256 256', role: 'img', 'aria-label': 'The hash ring; the table lists the same data' },
      ring.owners.map((owner) =>
        h('path', { d: ringPaths.get(owner), 'stroke-width': laneWidth - 2, class: colour(owner.id) })
      ),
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
