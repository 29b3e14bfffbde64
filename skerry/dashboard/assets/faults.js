// The controls that inject and heal faults, and the drawing of a job or application in which its allocations are
// selected.

import { api, post } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { describeLink, impairment } from '../../../chaos/report/picture/effects.js';
import { shortName } from '../../../chaos/report/picture/shapes.js';
import { present } from '../../../chaos/report/picture/present.js';
import { injected } from './effects.js';
import { describeRoute, workloadTopology } from './topology.js';
import {
  applicationLink,
  badge,
  button,
  capital,
  card,
  clock,
  dialog,
  empty,
  facts,
  field,
  isExperiment,
  jobLink,
  nodeLink,
  redraw,
  seconds,
  toast,
} from './widgets.js';

/** @import { Child } from '../../../chaos/report/picture/dom.js' */
/** @import { Network } from '../../../chaos/report/picture/effects.js' */
/** @import { Select, Target } from '../../../chaos/report/picture/shapes.js' */
/** @import { ButtonOptions } from './widgets.js' */

/** @param {string} id */
const valueOf = (id) => /** @type {HTMLInputElement | HTMLSelectElement} */ (document.getElementById(id)).value;
/** @param {string} id */
export const number = (id) => Number(valueOf(id));
/** @param {Partial<Api.Step>} step */
export const inject = async (step) => toast(`Injected: ${(await post('faults', step)).description}.`, 'warn');
/**
 * @param {Api.DashboardState} state
 * @param {string} label
 * @param {() => Partial<Api.Step>} step
 * @param {ButtonOptions} [props]
 */
export const faultButton = (state, label, step, props) =>
  button(label, () => inject(step()), { unless: state.locked, ...props });
export const delayInput = () =>
  h(
    'label',
    h('input', { id: 'delay', type: 'number', min: 1, max: 60000, value: 100, 'aria-label': 'Delay in milliseconds' }),
    ' ms',
  );

/** What the user has selected in a drawing. */
export class Selection {
  /** @type {Target | null} */
  target = null;

  /** @type {Select} */
  toggle = (target, byKeyboard) => {
    this.target = JSON.stringify(target) === JSON.stringify(this.target) ? null : target;
    redraw();
    // On a phone, the controls are below the drawing.
    if (byKeyboard) document.querySelector('.stack .actions')?.querySelector('button')?.focus();
    else document.querySelector('.stack .actions:last-child')?.scrollIntoView({ block: 'nearest' });
  };
}

/**
 * The controls of one link. `network.links` has the impaired links, and `selector` names an end in a fault. `heal` is
 * an optional button.
 * @param {Api.DashboardState} state
 * @param {Network} network
 * @param {{ from: string, to: string }} link
 * @param {(id: string) => string} selector
 * @param {Child} [heal]
 */
export function linkInspector(state, network, { from, to }, selector, heal) {
  const [a, b] = [selector(from), selector(to)];
  const [forth, back] = [`${shortName(from)} → ${shortName(to)}`, `${shortName(to)} → ${shortName(from)}`];
  const both = () => valueOf('direction') === 'both';
  const delay = () => ({
    fault: 'delay',
    latency: `${number('delay')}ms`,
    ...(both() ? { from: `${a}+${b}`, to: `${a}+${b}` } : { from: a, to: b }),
  });
  return card(
    `Link ${forth}`,
    h(
      'select',
      { id: 'direction', 'aria-label': 'Direction of the fault' },
      h('option', { value: 'both' }, 'Both directions'),
      h('option', { value: 'one' }, `Only ${forth}`),
    ),
    facts({
      [forth]: describeLink(impairment(network, from, to)),
      [back]: describeLink(impairment(network, to, from)),
      ...(describeRoute(state, from, to) && { Route: describeRoute(state, from, to) }),
    }),
    h(
      'div.actions',
      faultButton(
        state,
        'Cut',
        () => (both() ? { fault: 'partition', groups: [a, b] } : { fault: 'cut', from: a, to: b }),
        { kind: 'danger' },
      ),
      heal,
      faultButton(state, 'Delay by', delay),
      delayInput(),
    ),
  );
}

async function saveDialog() {
  const { text } = await api('recording');
  const body = () => [
    field(
      'Name',
      h('input', { name: 'name', value: 'my-scenario', required: true, autocomplete: 'off' }),
      'Lowercase letters, digits and hyphens.',
    ),
    field(
      'Scenario',
      h('textarea', { name: 'text', rows: 15, spellcheck: 'false' }, text),
      'Your faults with their timing. You can edit the file before you save it.',
    ),
  ];
  dialog('Save as a scenario', body, 'Save', async (values) => {
    toast(`Saved ${(await post('scenarios', values)).path}.`);
    location.hash = '#/scenarios';
  });
}

async function openTrace() {
  toast('Collecting and checking the trace…', 'accent');
  location.hash = `#/runs/${(await post('recording/trace')).id}`;
}

/**
 * The faults injected here. `network` is that of a job, whose faults may also come from elsewhere.
 * @param {Api.DashboardState} state
 * @param {Api.NetworkView} [network]
 */
export function faultList(state, network) {
  const active = state.faults.filter((fault) => fault.end_s === null);
  const broken = network?.is_faulty || injected(state).length > 0;
  const none = !state.faults.length && 'Inject a fault first.';
  /** @param {Api.Injected} fault */
  const row = (fault) =>
    h(
      'li',
      { key: fault.id },
      h(
        'div',
        fault.description,
        h(
          'small',
          [clock(fault.start_s), seconds((fault.end_s ?? state.time_s) - fault.start_s), ...fault.notes].join(' · '),
        ),
      ),
      fault.end_s === null
        ? [
          h('span.badge.bad', 'active'),
          button('Heal', () => post('heal', { id: fault.id }), { 'aria-label': `Heal ${fault.description}` }),
        ]
        : h('span.badge.plain', fault.is_healed ? 'healed' : 'ended'),
    );
  return card(
    'Faults',
    [
      button('Clear list', () => post('recording/clear'), {
        unless: !state.faults.some((fault) => fault.end_s) && 'No fault has been healed yet.',
      }),
      button('Heal all', async () => {
        await post('heal');
        toast('All faults are healed.');
      }, {
        kind: (broken || active.length > 0) && 'primary',
        'data-key': 'h',
        unless: state.run?.running && state.locked,
      }),
    ],
    broken && !active.length && h(
      'p.notice.warn',
      state.run?.running
        ? `The scenario ${state.run.scenario} is injecting faults.`
        : 'Faults from outside this dashboard are in effect.',
    ),
    state.faults.length
      ? h('ul.faults', [...state.faults].reverse().map(row))
      : empty('Faults that you inject are listed here.'),
    h('footer', button('Open trace', openTrace), button('Save as scenario…', saveDialog, { unless: none })),
  );
}

const jobSelection = new Selection();

/** @param {string} id */
function allocationSelector(id) {
  const [, namespace, job, index] = present(id.match(/^(.*)\/(.*)\.(\d+)$/));
  return `job:${namespace}:${job}/${index}`;
}

/**
 * A button that heals the dashboard's own faults on these links or allocations. Each fault ends as a whole.
 * @param {Api.DashboardState} state
 * @param {({ faults: string[] } | undefined)[]} affected
 */
function healButton(state, affected) {
  const ids = affected.flatMap((each) => each?.faults ?? []).map((id) => id.split(/[.-]/, 2).join('-'));
  const own = state.faults.filter((fault) => fault.end_s === null && ids.includes(fault.backend_id));
  async function heal() {
    await Promise.all(own.map(({ id }) => post('heal', { id })));
    toast(`Healed: ${own.map(({ description }) => description).join('; ')}.`);
  }
  const whyNot = ids.length
    ? 'This fault comes from outside this dashboard. Heal all ends it.'
    : 'No fault is in effect here.';
  return button('Heal', heal, {
    kind: own.length > 0 && 'primary',
    'aria-label': 'Heal the selection',
    unless: state.locked || (!own.length && whyNot),
  });
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.NetworkView} network
 */
function allocationInspector(state, network) {
  const selected = jobSelection.target;
  /** @param {string | undefined} id */
  const find = (id) => network.allocations.find((each) => each.id === id);
  const [from, to] = [find(selected?.from)?.id, find(selected?.to)?.id];
  if (from && to) {
    const links = [impairment(network, from, to), impairment(network, to, from)];
    return linkInspector(state, network, { from, to }, allocationSelector, healButton(state, links));
  }
  const allocation = find(selected?.id);
  if (!allocation) {
    return card('Selection', null, empty('Select an allocation or a link to cut, delay, pause or kill it.'));
  }
  const target = allocationSelector(allocation.id);
  const links = network.links.filter(({ from, to }) => [from, to].includes(allocation.id));
  return card(
    `Allocation ${shortName(allocation.id)}`,
    badge(allocation.state),
    facts({
      Job: jobLink(allocation.id.replace(/\.\d+$/, '')),
      Node: nodeLink(allocation.node),
      Address: allocation.address || null,
      Attempt: allocation.attempt,
    }),
    h(
      'div.actions',
      ['Isolate', 'Kill', 'Pause'].map((label) =>
        faultButton(state, label, () => ({ fault: label.toLowerCase(), target }), { kind: 'danger' })
      ),
      healButton(state, [allocation, ...links]),
    ),
    h(
      'div.actions',
      faultButton(state, 'Delay its links by', () => ({ fault: 'delay', target, latency: `${number('delay')}ms` })),
      delayInput(),
    ),
  );
}

/**
 * The allocations of a job, or of a whole `application`, as their agents see them, with the controls for faults.
 * @param {Api.DashboardState} state
 * @param {Api.NetworkView} network
 * @param {string | undefined} application
 */
export function workloadFaults(state, network, application) {
  if (network.unavailable) {
    return card('Faults', null, empty(capital(`faults on allocations are unavailable: ${network.unavailable}`)));
  }
  if (!network.allocations.length) return null;
  const shown = network.total > network.allocations.length &&
    h('span.soft', `${network.allocations.length} of ${network.total} allocations`);
  return h(
    'div.columns.wide',
    card(
      'Topology',
      [shown, applicationLink(application)],
      isExperiment(application) &&
        h('p.notice.warn', state.locked || 'A fault that you add or heal here can change the experiment’s verdict.'),
      workloadTopology(network, jobSelection.target, jobSelection.toggle),
    ),
    h(
      'div.stack',
      h('div', { key: JSON.stringify(jobSelection.target) }, allocationInspector(state, network)),
      faultList(state, network),
    ),
  );
}
