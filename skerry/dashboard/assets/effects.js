// The faults in effect, in words. They come from the proxy and the supervisors, so they are known before the cluster notices them.

import { plural } from './widgets.js';

const indexes = new WeakMap();

/** Return the fault on the link from one process to another, if any. `network.links` has the impaired links. */
export function impairment({ links }, from, to) {
  if (!indexes.has(links)) indexes.set(links, new Map(links.map((link) => [`${link.from} ${link.to}`, link])));
  return indexes.get(links).get(`${from} ${to}`);
}

export const isBlocked = (link) => Boolean(link?.cut || link?.reset);
export const halted = (process) => ({ paused: 'paused', stopped: 'killed' })[process];

/** Describe a link's impairment in a few words. */
export function describeLink(link) {
  if (!link) return 'healthy';
  if (link.cut) return 'cut';
  return [
    (link.latency_ms || link.jitter_ms) && `${link.latency_ms}${link.jitter_ms ? ` ± ${link.jitter_ms}` : ''} ms`,
    link.loss && `${+(link.loss * 100).toFixed(1)}% loss`,
    link.bytes_per_s && `${+(link.bytes_per_s / 1000).toFixed(1)} kB/s`,
    link.reset && 'reset',
  ].filter(Boolean).join(', ') || 'impaired';
}

/** Name the fault that affects all links between `id` and `peers`, in at least one direction. */
export function linksEffect(network, id, peers) {
  const others = peers.filter((peer) => peer !== id);
  if (!others.length) return null;
  const [outbound, inbound] = [others.map((peer) => impairment(network, id, peer)), others.map((peer) => impairment(network, peer, id))];
  if (outbound.every(isBlocked)) return inbound.every(isBlocked) ? 'isolated' : 'can’t send';
  if (inbound.every(isBlocked)) return 'can’t hear';
  return outbound.every(Boolean) || inbound.every(Boolean) ? 'slow links' : null;
}

/** Whether no chain of open links connects a replica to a majority of `replicas`. */
function isInMinority(state, id, replicas) {
  const side = [id];
  for (const member of side) {
    side.push(...replicas.filter((peer) => !side.includes(peer) && !isBlocked(impairment(state, member, peer)) && !isBlocked(impairment(state, peer, member))));
  }
  return 2 * side.length <= replicas.length;
}

const MACHINE_EFFECTS = {
  'hung-disk': 'hung disk', 'failing-disk': 'bad disk', 'full-disk': 'full disk', 'slow-disk': 'slow disk', 'clock-offset': 'bad clock', 'clock-drift': 'bad clock',
};

/** Name the worst fault on the disk or the clock of a replica or node, or return null. */
function machineEffect(state, id) {
  const kind = Object.keys(MACHINE_EFFECTS).find((name) => state.node_faults?.includes(`${name} of ${id}`));
  return kind ? MACHINE_EFFECTS[kind] : null;
}

/** Name what has been done to a replica or node as a whole, or return null. */
export function effectOn(state, { id, process }) {
  const replicas = state.replicas.map((replica) => replica.id);
  const effect = halted(process) ?? linksEffect(state, id, replicas);
  if (!replicas.includes(id) || halted(process)) return effect ?? machineEffect(state, id);
  // A replica that still reaches a node is not isolated.
  if (effect === 'isolated') return state.nodes.every((node) => isBlocked(impairment(state, node.id, id))) ? effect : 'minority';
  return effect ?? (isInMinority(state, id, replicas) ? 'minority' : machineEffect(state, id));
}

/** List the faults in effect. Those of other clients have no description, so their effects are listed instead. */
export function injected(state) {
  const own = state.faults.filter((fault) => fault.end_s === null).map((fault) => fault.description);
  // A partition names a process too, but does not explain why it is down.
  const isExplained = (id, effect) => own.some((text) => text.split(/[ ,]+/).includes(id) && text.match({ killed: /^(kill|restart)/, paused: /^pause/ }[effect] ?? ''));
  const effects = [...state.replicas, ...state.nodes].map((each) => [each.id, effectOn(state, each)]).filter(([, effect]) => effect);
  const listed = effects.filter(([id, effect]) => !isExplained(id, effect)).map(([id, effect]) => `${id} ${effect}`);
  if (own.length) return [...own, ...listed];
  const links = state.links.filter((link) => !effects.some(([id, effect]) => effect === 'isolated' && (id === link.from || id === link.to)));
  const blocked = links.filter(isBlocked).length;
  return [...listed, blocked && `${plural(blocked, 'link')} cut`, links.length > blocked && `${plural(links.length - blocked, 'link')} slow`,
    state.workload_faults && `${plural(state.workload_faults, 'fault')} on workloads`].filter(Boolean);
}
