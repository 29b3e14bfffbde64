// The effects of faults on links and machines, and how each is labelled.

/** @typedef {keyof Api.LinkEffect | keyof Api.NodeEffect | keyof Api.NodeAction} EffectField */
/** @typedef {{ label: string, fields: EffectField[], mark: string, tone: string }} Effect */
/** @typedef {{ links: Api.ImpairedLink[], sides?: string[][] }} Network */
/** @typedef {Api.Member['process'] | undefined} ProcessState */

/** @type {EffectField[]} */
const BLOCKING = ['cut', 'reset'];
const DNS = 'DNS'; // as in cluster/faults/effects.py

/**
 * @param {string} label
 * @param {EffectField[]} fields
 */
const severe = (label, fields) => ({ label, fields, mark: '✕', tone: 'bad' });

/**
 * @param {string} label
 * @param {EffectField[]} fields
 * @param {string} [mark]
 */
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

/** @type {Partial<Record<NonNullable<ProcessState>, 'paused' | 'killed'>>} */
const HALTED = { paused: 'paused', stopped: 'killed' };
/** @type {Partial<Record<NonNullable<ProcessState>, string>>} */
const ABSENT = { exited: 'exited', unresponsive: 'no response' };

// The worst comes first, because a shape has room for one tag.
const MACHINE_EFFECTS = [
  severe('hung disk', ['disk_hung']),
  severe('bad disk', ['fail_write']),
  severe('full disk', ['disk_full']),
  mild('slow disk', ['sync_latency_ms']),
  severe('bad clock', ['clock_offset_ms', 'clock_drift_ppm']),
];

/**
 * @param {Pick<Api.Injected, 'effect' | 'action'>} fault
 * @param {Effect} effect
 */
export function causes(fault, { fields }) {
  /** @type {Partial<Record<EffectField, unknown>>[]} */
  const parts = [fault.effect, fault.action];
  return fields.some((field) => parts.some((part) => part[field]));
}

/** @type {WeakMap<Api.ImpairedLink[], Map<string, Api.ImpairedLink>>} */
const indexes = new WeakMap();

/**
 * Return the fault on the link from one process to another, if any. `network.links` has the impaired links.
 * @param {Network} network
 * @param {string} from
 * @param {string} to
 */
export function impairment({ links }, from, to) {
  if (!indexes.has(links)) indexes.set(links, new Map(links.map((link) => [`${link.from} ${link.to}`, link])));
  return indexes.get(links)?.get(`${from} ${to}`);
}

/** @param {Api.ImpairedLink | undefined} link */
export const isBlocked = (link) => Boolean(link && (link.cut || link.reset) && !link.port);
/**
 * Return the word for a process that an injected fault keeps from running.
 * @param {ProcessState} process
 */
export const halted = (process) => (process ? HALTED[process] : undefined);
/**
 * Return the word for a process that is out of order, although no fault was injected into it.
 * @param {ProcessState} process
 */
export const absent = (process) => (process ? ABSENT[process] : undefined);

/**
 * Describe a link's impairment in a few words.
 * @param {Api.ImpairedLink | undefined} link
 */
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

/**
 * Return the effect on all links between `id` and `peers`, in at least one direction, or else on its DNS.
 * @param {Network} network
 * @param {string} id
 * @param {string[]} peers
 */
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
  return impaired.some((link) => link?.silence || link?.port) ? EFFECTS.badLinks : EFFECTS.slowLinks;
}

/**
 * Whether no chain of open links connects a replica to a majority of `replicas`.
 * @param {Api.Picture} state
 * @param {string} id
 * @param {string[]} replicas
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
 * @param {string} id
 */
function machineEffect(state, id) {
  const faults = state.machine_faults[id] ?? [];
  return MACHINE_EFFECTS.find((effect) => faults.some((fault) => causes(fault, effect))) ?? null;
}

/**
 * Return the effect on a replica or node as a whole, or null.
 * @param {Api.Picture} state
 * @param {Api.Member | Api.Node} member
 */
export function effectOn(state, { id, process }) {
  const halt = halted(process);
  if (halt) return EFFECTS[halt];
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
