// The page of one node.

import { nodeButton } from './actions.js';
import { eventsCard, readEvents, readUsage, usageCard } from './activity.js';
import { api } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { nodeState, withLiveState } from './topology.js';
import { badge, capital, card, facts, heading, jobLink, plural, staleNotice, table } from './widgets.js';
import { cpuMeter, crumb, driver, exitText, memoryMeter } from './workloads.js';

/** @import { Events, Usage } from './activity.js' */
/** @import { Page } from './main.js' */

/** @param {string} id */
const allocationLink = (id) => jobLink(id.replace(/\.\d+$/, ''), id);

/**
 * The state `lost` hides whether the node is cordoned, so a lost node has every button.
 * @param {Api.DashboardState} state
 * @param {Api.NodeResponse} node
 */
const buttons = (state, node) => [
  node.state !== 'ready' && nodeButton(state, node, 'uncordon', node.state !== 'lost' && 'primary'),
  node.state !== 'cordoned' && node.state !== 'draining' && nodeButton(state, node, 'cordon'),
  node.state !== 'draining' && nodeButton(state, node, 'drain', 'danger'),
];

/** @param {Api.NodeResponse} node */
function drainCard(node) {
  const live = node.live_drain;
  if (node.state === 'cordoned' && live?.state === 'failed') {
    return h('p.notice.warn', capital(`the last live drain failed: ${live.error}`));
  }
  if (live?.state === 'running') {
    return card(
      'Drain',
      badge('draining'),
      h('p.text', `Migrating allocations with their memory: ${live.outcomes.length} handled, ${live.waiting} waiting.`),
    );
  }
  if (node.state !== 'draining') return null;
  const left = node.allocations.length;
  const rows = [
    ...(node.waits_for ?? []).map((each) => [
      jobLink(each.job),
      capital(`${plural(each.allocations, 'allocation')} still here: ${each.why}`),
    ]),
    ...(node.displaced ?? []).map((each) => [
      jobLink(each.job),
      `${plural(each.allocations, 'allocation')} not ready elsewhere yet.`,
    ]),
    ...(node.tied ?? []).map((each) => [
      allocationLink(each.allocation),
      capital(`waits for this node, because of ${each.why}`),
    ]),
  ];
  return card(
    'Drain',
    left || rows.length ? h('span.badge.warn', 'in progress') : badge('complete'),
    h(
      'p.text',
      left
        ? `${node.next_token ? 'More than ' : ''}${plural(left, 'allocation')} left on this node.`
        : 'The node is empty. It accepts nothing until you uncordon it.',
    ),
    rows.length > 0 && table(['Job', 'Status'], rows),
  );
}

/** @type {Page<{ node: Api.NodeResponse, usage: Usage, events: Events }>} */
export const nodePage = {
  async load(id, before) {
    const [node, usage, events] = await Promise.all([
      api(`nodes/${id}`),
      readUsage(`nodes/${id}`),
      readEvents(`nodes/${id}`, before?.events),
    ]);
    return { node, usage, events };
  },
  view: (state, { node, usage, events }) => [
    heading(crumb('#/nodes', 'Nodes', node.id), node.isolation?.level, buttons(state, node)),
    staleNotice(state),
    node.failing_check &&
    h(
      'p.notice.warn',
      `This node gets no new allocations, because its ${node.failing_check} check fails. ` +
        capital(node.isolation.why),
    ),
    card(
      'Node',
      badge(nodeState(withLiveState(state, node))),
      facts({
        CPU: cpuMeter(node),
        Memory: memoryMeter(node),
        Pool: node.pool,
        Address: node.address,
        'Session with': node.session,
        'Shard owner': node.owner,
        Labels: Object.entries(node.labels).map(([key, value]) => h('code', `${key}=${value}`)),
        Taints: node.taints.length ? node.taints.map((taint) => h('code', taint)) : 'none',
        ...(node.site && { Site: node.site }),
        ...(node.price && { Price: `${node.price.per_hour} per hour, ${node.price.billing}` }),
        ...(node.power && { Power: `${node.power.watts[0]} W idle, ${node.power.watts.at(-1)} W at full load` }),
      }),
    ),
    drainCard(node),
    card(
      node.next_token ? `The first ${node.allocations.length} allocations` : 'Allocations',
      null,
      table(
        ['Allocation', 'State', 'Driver', '#Attempt', '#PID', 'Exit'],
        node.allocations.map((each) => [
          allocationLink(each.id),
          badge(each.state),
          driver(each),
          each.attempt,
          each.pid || null,
          exitText(each.exit),
        ]),
        'Nothing runs on this node.',
      ),
    ),
    usageCard(state, usage, { limit: 'capacity' }),
    eventsCard(events),
  ],
};
