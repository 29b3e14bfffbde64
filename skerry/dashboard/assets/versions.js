// A job's revisions with their differences, and the rollback to one of them.

import { isStopped, writeDialog } from './actions.js';
import { api, post } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { button, card, dateTime, empty, field, toast } from './widgets.js';

/** @import { Tab } from './job.js' */
/** @import { FormValues } from './widgets.js' */

/** The fields that a rollback takes from the current version. */
const KEPT =
  /^(replicas|priority|autoscaling|depends_on|disruptionBudget|strategy|minReadySeconds|progressDeadlineSeconds)/;

/** @param {unknown} value */
const text = (value) => (typeof value === 'string' && value ? value : JSON.stringify(value));

/**
 * Only null is unset. An empty value is a setting: `egress: []` allows no connections.
 * @param {Api.FieldChange[]} changes
 */
function diff(changes) {
  return h(
    'div.diff',
    changes.map(({ field: name, before, after }) => [
      before !== null && h('del.bad', `− ${name}: ${text(before)}`),
      after !== null && h('ins.good', `+ ${name}: ${text(after)}`),
    ]),
  );
}

/**
 * What returning to `version` changes: the later revisions, undone from the newest to the oldest.
 * @param {Api.DashboardState} state
 * @param {Api.RevisionSummary[]} revisions
 * @param {number} version
 */
function undone(state, revisions, version) {
  /** @type {Map<string, Api.FieldChange>} */
  const changes = new Map();
  for (const change of revisions.filter((each) => each.version > version).flatMap((each) => each.changes)) {
    changes.set(change.field, {
      before: change.after,
      ...changes.get(change.field),
      field: change.field,
      after: change.before,
    });
  }
  /** @param {Api.FieldChange} change */
  const mayDiffer = ({ before, after }) => text(before) !== text(after) || text(before).includes(state.redacted_value);
  return [...changes.values()].filter((change) => mayDiffer(change) && !KEPT.test(change.field));
}

/**
 * Read what the effect of a rollback depends on. `key` changes with it, but not when the job is only scaled.
 * @param {string} job
 */
async function readBasis(job) {
  const [{ revisions }, detail] = await Promise.all([api(`jobs/${job}/history`), api(`jobs/${job}?limit=1`)]);
  return { revisions, detail, key: [detail.created_ms, revisions[0]?.version, isStopped(detail)].join() };
}

/**
 * Ask for a rollback to `version`, by default to the latest revision that differs from the current one.
 * @param {Api.DashboardState} state
 * @param {string} job
 * @param {number} [version]
 */
async function rollBack(state, job, version) {
  let basis = await readBasis(job);
  const earlier = basis.revisions.slice(1);
  if (!earlier.length) return toast('This job has no earlier revision.', 'warn');
  const first = version ??
    (earlier.find((each) => undone(state, basis.revisions, each.version).length) ?? earlier[0]).version;
  /** @param {FormValues} values */
  function body(values) {
    const changes = undone(state, basis.revisions, Number(values.version ?? first));
    return [
      isStopped(basis.detail) && h('p.notice.warn', 'This job is stopped. A rollback starts it again.'),
      field(
        'Version',
        h(
          'select',
          { name: 'version' },
          earlier.map((each) =>
            h(
              'option',
              { value: each.version, selected: each.version === first },
              `${each.version}, of ${dateTime(each.time_ms)}${each.stable ? ', stable' : ''}`,
            )
          ),
        ),
        'This creates a new version. It keeps the current replica count, priority and update strategy.',
      ),
      changes.length ? diff(changes) : h('p.soft', 'It has the same settings as the current revision.'),
    ];
  }

  /**
   * @param {FormValues} values
   * @param {string} id
   * @param {boolean} mayBeApplied
   */
  async function send(values, id, mayBeApplied) {
    // The API takes no expected version for a rollback. A retry skips the check, because it would find its own change.
    const shown = basis;
    if (!mayBeApplied) basis = await readBasis(job);
    if (basis.key !== shown.key) {
      throw Object.assign(new Error(`${job} was updated or stopped while this form was open`), {
        hint: 'review the form, and send it again.',
      });
    }
    return post(`jobs/${job}/rollback`, { version: Number(values.version), request_id: id });
  }
  return writeDialog(state, {
    title: `Roll ${job} back?`,
    verb: 'Roll back',
    body,
    send,
    done: (response, values) => `Rolling ${job} back to version ${values.version}, as version ${response.version}.`,
  });
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobDetail} detail
 */
export const rollbackButton = (state, { job }) => button('Roll back…', () => rollBack(state, job));

/**
 * @param {Api.DashboardState} state
 * @param {string} job
 * @param {Api.RevisionSummary} revision
 * @param {number} position
 * @param {Api.RevisionSummary[]} revisions
 */
function revisionCard(state, job, revision, position, revisions) {
  const { version, changes, images = {} } = revision;
  const nothing = position === revisions.length - 1 ? 'The oldest revision that is kept.' : 'No setting changed.';
  return card(
    `Version ${version}`,
    [
      position === 0 && h('span.badge.accent', 'current'),
      revision.stable && h('span.badge.good', { title: 'All allocations have been ready with it.' }, 'stable'),
      revision.restarted && h('span.badge.plain', 'restart'),
      revision.rolled_back_from && h('span.badge.warn', `automatic rollback from ${revision.rolled_back_from}`),
      h('span.soft', dateTime(revision.time_ms)),
      position > 0 &&
      button('Roll back…', () => rollBack(state, job, version), { 'aria-label': `Roll back to version ${version}` }),
    ],
    h(
      'div.text',
      changes.length ? diff(changes) : h('p.soft', nothing),
      Object.entries(images).map(([image, digest]) => h('p.soft', `${image} is ${digest}`)),
    ),
  );
}

/** @type {Tab<Api.JobHistory>} */
export const versionsTab = {
  load: ({ job }) => api(`jobs/${job}/history`),
  view: (state, job, { revisions }) => [
    revisions.map((revision, position) => revisionCard(state, job.job, revision, position, revisions)),
    empty('Each revision is compared with the one below it. Scaling raises the version, but begins no revision.'),
  ],
};
