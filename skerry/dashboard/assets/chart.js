// Line charts over time.

import { h } from '../../../chaos/report/picture/dom.js';
import { isPhone } from '../../../chaos/report/picture/shapes.js';
import { present } from '../../../chaos/report/picture/present.js';

/** @typedef {[unixS: number, value: number | null]} ChartPoint A null value leaves a gap. */
/**
 * @typedef {object} Series
 * @property {string} label
 * @property {string} colour
 * @property {ChartPoint[]} points
 * @property {number | null} [latest] Shown in the legend.
 * @property {boolean} [stepped]
 * @property {boolean} [dashed]
 */
/**
 * @typedef {object} Axes
 * @property {number} now In Unix seconds.
 * @property {number} pastS
 * @property {number} [futureS]
 * @property {number} gapS Points that are further apart are not joined.
 * @property {number} [least] The y axis reaches at least this value.
 * @property {{ start_s: number, end_s: number | null, description: string }[]} [bands]
 * @property {{ time_s: number, description: string }[]} [marks]
 * @property {boolean} [logarithmic]
 * @property {boolean} [isNarrow] For a side column, where the text of a wide chart would be scaled down too far.
 */

const [HEIGHT, LEFT, TOP, BOTTOM] = [150, 46, 8, 128];
const LOAD_WINDOWS_S = [20, 40, 60, 120];
const TICKS_S = [
  5,
  10,
  15,
  30,
  60,
  120,
  300,
  600,
  1800,
  3600,
  3 * 3600,
  6 * 3600,
  12 * 3600,
  86400,
  2 * 86400,
  7 * 86400,
];
/** @type {[seconds: number, unit: string][]} */
const UNITS = [[86400, 'd'], [3600, 'h'], [60, 'min'], [1, 's']];

/**
 * Round up to 1, 2, 4, 6 or 8 times a power of ten, so that half of it is a round number too.
 * @param {number} value
 */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 4, 6, 8].find((step) => step * power >= value) ?? 10);
}

/** @param {number} value */
export const rounded = (value) => (value >= 100 ? Math.round(value) : +value.toPrecision(3));

/**
 * Return the ticks of the time axis.
 * @param {number} pastS
 * @param {number} futureS
 * @returns {[secondsFromNow: number, label: string][]}
 */
function timeTicks(pastS, futureS) {
  const least = (pastS + futureS) / 5;
  const stepS = TICKS_S.find((each) => each >= least) ?? 86400 * Math.ceil(least / 86400);
  const [unitS, unit] = present(UNITS.find(([each]) => stepS % each === 0));
  const first = -Math.floor(pastS / stepS);
  return Array.from({ length: Math.floor(futureS / stepS) - first + 1 }, (_, n) => (first + n) * stepS)
    .map((offset) => [offset, offset ? `${offset < 0 ? '−' : '+'}${Math.abs(offset) / unitS} ${unit}` : 'now']);
}

/**
 * Draw a line for each of `series`.
 * @param {string} title
 * @param {Series[]} series
 * @param {Axes} axes
 */
export function chart(
  title,
  series,
  { now, pastS, futureS = 0, gapS, least = 2, bands = [], marks = [], logarithmic = false, isNarrow = false },
) {
  const width = isNarrow || isPhone() ? 340 : 640;
  const right = width - 10;
  const shown = series.map(({ points }) => points.filter(([time]) => time > now - pastS));
  const highest = Math.max(least, ...shown.flat().map(([, value]) => 1.05 * (value ?? 0)));
  /** @param {number} value */
  const scale = (value) => (logarithmic ? Math.log10(Math.max(1, value)) : value);
  const ticks = logarithmic
    ? Array.from({ length: Math.ceil(scale(highest)) + 1 }, (_, n) => 10 ** n)
    : [0, 0.5, 1].map((part) => part * ceiling(highest));
  /** @param {number} time */
  const x = (time) =>
    +(LEFT + (right - LEFT) * Math.min(1, Math.max(0, (time - now + pastS) / (pastS + futureS)))).toFixed(1);
  /** @param {number} value */
  const y = (value) => +(BOTTOM - ((BOTTOM - TOP) * scale(value)) / scale(Math.max(...ticks))).toFixed(1);

  /**
   * @param {ChartPoint[]} points
   * @param {boolean | undefined} stepped
   */
  const line = (points, stepped) =>
    points.map(([time, value], n) => {
      if (value === null) return '';
      if (points[n - 1]?.[1] == null || time - points[n - 1][0] > gapS) return `M${x(time)} ${y(value)}h0`;
      return stepped ? `H${x(time)}V${y(value)}` : `L${x(time)} ${y(value)}`;
    }).join('');
  return h(
    'figure.chart',
    h(
      'figcaption',
      h('strong', title),
      series.map(({ label, colour, latest }) =>
        h('span.swatch', { class: colour }, `${label} `, latest !== undefined && h('b', latest ?? '–'))
      ),
    ),
    h(
      'svg',
      {
        viewBox: `0 0 ${width} ${HEIGHT}`,
        role: 'img',
        'aria-label': `${title} over the last ${Math.round(pastS)} seconds`,
      },
      h(
        'g',
        bands.map((band) =>
          h('rect.band', {
            x: x(band.start_s),
            width: x(band.end_s ?? now) - x(band.start_s),
            y: TOP,
            height: BOTTOM - TOP,
          }, h('title', band.description))
        ),
      ),
      ticks.map((value) => [
        h('path.grid', { d: `M${LEFT} ${y(value)}H${right}` }),
        h('text.y', { x: LEFT - 8, y: y(value) }, rounded(value)),
      ]),
      timeTicks(pastS, futureS).map(([offset, label]) =>
        h('text', { x: Math.min(x(now + offset), right - (offset > 0 ? 14 : 6)), y: HEIGHT - 8 }, label)
      ),
      h(
        'g',
        marks.filter((mark) => mark.time_s > now - pastS).map((mark) =>
          h('path.mark', { d: `M${x(mark.time_s)} ${TOP}V${BOTTOM}` }, h('title', mark.description))
        ),
      ),
      series.map(({ colour, stepped, dashed }, n) =>
        h('path.series', { class: dashed ? `${colour} dashed` : colour, d: line(shown[n], stepped) })
      ).reverse(),
    ),
  );
}

/** @typedef {{ key: keyof Api.LoadSample, label: string, colour: string }} LoadSeries */

/**
 * Chart the dashboard's own load, with a band for each fault.
 * @param {string} title
 * @param {LoadSeries[]} series
 * @param {Api.DashboardState} state
 * @param {Partial<Axes>} [options]
 */
export function loadChart(title, series, state, options) {
  const { time_s: now, load, faults } = state;
  const pastS = LOAD_WINDOWS_S.find((each) => each > now - (load.samples[0]?.time_s ?? now)) ??
    Math.max(...LOAD_WINDOWS_S);
  const latest = load.running ? load.samples.at(-1) : null;
  return chart(
    title,
    series.map((each) => ({
      ...each,
      points: load.samples.map((sample) => [sample.time_s, sample[each.key]]),
      latest: latest?.[each.key] ?? null,
    })),
    { now, pastS, gapS: 1.5, bands: faults, isNarrow: true, ...options },
  );
}
