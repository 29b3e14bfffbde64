// The frame of the dashboard: login, navigation, theme, keyboard shortcuts and polling.

import { api, asFailure, hasToken, setToken, takeToken } from './api.js';
import { h, patch } from '../../../chaos/report/picture/dom.js';
import { present } from '../../../chaos/report/picture/present.js';
import { clusterPage } from './cluster.js';
import { injected } from './effects.js';
import { runPage, runsPage, scenariosPage, searchesPage, searchPage } from './experiments.js';
import { jobPage } from './job.js';
import { nodePage } from './node.js';
import { routesPage } from './traffic.js';
import { badge, button, dialog, empty, field, problem, seconds, table } from './widgets.js';
import { applicationPage, jobsPage, nodesPage } from './workloads.js';

/** @import { Child } from '../../../chaos/report/picture/dom.js' */
/** @import { Failure } from './api.js' */

/**
 * A page is a function of the state and of the data that it loads for itself.
 * `load` is given its last result as `before`. `size` counts the items, because a longer page is loaded less often.
 * @template Data
 * @typedef {{
 *   load(id: string, before: Data | null, state: Api.DashboardState | null): Data | Promise<Data>,
 *   size?(data: Data): number,
 *   view(state: Api.DashboardState, data: Data): Child,
 * }} Page
 */
/** @typedef {{ name: string, title: string, list: Page<unknown>, item?: Page<unknown>, isLocal?: boolean }} Section */
/** @typedef {{ pendingMs?: number | null, loadedMs?: number }} Times */
/**
 * The open page, and what it has loaded.
 * @typedef {object} Route
 * @property {Section} section
 * @property {string} id
 * @property {Page<unknown>} page
 * @property {unknown} data
 * @property {Failure | null} error
 * @property {Times} times
 */

const POLL_MS = 1000;
const STATE_POLL_MS = 400; // for faults from other clients. The server asks the replicas only once per second.
const OVERDUE_MS = 3000;
const PER_ITEM_MS = 3; // long lists cost the replicas more, so they are refreshed less often
// A local section shows files, not the replicas' state.
/** @type {Section[]} */
const SECTIONS = [
  { name: 'cluster', title: 'Cluster', list: clusterPage },
  { name: 'nodes', title: 'Nodes', list: nodesPage, item: nodePage },
  { name: 'jobs', title: 'Jobs', list: jobsPage, item: jobPage },
  { name: 'routes', title: 'Routes', list: routesPage },
  { name: 'scenarios', title: 'Scenarios', list: scenariosPage, isLocal: true },
  { name: 'runs', title: 'Runs', list: runsPage, item: runPage, isLocal: true },
  { name: 'searches', title: 'Searches', list: searchesPage, item: searchPage, isLocal: true },
];
const SHORTCUTS = [
  ['1 to 7', 'Go to a page'],
  ['Tab, Enter', 'Select a process or a link, or press a button'],
  ['i', 'Isolate the leader'],
  ['s', 'Split the cluster'],
  ['f', 'Inject any fault'],
  ['h', 'Heal all faults'],
  ['l', 'Start or stop the load'],
  ['t', 'Switch between light and dark'],
  ['Esc', 'Close a dialog'],
];

const root = document.documentElement;
/** @type {Api.DashboardState | null} */
let state = null;
/** @type {Failure | null} */
let stateError = null;
let route = navigate();
/** @type {Times} */
const stateTimes = {};

/**
 * Return the route that the URL names, and set the title.
 * @returns {Route}
 */
function navigate() {
  const [, name, ...rest] = location.hash.split('/');
  const isApplication = name === 'applications';
  const section = SECTIONS.find((each) => each.name === (isApplication ? 'jobs' : name)) ?? SECTIONS[0];
  const id = section.item ? rest.filter((part) => /^\w[\w.=+-]*$/.test(part)).join('/') : '';
  const item = isApplication ? applicationPage : section.item;
  document.title = `${id || section.title} · Skerry`;
  return { section, id, page: id && item ? item : section.list, data: null, error: null, times: {} };
}

/**
 * Call `step` repeatedly while the tab is visible. Return a function that calls it again at once.
 * @param {() => Promise<number>} step
 */
function poller(step) {
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  let [active, again] = [false, false];
  return async function poll() {
    clearTimeout(timer);
    again = active;
    if (active || document.hidden) return;
    active = true;
    const pauseMs = await step();
    active = false;
    if (stateError?.status !== 401) timer = setTimeout(poll, again ? 0 : pauseMs);
    draw();
  };
}

/**
 * Await `load`, and note in `times` since when it is pending and when it last succeeded.
 * @template T
 * @param {Times} times
 * @param {() => T | Promise<T>} load
 */
async function timed(times, load) {
  times.pendingMs = Date.now();
  try {
    const result = await load();
    times.loadedMs = Date.now();
    return result;
  } finally {
    times.pendingMs = null;
  }
}

/**
 * The age in seconds of the data on the page, if it is out of date. Otherwise 0.
 * @param {Times} times
 * @param {Failure | null} error
 */
function staleS(times, error) {
  const isOverdue = error || (times.pendingMs && Date.now() - times.pendingMs > OVERDUE_MS);
  return isOverdue && times.loadedMs ? (Date.now() - times.loadedMs) / 1000 : 0;
}

const pollState = poller(async () => {
  try {
    [state, stateError] = [await timed(stateTimes, () => api('state')), null];
  } catch (error) {
    stateError = asFailure(error);
  }
  return STATE_POLL_MS + PER_ITEM_MS * (state?.nodes.length ?? 0);
});

const pollPage = poller(async () => {
  const current = route;
  try {
    [current.data, current.error] = [
      await timed(current.times, () => current.page.load(current.id, current.data, state)),
      null,
    ];
  } catch (error) {
    current.error = asFailure(error);
  }
  return POLL_MS + PER_ITEM_MS * (current.data ? current.page.size?.(current.data) ?? 0 : 0);
});

function refresh() {
  pollState();
  pollPage();
}

function switchTheme() {
  const dark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
  root.dataset.theme = dark ? 'light' : 'dark';
  localStorage.setItem('skerry-theme', root.dataset.theme);
}

const showShortcuts = () =>
  dialog(
    'Keyboard shortcuts',
    () => table(['Key', 'Action'], SHORTCUTS.map(([key, action]) => [h('kbd', key), action])),
  );

function login() {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  const onsubmit = (event) => {
    event.preventDefault();
    setToken(String(new FormData(event.target).get('token')).replace(/.*token=/, ''));
    refresh();
  };
  return h(
    'main.login',
    h(
      'form.card',
      { onsubmit },
      h('img', { src: '/assets/icon.svg', alt: '', width: 44 }),
      h('h1', 'Log in to Skerry'),
      h(
        'p.soft',
        'Open the URL that ',
        h('code', 'skerry dev'),
        ' or ',
        h('code', 'docker-compose logs ui'),
        ' prints, or paste it here.',
      ),
      field('Login URL or token', h('input', { name: 'token', type: 'password', required: true, autocomplete: 'off' })),
      hasToken() && problem({ message: 'The token is wrong, or belongs to another cluster' }),
      h('button.primary', 'Log in'),
    ),
  );
}

/**
 * Describe a page. An uncaught error would leave the old page and health on the screen, as if they were current.
 * @param {Page<unknown>} page
 * @param {Api.DashboardState} current
 * @param {unknown} data
 */
function view(page, current, data) {
  try {
    return page.view(current, data);
  } catch (error) {
    console.error(error);
    return problem({ message: `This page cannot be shown: ${asFailure(error).message}` });
  }
}

function frame() {
  const { section, page, data, error, id } = route;
  const failure = stateError ?? error;
  const run = state?.run?.running && state.run;
  const faults = state && !stateError ? injected(state) : [];
  const stateAgeS = staleS(stateTimes, stateError) + (state?.stale_s ?? 0);
  const ageS = Math.max(section.isLocal ? 0 : stateAgeS, data ? staleS(route.times, error) : 0);
  const whyStale = state?.stale_s ? 'No replica has responded since.' : 'Waiting for a newer one.';
  return [
    h(
      'header.top',
      h('a.brand', { href: '#/' }, h('img', { src: '/assets/icon.svg', alt: '', width: 26 }), 'Skerry'),
      h(
        'nav',
        { 'aria-label': 'Pages' },
        SECTIONS.map((each, n) =>
          h(
            'a',
            { href: `#/${each.name}`, 'aria-current': each === section ? 'page' : null, 'data-key': n + 1 },
            each.title,
          )
        ),
      ),
      h(
        'div.tools',
        run && h('a.badge.accent', { href: '#/scenarios' }, `running ${run.scenario}`),
        faults.length > 0 &&
          h(
            'a.tag.bad',
            { href: '#/cluster', title: `Injected: ${faults.join('; ')}` },
            `✕ ${faults[0]}${faults.length > 1 ? ` +${faults.length - 1}` : ''}`,
          ),
        state && badge((!stateAgeS && state.status?.health) || 'no response'),
        button('◐', switchTheme, { kind: 'icon', 'aria-label': 'Switch between light and dark', 'data-key': 't' }),
        button('?', showShortcuts, { kind: 'icon', 'aria-label': 'Keyboard shortcuts', 'data-key': '?' }),
      ),
    ),
    h(
      'main',
      { key: `${section.name}/${id}`, tabindex: -1, class: stateError && 'offline' },
      failure && problem(failure),
      ageS > 0 &&
        h(
          'p.notice.warn',
          `This is the last known state, from ${seconds(ageS)} ago. ${whyStale}`,
        ),
      state && data ? view(page, state, data) : !failure && empty('Loading…'),
    ),
  ];
}

function draw() {
  patch(present(document.getElementById('app')), stateError?.status === 401 ? login() : frame());
  if (state || stateError) root.dataset.ready = 'yes';
}

addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.repeat) return;
  if (event.target instanceof Element && event.target.closest('input, textarea, select, dialog')) return;
  const control = document.querySelector(`[data-key="${CSS.escape(event.key)}"]`);
  if (!(control instanceof HTMLElement)) return;
  event.preventDefault();
  control.click();
});
addEventListener('hashchange', () => {
  route = navigate();
  draw();
  document.querySelector('main')?.focus({ preventScroll: true });
  scrollTo(0, 0);
  pollPage();
});
addEventListener('refresh', refresh);
addEventListener('redraw', draw);
addEventListener('resize', draw);
setInterval(() => staleS(stateTimes, stateError) && draw(), POLL_MS); // no poll ends, but the age grows
document.addEventListener('visibilitychange', refresh);

const theme = localStorage.getItem('skerry-theme');
if (theme) root.dataset.theme = theme;
takeToken();
draw();
refresh();
