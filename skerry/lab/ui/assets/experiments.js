// The pages for running scenarios and for browsing past runs.

import { api } from './api.js';
import { h } from './dom.js';
import { badge, button, card, dialog, facts, field, heading, plural, post, seconds, table } from './widgets.js';

const BACKENDS = { proxy: 'This cluster', sim: 'The simulator' };

const when = (run) => new Date(run.time_s * 1000).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'medium' });
const milliseconds = (value) => (value == null ? null : `${value} ms`);
const reportLink = (run, label) => run.report_url && h('a.button', { href: run.report_url, target: '_blank', rel: 'noopener' }, label);

function runDialog(state, scenario) {
  const { replicas, agents } = scenario.cluster;
  const tooSmall = replicas > state.replicas.length || agents > state.nodes.length;
  const notLive = scenario.not_live || (tooSmall && `It needs ${plural(replicas, 'replica')} and ${plural(agents, 'node')}, more than this cluster has.`);
  const body = () => [
    h('p.soft', scenario.lesson),
    field('Run on', h('select', { name: 'backend', required: true }, Object.entries(BACKENDS).map(([value, label]) => h('option', { value, disabled: !!(value === 'proxy' ? notLive : scenario.not_simulated) }, label))), [notLive, scenario.not_simulated].filter(Boolean).join(' ')),
    field('Seed', h('input', { name: 'seed', value: scenario.seed, required: true, pattern: '[0-9]{1,15}' })),
    Object.entries(scenario.params).map(([name, value]) => field(name, h('input', { name: `param.${name}`, value: String(value), required: true }))),
    h('details', h('summary', 'Scenario file'), h('pre', { tabindex: 0 }, scenario.text)),
  ];
  dialog(`Run ${scenario.name}`, body, 'Run', async ({ backend, seed, ...rest }) => {
    const params = Object.fromEntries(Object.entries(rest).map(([name, value]) => [name.replace('param.', ''), value]));
    await post('runs', { scenario: scenario.name, saved: scenario.saved, backend, seed: Number(seed), params });
    scrollTo(0, 0);
  });
}

function progress(run) {
  const known = run.backend === 'proxy' && run.elapsed_s < run.duration_s;
  const phase = known ? `${seconds(run.elapsed_s)} of about ${seconds(run.duration_s)}` : run.backend === 'sim' ? 'simulating' : 'waiting for recovery and checking the trace';
  const tools = run.running
    ? [h('span.soft', phase), run.backend === 'proxy' && h('a.button', { href: '#/cluster' }, 'Watch the topology'), button('Cancel', () => post('runs/cancel'), { kind: 'danger' })]
    : [badge(run.outcome), run.id && h('a.button.primary', { href: `#/runs/${run.id}` }, 'Open the report')];
  return card(`${run.scenario} on ${BACKENDS[run.backend].toLowerCase()}`, tools,
    run.running && h('progress.whole', { value: run.backend === 'proxy' ? Math.min(0.95, (0.85 * run.elapsed_s) / run.duration_s) : null, 'aria-label': 'Progress' }),
    h('div.log', { tabindex: 0, role: 'log' }, h('div', run.lines.length ? run.lines.map((line) => h('div', line)) : 'Starting…')));
}

export const scenariosPage = {
  load: (_, before) => before ?? api('scenarios'),
  view: (state, { scenarios, errors }) => [
    heading('Scenarios', 'Each applies load and a schedule of faults, then checks the invariants and the recovery.'),
    state.run && progress(state.run), errors.map((error) => h('p.notice.warn', error)),
    card(plural(scenarios.length, 'scenario'), null, table(['Scenario', 'Lesson', 'Faults', '#Duration', ''], scenarios.map((scenario) => [
      [scenario.name, ' ', scenario.saved && h('span.badge.accent', 'saved')], scenario.lesson, h('span.soft', scenario.faults.join(', ')), scenario.duration,
      h('div.tools', button('Run…', () => runDialog(state, scenario), { 'aria-label': `Run ${scenario.name}`, unless: state.run?.running && 'Another scenario is running.' }))]))),
  ],
};

export const runsPage = {
  load: () => api('runs'),
  size: ({ runs }) => 10 * runs.length,
  view: (_, { runs, directory }) => [
    heading('Runs', ['Results and traces in ', h('code', directory)]),
    card(plural(runs.length, 'run'), null, table(['Scenario', 'Verdict', 'Finished', 'Backend', '#Writes', '#Longest outage', '#Write p99', ''], runs.map((run) => [
      h('a', { href: `#/runs/${run.id}` }, run.scenario), badge(run.verdict), when(run), run.backend, run.metrics.acked,
      milliseconds(run.metrics.unavailable_ms), milliseconds(run.metrics.write_p99_ms), h('div.tools', reportLink(run, 'Report'))]),
    'No runs yet. Run a scenario, or open the trace of the faults that you injected.')),
  ],
};

export const runPage = {
  load: (id, before) => before ?? api(`runs/${id}`),
  view: (_, run) => [
    heading([h('a', { href: '#/runs' }, 'Runs'), h('span.soft', ' / '), run.scenario], [when(run), ' · ', h('code', run.directory)], badge(run.verdict), reportLink(run, 'Open in a new tab')),
    run.report_url ? h('iframe.card.report', { src: run.report_url, title: 'Report and trace', sandbox: 'allow-scripts' })
      : card('Result', null, run.reasons.map((reason) => h('p.notice.warn', reason)), facts(run.metrics)),
  ],
};
