// Requests to the dashboard's server.
// The token is kept in localStorage, which belongs to one origin. A cookie would also go to other ports of localhost.

/**
 * The paths that skerry/dashboard/server.py serves, each with the response to a GET or a POST.
 * @typedef {['state', Api.DashboardState]
 *   | ['ring', Api.RingView]
 *   | ['pools', Api.PoolList]
 *   | ['sites', Api.SiteList]
 *   | ['scheduler', Api.SchedulerResponse]
 *   | [`routes?${string}`, Api.RouteList]
 *   | [`nodes?${string}`, Api.NodeList]
 *   | [`nodes/${string}`, Api.NodeResponse]
 *   | ['jobs' | `jobs?${string}`, Api.JobsPage]
 *   | [`jobs/${string}?limit=${string}`, Api.JobWithSides]
 *   | [`jobs/${string}/autoscaling`, Api.AutoscalingStatus]
 *   | [`jobs/${string}/explain`, Api.Explanation]
 *   | [`jobs/${string}/history`, Api.JobHistory]
 *   | [`jobs/${string}/logs${string}`, Api.LogPage]
 *   | [`jobs/${string}/migrations`, Api.MigrationList]
 *   | [`jobs/${string}/network`, Api.NetworkView]
 *   | [`jobs/${string}/specification`, Api.JobFile]
 *   | [`${string}/events?${string}`, Api.EventList]
 *   | [`${string}/usage`, Api.UsageSample]
 *   | [`applications/${string}`, Api.Application]
 *   | ['faults', Api.FaultForms]
 *   | ['recording', Api.RecordedScenario]
 *   | ['scenarios', Api.ScenarioList]
 *   | ['runs', Api.RunList]
 *   | [`runs/${string}`, Api.RunSummary]
 *   | ['searches', Api.SearchList]
 *   | [`searches/${string}`, Api.SearchSummary]} Reads
 * @typedef {['jobs' | `jobs/${string}`, Api.JobWriteResponse]
 *   | [`nodes/${string}`, Api.NodeWriteResponse]
 *   | ['faults', Api.Injected]
 *   | ['recording/trace', Api.RecordedRun]
 *   | ['scenarios', Api.SavedScenario]
 *   | ['heal' | 'load' | 'load/stop' | 'recording/clear' | 'runs' | 'runs/cancel', Api.Response]} Writes
 */
/**
 * @template Routes, Path
 * @typedef {Routes extends [infer Pattern, infer Body] ? (Path extends Pattern ? Body : never) : never} ResponseOf
 */
/** @typedef {Error & Partial<Pick<Api.Problem, 'status' | 'hint' | 'outcome'>>} Failure */

const KEY = 'skerry-token';

/** Move a token from the login URL into storage, so that it leaves the address bar and the history. */
export function takeToken() {
  const token = new URLSearchParams(location.search).get('token');
  if (token === null) return;
  setToken(token);
  history.replaceState(null, '', location.pathname + location.hash);
}

export const hasToken = () => Boolean(localStorage.getItem(KEY));
/** @param {string} token */
export const setToken = (token) => localStorage.setItem(KEY, token.replace(/[^\w-]/g, ''));

/**
 * Return what a `catch` clause got as an error that can be shown.
 * @param {unknown} thrown
 * @returns {Failure}
 */
export const asFailure = (thrown) => (thrown instanceof Error ? thrown : new Error(String(thrown)));

/**
 * GET a path.
 * @template {Reads[0]} Path
 * @param {Path} path
 * @throws {Failure}
 */
export const api = (path) => /** @type {Promise<ResponseOf<Reads, Path>>} */ (request(path));

/**
 * POST, then ask the page to refresh.
 * @template {Writes[0]} Path
 * @param {Path} path
 * @param {object} [body]
 * @throws {Failure}
 */
export async function post(path, body = {}) {
  try {
    return /** @type {ResponseOf<Writes, Path>} */ (await request(path, body));
  } finally {
    dispatchEvent(new Event('refresh'));
  }
}

/**
 * @param {string} path
 * @param {object} [body]
 * @returns {Promise<unknown>}
 */
async function request(path, body) {
  const unanswered = body === undefined ? 'not-done' : 'unknown';
  let response, answer;
  try {
    response = await fetch(`/api/${path}`, {
      method: body === undefined ? 'GET' : 'POST',
      headers: { Authorization: `Bearer ${localStorage.getItem(KEY) ?? ''}`, 'Content-Type': 'application/json' },
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: AbortSignal.timeout(body === undefined ? 15_000 : 300_000),
    });
    answer = await (response.ok ? response.json() : response.json().catch(() => ({})));
  } catch {
    throw Object.assign(new Error('The dashboard does not respond'), {
      hint: 'is the cluster still running?',
      outcome: unanswered,
    });
  }
  if (response.ok) return answer;
  /** @type {Partial<Api.Problem>} */
  const problem = answer;
  throw Object.assign(new Error(problem.detail ?? `HTTP ${response.status}`), {
    status: response.status,
    hint: problem.hint,
    outcome: problem.outcome ?? unanswered,
  });
}
