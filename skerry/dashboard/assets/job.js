// The page of one job: its actions, its rollout and its tabs. Only the open tab is loaded.

import { ENDED, promoteButton, restartButton, scaleButton, stopButton } from './actions.js';
import { eventsCard, readEvents, readUsage, usageCard } from './activity.js';
import { api, asFailure } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { present } from '../../../chaos/report/picture/present.js';
import { workloadFaults } from './faults.js';
import { logsTab } from './logs.js';
import { autoscalingCards } from './traffic.js';
import { rollbackButton, versionsTab } from './versions.js';
import {
  amount,
  applicationLink,
  badge,
  capital,
  card,
  clock,
  cpu,
  dateTime,
  empty,
  facts,
  heading,
  memory,
  meter,
  nodeLink,
  plural,
  ROWS_MAX,
  staleNotice,
  table,
} from './widgets.js';
import { crumb, deadlineBadge, driver, exitText, isLate, marked, readyMeter } from './workloads.js';

/** @import { Child } from '../../../chaos/report/picture/dom.js' */
/** @import { Events, Usage } from './activity.js' */
/** @import { Page } from './main.js' */

/**
 * A tab of a job's page. It is like a `Page`, but is also given the job.
 * @template Data
 * @typedef {{
 *   load(job: Api.JobWithSides, before: Data | undefined): Promise<Data>,
 *   size?(data: Data): number,
 *   view(state: Api.DashboardState, job: Api.JobWithSides, data: Data): Child,
 * }} Tab
 */

const REASONS_MAX = 10; // RECORDED_PER_JOB in scheduler/model/choices.py
/** @type {Record<string, string>} */
const PHASES = {
  rolling: 'Allocations are being replaced.',
  canary: 'The canaries are ready. Promote them to continue, or roll back.',
  stalled: 'No new allocation became ready before the deadline. Nothing more is replaced until one does.',
};

/**
 * Why each allocation is on its node, with the scores at that time. The nodes' scores now may differ.
 * @param {Api.Explanation} explained
 */
function decisions({ placements = [], counts }) {
  /** @param {Api.ComparedNode} row */
  const compared = (row) =>
    h(
      'div.soft',
      `${row.node}: score ${row.score_percent.toFixed(1)}%, ${row.cpu_free_percent}% of CPU and ` +
        `${row.memory_free_percent}% of memory free, ${row.peers} of this job’s allocations`,
    );
  return placements.length > 0 && [
    table(
      ['Allocation', 'Node', 'Placed', 'Why it was placed there'],
      placements.map((each) => [
        each.allocation,
        nodeLink(each.node),
        [dateTime(each.placed_ms), each.decided_by && ` by ${each.decided_by}`],
        [capital(each.why), each.compared.map(compared)],
      ]),
    ),
    counts.replicas > REASONS_MAX && empty(`Reasons are recorded only for the first ${REASONS_MAX} allocations.`),
  ];
}

/** @param {Api.Explanation} explained */
function placement(explained) {
  /** @type {Record<string, (amount: number) => string>} */
  const formats = { cpu, memory, 'ephemeral-storage': memory };

  /**
   * @param {string | null} filter
   * @param {Api.NodeVerdict['need']} value
   */
  const format = (filter, value) => (filter && typeof value === 'number' && formats[filter]?.(value)) || String(value);

  /**
   * @param {number} value
   * @param {Api.NodeScore} row
   */
  const percent = (value, row) => `${Math.round((100 * value) / row.of)}%`;

  /**
   * @param {string} name
   * @param {Api.NodeScore} row
   */
  const part = (name, row) =>
    [name, name in row.parts && percent(row.parts[name], row), row.values?.[name] && `(${row.values[name]})`].filter(
      Boolean,
    ).join(' ');
  const rows = [
    ...(explained.scores ?? []).map((row) => [
      nodeLink(row.node),
      h('span.badge.good', 'fits'),
      percent(row.score, row),
      Object.keys({ ...row.parts, ...row.values }).map((name) => part(name, row)).join(', '),
    ]),
    ...(explained.nodes ?? []).filter((row) => row.filter).map((row) => [
      nodeLink(row.node),
      h('span.badge.bad', row.filter),
      null,
      row.need === null ? null : `needs ${format(row.filter, row.need)}, has ${format(row.filter, row.have)}`,
    ]),
  ];
  return card(
    'Placement',
    explained.profile && h('span.soft', `profile ${explained.profile}`),
    h('p.text', capital(explained.reason)),
    explained.nearest && facts({ 'Nearest fit': [nodeLink(explained.nearest.node), ` (${explained.nearest.change})`] }),
    explained.profile_reason && h('p.text', capital(explained.profile_reason)),
    decisions(explained),
    rows.length > 0 && table(['Node', 'Result now', '#Score now', 'Why'], rows),
    rows.length > 0 && rows.length < explained.counts?.nodes &&
      empty(`Showing ${rows.length} of ${plural(explained.counts.nodes, 'node')}.`),
    explained.replaced?.length > 0 &&
      table(
        ['Moved or restarted', 'From', 'To', 'Why'],
        explained.replaced.map((row) => [row.allocation, nodeLink(row.from), nodeLink(row.to), row.why]),
      ),
  );
}

/** @param {Omit<Api.MigrationList, 'index'>} list */
function migrationsCard({ migrations, progress }) {
  if (!migrations.length) return null;
  /** @param {Api.MigrationSummary} each */
  const outcome = (each) =>
    each.error ||
    (each.live && each.phase === 'succeeded' ? `Kept its memory; paused for ${each.downtime_ms} ms` : each.note);
  return card(
    'Migrations',
    progress && h('span.soft', progress),
    table(
      ['Time', 'Allocation', 'From', 'To', 'Phase', 'Method', 'Why', 'Outcome'],
      migrations.map((each) => [
        clock(each.began_ms / 1000),
        each.allocation,
        nodeLink(each.source),
        nodeLink(each.destination),
        badge(each.phase),
        each.method || null,
        each.reason,
        outcome(each) || null,
      ]),
    ),
  );
}

/** @param {Api.Allocation} allocation */
const onlyContainer = ({ containers = [] }) => (containers.length === 1 ? containers[0] : null);

/** @param {Api.Allocation} allocation */
function shownState(allocation) {
  if (allocation.state !== 'running' || allocation.ready) return allocation.state;
  return onlyContainer(allocation)?.state === 'waiting' ? 'restarting' : 'unready';
}

/** @param {Api.Allocation} allocation */
function exitOrProbe(allocation) {
  const probeFailure = shownState(allocation) === 'unready' && allocation.probe_failure;
  return probeFailure || exitText(allocation.exit ?? onlyContainer(allocation)?.last_exit) || allocation.probe_failure;
}

/** @param {Api.Allocation} allocation */
function containerLines({ containers = [] }) {
  if (containers.length === 1) return null;
  return containers.map((each) =>
    h(
      'small.container',
      `${each.name}: ${each.state}`,
      each.state === 'running' && !each.ready && ', unready',
      each.restarts > 0 && `, ${plural(each.restarts, 'restart')}`,
      each.last_exit && `, last exit ${exitText(each.last_exit)}`,
    )
  );
}

/**
 * @param {Api.JobDetail} job
 * @param {Usage['measured']} [measured]
 */
function allocations(job, measured = {}) {
  return table(
    [
      'Allocation',
      'State',
      'Node',
      'Driver',
      '#Revision',
      '#Attempt',
      '#Restarts',
      '#CPU',
      '#Memory',
      '#PID',
      'Exit or probe',
    ],
    job.allocations.map((each) => [
      each.id,
      h(
        'span',
        marked(shownState(each), each.epoch >= (job.provisional_epoch ?? Infinity)),
        job.progress?.[each.id] && h('span.soft', ` ${job.progress[each.id]}`),
        containerLines(each),
      ),
      nodeLink(each.node),
      driver(each),
      each.revision,
      each.attempt,
      each.restarts,
      measured[each.id] && cpu(measured[each.id].cpu_millicores),
      measured[each.id] && memory(measured[each.id].memory_bytes),
      each.pid || null,
      exitOrProbe(each),
    ]),
    'This job has no allocations.',
  );
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobDetail} job
 */
function rolloutCard(state, job) {
  if (!job.rollout || !PHASES[job.rollout.phase]) return null;
  const { phase, revision, updated, ready, reason } = job.rollout;
  return card(
    `Rollout of revision ${revision}`,
    [badge(phase), phase === 'canary' && promoteButton(state, job)],
    facts({
      'Updated or updating': meter(updated, job.replicas, amount),
      'Ready, old and new': meter(ready, job.replicas, amount),
    }),
    h(
      'p.text',
      PHASES[phase],
      job.auto_rollback && phase === 'rolling' && ' If the revision does not come up, it is rolled back.',
    ),
    phase !== 'canary' && reason && h('p.text.soft', `${reason[0].toUpperCase()}${reason.slice(1)}.`),
  );
}

/** @param {Api.JobDetail} job */
function summaryCard(job) {
  const unfiltered = new Set(
    job.allocations.filter((allocation) => allocation.on_all_addresses)
      .flatMap(({ node, ports = [] }) => ports.map((port) => `*:${port.hostPort}/${port.protocol} on ${node}`)),
  );
  return card(
    'Job',
    [marked(job.state, job.provisional), job.deadline && deadlineBadge(job.deadline)],
    facts({
      ...(job.application && { Application: applicationLink(job.application) }),
      Kind: job.kind,
      Version: job.version,
      Ready: readyMeter(job),
      Restarts: job.restarts,
      Pool: job.pool,
      Priority: job.priority,
      Requests: job.requests && `${cpu(job.requests.cpu_millicores)} CPU, ${memory(job.requests.memory_bytes)}`,
      ...(job.schedule &&
        {
          Schedule: `${job.schedule} (${job.timeZone})`,
          'Next run': job.next_run_ms && new Date(job.next_run_ms).toLocaleString(),
        }),
      ...(job.consistency && { Consistency: job.consistency }),
      ...(job.deadline && { Deadline: new Date(job.deadline.deadline_ms).toLocaleString() }),
      ...(job.realtime && { 'Real time': `${job.realtime.runtime_us} µs every ${job.realtime.period_us} µs` }),
      ...(job.image && { Image: job.image }),
      ...(job.address &&
        { Service: job.ports.map((port) => `${job.address}:${port.containerPort}/${port.protocol}`).join(', ') }),
      ...(unfiltered.size > 0 && { 'Unfiltered ports': [...unfiltered].join(', ') }),
    }),
    job.reason && h('p.text.soft', capital(job.reason)),
  );
}

/**
 * @param {string} why
 * @returns {Api.NetworkView}
 */
const unavailableNetwork = (why) => ({ allocations: [], total: 0, links: [], is_faulty: false, unavailable: why });

/** @param {Api.JobDetail} detail */
async function readNetwork({ job, application }) {
  return application ? (await api(`applications/${application}?job=${job}`)).network : api(`jobs/${job}/network`);
}

/** @param {Api.JobDetail} job */
async function readOverview(job) {
  const id = job.job;
  const [network, explained, moves, usage, { merges }, scaling] = await Promise.all([
    readNetwork(job).catch((error) => unavailableNetwork(asFailure(error).message)),
    api(`jobs/${id}/explain`),
    api(`jobs/${id}/migrations`).catch(() => ({ migrations: [], progress: '' })),
    readUsage(`jobs/${id}`),
    job.consistency === 'available' ? api(`jobs/${id}/history`) : { merges: [] },
    job.autoscaling && api(`jobs/${id}/autoscaling`).catch(asFailure),
  ]);
  return { network, explained, moves, usage, merges, scaling };
}

/** @type {Tab<Awaited<ReturnType<typeof readOverview>>>} */
const overviewTab = {
  load: readOverview,
  size: ({ explained }) => explained.nodes?.length ?? 0,
  view: (state, job, { network, explained, moves, usage, merges, scaling }) => [
    summaryCard(job),
    card(
      'Allocations',
      job.next_token &&
        h(
          'span.soft',
          `first ${job.allocations.length} of ${amount(job.replicas)}; for all, use skerry job show --all`,
        ),
      h('div.allocations', allocations(job, usage.measured)),
    ),
    Object.entries(job.sides).filter(() => !job.provisional || Object.keys(job.sides).length > 1).map((
      [replica, side],
    ) =>
      card(
        `On ${replica}, without a quorum`,
        [h('span.soft', `version ${side.version}`), marked(side.state, true)],
        h('div.allocations', allocations(side)),
      )
    ),
    !ENDED.includes(job.state) &&
    usageCard(state, usage, { limit: 'limit', running: job.counts.running + job.counts.unknown }),
    scaling && autoscalingCards(state, scaling),
    workloadFaults(state, network, job.application),
    placement(explained),
    migrationsCard(moves),
    merges.length > 0 &&
    card(
      'Merge decisions',
      null,
      table(
        ['Time', 'Decision', 'About', 'From', 'Why'],
        merges.map((each) => [
          clock(each.time_ms / 1000),
          badge(each.decision),
          each.subject,
          each.replica,
          h(
            'span',
            capital(each.reason),
            each.edit && h('div', 'To apply it: ', h('code', `skerry job recover ${job.job} ${each.edit}`)),
          ),
        ]),
      ),
    ),
  ],
};

/** @param {string} line */
function yamlLine(line) {
  const [, indent, key, rest] = present(line.match(/^([ -]*)([\w./-]+:(?= |$))?([^]*)$/));
  return [indent, key && h('b', key), rest, '\n'];
}

/** @type {Tab<Api.JobFile>} */
const specificationTab = {
  load: ({ job }) => api(`jobs/${job}/specification`),
  view: (state, _job, { text, version }) =>
    card(
      'Specification',
      h('span.soft', `version ${version}, with defaults filled in`),
      h('pre.specification', text.trimEnd().split('\n').map(yamlLine)),
      h(
        'footer.soft',
        text.includes(state.redacted_value)
          ? `A read-only token does not see the values that are marked ${state.redacted_value}.`
          : 'This is a complete job file, which you can change and submit.',
      ),
    ),
};

/** @type {Tab<Events>} */
const eventsTab = {
  load: ({ job }, before) => readEvents(`jobs/${job}`, before),
  view: (_state, _job, events) => eventsCard(events),
};

/** @type {Record<string, Tab<unknown>>} */
const TABS = {
  overview: overviewTab,
  specification: specificationTab,
  versions: versionsTab,
  events: eventsTab,
  logs: logsTab,
};

/**
 * @param {Api.JobDetail} job
 * @param {string} open
 */
function tabs(job, open) {
  return h(
    'div.tabs',
    { role: 'navigation', 'aria-label': 'Parts of the job' },
    Object.keys(TABS).map((name) =>
      h('a', {
        href: `#/jobs/${job.job}${name === 'overview' ? '' : `/${name}`}`,
        'aria-current': name === open ? 'page' : null,
      }, name[0].toUpperCase() + name.slice(1))
    ),
  );
}

/** @type {Page<{ job: Api.JobWithSides, tab: string, content: unknown }>} */
export const jobPage = {
  /** `id` is namespace/name, and may be followed by the name of a tab. */
  async load(id, before) {
    const [namespace, name, wanted] = id.split('/');
    const tab = Object.hasOwn(TABS, wanted) ? wanted : 'overview';
    const job = await api(`jobs/${namespace}/${name}?limit=${ROWS_MAX}`);
    return { job, tab, content: await TABS[tab].load(job, before?.content) };
  },
  size: ({ job, tab, content }) => job.allocations.length + (TABS[tab].size?.(content) ?? 0),
  view: (state, { job, tab, content }) => [
    heading(
      crumb('#/jobs', 'Jobs', job.job),
      h('code.command', [...job.command ?? [], ...job.args ?? []].join(' ')),
      scaleButton(state, job),
      restartButton(state, job),
      rollbackButton(state, job),
      stopButton(state, job),
    ),
    staleNotice(state),
    job.lost_edit &&
    h(
      'p.notice.warn',
      `A provisional ${job.lost_edit.subject} on ${job.lost_edit.replica} was not applied: ${job.lost_edit.reason}.`,
    ),
    job.deadline && isLate(job) && h('p.notice.warn', `Deadline ${job.deadline.summary}.`),
    tabs(job, tab),
    rolloutCard(state, job),
    TABS[tab].view(state, job, content),
  ],
};
