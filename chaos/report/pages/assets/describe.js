// Describe events in words, for tooltips, the panel and the log.

import { plain } from './text.js';

/** @import { Run } from './data.js' */

/**
 * Describe an event in one line.
 * @param {Run} run
 * @param {number} e
 */
export function describeEvent(run, e) {
  const subject = run.lanes[run.lane[e]].kind === 'faults' ? '' : `${run.node(e)} `;
  return `${subject}${eventWords(run, e)}`.slice(0, 300);
}

/**
 * @param {Run} run
 * @param {number} e
 */
function describeOperation(run, e) {
  const { operations } = run;
  const b = run.operationOf.get(e);
  if (b === undefined) return 'operation';
  const [type, error] = ['type', 'error'].map((name) => plain(run.field(operations.last[b], name) ?? ''));
  const outcome = type === 'info' ? 'outcome unknown' : type;
  const affected = operations.what(b) === 'affected' ? ', affected by the violation' : '';
  return `${operations.label(b)}: ${outcome}${error && ` (${error})`}${affected}`;
}

/**
 * @param {Run} run
 * @param {number} e
 */
function describeProcess(run, e) {
  if (run.field(e, 'do') === 'start') return run.restarts.has(e) ? 'restarted' : 'started';
  /** @type {{ signal?: unknown, code?: unknown, reason?: unknown }} */
  const exit = run.field(e, 'exit') ?? {};
  const { signal, code, reason } = exit;
  const how = signal ? `exited on signal ${plain(signal)}` : `exited with code ${plain(code ?? 'unknown')}`;
  if (reason === 'killed') return `${how}, because of a fault`;
  if (reason === 'stopped') return `${how}, because Skerry stopped it`;
  return !reason || reason === 'exited' || reason === 'signaled' ? how : `${how} (${plain(reason)})`;
}

/**
 * @param {Run} run
 * @param {number} e
 */
function describeMember(run, e) {
  const roles = [run.field(e, 'roles') ?? []].flat().map(plain).join(', ');
  const earlier = run.roles.label(run.roles.last.indexOf(e));
  const bar = run.roles.first.indexOf(e); // it knows whether a fault keeps a "starting" member down
  const state = bar < 0 ? plain(run.field(e, 'state')) : run.roles.what(bar);
  const lost = earlier ? `, no longer as ${earlier}` : '';
  return `${run.restarts.has(e) ? 'restarted, and ' : ''}was seen ${state}${roles ? ` as ${roles}` : lost}`;
}

/**
 * Describe an event without its lane's name.
 * @param {Run} run
 * @param {number} e
 */
export function eventWords(run, e) {
  /** @param {string} name */
  const f = (name) => {
    const value = run.field(e, name);
    return value === undefined || value === null ? '' : plain(value);
  };
  const words = {
    send: () => `sends ${f('type')} to ${f('to')}`,
    recv: () => `receives ${f('type')} from ${f('fr')}`,
    drop: () => `${f('type')} to ${f('to')} is dropped: ${f('why')}`,
    role: () => `becomes ${f('role')} in term ${f('term')}${f('why') && `: ${f('why')}`}`,
    vote: () => `votes for ${f('candidate')} in term ${f('term')}`,
    append: () => `has ${f('first')}–${f('index')} on disk`,
    commit: () => `commits ${f('first') === f('index') ? f('index') : `${f('first')}–${f('index')}`}`,
    apply: () => `applies ${f('first') === f('index') ? f('index') : `${f('first')}–${f('index')}`}`,
    op: () => {
      /** @type {Record<string, string>} */
      const phases = {
        invoke: 'sent',
        ok: 'acknowledged',
        fail: `rejected ${f('code')}`,
        info: `unknown ${f('code')}`,
      };
      return `${f('op')} ${f('key')}: ${phases[f('ph')] || f('ph')}`;
    },
    place: () => `${f('do')} ${f('allocation')} on ${f('node')}${f('by') && `, decided by ${f('by')}`}`,
    run: () => (run.system ? describeProcess(run, e) : `${f('do')} ${f('allocation')} (attempt ${f('attempt')})`),
    'test-step': () => `${f('text')}: ${f('status')}`,
    member: () => describeMember(run, e),
    operation: () => describeOperation(run, e),
    output: () => f('text'),
    assertion: () => `${run.field(e, 'held') ? 'held' : 'VIOLATED'} ${f('text')}`,
    proposal: () => (f('to') ? `forwards ${f('id')} to ${f('to')}` : `makes ${f('id')} entry ${f('index')}`),
    blocked: () => `finds no node for ${f('job')}: ${f('why')}`,
    job: () => `${f('do')} ${f('job')}`,
    node: () => `${f('do')} ${f('node')}: ${f('state')}`,
    admin: () => f('text'),
    fault: () => `fault ${f('kind')}${f('target') && ` on ${f('target')}`}${f('label') && `: ${f('label')}`}`,
    heal: () => `heal ${f('kind')}${f('target') && ` on ${f('target')}`}`,
    conn: () => `connection with ${f('peer')} ${f('what')} ${f('why')}`,
    lease: () => `lease ${f('do')} ${f('node')} ${f('number')}`,
    note: () => f('text'),
    inv: () => `invariant ${f('name')} ${f('ok') === 'false' ? 'violated' : 'checked'}`,
  }[run.name(e)];
  return words ? words() : run.name(e);
}
