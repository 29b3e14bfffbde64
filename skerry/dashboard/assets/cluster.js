// The main page: topology, faults, load, each replica's own view and the hash ring.

import { api, post } from './api.js';
import { loadChart } from './chart.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { effectOn, halted } from '../../../chaos/report/picture/effects.js';
import { picture, replicaState, reportedState } from '../../../chaos/report/picture/picture.js';
import { effectTag } from '../../../chaos/report/picture/shapes.js';
import { present } from '../../../chaos/report/picture/present.js';
import { injected, observed } from './effects.js';
import { delayInput, faultButton, faultList, inject, linkInspector, number, Selection } from './faults.js';
import { hashRing, nodeState } from './topology.js';
import {
  amount,
  badge,
  button,
  capital,
  card,
  dialog,
  empty,
  facts,
  field,
  heading,
  jobLink,
  nodeCount,
  nodeLink,
  plural,
  seconds,
  table,
  tone,
} from './widgets.js';

/** @import { Select } from '../../../chaos/report/picture/shapes.js' */
/** @import { LoadSeries } from './chart.js' */
/** @import { Page } from './main.js' */
/** @import { FormValues } from './widgets.js' */

const FAILING_JOBS_MAX = 5;
const SIDES = ['A', 'B', 'C'];
/** @type {LoadSeries[]} */
const THROUGHPUT_SERIES = [
  { key: 'ok', label: 'acknowledged', colour: 'good' },
  { key: 'failed', label: 'failed or unknown', colour: 'bad' },
];
/** @type {LoadSeries[]} */
const LATENCY_SERIES = [
  { key: 'p50_ms', label: 'median', colour: 'series-0' },
  { key: 'p99_ms', label: '99th percentile', colour: 'series-1' },
];
const selection = new Selection();

/**
 * @param {Api.DashboardState} state
 * @param {string} id
 */
const selector = (state, id) => `${state.replicas.some((replica) => replica.id === id) ? 'replica' : 'agent'}:${id}`;

/** @param {Api.ReplicaView} replica */
const asOf = (replica) => (replica.role ? `${seconds(replica.age_s ?? 0)} ago` : 'never');

/** @param {Api.DashboardState} state */
function splitDialog(state) {
  const ids = [...state.replicas, ...state.nodes.slice(0, 32)].map(({ id }) => id);
  const first = state.status?.leader ?? ids[0];
  const body = () => [
    h('p.soft', 'All traffic between different sides is dropped. A process on no side keeps all its links.'),
    table(
      ['Process', ...SIDES.map((side) => `Side ${side}`), 'No side'],
      ids.map((id) => [
        [id, ' ', id === state.status?.leader && badge('leader')],
        ...[...SIDES, ''].map((side) =>
          h('input', {
            type: 'radio',
            name: id,
            value: side,
            checked: side === (id === first ? 'A' : 'B'),
            'aria-label': `${id} on ${side ? `side ${side}` : 'no side'}`,
          })
        ),
      ]),
    ),
  ];
  dialog('Split the cluster', body, 'Split', (sides) => {
    const groups = SIDES.map((side) =>
      ids.filter((id) => sides[id] === side).map((id) => selector(state, id)).join('+')
    ).filter(Boolean);
    return inject({ fault: 'partition', groups });
  });
}

/**
 * A form for any fault, built from the registry.
 * @param {Api.DashboardState} state
 */
async function faultDialog(state) {
  const { faults, parameters, selector_parameters: selectorParameters } = await api('faults');
  /** @param {FormValues} values */
  const chosen = (values) => faults.find(({ name }) => name === values.fault) ?? faults[0];
  const selectors = [
    'leader',
    'follower',
    'followers',
    'replicas',
    'minority',
    'majority',
    'rest',
    'agent:*',
    'replicas/any',
    'agent:*/any',
    'agent:*/minority',
    'agent:*/majority',
    'job:*',
    'job:*/any',
    ...[...state.replicas, ...state.nodes.slice(0, 32)].map(({ id }) => selector(state, id)),
  ];

  /**
   * @param {Api.FaultForm} fault
   * @param {string} name
   */
  function input(fault, name) {
    const control = h('input', {
      name,
      key: fault.name,
      value: [fault.example[name] ?? []].flat().join(', '),
      required: fault.required.includes(name),
      list: selectorParameters.includes(name) ? 'selectors' : null,
      autocomplete: 'off',
    });
    return field(name, control, parameters[name] + (name === 'groups' ? ' Separate them with commas.' : ''));
  }
  /** @param {FormValues} values */
  const body = (values) => [
    field(
      'Fault',
      h(
        'select',
        { name: 'fault' },
        [...new Set(faults.map(({ group }) => group))].map((group) =>
          h(
            'optgroup',
            { label: group },
            faults.filter((fault) => fault.group === group).map(({ name, supported }) =>
              h('option', { value: name, disabled: !supported }, supported ? name : `${name} (not on this cluster)`)
            ),
          )
        ),
      ),
      chosen(values).description + (chosen(values).directional ? ' Give either from and to, or target.' : ''),
    ),
    field(
      'Duration',
      h('input', { name: 'for', placeholder: 'until healed', autocomplete: 'off' }),
      'Heal after this time, such as 10s.',
    ),
    h('datalist', { id: 'selectors' }, selectors.map((value) => h('option', { value }))),
    chosen(values).parameters.map((name) => input(chosen(values), name)),
  ];
  dialog('Inject a fault', body, 'Inject', (values) => {
    const step = Object.fromEntries(
      Object.entries(values).map(([name, value]) => [name, value.trim()]).filter(([, value]) => value),
    );
    return inject(step.groups ? { ...step, groups: step.groups.split(/\s*,\s*/) } : step);
  });
}

/** @param {Api.DashboardState} state */
function inspector(state) {
  const selected = selection.target;
  const { from, to } = selected ?? {};
  if (from && to) return linkInspector(state, state, { from, to }, (id) => selector(state, id));
  const replica = state.replicas.find(({ id }) => id === selected?.id);
  const node = state.nodes.find(({ id }) => id === selected?.id);
  const member = replica ?? node;
  if (!member) {
    return card(
      'Selection',
      null,
      empty('Select a replica, node or link in the topology to cut, delay, pause or kill it.'),
    );
  }
  const target = selector(state, member.id);
  const { process } = member;
  const report = replica?.report;
  const unless = state.locked ||
    (!process
      ? 'This process cannot be controlled from here.'
      : process === 'unresponsive'
      ? 'Its supervisor does not respond.'
      : ['stopped', 'exited'].includes(process) && 'This process is not running.');
  return card(
    `${replica ? 'Replica' : 'Node'} ${member.id}`,
    [
      badge(replica ? replicaState(replica) : nodeState(present(node))),
      !halted(process) && effectTag(effectOn(state, member)),
    ],
    facts(
      replica
        ? {
          Term: report?.term,
          Leader: report?.leader,
          Committed: report?.commit_index,
          Applied: report?.applied_index,
          ...(!replica.responding && { 'As of': asOf(replica) }),
        }
        : { Details: nodeLink(member.id), Allocations: node?.allocations, 'Session with': node?.session },
    ),
    h(
      'div.actions',
      faultButton(state, 'Isolate', () => ({ fault: 'isolate', target }), { kind: 'danger' }),
      faultButton(state, 'Kill', () => ({ fault: 'kill', target }), { kind: 'danger', unless }),
      faultButton(state, 'Pause', () => ({ fault: 'pause', target }), { kind: 'danger', unless }),
    ),
    h(
      'div.actions',
      faultButton(state, 'Delay its links by', () => ({ fault: 'delay', target, latency: `${number('delay')}ms` })),
      delayInput(),
    ),
  );
}

/** @param {Api.DashboardState} state */
const hasLoad = (state) => state.load.running || state.load.samples.length > 0;

/** @param {Api.DashboardState} state */
function loadCard(state) {
  const { running, rate } = state.load;
  const toggle = () => (running ? post('load/stop') : post('load', { rate: number('rate') }));
  return card(
    'Load',
    [
      h(
        'label.soft',
        h('input', { id: 'rate', type: 'number', min: 1, max: 1000, value: rate, disabled: running }),
        ' writes/s',
      ),
      button(running ? 'Stop load' : 'Start load', toggle, {
        'data-key': 'l',
        unless: !running && state.run?.running && state.locked,
      }),
    ],
    hasLoad(state)
      ? loadChart('Writes/s', THROUGHPUT_SERIES, state)
      : empty('Start a load to see what faults do to throughput and latency. One client writes to each replica.'),
  );
}

/** @param {Api.DashboardState} state */
function latencyCard(state) {
  return hasLoad(state) &&
    card(
      'Latency of the load',
      null,
      loadChart('First attempts, ms (log scale)', LATENCY_SERIES, state, { logarithmic: true }),
    );
}

/** @param {Api.DashboardState} state */
function views(state) {
  return card(
    'What each replica sees',
    h('span.soft', 'each one is asked directly'),
    table(
      ['Replica', 'Role', '#Term', 'Leader', '#Committed', '#Lag', 'Reaches', 'Its view of the cluster'],
      state.replicas.map((replica) => [
        replica.id,
        badge(replicaState(replica)),
        replica.report?.term,
        replica.role && (replica.report?.leader ?? 'none'),
        replica.report?.commit_index,
        replica.lag,
        replica.role && (replica.reaches.join(', ') || 'no peer'),
        replica.role && [!replica.responding && h('strong', `${asOf(replica)}: `), replica.summary],
      ]),
    ),
    h(
      'div',
      [...(state.status?.alerts ?? []), ...(state.status?.warnings ?? [])].map((alert) =>
        h('p.notice.warn', capital(alert))
      ),
    ),
  );
}

/**
 * Every replica's route to every other. A star has only direct ones.
 * @param {Api.DashboardState} state
 */
function routes(state) {
  const names = [...new Set(state.replicas.map((replica) => replica.report?.topology).filter(Boolean))];
  if (names.every((name) => name === 'star')) return null;

  /**
   * @param {Api.ReplicaView} replica
   * @param {string} to
   */
  const cell = (replica, to) => {
    const route = replica.report?.routes.find((each) => each.to === to);
    if (!route || !replica.responding) return null;
    if (route.round_trip_ms === null) return h('span.badge.bad', 'no route');
    return [
      `${route.round_trip_ms.toFixed(1)} ms `,
      route.via.length > 0 && h('span.badge.relayed', `via ${route.via.join(', ')}`),
    ];
  };
  return card(
    'Routes',
    h(
      'span.soft',
      `${names.join(' and ')} topology, ${state.routes.length} relayed; round trips are measured end to end`,
    ),
    table(
      ['From', ...state.replicas.map(({ id }) => `To ${id}`)],
      state.replicas.map((replica) => [replica.id, ...state.replicas.map(({ id }) => cell(replica, id))]),
    ),
  );
}

/**
 * What has been injected or only observed, beside what the cluster has noticed, which can take a whole lease.
 * @param {Api.DashboardState} state
 */
function comparison(state) {
  const [faults, seen] = [injected(state), observed(state)];
  const troubled = state.nodes.map((node) => [node.id, reportedState(node)]).filter(([, word]) => word !== 'ready').map(
    (each) => each.join(' '),
  );
  const current = state.stale_s === null ? state.status : null;
  const unreachable = current?.replicas.filter(({ role }) => role === 'unreachable') ?? [];
  return h(
    'dl.comparison',
    h(
      'div',
      { class: faults.length ? 'bad' : 'plain' },
      h('dt', 'Injected'),
      h('dd', { title: faults.join('; ') }, faults.join('; ') || (state.chaos_error ? 'unknown' : 'nothing')),
    ),
    seen.length > 0 && h('div.warn', h('dt', 'Observed, not injected'), h('dd', seen.join('; '))),
    h(
      'div',
      { class: current ? tone(current.health) : 'plain' },
      h('dt', 'The cluster reports'),
      h(
        'dd',
        current
          ? [current.health, ...unreachable.map(({ id }) => `${id} unreachable`), ...troubled].join('; ')
          : 'nothing: no replica responds',
      ),
    ),
  );
}

/**
 * The first few failing jobs. A longer list would push the topology off the screen.
 * @param {Api.FailingJobs} jobs
 * @param {number} nowMs
 */
function failingJobs(jobs, nowMs) {
  const unready = jobs.unready.slice(0, FAILING_JOBS_MAX).map(({ job, state, since_ms: sinceMs }) =>
    h('div', jobLink(job), ` has had no ready allocation for ${seconds((nowMs - sinceMs) / 1000)} (${state}).`)
  );
  const stalled = jobs.stalled.slice(0, FAILING_JOBS_MAX).map(({ job, replicas, rollout }) =>
    h('div', 'The rollout of ', jobLink(job), ` has stalled: ${rollout.ready} of ${replicas} ready.`)
  );
  /** @param {number} count */
  const more = (count) => count > 0 && h('div', `And ${plural(count, 'more job')}.`);
  const unchecked = jobs.rollouts_unchecked;
  return [
    unready.length > 0 && h('div.notice.bad', unready, more(jobs.unready_total - unready.length)),
    stalled.length > 0 && h('div.notice.warn', stalled, more(jobs.stalled_total - stalled.length)),
    unchecked > 0 && h('p.notice.warn', `Not checked for a stall: ${plural(unchecked, 'rollout')}.`),
  ];
}

/** @param {Api.DashboardState} state */
function clusterPicture(state) {
  /** @type {Select} */
  function select(target, byKeyboard) {
    if (target.allocation) location.hash = `#/jobs/${target.allocation.replace(/\.\d+$/, '')}`;
    else selection.toggle(target, byKeyboard);
  }
  const omitted = nodeCount(state) - state.nodes.length;
  const legend = omitted > 0 && h('a', { href: '#/nodes' }, plural(omitted, 'more node'));
  return picture(state, { selected: selection.target, select, legend });
}

/** @type {Page<Api.RingView>} */
export const clusterPage = {
  /** The ring is large, so it is loaded only when its owners change. */
  load(_, before, state) {
    const hasSameOwners = before && String(before.owners.map(({ id }) => id)) === String(state?.status?.shard_owners);
    return hasSameOwners ? before : api('ring');
  },
  view(state, ring) {
    const { status } = state;
    const { ready, allocations } = status?.next_token ? status.node_counts : {
      ready: state.nodes.filter((node) => reportedState(node) === 'ready').length,
      allocations: state.nodes.reduce((sum, node) => sum + node.allocations, 0),
    };
    return [
      heading(
        'Cluster',
        !status
          ? 'No replica responds.'
          : capital(state.stale_s === null ? status.summary : `${seconds(state.stale_s)} ago: ${status.summary}`),
        facts({
          Leader: (status?.available && status.leader) || 'none',
          Term: status?.term,
          Replicas: `${state.replicas.filter((replica) => replica.responding).length} of ${state.replicas.length} up`,
          Nodes: `${amount(ready)} of ${amount(nodeCount(state))} ready`,
          Work: plural(allocations, 'allocation'),
        }),
      ),
      state.chaos_error && h('p.notice.warn', `Some faults may not be shown: ${state.chaos_error}`),
      status?.jobs && failingJobs(status.jobs, status.time_ms),
      h(
        'div.columns.wide',
        card(
          'Topology',
          [
            faultButton(state, 'Isolate the leader', () => ({ fault: 'isolate', target: 'leader' }), {
              kind: 'danger',
              'data-key': 'i',
            }),
            button('Split…', () => splitDialog(state), { unless: state.locked, 'data-key': 's' }),
            button('More faults…', () => faultDialog(state), { unless: state.locked, 'data-key': 'f' }),
          ],
          comparison(state),
          clusterPicture(state),
        ),
        // The load is beside the topology, so that a laptop shows a fault and its effect on writes together.
        h(
          'div.stack.with-load',
          loadCard(state),
          h('div', { key: JSON.stringify(selection.target) }, inspector(state)),
          faultList(state),
        ),
      ),
      routes(state),
      h(
        'div.columns.wide',
        views(state),
        h(
          'div.stack',
          latencyCard(state),
          card(
            'Hash ring',
            h(
              'span.soft',
              status?.next_token
                ? `which replica plans for each of the first ${state.nodes.length} nodes`
                : 'which replica plans for each node',
            ),
            hashRing(state, ring),
          ),
        ),
      ),
    ];
  },
};
