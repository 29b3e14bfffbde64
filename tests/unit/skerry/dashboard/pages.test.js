// The logic of the dashboard's pages, without a browser. test_pages.py runs these tests.

import assert from 'node:assert/strict';

import { api, post } from '../../../../skerry/dashboard/assets/api.js';
import { chart } from '../../../../skerry/dashboard/assets/chart.js';
import { describeLink, effectOn } from '../../../../chaos/report/picture/effects.js';
import { injected } from '../../../../skerry/dashboard/assets/effects.js';
import { nodePage } from '../../../../skerry/dashboard/assets/node.js';
import { nodeState } from '../../../../skerry/dashboard/assets/topology.js';

const running = (id) => ({ id, process: 'running' });

/** Return the state of five replicas and one node, in which the given [from, to] links are cut. */
function stateWith(cuts, fields = {}) {
  return {
    replicas: ['n1', 'n2', 'n3', 'n4', 'n5'].map(running),
    nodes: [running('a1')],
    links: cuts.map(([from, to]) => ({ from, to, cut: true })),
    faults: [],
    machine_faults: {},
    ...fields,
  };
}

const oneWay = (sources, targets) => sources.flatMap((from) => targets.map((to) => [from, to]));
const bothWays = (side, rest) => [...oneWay(side, rest), ...oneWay(rest, side)];
const labels = (state) => state.replicas.map((replica) => effectOn(state, replica)?.label ?? '');
const PEERS = ['n2', 'n3', 'n4', 'n5'];

Deno.test('only the smaller side of a partition is tagged', () => {
  const state = stateWith(bothWays(['n1', 'n2'], ['n3', 'n4', 'n5']));
  assert.deepEqual(labels(state), ['minority', 'minority', '', '', '']);
});

Deno.test('a bridge leaves no replica in a minority', () => {
  assert.deepEqual(labels(stateWith(bothWays(['n1', 'n2'], ['n4', 'n5']))), ['', '', '', '', '']);
});

Deno.test('a replica is isolated only if the nodes cannot reach it either', () => {
  assert.equal(labels(stateWith(bothWays(['n1'], PEERS)))[0], 'minority');
  assert.equal(labels(stateWith(bothWays(['n1'], [...PEERS, 'a1'])))[0], 'isolated');
});

Deno.test('a one-way cut is named by its direction', () => {
  assert.equal(labels(stateWith(oneWay(['n1'], PEERS)))[0], 'can’t send');
  assert.equal(labels(stateWith(oneWay(PEERS, ['n1'])))[0], 'can’t hear');
});

Deno.test('the worst of several faults on a machine is shown', () => {
  const faults = [{ sync_latency_ms: 20 }, { disk_hung: true }].map((effect) => ({ effect, action: {} }));
  assert.equal(labels(stateWith([], { machine_faults: { n1: faults } }))[0], 'hung disk');
});

Deno.test('the faults of other clients are listed by their effects, and our own only once', () => {
  const cuts = bothWays(['n1'], [...PEERS, 'a1']);
  assert.deepEqual(injected(stateWith([...cuts, ['n2', 'n3']])), ['n1 isolated', '1 link cut']);
  const own = { description: 'isolate n1', targets: ['n1'], effect: { cut: true }, action: {}, end_s: null };
  assert.deepEqual(injected(stateWith(cuts, { faults: [own] })), ['isolate n1']);
  assert.deepEqual(injected(stateWith([], { faults: [{ ...own, end_s: 5 }] })), []);
});

Deno.test('a link is described by all of its impairments', () => {
  assert.equal(describeLink(undefined), 'healthy');
  assert.equal(describeLink({ cut: true, latency_ms: 100 }), 'cut');
  assert.equal(describeLink({ latency_ms: 100, jitter_ms: 5, loss: 0.015 }), '100 ± 5 ms, 1.5% loss');
});

Deno.test('a node is ready only while it runs, is connected and passes its checks', () => {
  const ready = { process: 'running', state: 'ready', connected: true };
  const changes = [{}, { process: 'stopped' }, { connected: false }, { failing_check: 'disk' }];
  const states = changes.map((change) => nodeState({ ...ready, ...change }));
  assert.deepEqual(states, ['ready', 'killed', 'disconnected', 'unhealthy']);
});

Deno.test('a node that is served without a quorum is provisional on its own page, as in the list', () => {
  const reported = { id: 'a1', state: 'ready', connected: false };
  const state = stateWith([], { nodes: [{ ...reported, process: 'running', provisional: true }] });
  const node = { ...reported, labels: {}, taints: [], allocated: {}, offered: {}, allocations: [] };
  const page = nodePage.view(state, { node, usage: { samples: [], measured: {} }, events: { events: [] } });
  const card = page.find((part) => part?.props?.['aria-label'] === 'Node');
  assert.match(JSON.stringify(card), /"badge warn".."children":\["provisional"\]/);
});

Deno.test('a chart draws no line across missing measurements', () => {
  globalThis.matchMedia = () => ({ matches: false });
  const points = [[1, 5], [2, 5], [3, null], [4, 5], [5, 5], [9, 5]];
  const figure = chart('Writes', [{ label: 'ok', colour: 'good', points }], { now: 10, pastS: 20, gapS: 1.5 });
  const drawing = figure.children.find(({ tag }) => tag === 'svg');
  const line = drawing.children.flat(Infinity).find(({ props }) => props.class === 'series good');
  assert.equal(line.props.d.replace(/[^ML]/g, ''), 'MLMLM');
});

Deno.test('a write without a response has an unknown outcome, unless the server says otherwise', async () => {
  Object.defineProperty(globalThis, 'localStorage', { value: { getItem: () => 'token' } });
  globalThis.fetch = () => Promise.reject(new TypeError('connection reset'));
  await assert.rejects(post('faults', {}), { outcome: 'unknown' });
  await assert.rejects(api('state'), { outcome: 'not-done' });
  globalThis.fetch = () => Promise.resolve(new Response('Bad Gateway', { status: 502 }));
  await assert.rejects(post('faults', {}), { status: 502, outcome: 'unknown' });
  globalThis.fetch = () => Promise.resolve(Response.json({ outcome: 'not-done' }, { status: 503 }));
  await assert.rejects(post('faults', {}), { status: 503, outcome: 'not-done' });
});
