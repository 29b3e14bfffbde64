// A job's logs. The browser keeps the latest lines of one container, and searches those.

import { api, asFailure } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { amount, card, clock, empty, plural, problem, redraw } from './widgets.js';

/** @import { Failure } from './api.js' */
/** @import { Tab } from './job.js' */
/** @import { Edit } from './widgets.js' */

/** @typedef {{ container: string, index: string, previous: boolean }} Source An empty `index` means all allocations. */
/**
 * What has been read from one source. Choosing another source starts a new buffer.
 * @typedef {object} LogBuffer
 * @property {Source} source
 * @property {Api.Line[]} lines
 * @property {string} cursor
 * @property {[allocation: string, code: string][]} errors
 * @property {Failure | null} error
 * @property {boolean} isCurrent
 * @property {boolean} isTrimmed
 */
/** @typedef {{ search: string, stream: string, buffer: LogBuffer }} Logs */

// A line has up to 16 KiB, so a limit on lines alone would let a workload freeze the tab.
const KEPT = { lines: 10_000, characters: 4_000_000 };
const SHOWN = { lines: 500, characters: 200_000 };
const MARKS_PER_LINE_MAX = 10;
// deno-lint-ignore no-control-regex
const ANSI_SEQUENCE = /\x1b\[[0-?]*[ -/]*[@-~]/g; // ECMA-48, section 5.4
const PAGES_MAX = 10;
const MERGED_MAX = 64; // the API's limit on the allocations in one read

/**
 * @param {Source} source
 * @returns {LogBuffer}
 */
const newBuffer = (source) => ({
  source,
  lines: [],
  cursor: '',
  errors: [],
  error: null,
  isCurrent: false,
  isTrimmed: false,
});

/** @param {Api.Allocation} allocation */
const indexOf = (allocation) => allocation.id.slice(allocation.id.lastIndexOf('.') + 1);
/** @param {Api.JobDetail} job */
const containersOf = (job) => [
  job.containerName ?? 'main',
  ...[...job.containers ?? [], ...job.initContainers ?? []].map(({ name }) => name),
];
/** @param {Api.JobDetail} job */
const placed = (job) => job.allocations.filter(({ node }) => node);
/** @param {Api.Allocation} allocation */
const hasPreviousRun = ({ waiting, previous, containers = [] }) =>
  waiting || previous?.length ||
  containers.some((container) => container.restarts > 0 || (container.state === 'waiting' && container.last_exit));

/**
 * The last lines that fit within `limits`.
 * @param {Api.Line[]} lines
 * @param {typeof KEPT} limits
 */
function tail(lines, limits) {
  const last = lines.slice(-limits.lines);
  let characters = 0;
  for (let index = last.length - 1; index >= 0; index--) {
    characters += last[index].text.length;
    if (characters > limits.characters) return last.slice(index + 1);
  }
  return last;
}

/**
 * Continue reading. An error is kept next to the lines, because a node that is cut off must not hide them.
 * @param {string} job
 * @param {LogBuffer} buffer
 */
async function read(job, buffer) {
  const { container, index, previous } = buffer.source;
  try {
    for (let count = 0; count < PAGES_MAX; count++) {
      const page = await api(
        `jobs/${job}/logs${index && `/${index}`}?${new URLSearchParams({
          container,
          previous: previous ? 'true' : '',
          cursor: buffer.cursor,
        })}`,
      );
      const added = page.lines.map((line) => ({ ...line, text: line.text.replace(ANSI_SEQUENCE, '') }));
      const lines = [...buffer.lines, ...added].sort((a, b) => a.t - b.t); // a slow node's lines come in a later page
      const kept = tail(lines, KEPT);
      Object.assign(buffer, {
        lines: kept,
        cursor: page.cursor,
        errors: Object.entries(page.errors ?? {}),
        error: null,
        isCurrent: page.current || page.ended || !page.lines.length,
        isTrimmed: buffer.isTrimmed || lines.length > kept.length,
      });
      if (buffer.isCurrent) break;
    }
  } catch (error) {
    buffer.error = asFailure(error);
  }
}

/**
 * When a line was written. A line with `earliest` has only an upper bound.
 * @param {Api.Line} line
 */
const logTime = (line) =>
  `${'earliest' in line ? 'before ' : ''}${clock(line.t)}.${String(Math.floor(line.t * 1000) % 1000).padStart(3, '0')}`;

/**
 * @param {string} text
 * @param {RegExp} pattern
 */
function highlighted(text, pattern) {
  const parts = text.split(pattern, 2 * MARKS_PER_LINE_MAX);
  return [parts.map((part, n) => (n % 2 ? h('mark', part) : part)), text.slice(parts.join('').length)];
}

/**
 * @param {Api.Line} line
 * @param {RegExp | null} pattern
 */
function logLine(line, pattern) {
  const parts = pattern ? highlighted(line.text, pattern) : line.text;
  return h(
    'div',
    { class: line.stream },
    h('span.soft', `${logTime(line)} ${line.allocation.split('/')[1]} `),
    parts,
    line.partial && h('span.soft', ' [line continues]'),
  );
}

/**
 * @param {Api.JobDetail} job
 * @param {Logs} logs
 */
function controls(job, logs) {
  const { source } = logs.buffer;
  /** @param {Partial<Source>} change */
  function choose(change) {
    logs.buffer = newBuffer({ ...source, ...change });
    redraw();
    dispatchEvent(new Event('refresh'));
  }

  /**
   * @param {string} label
   * @param {string} current
   * @param {string[][]} options
   * @param {(value: string) => void} onChosen
   */
  function select(label, current, options, onChosen) {
    const all = options.some(([value]) => value === current) ? options : [...options, [current, `${current} (gone)`]];
    /** @param {Edit} event */
    const onchange = (event) => onChosen(event.target.value);
    return h(
      'select',
      { 'aria-label': label, onchange },
      all.map(([value, text]) => h('option', { key: value, value, selected: value === current }, text)),
    );
  }
  /** @param {Edit} event */
  const oninput = (event) => {
    logs.search = event.target.value;
    redraw();
  };
  /** @param {Edit} event */
  const togglePrevious = (event) => choose({ previous: event.target.checked });
  const hasPrevious = source.previous || placed(job).some(hasPreviousRun);
  return [
    h('input', {
      type: 'search',
      placeholder: 'Search',
      'aria-label': 'Search the logs',
      oninput,
    }),
    select(
      'Container',
      source.container,
      containersOf(job).map((name) => [name, `Container ${name}`]),
      (container) => choose({ container }),
    ),
    select('Allocation', source.index, [[
      '',
      job.replicas > MERGED_MAX ? `First ${MERGED_MAX} allocations` : 'All allocations',
    ], ...placed(job).map((each) => [indexOf(each), each.id.split('/')[1]])], (index) => choose({ index })),
    select('Stream', logs.stream, [['', 'stdout and stderr'], ['stdout', 'stdout'], ['stderr', 'stderr']], (stream) => {
      logs.stream = stream;
      redraw();
    }),
    hasPrevious &&
    h(
      'label',
      h('input', { type: 'checkbox', onchange: togglePrevious }),
      ' Previous run',
    ),
  ];
}

/** @type {Tab<Logs>} */
export const logsTab = {
  async load(job, before) {
    const logs = before ??
      { search: '', stream: '', buffer: newBuffer({ container: containersOf(job)[0], index: '', previous: false }) };
    if (placed(job).length) await read(job.job, logs.buffer);
    return logs;
  },
  view(_, job, logs) {
    const { lines, errors, error, isCurrent, isTrimmed } = logs.buffer;
    const pattern = logs.search ? new RegExp(`(${logs.search.replace(/[^\w\s]/g, '\\$&')})`, 'i') : null;
    const found = lines.filter((line) =>
      ['', line.stream].includes(logs.stream) && (!pattern || pattern.test(line.text))
    );
    const shown = tail(found, SHOWN);
    const summary = [
      (pattern || logs.stream ? `${amount(found.length)} of ` : '') + plural(lines.length, 'line'),
      found.length > shown.length && `showing the last ${shown.length}`,
      isTrimmed && 'older lines are not searched',
      !isCurrent && !error && placed(job).length > 0 && 'still reading…',
    ];
    const nothing = !placed(job).length
      ? 'No allocation has been placed.'
      : lines.length
      ? 'No line matches.'
      : isCurrent && !errors.length && 'No output yet.';
    return card(
      'Logs',
      controls(job, logs),
      h(
        'div',
        error && problem(error),
        errors.map(([allocation, code]) => h('p.notice.warn', `The log of ${allocation} cannot be read: ${code}.`)),
      ),
      found.length
        ? h(
          'div.log',
          { tabindex: 0, role: 'region', 'aria-label': 'Log lines' },
          h('div', shown.map((line) => logLine(line, pattern))),
        )
        : nothing && empty(nothing),
      h('footer.soft', summary.filter(Boolean).join(' · ')),
    );
  },
};
