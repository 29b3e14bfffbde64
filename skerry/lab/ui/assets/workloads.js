// The pages for nodes and jobs.

import { api } from './api.js';
import { h } from './dom.js';
import { jobFaults } from './faults.js';
import { nodeState } from './topology.js';
import { autoscalingCards } from './traffic.js';
import {
  Pager, ROWS_MAX, amount, badge, button, capital, card, clock, cpu, dialog, empty, facts, field, heading, jobLink, memory, meter, nodeCount,
  nodeLink, plural, post, redraw, staleNotice, table, toast,
} from './widgets.js';

const LOG_LINES_MAX = 500;
const LOG_PAGES_MAX = 10;
const DECISIONS_SHOWN = 8;
const NAMES_SHOWN = 5;
const ENDED = ['stopped', 'complete', 'failed'];
const JOB_STATES = [...ENDED, 'scheduled', 'pending', 'starting', 'running', 'restarting', 'crash-looping', 'degraded', 'quarantined', 'stopping'];
const EXAMPLE = `name = "hello"
kind = "service"
replicas = 3
command = ["/bin/sh", "-c", "while true; do date; sleep 1; done"]
terminationGracePeriodSeconds = 1

[resources]
requests = { cpu = "100m", memory = "32Mi" }
`;

const cpuMeter = (node) => meter(node.allocated.cpu_millicores, node.offered.cpu_millicores, cpu);
const memoryMeter = (node) => meter(node.allocated.memory_bytes, node.offered.memory_bytes, memory);
const readyMeter = (job) => job.kind === 'batch' ? h('span', meter(job.counts.complete, job.replicas, String), ' done') : meter(job.counts.ready, job.replicas, String);
const marked = (state, provisional) => h('span', badge(state), provisional && [' ', badge('provisional')]);
const driver = (allocation) => allocation.driver ?? (allocation.node ? 'process' : null);
const some = (names, total = names.length) => names.slice(0, NAMES_SHOWN).join(', ') + (total > NAMES_SHOWN ? ` and ${amount(total - NAMES_SHOWN)} more` : '') || null;
const crumb = (href, parent, name) => [h('a', { href }, parent), h('span.soft', ' / '), name];

function exitText(exit) {
  if (!exit) return null;
  if (exit.detail) return `${exit.reason}: ${exit.detail}`;
  if (!exit.status_known) return exit.reason;
  return `${exit.signal ? `signal ${exit.signal}` : `code ${exit.code}`} (${exit.reason})`;
}

function rebalancing({ pool, rebalance, last_round: last }) {
  if (!rebalance.strategies.length) return null;
  const limits = `${rebalance.strategies.join(', ')}; at most ${plural(rebalance.max_moves, 'move')} every ${rebalance.cooldown_seconds} s${rebalance.automatic ? '' : ', on request'}`;
  return card(`Rebalancing in pool ${pool}`, h('span.soft', limits), table(['Last round', 'From', 'To', 'Why'], (last?.moves ?? []).map((move) => [
    jobLink(move.allocation.replace(/\.\d+$/, ''), move.allocation), nodeLink(move.source), nodeLink(move.target), move.reason]), 'Nothing has been moved.'));
}

function siteTable(sites) {
  if (!sites.length) return null;
  const carbon = (site) => (site.grams_per_kwh === null ? (site.measured_ms || site.forecast_until_ms ? 'stale' : null) : `${Math.round(site.grams_per_kwh)} g CO2/kWh`);
  const nearest = (site) => some(Object.entries(site.latency_ms).sort((a, b) => a[1] - b[1]).map(([region, ms]) => `${region} ${ms} ms`));
  return card(plural(sites.length, 'site'), null, table(['Site', 'Nodes', 'Carbon intensity', 'Latency to clients'],
    sites.map((site) => [site.site, some(site.nodes, site.node_count), carbon(site), nearest(site)])));
}

function learnedPolicy({ learned, profile }) {
  if (!learned) return null;
  const summary = `${learned.mode}; decides every ${learned.interval_seconds} s; the profile is ${profile}`;
  return card(`Learned policy in pool ${learned.pool}`, h('span.soft', summary), table(['Time', 'Mode', 'Action', 'Outcome', 'Why'],
    learned.decisions.slice(0, DECISIONS_SHOWN).map((each) => [clock(each.time_ms / 1000), each.mode, each.action, each.outcome, each.reason]),
    'It has not decided yet.'));
}

const nodePager = new Pager();
let nodePrefix = '';

function nodesCard(state, page) {
  const nodes = page?.nodes ?? state.nodes;
  const oninput = (event) => { nodePrefix = event.target.value.trim(); dispatchEvent(new Event('refresh')); };
  return card(page ? `${nodePager.title(page, nodes.length, 'node')}, of ${amount(nodeCount(state))}` : plural(nodes.length, 'node'),
    page && [h('input', { type: 'search', placeholder: 'Start of a name', 'aria-label': 'Filter nodes', value: nodePrefix, oninput }), nodePager.buttons(page)],
    table(['Node', 'State', 'Pool', 'CPU', 'Memory', '#Allocations', 'Session with', 'Shard owner'],
      nodes.map((node) => [nodeLink(node.id), badge(nodeState(node)), node.pool, cpuMeter(node), memoryMeter(node), node.allocations, node.session, node.owner]),
      page ? 'No node matches the filter.' : 'No agent has registered.'));
}

export const nodesPage = {
  /** The state has all nodes of a small cluster, as seen from both sides of a partition. */
  async load(_, before, state) {
    const isLarge = (state ?? await api('state')).status?.next_token;
    const [page, { pools = [] }, { sites = [] }, scheduler] = await Promise.all([
      isLarge && nodePager.load('nodes', 'nodes', { prefix: nodePrefix }), ...['pools', 'sites', 'scheduler'].map((path) => api(path).catch(() => ({})))]);
    return { page, pools, sites, scheduler };
  },
  size: ({ page }) => page?.nodes.length,
  view: (state, { page, pools, sites, scheduler }) => [
    heading('Nodes', 'Machines that run workloads, with the resources allocated on each.'), staleNotice(state),
    nodesCard(state, page), siteTable(sites), ...pools.map(rebalancing), learnedPolicy(scheduler),
  ],
};

export const nodePage = {
  load: (id) => api(`nodes/${id}`),
  view: (state, node) => [
    heading(crumb('#/nodes', 'Nodes', node.id), node.isolation?.level), staleNotice(state),
    card('Node', badge(nodeState({ ...node, process: state.nodes.find(({ id }) => id === node.id)?.process })), facts({
      CPU: cpuMeter(node), Memory: memoryMeter(node), Pool: node.pool, Address: node.address, 'Session with': node.session, 'Shard owner': node.owner,
      Labels: Object.entries(node.labels).map(([key, value]) => h('code', `${key}=${value}`)),
      Taints: node.taints.length ? node.taints.map((taint) => h('code', taint)) : 'none',
      ...(node.site && { Site: node.site }), ...(node.price && { Price: `${node.price.per_hour} per hour, ${node.price.billing}` }),
      ...(node.power && { Power: `${node.power.watts[0]} W idle, ${node.power.watts.at(-1)} W at full load` }),
    })),
    card(node.next_token ? `The first ${node.allocations.length} allocations` : 'Allocations', null, table(['Allocation', 'State', 'Driver', '#Attempt', '#PID', 'Exit'], node.allocations.map((each) => [
      jobLink(each.id.replace(/\.\d+$/, ''), each.id), badge(each.state), driver(each), each.attempt, each.pid || null, exitText(each.exit)]), 'Nothing runs on this node.')),
  ],
};

function submitJob() {
  const body = () => field('Job file', h('textarea', { name: 'text', rows: 14, spellcheck: 'false', required: true }, EXAMPLE), 'TOML, YAML or JSON, as for skerry run.');
  dialog('Submit a job', body, 'Submit', async ({ text }) => {
    const { job, version } = await post('jobs', { text });
    toast(`Submitted ${job}, version ${version}.`);
    location.hash = `#/jobs/${job}`;
  });
}

const isLate = (job) => ['at-risk', 'missed'].includes(job.deadline?.state);

function deadlineBadge({ deadline: { state, summary } }) {
  const tone = { 'on-track': 'good', met: 'good', 'at-risk': 'warn', missed: 'bad' }[state];
  return h('span.badge', { class: tone, title: summary }, `deadline ${state.replace('-', ' ')}`);
}

function stopButton(job) {
  const stop = () => dialog(`Stop ${job.job}?`, () => h('p', 'All of its allocations are stopped. Submit the job again to restart it.'), 'Stop job', async () => {
    await post(`jobs/${job.job}/stop`);
    toast(`Stopped ${job.job}.`);
  });
  return !ENDED.includes(job.state) && button('Stop', stop, { kind: 'danger', 'aria-label': `Stop ${job.job}`, key: job.job });
}

const jobPager = new Pager();
let filter = '';

/** A list of several pages has to be filtered by the replica, which can match only a state or the start of an ID. */
function jobFilters() {
  if (!jobPager.isLong || !filter) return {};
  return JOB_STATES.includes(filter) ? { state: filter } : { prefix: filter.includes('/') ? filter : `default/${filter}` };
}

export const jobsPage = {
  load: () => jobPager.load('jobs', 'jobs', jobFilters()),
  size: ({ jobs }) => jobs.length,
  view(state, page) {
    const { jobs, provisional } = page;
    const shown = jobs.filter((job) => `${job.job} ${job.state}`.includes(filter)).sort((a, b) => ENDED.includes(a.state) - ENDED.includes(b.state) || !a.replicas - !b.replicas);
    const oninput = (event) => { filter = event.target.value; redraw(); if (jobPager.isLong) dispatchEvent(new Event('refresh')); };
    const placeholder = jobPager.isLong ? 'State, or start of [namespace/]name' : 'Filter by name or state';
    return [
      heading('Jobs', 'Service, batch and system jobs in all namespaces.', button('Submit a job', submitJob, { kind: 'primary' })), staleNotice(state),
      provisional.length > 0 && card(plural(provisional.length, 'provisional job'), h('span.soft', 'changed without a quorum, and not merged yet'),
        table(['Job', 'State', 'On replica', 'Kind', 'Ready', '#Pending'], provisional.map((job) => [
          jobLink(job.job), marked(job.state, true), job.replica, job.kind, readyMeter(job), job.counts.waiting]))),
      card(jobPager.title(page, shown.length, 'job'), [h('input', { type: 'search', placeholder, size: placeholder.length, 'aria-label': 'Filter jobs', value: filter, oninput }), jobPager.buttons(page)],
        table(['Job', 'State', 'Kind', 'Ready', '#Pending', '#Failures', '#Version', ''], shown.map((job) => [
          jobLink(job.job), h('span', badge(job.state), ' ', isLate(job) && deadlineBadge(job)), job.kind, readyMeter(job), job.counts.waiting, job.failures, job.version,
          h('div.tools', stopButton(job))]), filter ? 'No job matches the filter.' : 'No jobs yet. Submit one to see where it is placed.')),
    ];
  },
};

/** Continue reading a job's logs. A node that is cut off must not hide the rest of the page, so errors are kept. */
async function readLogs(id, { lines = [], cursor = '' } = {}) {
  let errors = [];
  try {
    for (let page = 0; page < LOG_PAGES_MAX; page++) {
      const read = await api(`jobs/${id}/logs?cursor=${encodeURIComponent(cursor)}`);
      [lines, cursor] = [[...lines, ...read.lines].slice(-LOG_LINES_MAX), read.cursor];
      errors = Object.entries(read.errors ?? {}).map(([allocation, error]) => `${allocation}: ${error.detail ?? error}`);
      if (read.current || read.ended || !read.lines.length) break;
    }
  } catch (error) {
    errors = [error.message];
  }
  return { lines, cursor, errors };
}

/** When a line was written. A line with `earliest` has only an upper bound. */
const logTime = (line) => `${'earliest' in line ? 'before ' : ''}${clock(line.t)}.${String(Math.floor(line.t * 1000) % 1000).padStart(3, '0')}`;

function placement(explained) {
  const format = { cpu, memory, 'ephemeral-storage': memory };
  const percent = (value, row) => `${Math.round((100 * value) / row.of)}%`;
  const part = (name, row) => [name, name in row.parts && percent(row.parts[name], row), row.values?.[name] && `(${row.values[name]})`].filter(Boolean).join(' ');
  const rows = [
    ...(explained.scores ?? []).map((row) => [nodeLink(row.node), h('span.badge.good', 'fits'), percent(row.score, row),
      Object.keys({ ...row.parts, ...row.values }).map((name) => part(name, row)).join(', ')]),
    ...(explained.nodes ?? []).filter((row) => row.filter).map((row) => [nodeLink(row.node), h('span.badge.bad', row.filter), null,
      row.need === null ? null : `needs ${(format[row.filter] ?? String)(row.need)}, has ${(format[row.filter] ?? String)(row.have)}`]),
  ];
  return card('Placement', explained.profile && h('span.soft', `profile ${explained.profile}`),
    h('p.text', capital(explained.reason), explained.nearest && !explained.reason.includes(explained.nearest.change) && ` Nearest fit: ${explained.nearest.node} (${explained.nearest.change}).`),
    explained.profile_reason && h('p.text', capital(explained.profile_reason)),
    rows.length > 0 && table(['Node', 'Result', '#Score', 'Why'], rows),
    rows.length > 0 && rows.length < explained.counts?.nodes && empty(`Showing ${rows.length} of ${plural(explained.counts.nodes, 'node')}.`),
    explained.replaced?.length > 0 && table(['Moved or restarted', 'From', 'To', 'Why'], explained.replaced.map((row) => [row.allocation, nodeLink(row.from), nodeLink(row.to), row.why])));
}

function allocations(job) {
  return table(['Allocation', 'State', 'Node', 'Driver', '#Attempt', '#PID', 'Exit or probe'], job.allocations.map((each) => [
    each.id, h('span', marked(each.state === 'running' && !each.ready ? 'unready' : each.state, each.epoch >= job.provisional_epoch),
      job.progress?.[each.id] && h('span.soft', ` ${job.progress[each.id]}`)),
    nodeLink(each.node), driver(each), each.attempt, each.pid || null, exitText(each.exit) || each.probe_failure]), 'This job has no allocations.');
}

function migrationsCard({ migrations, progress }) {
  if (!migrations.length) return null;
  const outcome = (each) => each.error || (each.live && each.phase === 'succeeded' ? `Kept its memory; paused for ${each.downtime_ms} ms` : each.note);
  return card('Migrations', progress && h('span.soft', progress), table(['Time', 'Allocation', 'From', 'To', 'Phase', 'Method', 'Why', 'Outcome'], migrations.map((each) => [
    clock(each.began_ms / 1000), each.allocation, nodeLink(each.source), nodeLink(each.destination), badge(each.phase), each.method || null,
    each.reason, outcome(each) || null])));
}

export const jobPage = {
  async load(id, before) {
    const [network, job, explained, logs, moves] = await Promise.all([
      api(`jobs/${id}/network`).catch((error) => ({ unavailable: error.message })),
      api(`jobs/${id}?limit=${ROWS_MAX}`), api(`jobs/${id}/explain`), readLogs(id, before?.logs), api(`jobs/${id}/migrations`).catch(() => ({ migrations: [] }))]);
    const { merges } = job.consistency === 'available' ? await api(`jobs/${id}/history`) : { merges: [] };
    const scaling = job.autoscaling && await api(`jobs/${id}/autoscaling`).catch((error) => error);
    return { job, explained, logs, merges, scaling, moves, network };
  },
  size: ({ job, explained }) => job.allocations.length + (explained.nodes?.length ?? 0),
  view: (state, { merges, job, explained, logs, scaling, moves, network }) => [
    heading(crumb('#/jobs', 'Jobs', job.job), h('code', [...job.command ?? [], ...job.args ?? []].join(' ')), stopButton(job)), staleNotice(state),
    job.lost_edit && h('p.notice.warn', `A provisional ${job.lost_edit.subject} on ${job.lost_edit.replica} was not applied: ${job.lost_edit.reason}.`),
    isLate(job) && h('p.notice.warn', `Deadline ${job.deadline.summary}.`),
    card('Job', [marked(job.state, job.provisional), job.deadline && deadlineBadge(job)], facts({
      Kind: job.kind, Version: job.version, Ready: readyMeter(job), Pool: job.pool, Priority: job.priority,
      Requests: job.requests && `${cpu(job.requests.cpu_millicores)} CPU, ${memory(job.requests.memory_bytes)}`,
      ...(job.consistency && { Consistency: job.consistency }),
      ...(job.deadline && { Deadline: new Date(job.deadline.deadline_ms).toLocaleString() }),
      ...(job.realtime && { 'Real time': `${job.realtime.runtime_us} µs every ${job.realtime.period_us} µs` }),
      ...(job.image && { Image: job.image }),
      ...(job.address && { Service: job.ports.map((port) => `${job.address}:${port.containerPort}/${port.protocol}`).join(', ') }),
    })),
    scaling && autoscalingCards(state, scaling),
    h('div.columns',
      card('Allocations', job.next_token && h('span.soft', `first ${job.allocations.length} of ${amount(job.replicas)}; for all, use skerry job show --all`), allocations(job)),
      placement(explained)),
    jobFaults(state, network),
    migrationsCard(moves),
    (job.sides ?? []).filter(() => !job.provisional || job.sides.length > 1).map((side) => card(`On ${side.replica}, without a quorum`,
      [h('span.soft', `version ${side.version}`), marked(side.state, true)], allocations(side))),
    merges.length > 0 && card('Merge decisions', null, table(['Time', 'Decision', 'About', 'From', 'Why'], merges.map((each) => [
      clock(each.time_ms / 1000), badge(each.decision), each.subject, each.replica,
      h('span', capital(each.reason), each.edit && h('div', 'To apply it: ', h('code', `skerry job recover ${job.job} ${each.edit}`)))]))),
    card('Logs', h('span.soft', `last ${LOG_LINES_MAX} lines`), h('div', logs.errors.map((error) => h('p.notice.warn', error))),
      logs.lines.length ? h('div.log', { tabindex: 0, role: 'region', 'aria-label': 'Log lines' }, h('div', logs.lines.map((line) => h('div', { class: line.stream },
        h('span.soft', `${logTime(line)} ${line.allocation.split('/').pop()} `), line.text, line.partial && h('span.soft', ' [line continues]'))))) : !logs.errors.length && empty('No output yet.')),
  ],
};
