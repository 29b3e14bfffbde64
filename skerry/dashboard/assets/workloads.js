// The lists of nodes and jobs, the page of an application, and what they share with the pages of one node and one job.

import { ENDED, stopButton, submitJob } from './actions.js';
import { api } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { workloadFaults } from './faults.js';
import { shortName } from '../../../chaos/report/picture/shapes.js';
import { nodeState, withLiveState } from './topology.js';
import {
  amount,
  applicationLink,
  applicationName,
  badge,
  button,
  card,
  clock,
  cpu,
  heading,
  isExperiment,
  jobLink,
  memory,
  meter,
  nodeCount,
  nodeLink,
  Pager,
  plural,
  redraw,
  staleNotice,
  table,
} from './widgets.js';

/** @import { Page } from './main.js' */
/** @import { Edit } from './widgets.js' */

const DECISIONS_SHOWN = 8;
const NAMES_SHOWN = 5;
const JOB_STATES = [
  ...ENDED,
  'scheduled',
  'pending',
  'starting',
  'running',
  'restarting',
  'crash-looping',
  'degraded',
  'quarantined',
  'stopping',
];

/** @param {Pick<Api.NodeView, 'allocated' | 'offered'>} node */
export const cpuMeter = (node) => meter(node.allocated.cpu_millicores, node.offered.cpu_millicores, cpu);
/** @param {Pick<Api.NodeView, 'allocated' | 'offered'>} node */
export const memoryMeter = (node) => meter(node.allocated.memory_bytes, node.offered.memory_bytes, memory);
/** @param {Api.JobSummary} job */
export const readyMeter = (job) =>
  job.kind === 'batch'
    ? h('span', meter(job.counts.complete, job.replicas, String), ' done')
    : meter(job.counts.ready, job.replicas, String);

/**
 * @param {string} state
 * @param {boolean | undefined} provisional
 */
export const marked = (state, provisional) => h('span', badge(state), provisional && [' ', badge('provisional')]);
/** @param {Api.Attempt} allocation */
export const driver = (allocation) => allocation.driver ?? (allocation.node ? 'process' : null);

/**
 * @param {string[]} names
 * @param {number} [total]
 */
const some = (names, total = names.length) =>
  names.slice(0, NAMES_SHOWN).join(', ') + (total > NAMES_SHOWN ? ` and ${amount(total - NAMES_SHOWN)} more` : '') ||
  null;

/**
 * @param {string} href
 * @param {string} parent
 * @param {string} name
 */
export const crumb = (href, parent, name) => [h('a', { href }, parent), h('span.soft', ' / '), name];

/** @param {Api.Exit | null | undefined} exit */
export function exitText(exit) {
  if (!exit) return null;
  if (exit.detail) return `${exit.reason}: ${exit.detail}`;
  if (!exit.status_known) return exit.reason;
  return `${exit.signal ? `signal ${exit.signal}` : `code ${exit.code}`} (${exit.reason})`;
}

/** @param {Api.PoolSummary} summary */
function rebalancing({ pool, rebalance, last_round: last }) {
  if (!rebalance.strategies.length) return null;
  const trigger = rebalance.automatic ? '' : ', on request';
  const rate = `${plural(rebalance.max_moves, 'move')} every ${rebalance.cooldown_seconds} s`;
  const limits = `${rebalance.strategies.join(', ')}; at most ${rate}${trigger}`;
  return card(
    `Rebalancing in pool ${pool}`,
    h('span.soft', limits),
    table(
      ['Last round', 'From', 'To', 'Why'],
      (last?.moves ?? []).map((move) => [
        jobLink(move.allocation.replace(/\.\d+$/, ''), move.allocation),
        nodeLink(move.source),
        nodeLink(move.target),
        move.reason,
      ]),
      'Nothing has been moved.',
    ),
  );
}

/** @param {Api.SiteSummary[]} sites */
function siteTable(sites) {
  if (!sites.length) return null;
  /** @param {Api.SiteSummary} site */
  const carbon = (site) =>
    site.grams_per_kwh === null
      ? (site.measured_ms || site.forecast_until_ms ? 'stale' : null)
      : `${Math.round(site.grams_per_kwh)} g CO2/kWh`;
  /** @param {Api.SiteSummary} site */
  const nearest = (site) =>
    some(Object.entries(site.latency_ms).sort((a, b) => a[1] - b[1]).map(([region, ms]) => `${region} ${ms} ms`));
  return card(
    plural(sites.length, 'site'),
    null,
    table(
      ['Site', 'Nodes', 'Carbon intensity', 'Latency to clients'],
      sites.map((site) => [site.site, some(site.nodes, site.node_count), carbon(site), nearest(site)]),
    ),
  );
}

/** @param {Api.SchedulerResponse} scheduler */
function learnedPolicy({ learned, profile }) {
  if (!learned) return null;
  const summary = `${learned.mode}; decides every ${learned.interval_seconds} s; the profile is ${profile}`;
  return card(
    `Learned policy in pool ${learned.pool}`,
    h('span.soft', summary),
    table(
      ['Time', 'Mode', 'Action', 'Outcome', 'Why'],
      learned.decisions.slice(0, DECISIONS_SHOWN).map((each) => [
        clock(each.time_ms / 1000),
        each.mode,
        each.action,
        each.outcome,
        each.reason,
      ]),
      'It has not decided yet.',
    ),
  );
}

const nodePager = new Pager();
let nodePrefix = '';

/**
 * @param {Api.DashboardState} state
 * @param {Api.NodeList | null} page
 */
function nodesCard(state, page) {
  const nodes = page?.nodes ?? state.nodes;
  /** @param {Edit} event */
  const oninput = (event) => {
    nodePrefix = event.target.value.trim();
    dispatchEvent(new Event('refresh'));
  };
  return card(
    page
      ? `${nodePager.title(page, nodes.length, 'node')}, of ${amount(nodeCount(state))}`
      : plural(nodes.length, 'node'),
    page &&
      [
        h('input', {
          type: 'search',
          placeholder: 'Start of a name',
          'aria-label': 'Filter nodes',
          value: nodePrefix,
          oninput,
        }),
        nodePager.buttons(page),
      ],
    table(
      ['Node', 'State', 'Pool', 'CPU', 'Memory', '#Allocations', 'Session with', 'Shard owner'],
      nodes.map((node) => [
        nodeLink(node.id),
        badge(nodeState(withLiveState(state, node))),
        node.pool,
        cpuMeter(node),
        memoryMeter(node),
        node.allocations,
        node.session,
        node.owner,
      ]),
      page ? 'No node matches the filter.' : 'No agent has registered.',
    ),
  );
}

/**
 * The state has all nodes of a small cluster, as seen from both sides of a partition.
 * @param {Api.DashboardState | null} state
 */
async function readNodes(state) {
  const isLarge = (state ?? await api('state')).status?.next_token;
  const [page, { pools = [] }, { sites = [] }, scheduler] = await Promise.all([
    isLarge ? nodePager.load((query) => api(`nodes?${query}`), ({ nodes }) => nodes, { prefix: nodePrefix }) : null,
    api('pools').catch(() => ({ pools: [] })),
    api('sites').catch(() => ({ sites: [] })),
    api('scheduler').catch(() => null),
  ]);
  return { page, pools, sites, scheduler };
}

/** @type {Page<Awaited<ReturnType<typeof readNodes>>>} */
export const nodesPage = {
  load: (_id, _before, state) => readNodes(state),
  size: ({ page }) => page?.nodes.length ?? 0,
  view: (state, { page, pools, sites, scheduler }) => [
    heading('Nodes', 'Machines that run workloads, with the resources allocated on each.'),
    staleNotice(state),
    nodesCard(state, page),
    siteTable(sites),
    ...pools.map(rebalancing),
    scheduler && learnedPolicy(scheduler),
  ],
};

/** @param {Api.JobSummary} job */
export const isLate = (job) => ['at-risk', 'missed'].includes(job.deadline?.state ?? '');

/** @param {Api.DeadlineForecast} deadline */
export function deadlineBadge({ state, summary }) {
  const tone = { 'on-track': 'good', met: 'good', 'at-risk': 'warn', missed: 'bad' }[state];
  return h('span.badge', { class: tone, title: summary }, `deadline ${state.replace('-', ' ')}`);
}

const jobPager = new Pager();
let filter = '';
let showsLoad = false;

/**
 * A list of several pages has to be filtered by the replica, which can match only a state or the start of an ID.
 * @returns {Record<string, string>}
 */
function jobFilters() {
  if (!jobPager.isLong || !filter) return {};
  return JOB_STATES.includes(filter)
    ? { state: filter }
    : { prefix: filter.includes('/') ? filter : `default/${filter}` };
}

/**
 * The applications to which these jobs belong.
 * @param {Api.JobSummary[]} jobs
 */
function applicationsCard(jobs) {
  const ids = [...new Set(jobs.flatMap((job) => job.application || []))];
  /** @param {string} id */
  const names = (id) => jobs.filter((job) => job.application === id).map((job) => shortName(job.job));
  return ids.length > 0 &&
    card(
      plural(ids.length, 'application'),
      h('span.soft', 'open one to cut the links between its services'),
      table(['Application', 'Jobs listed below'], ids.map((id) => [applicationLink(id), some(names(id))])),
    );
}

/** @type {Page<Api.Application & { id: string }>} */
export const applicationPage = {
  load: async (id) => ({ id, ...await api(`applications/${id}`) }),
  size: ({ jobs }) => Object.keys(jobs).length,
  view: (state, { id, jobs, network }) => [
    heading(
      crumb('#/jobs', 'Jobs', applicationName(id)),
      'The members of all its services, and the links between them.',
    ),
    staleNotice(state),
    workloadFaults(state, network, id),
    card(
      plural(Object.keys(jobs).length, 'job'),
      null,
      table(
        ['Job', 'State'],
        Object.entries(jobs).map(([job, word]) => [jobLink(job), badge(word)]),
        isExperiment(id) ? 'This experiment is no longer running.' : 'This application has no jobs.',
      ),
    ),
  ],
};

/** @type {Page<Api.JobsPage>} */
export const jobsPage = {
  load: () =>
    jobPager.load((query) => api(`jobs?${query}`), ({ jobs }) => jobs, { ...jobFilters(), load: String(showsLoad) }),
  size: ({ jobs }) => jobs.length,
  view(state, page) {
    const { jobs } = page;
    const provisional = Object.entries(page.provisional).flatMap(([replica, changed]) =>
      changed.map((job) => ({ ...job, replica }))
    );
    const shown = jobs.filter((job) => `${job.job} ${job.state}`.includes(filter)).sort((a, b) =>
      Number(ENDED.includes(a.state)) - Number(ENDED.includes(b.state)) || Number(!a.replicas) - Number(!b.replicas)
    );
    /** @param {Edit} event */
    const oninput = (event) => {
      filter = event.target.value;
      redraw();
      if (jobPager.isLong) dispatchEvent(new Event('refresh'));
    };
    /** @param {Edit} event */
    const onchange = (event) => {
      showsLoad = event.target.checked;
      dispatchEvent(new Event('refresh'));
    };
    const loadSwitch = (showsLoad || page.hidden > 0) &&
      h(
        'label.soft',
        h('input', { type: 'checkbox', checked: showsLoad, onchange }),
        ' Show the load generator’s jobs',
      );
    const placeholder = jobPager.isLong ? 'State, or start of [namespace/]name' : 'Filter by name or state';
    return [
      heading(
        'Jobs',
        'Service, batch and system jobs in all namespaces.',
        button('Submit a job', () => submitJob(state), { kind: 'primary' }),
      ),
      staleNotice(state),
      provisional.length > 0 &&
      card(
        plural(provisional.length, 'provisional job'),
        h('span.soft', 'changed without a quorum, and not merged yet'),
        table(
          ['Job', 'State', 'On replica', 'Kind', 'Ready', '#Pending'],
          provisional.map((job) => [
            jobLink(job.job),
            marked(job.state, true),
            job.replica,
            job.kind,
            readyMeter(job),
            job.counts.waiting,
          ]),
        ),
      ),
      applicationsCard(shown),
      card(
        jobPager.title(page, shown.length, 'job'),
        [
          loadSwitch,
          h('input', {
            type: 'search',
            placeholder,
            size: placeholder.length,
            'aria-label': 'Filter jobs',
            value: filter,
            oninput,
          }),
          jobPager.buttons(page),
        ],
        table(
          ['Job', 'State', 'Kind', 'Ready', '#Pending', '#Failures', '#Version', ''],
          shown.map((job) => [
            jobLink(job.job),
            h('span', badge(job.state), ' ', job.deadline && isLate(job) && deadlineBadge(job.deadline)),
            job.kind,
            readyMeter(job),
            job.counts.waiting,
            job.failures,
            job.version,
            h('div.tools', stopButton(state, job)),
          ]),
          filter ? 'No job matches the filter.' : 'No jobs yet. Submit one to see where it is placed.',
        ),
      ),
    ];
  },
};
