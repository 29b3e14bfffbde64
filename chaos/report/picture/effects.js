// The effects of faults on links and machines, and how each is labelled.

const BLOCKING = ['cut', 'reset'];
const DNS = 'DNS'; // as in cluster/faults/effects.py
const severe = (label, fields) => ({ label, fields, mark: '✕', tone: 'bad' });
const mild = (label, fields, mark = '≈') => ({ label, fields, mark, tone: 'warn' });

// How each effect is drawn. `fields` are those of the structs in cluster/faults/effects.py that can cause it.
export const EFFECTS = {
  killed: severe('killed', ['killed', 'stopped', 'powered_off']),
  paused: mild('paused', ['paused'], '‖'),
  isolated: severe('isolated', BLOCKING),
  noPeers: severe('no peers', BLOCKING),
  minority: severe('minority', BLOCKING),
  outboundBlocked: severe('can’t send', BLOCKING),
  inboundBlocked: severe('can’t hear', BLOCKING),
  slowLinks: mild('slow links', ['latency_ms', 'jitter_ms', 'loss', 'bytes_per_s']),
  badDns: mild('bad DNS', ['cut', 'latency_ms']),
  badLinks: mild('bad links', ['silence', 'port']),
};

// The worst comes first, because a shape has room for one tag.
const MACHINE_EFFECTS = [
  severe('hung disk', ['disk_hung']),
  severe('bad disk', ['fail_write']),
  severe('full disk', ['disk_full']),
  mild('slow disk', ['sync_latency_ms']),
  severe('bad clock', ['clock_offset_ms', 'clock_drift_ppm']),
];

export const causes = (fault, { fields }) => fields.some((field) => fault.effect[field] || fault.action[field]);

const indexes = new WeakMap();

/** Return the fault on the link from one process to another, if any. `network.links` has the impaired links. */
export function impairment({ links }, from, to) {
  if (!indexes.has(links)) indexes.set(links, new Map(links.map((link) => [`${link.from} ${link.to}`, link])));
  return indexes.get(links).get(`${from} ${to}`);
}

export const isBlocked = (link) => Boolean(link?.cut || link?.reset) && !link.port;
/** Return the word for a process that an injected fault keeps from running. */
export const halted = (process) => ({ paused: 'paused', stopped: 'killed' })[process];
/** Return the word for a process that is out of order, although no fault was injected into it. */
export const absent = (process) => ({ exited: 'exited', unresponsive: 'no response' })[process];

/** Describe a link's impairment in a few words. */
export function describeLink(link) {
  if (!link) return 'healthy';
  if (link.cut && !link.port) return 'cut';
  return [
    link.port && `port ${link.port}`,
    link.cut && 'cut',
    (link.latency_ms || link.jitter_ms) && `${link.latency_ms}${link.jitter_ms ? ` ± ${link.jitter_ms}` : ''} ms`,
    link.loss && `${+(link.loss * 100).toFixed(1)}% loss`,
    link.bytes_per_s && `${+(link.bytes_per_s / 1000).toFixed(1)} kB/s`,
    link.reset && 'reset',
    link.silence && 'silenced',
  ].filter(Boolean).join(', ') || 'impaired';
}

/** Return the effect on all links between `id` and `peers`, in at least one direction, or else on its DNS. */
export function linksEffect(network, id, peers) {
  const others = peers.filter((peer) => peer !== id);
  const onDns = impairment(network, DNS, id) ? EFFECTS.badDns : null;
  if (!others.length) return onDns;
  const [outbound, inbound] = [
    others.map((peer) => impairment(network, id, peer)),
    others.map((peer) => impairment(network, peer, id)),
  ];
  if (outbound.every(isBlocked)) return inbound.every(isBlocked) ? EFFECTS.isolated : EFFECTS.outboundBlocked;
  if (inbound.every(isBlocked)) return EFFECTS.inboundBlocked;
  const impaired = [outbound, inbound].find((links) => links.every(Boolean));
  if (!impaired) return onDns;
  return impaired.some((link) => link.silence || link.port) ? EFFECTS.badLinks : EFFECTS.slowLinks;
}

/**
 * Whether no chain of open links connects a replica to a majority of `replicas`.
 * @param {Api.Picture} state
 */
function isInMinority(state, id, replicas) {
  const side = [id];
  for (const member of side) {
    side.push(
      ...replicas.filter((peer) =>
        !side.includes(peer) && !isBlocked(impairment(state, member, peer)) &&
        !isBlocked(impairment(state, peer, member))
      ),
    );
  }
  return 2 * side.length <= replicas.length;
}

/**
 * Return the worst effect on the disk or the clock of a replica or node, or null.
 * @param {Api.Picture} state
 */
function machineEffect(state, id) {
  const faults = state.machine_faults[id] ?? [];
  return MACHINE_EFFECTS.find((effect) => faults.some((fault) => causes(fault, effect))) ?? null;
}

/**
 * Return the effect on a replica or node as a whole, or null.
 * @param {Api.Picture} state
 */
export function effectOn(state, { id, process }) {
  if (halted(process)) return EFFECTS[halted(process)];
  const replicas = state.replicas.map((replica) => replica.id);
  const effect = linksEffect(state, id, replicas);
  if (state.is_system) return effect;
  if (!replicas.includes(id)) return effect ?? machineEffect(state, id);
  // A replica that still reaches a node is not isolated.
  if (effect === EFFECTS.isolated) {
    return state.nodes.every((node) => isBlocked(impairment(state, node.id, id))) ? effect : EFFECTS.minority;
  }
  return effect ?? (isInMinority(state, id, replicas) ? EFFECTS.minority : machineEffect(state, id));
}
