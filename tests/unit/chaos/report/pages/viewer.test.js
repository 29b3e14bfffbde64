// The viewer's logic, without a browser. test_viewer.py writes the data of two pages, and then runs these tests.

import assert from 'node:assert/strict';

import { fragmentOf, parseFragment } from '../../../../../chaos/report/pages/assets/address.js';
import { Causes } from '../../../../../chaos/report/pages/assets/causes.js';
import { Clock } from '../../../../../chaos/report/pages/assets/clock.js';
import { Run, unpack } from '../../../../../chaos/report/pages/assets/data.js';
import { describeEvent } from '../../../../../chaos/report/pages/assets/describe.js';
import { Layout } from '../../../../../chaos/report/pages/assets/layout.js';
import { logColumns } from '../../../../../chaos/report/pages/assets/moment.js';
import { faultsOf } from '../../../../../chaos/report/pages/assets/paint.js';
import { lostSeries } from '../../../../../chaos/report/pages/assets/paint_messages.js';
import { matchingEvents } from '../../../../../chaos/report/pages/assets/search.js';
import { lastUpTo, Spans } from '../../../../../chaos/report/pages/assets/sorted.js';
import { TimelineState } from '../../../../../chaos/report/pages/assets/state.js';
import { View } from '../../../../../chaos/report/pages/assets/view.js';

const runsOf = async (page) => (await unpack(await Deno.readTextFile(page))).map((raw) => new Run(raw));
const [replicas] = await runsOf('replicas');
const [system, host] = await runsOf('system');

function eventOf(run, description) {
  const e = [...run.x.keys()].find((candidate) => describeEvent(run, candidate).startsWith(description));
  assert.notEqual(e, undefined, description);
  return e;
}

Deno.test('an interval query finds the same spans as a linear search', () => {
  const start = Array.from({ length: 5 * Spans.BLOCK }, (_, i) => 10 * i);
  const end = start.map((us, i) => us + (i % 150 === 70 ? 900 : i % 25));
  const spans = new Spans(start, end);
  for (let from = -20; from < 3500; from += 5) {
    const found = [];
    spans.within(from, from + 15, (i) => found.push(i));
    assert.deepEqual(found, [...start.keys()].filter((i) => start[i] <= from + 15 && end[i] >= from));
  }
});

Deno.test('the state at a time includes the changes at that very time', () => {
  assert.deepEqual([9, 10, 20, 99].map((us) => lastUpTo([10, 20, 20, 30], us)), [-1, 0, 2, 3]);
});

Deno.test('the clock counts from the start of the run, with the precision of the ticks', () => {
  const clock = new Clock(1_250_000);
  assert.equal(clock.format(3_750_000), '2.500 s');
  assert.equal(clock.format(3_750_001, 1), '2.500001 s');
  assert.equal(clock.format(clock.fromSeconds(125), 1e6), '2:05 min');
  assert.equal(clock.format(clock.fromSeconds(3725), 1e6), '1:02:05');
  assert.equal(clock.milliseconds(3_750_999), '2.500');
  assert.deepEqual(clock.ticks(0, 4e6, 10_000, 90).at.map((us) => clock.toSeconds(us)), [-1, 0, 1, 2]);
});

Deno.test('zooming keeps the time under the pointer, and resizing keeps the period', () => {
  const view = new View(10e6);
  const before = view.us(300);
  view.zoom(0.1, 300);
  assert.ok(Math.abs(view.us(300) - before) < 1);
  const { first, last } = view;
  view.resize(1300, 600, 150);
  assert.ok(Math.abs(view.us(150) - first) < 1 && Math.abs(view.last - last) < 1);
});

Deno.test('the view cannot be moved away from the run', () => {
  const view = new View(10e6);
  view.pan(1e9);
  assert.ok(view.includes(10e6));
  view.pan(-1e9);
  assert.ok(view.includes(0));
});

Deno.test('every event is found by its ref', () => {
  for (let e = 0; e < replicas.count; e++) assert.equal(replicas.find(replicas.ref(e)), e);
  assert.equal(replicas.find('n9/none/1'), -1);
});

Deno.test('only a message orders the events of two replicas', () => {
  const election = eventOf(replicas, 'n2 becomes leader in term 2');
  const causes = new Causes(replicas);
  const isAfterElection = (description) => causes.of(eventOf(replicas, description)).past.member[election];
  assert.equal(isAfterElection('n1 commits 3–4'), 0);
  assert.equal(isAfterElection('n1 receives append from n2'), 1);
});

Deno.test('lanes follow each other below the axis, and do not shrink to fit', () => {
  for (const run of [replicas, system]) {
    const layout = new Layout(run);
    layout.fit(100);
    assert.ok(layout.total > 100);
    assert.equal(layout.at(layout.head - 1), -1);
    assert.deepEqual(layout.lanes.map((box) => layout.at(box.line)), [...run.lanes.keys()]);
  }
});

Deno.test('concurrent faults get their own rows, until the rows run out', () => {
  const bands = [[0, 10], [1, 10], [2, 10], [3, 10], [10, 20]].map(([start, end]) => ({ start, end }));
  assert.deepEqual(faultsOf({ bands, absences: { count: 0 } }).map(({ row }) => row), [0, 1, 2, 2, 0]);
});

Deno.test('the table of logs shows the end of each log, with a gap between distant ones', () => {
  const columns = logColumns([{ last: 3, commit: 2 }, { last: 500, commit: 500 }]);
  assert.deepEqual(columns, [1, 2, 3, 0, 495, 496, 497, 498, 499, 500]);
});

Deno.test('a search finds an operation once, as displayed or by its fields', () => {
  for (const query of ['ADD 2100', 'value=2100']) {
    const hits = matchingEvents(system, query).map((e) => describeEvent(system, e));
    assert.deepEqual(hits, ['db.0 add 2100: ok, affected by the violation']);
  }
});

Deno.test('a search for fields needs all of them, each with its whole value', () => {
  const found = (query) => matchingEvents(replicas, query).map((e) => describeEvent(replicas, e));
  const all = found('kind=role role=leader');
  assert.ok(all.length > 1 && all.every((text) => text.includes('becomes leader')));
  assert.deepEqual(found('ROLE=leader node=n2'), all.filter((text) => text.startsWith('n2 ')));
  assert.deepEqual(found('role=lead'), []);
  assert.deepEqual(found('kind=commit role=leader'), []);
});

Deno.test('lost messages become a band only if they are repeated at short distances', () => {
  const start = [0, 0, 0, 0, 1e6, 1.1e6, 1.2e6, 1.3e6, 1.3e6, 5e6];
  const run = /** @type {any} */ ({ messages: { start, from: [0, 0, 0, 0, 0, 0, 0, 0, 1, 0] } });
  const view = new View(5e6);
  assert.deepEqual(lostSeries({ run, view }, [...start.keys()]), { bands: [[4, 5, 6, 7]], single: [0, 1, 2, 3, 8, 9] });
  view.show(1e6, 400e3);
  assert.deepEqual(lostSeries({ run, view }, [4, 5, 6, 7]).bands, []);
});

Deno.test('logical order spaces the events in view evenly, and a pixel leads back to its time', () => {
  const times = [100, 101, 103, 900];
  const view = new View(2000, Float64Array.from([...times, 103, 1500]));
  view.show(0, 1000);
  view.isLogical = true;
  const shares = times.map((us) => Math.round((100 * (view.x(us) - view.gutter)) / view.span));
  assert.deepEqual(shares, [20, 40, 60, 80]);
  for (const us of [-50, 0, 50, 102, 900, 1200]) assert.ok(Math.abs(view.us(view.x(us)) - us) < 1e-6);
});

Deno.test('a packet is in view at its departure and at its arrival', () => {
  const { clock, traffic } = system;
  const within = (fromS, toS, most = 10) => traffic.within(clock.fromSeconds(fromS), clock.fromSeconds(toS), most);
  assert.deepEqual(within(1.5, 3), [1, 2]);
  assert.deepEqual(within(5.5, 6.5), [1]);
  assert.equal(within(0, 10, 2), null);
  assert.deepEqual(traffic.find('sadd 26'), [1]);
  assert.equal(traffic.describe(traffic.packet(2)), 'db.0 → db.1: 14 bytes, dropped');
});

Deno.test('a URL restores the view that it was made from', () => {
  const view = new View(host.end);
  view.show(2e6, 500e3);
  const state = Object.assign(new TimelineState(host), { picked: 1, query: 'a+b &t=1 100%' });
  state.classes[0] = false;
  const restored = parseFragment(fragmentOf({ runs: [system, host], run: host, view, state }), host.clock);
  assert.deepEqual([restored.first, restored.duration].map(Math.round), [2e6, 500e3]);
  assert.deepEqual([restored.ref, restored.query, restored.showsHost], [host.ref(1), state.query, true]);
  assert.deepEqual(restored.hiddenClasses, [host.messages.classes[0]]);
});

Deno.test('a missing or malformed time in a URL is not taken for zero', () => {
  const { first, duration, cursor, packet } = parseFragment('#t=soon&packet=x', new Clock(0));
  assert.deepEqual([first, duration, cursor, packet], [NaN, NaN, NaN, NaN]);
});
