// The writes to jobs and nodes. Each is confirmed in a form, which also shows a refusal or an unknown outcome.

import { asFailure, post } from './api.js';
import { h } from '../../../chaos/report/picture/dom.js';
import { button, capital, dialog, field, plural, toast } from './widgets.js';

/** @import { Child } from '../../../chaos/report/picture/dom.js' */
/** @import { FormValues } from './widgets.js' */

/** @typedef {Partial<Api.JobWriteResponse & Api.NodeWriteResponse>} WriteResponse */
/**
 * @typedef {object} WriteForm
 * @property {string} title
 * @property {(values: FormValues) => Child} body
 * @property {string} verb The label of the submit button.
 * @property {(values: FormValues, requestId: string, mayBeApplied: boolean) => Promise<WriteResponse>} send
 * @property {(response: WriteResponse, values: FormValues) => string} done Describes the success.
 */

export const ENDED = ['stopped', 'complete', 'failed'];
const EXAMPLE = `name = "hello"
kind = "service"
replicas = 3
command = ["/bin/sh", "-c", "while true; do date; sleep 1; done"]
terminationGracePeriodSeconds = 1

[resources]
requests = { cpu = "100m", memory = "32Mi" }
`;

const randomId = () => crypto.getRandomValues(new BigUint64Array(1))[0].toString(16);

/**
 * Open a form for one write.
 * The same values keep their request ID, so sending them again after an unknown outcome cannot apply them twice.
 * Only the latest ID is kept. After 3, 5 and 3 again, the first ID would get its old response and leave 5 replicas.
 * @param {Api.DashboardState} state
 * @param {WriteForm} form
 */
export function writeDialog(state, { title, body, verb, send, done }) {
  /** @type {{ key: string, id: string, mayBeApplied: boolean } | null} */
  let request = null;
  let isUnknown = false;
  const warning = !state.status?.available &&
    h(
      'p.notice.warn',
      'The cluster has no quorum. Only jobs with consistency: available can be submitted, scaled or stopped, ' +
        'and only provisionally.',
    );
  dialog(title, (values) => [warning, body(values)], verb, async (values) => {
    const key = JSON.stringify(values);
    if (request?.key !== key) request = { key, id: `ui-${randomId()}`, mayBeApplied: false };
    let response;
    try {
      response = await send(values, request.id, request.mayBeApplied);
    } catch (thrown) {
      const error = asFailure(thrown);
      // The refusal of a retry does not show that the earlier attempt had no effect.
      request.mayBeApplied ||= error.outcome === 'unknown';
      isUnknown ||= request.mayBeApplied;
      if (!isUnknown) throw Object.assign(error, { message: `Nothing was changed: ${error.message}` });
      const subject = error.outcome === 'unknown' ? 'This change' : 'This attempt was refused, but the earlier one';
      throw Object.assign(error, {
        message: `Outcome unknown. ${subject} may still take effect: ${error.message}`,
        hint: 'it is safe to send this form again.',
      });
    }
    if (response.provisional) {
      toast(`${response.job}: accepted provisionally, without a quorum. The merge may still reject it.`, 'warn');
    } else {toast(
        response.outcome === 'unchanged' ? `${response.job ?? response.node} is unchanged.` : done(response, values),
      );}
    for (const text of response.warnings ?? []) toast(capital(text), 'bad');
  });
}

/** @param {Api.DashboardState} state */
export function submitJob(state) {
  writeDialog(state, {
    title: 'Submit a job',
    verb: 'Submit',
    body: () =>
      field(
        'Job file',
        h('textarea', { name: 'text', rows: 14, spellcheck: 'false', required: true }, EXAMPLE),
        'TOML, YAML or JSON, as for skerry run.',
      ),
    async send({ text }, id) {
      const response = await post('jobs', { text, request_id: id });
      location.hash = `#/jobs/${response.job}`;
      return response;
    },
    done: ({ job, version }) => `Submitted ${job}, version ${version}.`,
  });
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobSummary} summary
 */
export function stopButton(state, { job, state: jobState }) {
  const open = () =>
    writeDialog(state, {
      title: `Stop ${job}?`,
      verb: 'Stop job',
      body: () => h('p', 'All of its allocations are stopped. Submit the job again to restart it.'),
      send: (_, id) => post(`jobs/${job}/stop`, { request_id: id }),
      done: () => `Stopping ${job}.`,
    });
  return !ENDED.includes(jobState) && button('Stop', open, { kind: 'danger', 'aria-label': `Stop ${job}`, key: job });
}

/** @param {Api.JobDetail} job */
export const isStopped = (job) => ['stopping', 'stopped'].includes(job.state);
/** @param {Api.JobDetail} job */
const unlessStopped = (job) => isStopped(job) && 'This job is stopped. Submit it again first.';

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobDetail} job
 */
export function scaleButton(state, job) {
  const bounds = job.autoscaling;
  const help = () =>
    `It has ${plural(job.replicas, 'replica')}. Scaling down keeps the healthiest, unless their indexes matter.` +
    (bounds ? ' The autoscaler continues from the new number.' : '');
  const open = () =>
    writeDialog(state, {
      title: `Scale ${job.job}`,
      verb: 'Scale job',
      body: () =>
        field(
          'Replicas',
          h('input', {
            name: 'replicas',
            type: 'number',
            min: 0,
            max: bounds?.maxReplicas,
            value: job.replicas,
            required: true,
          }),
          help(),
        ),
      send: ({ replicas }, id) => post(`jobs/${job.job}/scale`, { replicas: Number(replicas), request_id: id }),
      done: (_, { replicas }) => `Scaling ${job.job} to ${plural(Number(replicas), 'replica')}.`,
    });
  return button('Scale…', open, {
    unless: unlessStopped(job) || (job.kind === 'system' && 'A system job has one allocation on each node.'),
  });
}

/** @param {Api.JobDetail} job */
function restartEffect(job) {
  if (job.schedule) return 'The next run uses the new revision.';
  if (job.kind === 'batch') return 'The job runs again from the start.';
  return job.rolling
    ? 'Its allocations are replaced as its update strategy allows.'
    : 'Its update strategy is not a rolling update, so all allocations may be down at once.';
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobDetail} job
 */
export function restartButton(state, job) {
  const open = () =>
    writeDialog(state, {
      title: `Restart ${job.job}?`,
      verb: 'Restart job',
      body: () =>
        h('p', `This creates a revision with the current secrets, config maps and image tags. ${restartEffect(job)}`),
      send: (_, id) => post(`jobs/${job.job}/restart`, { request_id: id }),
      done: ({ version }) => `Restarting ${job.job} as version ${version}.`,
    });
  return button('Restart…', open, { unless: unlessStopped(job) });
}

/**
 * @param {Api.DashboardState} state
 * @param {Api.JobDetail} detail
 */
export function promoteButton(state, { job, version }) {
  const open = () =>
    writeDialog(state, {
      title: `Promote version ${version} of ${job}?`,
      verb: 'Promote canaries',
      body: () => h('p', 'The rollout continues, and replaces the remaining allocations.'),
      send: () => post(`jobs/${job}/promote`, { version }),
      done: () => `Promoted version ${version} of ${job}.`,
    });
  return button('Promote…', open, { kind: 'primary' });
}

const NODE_ACTIONS = {
  cordon: {
    verb: 'Cordon',
    result: 'is cordoned',
    effect: 'No new allocations are placed on the node. Those that it has keep running.',
  },
  drain: {
    verb: 'Drain',
    result: 'is being drained',
    effect:
      'The node is cordoned, and its services move as fast as their update strategies and disruption budgets allow. ' +
      'Without a budget, a service is stopped even if no other node has capacity. Batch jobs are left to finish.',
  },
  uncordon: {
    verb: 'Uncordon',
    result: 'is uncordoned',
    effect:
      'The node accepts new allocations again, and any drain ends. Allocations that have moved stay where they are.',
  },
};

/**
 * @param {Api.DashboardState} state
 * @param {Api.NodeResponse} node
 * @param {keyof typeof NODE_ACTIONS} action
 * @param {string | false} [kind]
 */
export function nodeButton(state, { id }, action, kind) {
  const { verb, result, effect } = NODE_ACTIONS[action];
  const open = () =>
    writeDialog(state, {
      title: `${verb} ${id}?`,
      verb: `${verb} node`,
      body: () => [
        h('p', effect),
        action === 'drain' &&
        h(
          'label',
          h('input', { type: 'checkbox', name: 'live' }),
          ' First migrate the allocations that can keep their memory',
        ),
      ],
      send: ({ live }) => post(`nodes/${id}/${action}`, { live: Boolean(live) }),
      done: () => `${id} ${result}.`,
    });
  return button(`${verb}…`, open, { kind, key: action });
}
