// One log for all members and their restarts, with the faults and role changes in between. It follows the cursor.
// Only the visible rows exist as elements, so the number of lines needs no limit.

import { eventWords } from './describe.js';
import { $, element, marked } from './dom.js';
import { TERMS } from './palette.js';
import { lastUpTo } from './sorted.js';
import { counted, plain } from './text.js';

/** @import { Run } from './data.js' */
/** @import { Selection } from './selection.js' */

const LOG_ROW = 18; // pixels, as in page.css

export class MergedLog {
  height = -1;
  /** @type {number[]} The events of all lines, in order. */
  all = [];
  /** @type {number[]} Those that match `words`. `x` has their times. */
  lines = [];
  x = new Float64Array();
  /** @type {string[]} */
  words = [];
  /** @type {string[]} The searchable text of each event, once it has been needed. */
  texts = [];
  /** @type {Map<unknown, Set<string>>} The members that have had each address. */
  owners = new Map();
  /** @type {Map<number, HTMLElement>} The visible rows, by their position in `lines`. */
  rows = new Map();

  /**
   * @param {Run} run
   * @param {Selection} selection
   */
  constructor(run, selection) {
    this.run = run;
    this.selection = selection;
    this.cursor = 0;
    this.picked = -1;
    $('log').hidden = !run.system;
    if (!run.system) return;
    this.all = Array.from(run.x.keys()).filter((e) => run.name(e) !== 'operation').sort((a, b) =>
      run.x[a] - run.x[b] || a - b
    );
    for (const e of run.roles.first) {
      const address = run.field(e, 'address');
      this.owners.set(address, (this.owners.get(address) ?? new Set()).add(run.node(e)));
    }
    $('log-find').oninput = () => this.#filter();
    $('log-lines').onscroll = () => this.#render();
    this.#filter();
  }

  /**
   * Scroll to the selected line, or else to the last line before the cursor.
   * @param {number} cursor
   * @param {number} picked
   */
  follow(cursor, picked) {
    if (!this.run.system) return;
    const height = $('log-lines').clientHeight;
    if (cursor === this.cursor && picked === this.picked && height === this.height) return;
    this.cursor = cursor;
    this.picked = picked;
    this.height = height;
    this.#reveal();
  }

  /** @param {number} e */
  #text(e) {
    return this.run.name(e) === 'output'
      ? this.#withNames(plain(this.run.field(e, 'text') ?? ''))
      : eventWords(this.run, e);
  }

  /**
   * Put the member's name after each of its addresses, because programs log their peers by address.
   * @param {string} text
   */
  #withNames(text) {
    return text.replace(/\b(\d{1,3}(?:\.\d{1,3}){3})(?::\d+)?\b/g, (whole, address) => {
      const owners = this.owners.get(address);
      return owners ? `${whole}‹${[...owners].join(' or ')}›` : whole;
    });
  }

  /**
   * Whether the event stands for lines that are missing. A search shows it, because those lines might have matched.
   * @param {number} e
   */
  #isOmission(e) {
    return this.run.field(e, 'stream') === 'skerry';
  }

  /** Keep the lines that contain every word of the query, in their text or in their member's name. */
  #filter() {
    const { run, all } = this;
    this.words = $('log-find').value.toLowerCase().split(/\s+/).filter(Boolean);
    /** @param {number} e */
    const searched = (e) => (this.texts[e] ??= `${run.node(e)} ${this.#text(e)}`.toLowerCase());
    this.lines = all.filter((e) => this.#isOmission(e) || this.words.every((word) => searched(e).includes(word)));
    this.x = Float64Array.from(this.lines, (e) => run.x[e]);
    const matching = this.words.length ? `${this.lines.length.toLocaleString('en')} of ` : '';
    $('log-count').textContent = `${matching}${counted(all.length, 'line')}`;
    $('log-rows').style.height = `${this.lines.length * LOG_ROW}px`;
    this.rows = new Map();
    $('log-rows').replaceChildren();
    this.#reveal();
  }

  #reveal() {
    const pane = $('log-lines');
    const picked = this.lines.indexOf(this.picked);
    this.current = picked >= 0 ? picked : lastUpTo(this.x, this.cursor);
    const top = this.current * LOG_ROW;
    const visible = top + LOG_ROW > pane.scrollTop && top < pane.scrollTop + pane.clientHeight;
    // A clicked line stays under the pointer.
    if (picked < 0 || !visible) pane.scrollTop = top - LOG_ROW * Math.floor(pane.clientHeight / LOG_ROW / 3);
    this.#render();
  }

  /** Add and remove rows at the edges. The others stay, with their focus and their selected text. */
  #render() {
    const pane = $('log-lines');
    const first = Math.max(0, Math.floor(pane.scrollTop / LOG_ROW) - 2);
    const last = Math.min(this.lines.length - 1, first + Math.ceil(pane.clientHeight / LOG_ROW) + 4);
    for (const [at, row] of this.rows) {
      if (at >= first && at <= last) continue;
      row.remove();
      this.rows.delete(at);
    }
    for (let at = last; at >= first; at--) {
      if (!this.rows.has(at)) {
        this.rows.set(at, $('log-rows').insertBefore(this.#row(at), this.rows.get(at + 1) ?? null));
      }
      this.rows.get(at)?.setAttribute('aria-current', String(at === this.current));
    }
  }

  /** @param {number} at */
  #row(at) {
    const { run } = this;
    const e = this.lines[at];
    const row = element(
      'button',
      { type: 'button', class: run.name(e) === 'output' && !this.#isOmission(e) ? '' : 'observed' },
      element('time', {}, run.field(e, 'earliest') ? '≈' : '', run.clock.milliseconds(run.x[e])),
      element('b', { class: run.lane[e] ? `c${(run.lane[e] - 1) % TERMS.length}` : 'warn' }, run.node(e)),
      marked(this.#text(e), this.words.at(-1) ?? ''),
    );
    row.style.top = `${at * LOG_ROW}px`;
    row.onclick = () => this.selection.pick(e, true);
    return row;
  }
}
