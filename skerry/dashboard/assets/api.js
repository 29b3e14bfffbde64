// Requests to the dashboard's server.
// The token is kept in localStorage, which belongs to one origin. A cookie would also go to other ports of localhost.

const KEY = 'skerry-token';

/** Move a token from the login URL into storage, so that it leaves the address bar and the history. */
export function takeToken() {
  const token = new URLSearchParams(location.search).get('token');
  if (token === null) return;
  setToken(token);
  history.replaceState(null, '', location.pathname + location.hash);
}

export const hasToken = () => Boolean(localStorage.getItem(KEY));
export const setToken = (token) => localStorage.setItem(KEY, token.replace(/[^\w-]/g, ''));

/** GET a path, or POST `body` to it. Throws an Error with the problem's `status`, `hint` and `outcome`. */
export async function api(path, body) {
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
  throw Object.assign(new Error(answer.detail ?? `HTTP ${response.status}`), {
    status: response.status,
    hint: answer.hint,
    outcome: answer.outcome ?? unanswered,
  });
}
