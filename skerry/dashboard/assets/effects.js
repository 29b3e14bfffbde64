// The faults in effect, in words. They come from the proxy and the supervisors, so they are known before the cluster
// notices them.

import { absent, causes, effectOn, EFFECTS, halted, isBlocked } from '../../../chaos/report/picture/effects.js';
import { plural, seconds } from './widgets.js';

/** @import { Effect } from '../../../chaos/report/picture/effects.js' */

/**
 * List what is wrong without having been injected: first what lasts, and then what the processes recorded last.
 * @param {Api.DashboardState} state
 * @returns {string[]}
 */
export function observed(state) {
  /** @param {Api.ReplicaView | Api.NodeView} member */
  const isSilent = (member) => 'responding' in member && !member.responding && member.role && !halted(member.process);
  const lasting = [...state.replicas, ...state.nodes]
    .map((member) => [member.id, absent(member.process) ?? (isSilent(member) && 'no response')])
    .filter(([, word]) => word);
  const [latest, ...earlier] = state.observed;
  return [
    ...lasting.map(([id, word]) => `${id}: ${word}`),
    latest && `${latest.text} (${seconds(Math.max(0, state.time_s - latest.ended_s))} ago)`,
    earlier.length && `${earlier.length} earlier in the trace`,
  ].flatMap((text) => text || []);
}

/**
 * List the faults in effect. Those of other clients have no description, so their effects are listed instead.
 * @param {Api.DashboardState} state
 * @returns {string[]}
 */
export function injected(state) {
  const own = state.faults.filter((fault) => fault.end_s === null);
  // A partition names a process too, but does not explain why it is down.

  /**
   * @param {string} id
   * @param {Effect} effect
   */
  const isExplained = (id, effect) => own.some((fault) => fault.targets.includes(id) && causes(fault, effect));
  const effects = [...state.replicas, ...state.nodes].flatMap((member) => {
    const effect = effectOn(state, member);
    return effect ? [{ id: member.id, effect }] : [];
  });
  const listed = effects.filter(({ id, effect }) => !isExplained(id, effect)).map(({ id, effect }) =>
    `${id} ${effect.label}`
  );
  if (own.length) return [...own.map((fault) => fault.description), ...listed];
  const links = state.links.filter((link) =>
    !effects.some(({ id, effect }) => effect === EFFECTS.isolated && (id === link.from || id === link.to))
  );
  const blocked = links.filter(isBlocked).length;
  return [
    ...listed,
    blocked && `${plural(blocked, 'link')} cut`,
    links.length > blocked && `${plural(links.length - blocked, 'link')} slow`,
    state.workload_faults && `${plural(state.workload_faults, 'fault')} on workloads`,
  ].flatMap((text) => text || []);
}
