// The page of HTTP routes, and the autoscaling part of a job's page.

import { api } from './api.js';
import { chart, rounded } from './chart.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { capital, card, clock, empty, facts, heading, jobLink, Pager, problem, staleNotice, table } from './widgets.js';

/** @import { Child } from '../../../chaos/report/picture/dom.js' */
/** @import { Failure } from './api.js' */
/** @import { ChartPoint } from './chart.js' */
/** @import { Page } from './main.js' */

const WINDOWS_S = [60, 120, 180, 300, 450, 600, 900, 1200];
const GAP_S = 10;
const FORECAST_TONES = { active: 'good', learning: 'plain', poor: 'warn' };

/** @param {number} fraction */
const percent = (fraction) => `${rounded(100 * fraction)}%`;
/** @param {Child[]} items */
const lines = (items) => items.map((item) => h('div', item));

/** @param {Api.Match} match */
function matchOf({ hosts, path = '/', path_type: type, headers = {} }) {
  return lines([
    ...(hosts ?? ['*']).map((host) => [h('code', host + path), type === 'exact' && h('span.soft', ' exactly')]),
    ...Object.entries(headers).map(([name, value]) => h('code', `${name}: ${value}`)),
  ]);
}

/** @param {Api.RateLimit} limit */
function limitOf({ requests, period_ms: periodMs = 1000, per, header }) {
  return `${requests} per ${periodMs / 1000} s${per && per !== 'route' ? ` and ${header ?? per}` : ''}`;
}

const pager = new Pager();

/** @type {Page<Api.RouteList & { jobs: Set<string> }>} */
export const routesPage = {
  async load() {
    const [page, { jobs }] = await Promise.all([
      pager.load((query) => api(`routes?${query}`), ({ routes }) => routes),
      api('jobs'),
    ]);
    return { ...page, jobs: new Set(jobs.map(({ job }) => job)) };
  },
  size: ({ routes, jobs }) => routes.length + jobs.size,
  view(state, page) {
    const { routes, jobs } = page;

    /**
     * @param {Api.RouteSpec} spec
     * @param {Api.BackendSummary} backend
     */
    const backend = ({ namespace }, { service, port, revision, percent: share, ready }) => [
      jobs.has(`${namespace}/${service}`) ? jobLink(`${namespace}/${service}`, service) : service,
      port && `:${port}`,
      revision && ` (${revision})`,
      h('span.soft', ` ${share}% `),
      h('span.badge', { class: ready ? 'good' : 'warn' }, `${ready} ready`),
    ];
    return [
      heading('Routes', 'Which HTTP requests the gateways send to which services.'),
      staleNotice(state),
      card(
        pager.title(page, routes.length, 'route'),
        pager.buttons(page),
        table(
          ['Route', 'Matches', 'Backends', 'Balancer', 'Rate limits per gateway', 'Priority'],
          routes.map(({ route, spec, backends, warnings }) => [
            route.replace(/^default\//, ''),
            matchOf(spec.match ?? {}),
            lines([
              ...backends.map((each) => backend(spec, each)),
              ...warnings.map((warning) => h('small', capital(warning))),
            ]),
            spec.balancer,
            spec.rate_limits?.length ? lines(spec.rate_limits.map(limitOf)) : null,
            spec.priority,
          ]),
          'No routes yet. Create one with skerry route.',
        ),
      ),
    ];
  },
};

/**
 * Return the unit in which to show a metric, and the factor that converts to it.
 * @param {Api.MetricStatus} metric
 */
const displayOf = ({ unit }) => (unit === 'bytes' ? { unit: 'MiB', scale: 2 ** -20 } : { unit, scale: 1 });

/**
 * @param {number} now
 * @param {Api.AutoscalingStatus} status
 */
function recentCharts(now, { series, metrics: [metric], forecast, decisions }) {
  const ageS = now - series[0].time_ms / 1000;
  const axis = { now, pastS: WINDOWS_S.find((each) => each > ageS) ?? Math.max(...WINDOWS_S), gapS: GAP_S };

  /**
   * @param {string} label
   * @param {string} colour
   * @param {(point: Api.Point) => number | null} read
   * @param {{ scale?: number, stepped?: boolean, dashed?: boolean }} [options]
   */
  const line = (label, colour, read, { scale = 1, stepped = false, dashed = false } = {}) => {
    /** @type {ChartPoint[]} */
    const points = series.map((point) => {
      const value = read(point);
      return [point.time_ms / 1000, value === null ? null : scale * value];
    });
    const latest = points.at(-1)?.[1] ?? null;
    return { label, colour, points, latest: latest === null ? null : rounded(latest), stepped, dashed };
  };
  const { unit, scale } = displayOf(metric);
  const marks = decisions.map((each) => ({
    time_s: each.time_ms / 1000,
    description: `${each.before} → ${each.after}: ${each.reason}`,
  }));
  return [
    chart(`Load, ${unit}`, [
      line('measured', 'series-0', (point) => point.load, { scale }),
      ...(forecast
        ? [line('forecast', 'series-3', (point) => point.forecast, { scale, stepped: true, dashed: true })]
        : []),
      line('capacity', 'plain', (point) => point.ready * metric.target, { scale, stepped: true }),
    ], { ...axis, least: scale * metric.target }),
    chart('Replicas', [
      line('ready', 'good', (point) => point.ready, { stepped: true }),
      line('desired', 'series-1', (point) => point.replicas, { stepped: true }),
    ], { ...axis, marks }),
    series.some((point) => point.requests_per_s || point.queued) && chart('Traffic at the gateways', [
      line('requests/s', 'series-0', (point) => point.requests_per_s),
      line('errors/s', 'bad', (point) => point.errors_per_s),
      line('in flight', 'series-2', (point) => point.concurrency),
      line('queued', 'series-1', (point) => point.queued),
    ], axis),
  ];
}

/**
 * @param {number} now
 * @param {Api.MetricStatus} metric
 * @param {Api.ForecastStatus} forecast
 */
function historyChart(now, metric, { history, upcoming, step_s: stepS }) {
  const { unit, scale } = displayOf(metric);

  /**
   * @param {[startMs: number, load: number | null][]} steps
   * @returns {ChartPoint[]}
   */
  const middles = (steps) =>
    steps.map(([startMs, load]) => [startMs / 1000 + stepS / 2, load === null ? null : scale * load]);
  const futureS = Math.max(0, (upcoming.at(-1)?.[0] ?? 0) / 1000 + stepS - now);
  return chart(`History and forecast, ${unit}`, [
    { label: 'mean of each step', colour: 'series-0', points: middles(history) },
    {
      label: 'forecast',
      colour: 'series-3',
      points: middles(upcoming.length ? [...history.slice(-1), ...upcoming] : []),
      dashed: true,
    },
  ], {
    now,
    pastS: Math.max(stepS, now - history[0][0] / 1000),
    futureS,
    gapS: 1.5 * stepS,
    least: scale * metric.target,
  });
}

/**
 * The cards for a job's autoscaling status, or for the error with which reading it failed.
 * @param {Api.DashboardState} state
 * @param {Api.AutoscalingStatus | Failure} status
 */
export function autoscalingCards(state, status) {
  if (status instanceof Error) return card('Autoscaling', null, problem(status));
  const { enabled, metrics, series, forecast, decisions } = status;
  /** @param {Api.MetricStatus} metric */
  const reading = (metric) => {
    const { unit, scale } = displayOf(metric);
    return [
      `Metric: ${metric.name}`,
      `${rounded(scale * metric.total)} ${unit}, target ${rounded(scale * metric.target)} each`,
    ];
  };
  /** @param {number} ms */
  const time = (ms) => (state.time_s - ms / 1000 > 43_200 ? new Date(ms).toLocaleString('en-GB') : clock(ms / 1000));
  return [
    enabled &&
    card(
      'Autoscaling',
      metrics.some((each) => each.missing) && h('span.badge.warn', 'metrics incomplete'),
      facts({
        Replicas: `${status.replicas} (from ${status.min_replicas} to ${status.max_replicas})`,
        ...Object.fromEntries(metrics.map(reading)),
        ...(forecast &&
          {
            Forecast: [
              h('span.badge', { class: FORECAST_TONES[forecast.state] }, forecast.state),
              forecast.error === null
                ? ` ${forecast.problem}`
                : ` P95 error ${percent(forecast.error)}, limit ${percent(forecast.max_error)}`,
            ],
          }),
      }),
      h('p.text', capital(status.reason)),
      series.length && metrics.length
        ? h(
          'div.columns',
          recentCharts(state.time_s, status),
          forecast && forecast.history.length > 0 && historyChart(state.time_s, metrics[0], forecast),
        )
        : empty('No measurements yet. The charts start empty after an election.'),
    ),
    card(
      'Scaling decisions',
      h('span.soft', 'newest first'),
      h(
        'div.decisions',
        { tabindex: 0, role: 'region', 'aria-label': 'List of scaling decisions' },
        table(
          ['Time', 'Replicas', 'Why'],
          decisions.map((each) => [
            time(each.time_ms),
            `${each.before}\u00a0→\u00a0${each.after}`,
            capital(each.reason),
          ]),
          'The replica count has not changed yet.',
        ),
      ),
    ),
  ];
}
