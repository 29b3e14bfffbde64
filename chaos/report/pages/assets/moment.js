// The state at the cursor: the reachability matrix and the end of each replica's log.

import { $, element } from './dom.js';
import { OBSERVED_STATES, TERMS } from './palette.js';
import { lastUpTo } from './sorted.js';

/** @import { Run } from './data.js' */
/** @import { Content } from './dom.js' */
/** @import { View } from './view.js' */

/** @typedef {{ last: number, commit: number, terms: Report.LogTable['terms'][number] }} LogState */

const LOG_COLUMNS = 10;
const UPRIGHT_INDEX_MAX = 999; // a longer index is wider than its column, so page.css turns it sideways

/** @type {Record<string, string>} */
const ABSENCES = { ...OBSERVED_STATES, pause: 'paused' };

/**
 * Control links have a replica at one end and no workload at the other. An agent of the kind "both" also stands for its
 * workloads.
 * @param {...string} kinds
 */
const isLink = (...kinds) => (kinds.includes('replica') ? !kinds.includes('workload') : !kinds.includes('agent'));

export class Moment {
  /** @param {Run} run */
  constructor(run) {
    this.run = run;
    this.shown = -1;
  }

  /**
   * @param {number} us
   * @param {View} view
   */
  show(us, view) {
    $('cursor').valueAsNumber = Math.round(((us - view.first) / (view.last - view.first)) * Number($('cursor').max));
    if (us === this.shown) return;
    this.shown = us;
    $('cursor-time').textContent = `${this.run.clock.milliseconds(us)} s`;
    $('cursor').setAttribute('aria-valuetext', this.run.clock.format(us));
    $('matrix').replaceChildren(this.#matrix(us));
    $('logs').replaceChildren(this.#logs(us));
  }

  /**
   * Draw the allocations, the replicas, and the agents whose links are ever impaired.
   * @param {number} us
   */
  #matrix(us) {
    const { network } = this.run;
    const lanes = network.members.map(([name, kind]) => ({ name, kind }));
    const members = [...lanes.keys()];
    if (members.length < 2) return '';
    const phase = network.phases[lastUpTo(network.x, us)] || { label: 'all links work', links: [] };
    const links = new Map(phase.links.map(([from, to, ...rest]) => [`${from} ${to}`, rest]));

    /**
     * @param {number} from
     * @param {number} to
     */
    const cell = (from, to) => {
      if (from === to || !isLink(lanes[from].kind, lanes[to].kind)) return element('td');
      const [cut, short, long] = links.get(`${from} ${to}`) || [false, '', 'works'];
      const title = `${lanes[from].name} → ${lanes[to].name}: ${long}`;
      return element('td', { class: cut ? 'bad' : short ? 'warn' : 'good', title, 'aria-label': title }, short || '✓');
    };
    const more = network.nodes > members.length ? ` (first ${members.length} nodes)` : '';
    return table('Reachability', `from row to column${more}: ${phase.label}`, [
      '',
      ...members.map((l) => lanes[l].name),
    ], members.map((from) => [[lanes[from].name], members.map((to) => cell(from, to))]));
  }

  /** @param {number} us */
  #logs(us) {
    const states = this.run.logs.map((log) => {
      const at = lastUpTo(log.x, us);
      return {
        lane: log.lane,
        last: log.last[at] ?? 0,
        commit: log.commit[at] ?? 0,
        terms: log.terms[log.version[at]] ?? [],
      };
    });
    if (!states.length) return '';
    const columns = logColumns(states);

    /**
     * @param {LogState} state
     * @param {number} index
     */
    const cell = ({ last, commit, terms }, index) => {
      if (!index || index > last) return element('td');
      const term = terms.findLast(([first]) => first <= index)?.[1] ?? 0;
      const status = index <= commit ? 'committed' : 'not known to be committed';
      const title = `index ${index}, term ${term || 'unknown'}, ${status}`;
      return element('td', {
        class: `${term > 0 ? `c${(term - 1) % TERMS.length}` : 'soft'}${index <= commit ? ' committed' : ''}`,
        title,
        'aria-label': title,
      }, term || '?');
    };
    const logs = table(
      'Logs',
      'the term of each entry; filled = committed',
      ['index', ...columns.map((index) => index || '…')],
      states.map((state) => [
        [`${this.run.lanes[state.lane].name} `, element('span', {}, this.#role(state.lane, us))],
        columns.map((index) => cell(state, index)),
      ]),
    );
    logs.classList.toggle('long', (columns.at(-1) ?? 0) > UPRIGHT_INDEX_MAX);
    return logs;
  }

  /**
   * @param {number} lane
   * @param {number} us
   */
  #role(lane, us) {
    const { roles, absences } = this.run;
    let text = '';
    roles.within(0, us + 0.5, (b) => {
      if (roles.lane[b] === lane) text = roles.number[b] ? `${roles.what(b)} ${roles.number[b]}` : roles.what(b);
    });
    absences.within(us, us + 0.5, (b) => {
      if (absences.lane[b] === lane) text = ABSENCES[absences.what(b)] ?? 'down';
    });
    return text;
  }
}

/**
 * Choose the indexes to show: those around the end and the commit index of each log. 0 stands for a gap.
 * @param {LogState[]} states
 */
export function logColumns(states) {
  /** @param {Set<number>} chosen */
  const withGaps = (chosen) =>
    [...chosen].sort((a, b) => a - b).flatMap((index, i, all) => (i && index > all[i - 1] + 1 ? [0, index] : [index]));
  const wanted = [
    ...states.map((each) => each.last).sort((a, b) => b - a),
    ...states.map((each) => each.commit),
    ...states.map((each) => Math.min(each.commit + 1, each.last)),
  ];
  for (let back = 1; back < LOG_COLUMNS; back++) wanted.push(...states.map((each) => each.last - back));
  /** @type {Set<number>} */
  const chosen = new Set();
  for (const index of wanted) {
    if (index > 0 && withGaps(new Set(chosen).add(index)).length <= LOG_COLUMNS) chosen.add(index);
  }
  return withGaps(chosen);
}

/**
 * @param {string} title
 * @param {string} note
 * @param {Content[]} head
 * @param {[name: Content[], cells: Content[]][]} rows
 */
function table(title, note, head, rows) {
  return element(
    'table',
    {},
    element('caption', {}, element('b', {}, title), note),
    element('thead', {}, element('tr', {}, ...head.map((text) => element('th', { scope: 'col' }, text)))),
    element(
      'tbody',
      {},
      ...rows.map(([name, cells]) => element('tr', {}, element('th', { scope: 'row' }, ...name), ...cells)),
    ),
  );
}
