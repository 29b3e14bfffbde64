// The pages for running and searching scenarios, and for browsing the results.

import { api, post } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import {
  badge,
  button,
  card,
  dialog,
  facts,
  field,
  heading,
  nodeCount,
  plural,
  redraw,
  seconds,
  table,
} from './widgets.js';

/** @import { Page } from './main.js' */
/** @import { Edit } from './widgets.js' */

/** @type {Record<string, string>} */
const BACKENDS = { proxy: 'This cluster', sim: 'The simulator' };

/** @param {Api.ResultSummary} run */
const when = (run) => new Date(run.time_s * 1000).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'medium' });
/** @param {number | null | undefined} value */
const milliseconds = (value) => (value == null ? null : `${value} ms`);
/** @param {string} text */
const prose = (text) => text.split('`').map((part, n) => (n % 2 ? h('code', part) : part));

/**
 * @param {Api.ResultSummary} run
 * @param {string} label
 */
const reportLink = (run, label) =>
  run.report_url && h('a.button', { href: run.report_url, target: '_blank', rel: 'noopener' }, label);

const searchFields = () => [
  field(
    'Trials',
    h('input', { name: 'trials', type: 'number', value: 50, min: 1, max: 10000, required: true }),
    'The most schedules to try. The scenario’s own faults are not used.',
  ),
  field(
    'Faults per schedule',
    h('input', { name: 'max_faults', type: 'number', value: 4, min: 1, max: 32, required: true }),
  ),
  field(
    'Majority',
    h(
      'select',
      { name: 'majority' },
      h('option', { value: 'keep' }, 'Keep a majority connected'),
      h('option', { value: 'any' }, 'Allow any faults'),
    ),
  ),
];

/**
 * Return why each of `BACKENDS` cannot run a scenario, or '' if it can.
 * @param {Api.DashboardState} state
 * @param {Api.ScenarioSummary} scenario
 * @returns {Record<string, string>}
 */
function obstacles(state, scenario) {
  const { replicas, agents } = scenario.cluster;
  const tooSmall = replicas > state.replicas.length || agents > nodeCount(state);
  const nodes = agents ? ` and ${plural(agents, 'node')}` : '';
  const size = `It needs ${plural(replicas, 'replica')}${nodes}, more than this cluster has.`;
  return { proxy: scenario.not_live || (tooSmall ? size : ''), sim: scenario.not_simulated };
}

/**
 * Ask how to run a scenario or, with `search`, how to search it.
 * @param {Api.DashboardState} state
 * @param {Api.ScenarioSummary} scenario
 * @param {boolean} [search]
 */
function runDialog(state, scenario, search = false) {
  const verb = search ? 'Search' : 'Run';
  const why = obstacles(state, scenario);
  const body = () => [
    h('p.soft', prose(scenario.lesson)),
    field(
      'Run on',
      h(
        'select',
        { name: 'backend', required: true },
        Object.entries(BACKENDS).map(([value, label]) => h('option', { value, disabled: !!why[value] }, label)),
      ),
      Object.values(why).join(' ').trim(),
    ),
    field('Seed', h('input', { name: 'seed', value: scenario.seed, required: true, pattern: '[0-9]{1,15}' })),
    search && searchFields(),
    Object.entries(scenario.params).map(([name, value]) =>
      field(name, h('input', { name: `param.${name}`, value: String(value), required: true }))
    ),
    h('details', h('summary', 'Scenario file'), h('pre', { tabindex: 0 }, scenario.text)),
  ];
  dialog(`${verb} ${scenario.name}`, body, verb, async ({ backend, seed, trials, max_faults, majority, ...rest }) => {
    const limits = search
      ? { trials: Number(trials), max_faults: Number(max_faults), keep_majority: majority === 'keep' }
      : null;
    const params = Object.fromEntries(Object.entries(rest).map(([name, value]) => [name.replace('param.', ''), value]));
    await post('runs', {
      scenario: scenario.name,
      saved: scenario.saved,
      backend,
      seed: Number(seed),
      params,
      search: limits,
    });
    scrollTo(0, 0);
  });
}

/** @param {Api.RunProgress} run */
const log = (run) =>
  h(
    'div.log',
    { tabindex: 0, role: 'log' },
    h('div', run.lines.length ? run.lines.map((line) => h('div', line)) : 'Starting…'),
  );
const cancelButton = () => button('Cancel', () => post('runs/cancel'), { kind: 'danger' });

/** @param {Api.RunProgress} run */
function searchProgress(run) {
  const link = run.outcome !== 'error' || run.running
    ? h('a.button.primary', { href: `#/searches/${run.search}` }, 'Open the search')
    : null;
  return card(`Search of ${run.scenario} on ${BACKENDS[run.backend].toLowerCase()}`, [
    run.running ? cancelButton() : badge(run.outcome),
    run.lines.length > 0 && link,
  ], log(run));
}

/** @param {Api.RunProgress} run */
function progress(run) {
  if (run.search) return searchProgress(run);
  const known = run.backend === 'proxy' && run.elapsed_s < run.duration_s;
  const phase = known
    ? `${seconds(run.elapsed_s)} of about ${seconds(run.duration_s)}`
    : run.backend === 'sim'
    ? 'simulating'
    : 'waiting for recovery and checking the trace';
  const tools = run.running
    ? [
      h('span.soft', phase),
      run.backend === 'proxy' && h('a.button', { href: '#/cluster' }, 'Watch the topology'),
      cancelButton(),
    ]
    : [badge(run.outcome), run.id && h('a.button.primary', { href: `#/runs/${run.id}` }, 'Open the report')];
  return card(
    `${run.scenario} on ${BACKENDS[run.backend].toLowerCase()}`,
    tools,
    run.running &&
      h('progress.whole', {
        value: run.backend === 'proxy' ? Math.min(0.95, (0.85 * run.elapsed_s) / run.duration_s) : null,
        'aria-label': 'Progress',
      }),
    log(run),
  );
}

const filter = { text: '', backend: '' };

function filterControls() {
  /** @param {Edit} event */
  const oninput = ({ target }) => {
    Object.assign(filter, { [target.name]: target.value });
    redraw();
  };
  return [
    h('input', {
      type: 'search',
      name: 'text',
      value: filter.text,
      oninput,
      placeholder: 'Name, lesson or fault',
      'aria-label': 'Filter the scenarios',
    }),
    h(
      'select',
      { name: 'backend', oninput, 'aria-label': 'Where the scenarios run' },
      Object.entries({ '': 'Any backend', ...BACKENDS })
        .map(([value, label]) =>
          h('option', { value, selected: value === filter.backend }, value ? `Runs on ${label.toLowerCase()}` : label)
        ),
    ),
  ];
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.ScenarioSummary} scenario
 */
function matchesFilter(state, scenario) {
  const text = [scenario.name, scenario.lesson, ...scenario.faults].join(' ').toLowerCase();
  return !obstacles(state, scenario)[filter.backend] &&
    filter.text.toLowerCase().split(/\s+/).every((word) => text.includes(word));
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.ScenarioSummary} scenario
 * @param {string} directory
 */
function scenarioRow(state, scenario, directory) {
  const why = obstacles(state, scenario);
  const places = Object.keys(BACKENDS).filter((backend) => !why[backend]);
  const file = scenario.saved ? `${directory}/${scenario.name}.toml` : scenario.name;
  const command = `skerry chaos run ${file} ${scenario.backends.includes('proxy') ? '--temporary' : '--backend netns'}`;
  const unless = state.run?.running ? 'Another scenario is running.' : !places.length && `${why.proxy} ${why.sim}`;
  return [
    [scenario.name, ' ', scenario.saved && h('span.badge.accent', 'saved')],
    prose(scenario.lesson),
    h('span.soft', scenario.faults.join(', ')),
    h(
      'div.places',
      places.map((backend) => h('span.badge.good', `✓ ${BACKENDS[backend].toLowerCase()}`)),
      !places.length && scenario.backends.length > 0 && h('code', command),
      h('small', Object.values(why).join(' ').trim()),
    ),
    scenario.duration,
    h(
      'div.tools.nowrap',
      ['Run', 'Search'].map((verb) =>
        button(`${verb}…`, () => runDialog(state, scenario, verb === 'Search'), {
          'aria-label': `${verb} ${scenario.name}`,
          unless,
        })
      ),
    ),
  ];
}

/** @type {Page<Api.ScenarioList>} */
export const scenariosPage = {
  load: (_, before) => before ?? api('scenarios'),
  view(state, { scenarios, errors, directory }) {
    const shown = scenarios.filter((scenario) => matchesFilter(state, scenario));
    return [
      heading('Scenarios', 'Each applies load and a schedule of faults, then checks the invariants and the recovery.'),
      state.run && progress(state.run),
      errors.map((error) => h('p.notice.warn', error)),
      card(
        `${shown.length < scenarios.length ? `${shown.length} of ` : ''}${plural(scenarios.length, 'scenario')}`,
        filterControls(),
        table(
          ['Scenario', 'Lesson', 'Faults', 'Runs on', '#Duration', ''],
          shown.map((scenario) => scenarioRow(state, scenario, directory)),
          'No scenario matches the filter.',
        ),
      ),
    ];
  },
};

/** @type {Page<Api.RunList>} */
export const runsPage = {
  load: () => api('runs'),
  size: ({ runs }) => 10 * runs.length,
  view: (_, { runs, directory }) => [
    heading('Runs', ['Results and traces in ', h('code', directory)]),
    card(
      plural(runs.length, 'run'),
      null,
      table(
        ['Scenario', 'Verdict', 'Finished', 'Backend', '#Writes', '#Longest outage', '#Write p99', ''],
        runs.map((run) => [
          h('a', { href: `#/runs/${run.id}` }, run.scenario),
          badge(run.verdict),
          when(run),
          run.backend,
          run.metrics.acked,
          milliseconds(run.metrics.client_unavailable_ms ?? run.metrics.unavailable_ms),
          milliseconds(run.metrics.write_p99_ms),
          h('div.tools', reportLink(run, 'Report')),
        ]),
        'No runs yet. Run a scenario, or open the trace of the faults that you injected.',
      ),
    ),
  ],
};

/** @type {Page<Api.RunSummary>} */
export const runPage = {
  load: (id, before) => before ?? api(`runs/${id}`),
  view: (_, run) => [
    heading(
      [h('a', { href: '#/runs' }, 'Runs'), h('span.soft', ' / '), run.scenario],
      [when(run), ' · ', h('code', run.directory)],
      badge(run.verdict),
      reportLink(run, 'Open in a new tab'),
    ),
    run.report_url
      ? h('iframe.card.report', { src: run.report_url, title: 'Report and trace', sandbox: 'allow-scripts' })
      : card('Result', null, run.reasons.map((reason) => h('p.notice.warn', reason)), facts(run.metrics)),
  ],
};

/** @param {Api.SearchSummary} search */
const searchBadges = (search) =>
  search.running ? badge(search.phase) : [badge(search.outcome), ' ', search.phase !== 'done' && badge('unfinished')];

/** @type {Page<Api.SearchList>} */
export const searchesPage = {
  load: () => api('searches'),
  size: ({ searches }) => 10 * searches.length,
  view: (_, { searches, directory }) => [
    heading('Searches', ['Searches for the faults that make a scenario fail, in ', h('code', directory)]),
    card(
      `${searches.length} ${searches.length === 1 ? 'search' : 'searches'}`,
      null,
      table(
        ['Scenario', 'State', 'Result so far', '#Trials', 'Backend', 'Updated'],
        searches.map((search) => [
          h('a', { href: `#/searches/${search.id}` }, search.scenario),
          searchBadges(search),
          search.summary[0],
          `${search.trials} of ${search.trials_max}`,
          search.backend,
          when(search),
        ]),
        'No searches yet. Start one on the Scenarios page, or with skerry chaos search.',
      ),
    ),
  ],
};

/** @type {Page<Api.SearchSummary>} */
export const searchPage = {
  load: (id) => api(`searches/${id}`),
  view: (_, search) => [
    heading([h('a', { href: '#/searches' }, 'Searches'), h('span.soft', ' / '), search.scenario], [
      when(search),
      ' · ',
      h('code', search.directory),
    ], searchBadges(search)),
    card(
      search.summary[0],
      null,
      search.running &&
        h('progress.whole', {
          value: search.phase === 'searching' ? search.trials / search.trials_max : null,
          'aria-label': 'Progress',
        }),
      facts({
        Trials: `${search.trials} of ${search.trials_max}`,
        Passed: search.passed,
        'Runs in all': search.runs,
        Backend: search.backend,
      }),
      h(
        'ul.summary',
        search.summary.slice(1).map((line) => h('li', line)),
        !search.running && search.phase !== 'done' &&
          h('li', 'To continue: ', h('code', `skerry chaos search --resume ${search.directory}`)),
      ),
    ),
    search.minimal &&
    card('minimal.toml', reportLink(search, 'Open the report in a new tab'), h('pre', { tabindex: 0 }, search.minimal)),
    // The key reloads the report when a smaller failure replaces it.
    search.report_url &&
    h('iframe.card.report', {
      key: search.finding,
      src: search.report_url,
      title: 'Report and trace',
      sandbox: 'allow-scripts',
    }),
  ],
};
