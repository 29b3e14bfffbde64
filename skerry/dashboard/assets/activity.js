// The events and the usage charts of a job or node. `path` is its path in the dashboard's API.

import { api, asFailure } from './api.js';
import { chart, rounded } from './chart.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { amount, card, dateTime, empty, problem, ROWS_MAX, table } from './widgets.js';

/** @import { Failure } from './api.js' */
/** @import { ChartPoint } from './chart.js' */

/** @typedef {{ events: Api.EventRow[], index: number, hasGap?: boolean, error?: Failure }} Events */
/** @typedef {Omit<Api.UsageSample, 'measured'>} Sample */
/** @typedef {{ samples: Sample[], measured: Api.UsageSample['measured'], error?: Failure }} Usage */

const WINDOWS_S = [60, 120, 300, 600];
const GAP_S = 10;
/** @type {{ title: string, resource: keyof Api.UsageLimits, scale: number }[]} */
const CHARTS = [{ title: 'CPU, millicores', resource: 'cpu_millicores', scale: 1 }, {
  title: 'Memory, MiB',
  resource: 'memory_bytes',
  scale: 2 ** -20,
}];

/**
 * Continue reading events, newest first. An error is kept next to those that were read.
 * @param {string} path
 * @param {Events} [before]
 * @returns {Promise<Events>}
 */
export async function readEvents(path, before = { events: [], index: 0 }) {
  try {
    const { events, index, has_gap: hasGap } = await api(`${path}/events?since=${before.index}`);
    // After a failover, a replica that lags reports an index whose successors were already read.
    return {
      events: [...events.reverse(), ...before.events].slice(0, ROWS_MAX),
      index: Math.max(index, before.index),
      hasGap: before.hasGap || hasGap,
    };
  } catch (error) {
    return { ...before, error: asFailure(error) };
  }
}

/** @param {Events} read */
export function eventsCard({ events, hasGap, error }) {
  return card(
    'Events',
    h('span.soft', events.length === ROWS_MAX ? `the latest ${ROWS_MAX}, newest first` : 'newest first'),
    error && problem(error),
    h(
      'div.events',
      (events.length > 0 || !error) &&
        table(
          ['Time', 'About', 'Event'],
          events.map((each) => [each.time_ms && dateTime(each.time_ms), each.subject, each.message]),
          'No events.',
        ),
    ),
    hasGap && h('footer.soft', 'Earlier events may be missing. A replica keeps only recent ones, in memory.'),
  );
}

/**
 * The API has only the current usage, so the browser keeps the history: that of the latest job or node, across its
 * tabs.
 * @type {{ path: string, samples: Sample[] }}
 */
let history = { path: '', samples: [] };

/**
 * @param {string} path
 * @returns {Promise<Usage>}
 */
export async function readUsage(path) {
  if (history.path !== path) history = { path, samples: [] };
  const own = history;
  try {
    const { measured, ...sample } = await api(`${path}/usage`);
    own.samples = [...own.samples.filter((each) => each.time_s > sample.time_s - Math.max(...WINDOWS_S)), sample];
    return { samples: own.samples, measured };
  } catch (error) {
    return { samples: own.samples, measured: {}, error: asFailure(error) };
  }
}

/**
 * `limit` is the label of the upper bound, and `running` the number of allocations that should have been measured.
 * @param {Api.DashboardState} state
 * @param {Usage} usage
 * @param {{ limit: string, running?: number }} options
 */
export function usageCard(state, { samples, measured, error }, { limit, running = 0 }) {
  const count = Object.keys(measured).length;
  const now = Math.max(state.time_s, samples.at(-1)?.time_s ?? 0);
  const axis = {
    now,
    pastS: WINDOWS_S.find((each) => each > now - samples[0]?.time_s) ?? Math.max(...WINDOWS_S),
    gapS: GAP_S,
  };
  /** @param {typeof CHARTS[number]} chart */
  function draw({ title, resource, scale }) {
    /**
     * @param {string} label
     * @param {string} colour
     * @param {'usage' | 'requests' | 'limits'} kind
     */
    function line(label, colour, kind) {
      /** @type {ChartPoint[]} */
      const points = samples.map((each) => {
        const value = each[kind][resource];
        return [each.time_s, value === null ? null : scale * value];
      });
      const latest = error ? null : points.at(-1)?.[1] ?? null;
      return {
        label,
        colour,
        points,
        latest: latest === null ? null : rounded(latest),
        stepped: kind !== 'usage',
        dashed: kind !== 'usage',
      };
    }
    const hasLimit = samples.some((each) => each.limits[resource] !== null);
    return chart(title, [
      line('used', 'series-0', 'usage'),
      line('requested', 'plain', 'requests'),
      ...(hasLimit ? [line(limit, 'series-1', 'limits')] : []),
    ], axis);
  }
  return card(
    'Usage',
    [
      !error && count < running && h('span.badge.warn', `${amount(count)} of ${amount(running)} allocations measured`),
      h('span.soft', 'recorded while this page is open'),
    ],
    error && problem(error),
    samples.some((each) => each.usage.memory_bytes !== null)
      ? h('div.columns', CHARTS.map(draw))
      : !error && empty('No measurements yet.'),
  );
}
