// Building blocks and formatting shared by the pages.

import { asFailure } from './api.js';
import { h, patch } from '../../../chaos/report/picture/dom.js';
import { present } from '../../../chaos/report/picture/present.js';

/** @import { Child, Props } from '../../../chaos/report/picture/dom.js' */
/** @import { Failure } from './api.js' */

/** @typedef {Record<string, string>} FormValues The fields of a form, by name. */
/** @typedef {{ target: HTMLInputElement }} Edit An `input` or a `change` event. */
/** @typedef {{ kind?: string | false, unless?: string | false } & Props} ButtonOptions */

/** @type {Record<string, string[]>} */
const TONES = {
  good: ['healthy', 'ready', 'running', 'pass', 'complete', 'ok', 'applied', 'adopted', 'succeeded'],
  warn: [
    'degraded',
    'pending',
    'waiting',
    'placed',
    'stopping',
    'unknown',
    'paused',
    'cordoned',
    'draining',
    'candidate',
    'pre-candidate',
    'unready',
    'restarting',
    'disconnected',
    'provisional',
    'evicted',
    'inconclusive',
    'canary',
  ],
  bad: [
    'unavailable',
    'lost',
    'failed',
    'fail',
    'crash-looping',
    'quarantined',
    'killed',
    'unreachable',
    'no response',
    'error',
    'conflict',
    'rejected',
    'found',
    'fails-without-faults',
    'stalled',
    'unhealthy',
  ],
  accent: ['leader', 'baseline', 'searching', 'confirming', 'shrinking', 'repeating', 'rolling'],
};
export const ROWS_MAX = 200;
const EMPTY_PAGES_MAX = 25;

/** @param {string} word */
export const tone = (word) => Object.keys(TONES).find((name) => TONES[name].includes(word)) ?? 'plain';
/** @param {string} word */
export const badge = (word) => h('span.badge', { class: tone(word) }, word);
/** @param {...Child} text */
export const empty = (...text) => h('p.empty', text);
/** @param {Pick<Failure, 'message' | 'hint'>} error */
export const problem = (error) =>
  h('p.notice.bad', { role: 'alert' }, h('strong', capital(error.message)), error.hint && ` Hint: ${error.hint}`);
/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.?]$/.test(text) ? '' : '.');
/** @param {number} count */
export const amount = (count) => count.toLocaleString('en');

/**
 * @param {number} count
 * @param {string} noun
 */
export const plural = (count, noun) => `${amount(count)} ${noun}${count === 1 ? '' : 's'}`;
/** @param {number} millicores */
export const cpu = (millicores) => (millicores % 1000 ? `${millicores}m` : String(millicores / 1000));
/** @param {number} bytes */
export const memory = (bytes) =>
  bytes >= 2 ** 30 ? `${+(bytes / 2 ** 30).toFixed(1)} GiB` : `${Math.round(bytes / 2 ** 20)} MiB`;
/** @param {number} s */
export const seconds = (s) =>
  s < 60 ? `${Math.max(0, Math.round(s))} s` : `${Math.floor(s / 60)} min ${Math.floor(s % 60)} s`;
/** @param {number} unixS */
export const clock = (unixS) => new Date(unixS * 1000).toLocaleTimeString('en-GB');
/** @param {number} unixMs */
export const dateTime = (unixMs) =>
  new Date(unixMs).toLocaleString('en-GB', {
    month: 'short',
    day: 'numeric',
    hour: '2-digit',
    minute: '2-digit',
    second: '2-digit',
  });

/**
 * @param {string} id
 * @param {string} [label]
 */
export const jobLink = (id, label = id.replace(/^default\//, '')) => h('a', { href: `#/jobs/${id}` }, label);
/**
 * An application's ID is namespace/name. That of an experiment's system is only its namespace.
 * @param {string | undefined} id
 */
export const isExperiment = (id) => Boolean(id && !id.includes('/'));
/** @param {string} id */
export const applicationName = (id) => (isExperiment(id) ? `experiment ${id}` : id.replace(/^default\//, ''));
/** @param {string | undefined} id */
export const applicationLink = (id) => (id ? h('a', { href: `#/applications/${id}` }, applicationName(id)) : null);
/** @param {string | null} id */
export const nodeLink = (id) => (id ? h('a', { href: `#/nodes/${id}` }, id) : '–');
/**
 * The number of all nodes. `state.nodes` has only the first ones of a large cluster.
 * @param {Api.DashboardState} state
 */
export const nodeCount = (state) => state.status?.node_counts?.total ?? state.nodes.length;
/** @param {Api.DashboardState} state */
export const staleNotice = (state) =>
  !state.status?.available && state.stale_s === null &&
  h('p.notice.warn', 'The cluster has no quorum. This is one replica’s copy of the state, which may be out of date.');

/**
 * @param {string} title
 * @param {Child} tools
 * @param {...Child} body
 */
export function card(title, tools, ...body) {
  return h('section.card', { 'aria-label': title }, h('header', h('h2', title), h('div.tools', tools)), body);
}

/**
 * @param {Child} title
 * @param {Child} subtitle
 * @param {...Child} tools
 */
export function heading(title, subtitle, ...tools) {
  return h('div.heading', h('div', h('h1', title), h('p', subtitle)), h('div.tools', tools));
}

/**
 * A table. A column whose title starts with '#' is numeric.
 * @param {string[]} columns
 * @param {Child[][]} rows
 * @param {string} [nothing]
 */
export function table(columns, rows, nothing = 'Nothing to show.') {
  if (!rows.length) return empty(nothing);
  const numeric = columns.map((title) => (title.startsWith('#') ? 'number' : null));
  return h(
    'div.scroll',
    h(
      'table',
      { class: columns.length > 3 && 'many-columns' },
      h(
        'thead',
        h('tr', columns.map((title, n) => h('th', { scope: 'col', class: numeric[n] }, title.replace('#', '')))),
      ),
      h(
        'tbody',
        rows.slice(0, ROWS_MAX).map((row) =>
          h(
            'tr',
            row.map((cell, n) =>
              h('td', { class: numeric[n], 'data-title': columns[n]?.replace('#', '') }, cell ?? '–')
            ),
          )
        ),
      ),
    ),
    rows.length > ROWS_MAX && empty(`Showing the first ${ROWS_MAX} of ${rows.length}.`),
  );
}

/** The position in a list that is loaded one page at a time. `isLong` says whether it has had more than one page. */
export class Pager {
  /** The filters that `tokens` belong to. */
  key = '';
  /** @type {string[]} */
  tokens = [];
  isLong = false;

  /**
   * Load the current page. A filter can leave pages empty, so skip some of those.
   * @template {{ next_token?: string }} List
   * @param {(query: URLSearchParams) => Promise<List>} read
   * @param {(page: List) => unknown[]} itemsOf
   * @param {Record<string, string>} [filters]
   */
  async load(read, itemsOf, filters = {}) {
    const key = JSON.stringify(filters);
    if (key !== this.key) [this.key, this.tokens] = [key, []];
    /** @param {string} token */
    const readFrom = (token) => read(new URLSearchParams({ limit: String(ROWS_MAX), next_token: token, ...filters }));
    let page = await readFrom(this.tokens.at(-1) ?? '');
    for (let count = 1; count < EMPTY_PAGES_MAX && page.next_token && !itemsOf(page).length; count++) {
      page = await readFrom(page.next_token);
    }
    this.isLong ||= Boolean(page.next_token);
    return page;
  }

  /**
   * The title of a card with `count` items of `page`.
   * @param {{ next_token?: string }} page
   * @param {number} count
   * @param {string} noun
   */
  title(page, count, noun) {
    return plural(count, noun) + (page.next_token || this.tokens.length ? ` on page ${this.tokens.length + 1}` : '');
  }

  /** @param {{ next_token?: string }} page */
  buttons({ next_token: next = '' }) {
    /** @param {string[]} tokens */
    const go = (tokens) => {
      this.tokens = tokens;
      dispatchEvent(new Event('refresh'));
    };
    return (next || this.tokens.length > 0) && [
      button('Previous', () => go(this.tokens.slice(0, -1)), {
        unless: !this.tokens.length && 'This is the first page.',
      }),
      button('Next', () => go([...new Set([...this.tokens, next])]), { unless: !next && 'This is the last page.' }),
    ];
  }
}

/** @param {Record<string, Child>} pairs */
export function facts(pairs) {
  return h('dl.facts', Object.entries(pairs).map(([name, value]) => h('div', h('dt', name), h('dd', value ?? '–'))));
}

/**
 * @param {number} used
 * @param {number} total
 * @param {(amount: number) => string} format
 */
export function meter(used, total, format) {
  return h(
    'span.meter',
    h('progress', { value: used, max: total || 1, 'aria-hidden': 'true' }),
    `${format(used)} of ${format(total)}`,
  );
}

/**
 * @param {string} label
 * @param {Child} control
 * @param {Child} [help]
 */
export const field = (label, control, help) => h('label.field', h('span', label), control, help && h('small', help));

/**
 * @param {string} text
 * @param {string} [kind]
 */
export function toast(text, kind = 'good') {
  const node = document.createElement('div');
  patch(node, h('p.toast', { class: kind }, text));
  present(document.getElementById('toasts')).append(node);
  setTimeout(() => node.remove(), kind === 'bad' ? 9000 : 3000);
}

export const redraw = () => dispatchEvent(new Event('redraw'));

/**
 * Run `action` for a control, unless it is already busy. The control stays enabled, so that it keeps the focus.
 * @param {Element} control
 * @param {() => unknown} action
 * @param {(error: Failure) => void} onError
 */
async function busy(control, action, onError) {
  if (control.ariaBusy === 'true') return;
  control.ariaBusy = 'true';
  try {
    await action();
  } catch (error) {
    onError(asFailure(error));
  } finally {
    control.ariaBusy = null;
  }
}

/** @param {Failure} error */
const report = (error) => toast(capital(error.message) + (error.hint ? ` Hint: ${error.hint}` : ''), 'bad');

/**
 * A button. If `unless` is a reason, the button shows it instead of acting.
 * @param {string} label
 * @param {() => unknown} action
 * @param {ButtonOptions} [options]
 */
export function button(label, action, { kind, unless, ...props } = {}) {
  /** @param {MouseEvent & { currentTarget: HTMLButtonElement }} event */
  const onclick = (event) => (unless ? toast(unless, 'warn') : busy(event.currentTarget, action, report));
  return h('button', {
    type: 'button',
    class: kind,
    onclick,
    'aria-disabled': unless ? 'true' : null,
    title: unless || null,
    ...props,
  }, label);
}

/**
 * Open a modal form. `body(values)` describes its fields and is called again when one changes.
 * `submit(values)` closes the form if it succeeds; its error is shown in the form.
 * @param {string} title
 * @param {(values: FormValues) => Child} body
 * @param {string} [verb]
 * @param {(values: FormValues) => unknown} [submit]
 */
export function dialog(title, body, verb, submit) {
  const node = present(document.querySelector('dialog'));
  const values = () => {
    const fields = [...new FormData(node.querySelector('form') ?? undefined)];
    return Object.fromEntries(fields.map(([name, value]) => [name, String(value)]));
  };
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  const onsubmit = (event) => {
    event.preventDefault();
    // The user may close the form, or open another, before the response arrives.
    const isOpen = () => node.open && event.target.isConnected;
    const send = async () => {
      await submit?.(values());
      if (isOpen()) node.close();
    };
    busy(present(node.querySelector('[type=submit]')), send, (error) => (isOpen() ? draw(error) : report(error)));
  };
  /** @param {Failure} [error] */
  function draw(error) {
    // Pressing the submit button ends an edit. Removing the error then would move the button away from the click.
    patch(
      node,
      h(
        'form',
        { onsubmit, onchange: () => draw(error) },
        h('h2', { id: 'dialog-title' }, title),
        h('div.fields', body(values())),
        error && problem(error),
        h(
          'footer',
          button(submit ? 'Cancel' : 'Close', () => node.close()),
          submit && h('button.primary', { type: 'submit' }, verb),
        ),
      ),
    );
  }
  node.replaceChildren();
  draw();
  node.showModal();
}
