// A line chart of the load, with a band for each fault.

import { h } from './dom.js';

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [640, 150, 46, 630, 8, 128];
const WINDOWS_S = [20, 40, 60, 120];

/** Round up to 1, 2, 4, 6 or 8 times a power of ten, so that half of it is a round number too. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find((step) => step * power >= value);
}

/** Draw `series`, a list of {key, label, colour}, from the load's samples. A null value leaves a gap. */
export function chart(title, series, state, { logarithmic = false } = {}) {
  const now = state.time_s;
  const windowS = WINDOWS_S.find((each) => each > now - (state.load.samples[0]?.time_s ?? now)) ?? WINDOWS_S.at(-1);
  const samples = state.load.samples.filter((sample) => sample.time_s > now - windowS);
  const highest = Math.max(2, ...samples.flatMap((sample) => series.map(({ key }) => 1.05 * (sample[key] ?? 0))));
  const scale = logarithmic ? (value) => Math.log10(Math.max(1, value)) : (value) => value;
  const ticks = logarithmic ? Array.from({ length: Math.ceil(scale(highest)) + 1 }, (_, n) => 10 ** n) : [0, 0.5, 1].map((part) => part * ceiling(highest));
  const x = (time) => +(RIGHT - ((RIGHT - LEFT) * Math.min(windowS, Math.max(0, now - time))) / windowS).toFixed(1);
  const y = (value) => +(BOTTOM - ((BOTTOM - TOP) * scale(value)) / scale(ticks.at(-1))).toFixed(1);
  const line = (key) => samples.map((sample, n) => {
    if (sample[key] === null) return '';
    const joined = samples[n - 1]?.[key] != null && sample.time_s - samples[n - 1].time_s < 1.5;
    return `${joined ? 'L' : 'M'}${x(sample.time_s)} ${y(sample[key])}h0`;
  }).join('');
  const latest = state.load.running ? samples.at(-1) : null;
  return h('figure.chart',
    h('figcaption', h('strong', title), series.map(({ key, label, colour }) => h('span.swatch', { class: colour }, `${label} `, h('b', latest?.[key] ?? '–')))),
    h('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': `${title} over the last ${windowS} seconds` },
      h('g', state.faults.map((fault) => h('rect.band', { x: x(fault.start_s), width: x(fault.end_s ?? now) - x(fault.start_s), y: TOP, height: BOTTOM - TOP }, h('title', fault.description)))),
      ticks.map((value) => [h('path.grid', { d: `M${LEFT} ${y(value)}H${RIGHT}` }), h('text.y', { x: LEFT - 8, y: y(value) }, value)]),
      [4, 3, 2, 1, 0].map((quarters) => (quarters * windowS) / 4).map((ago) => h('text', { x: x(now - ago) - (ago ? 0 : 6), y: HEIGHT - 8 }, ago ? `−${ago} s` : 'now')),
      series.map(({ key, colour }) => h('path.series', { class: colour, d: line(key) })).reverse()));
}
