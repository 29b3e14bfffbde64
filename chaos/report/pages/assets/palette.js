// The colours and the font of the diagram. The palettes are safe for colour-blind readers,
// and every meaning also has a shape or a label.

export const INK = '#1c2733';
export const SOFT = '#5a6876';
export const LINE = '#d7dee5';
export const BAD = '#b3123a';
export const PAST = '#0b63a5';
export const FUTURE = '#b85c00';
export const OBSERVED = '#6a3d9a';
export const FONT = 'system-ui, -apple-system, "Segoe UI", "DejaVu Sans", sans-serif';
export const TERMS = ['#0067a3', '#c25e00', '#007a5a', '#a84f84', '#6656a6', '#6f6f00']; // c0 to c5 of theme.css
/** @type {Record<string, string>} */
export const CLASS_COLOURS = {
  election: '#7b3fa0',
  replication: '#51677b',
  call: '#0b8686',
  session: '#8a6116',
  snapshot: '#b0307f',
  membership: '#2f62c9',
  other: '#6b6b6b',
};
/** @type {Record<string, string>} */
export const CLASS_LABELS = {
  election: 'votes',
  replication: 'appends',
  call: 'calls',
  session: 'agent sessions',
  snapshot: 'snapshots',
  membership: 'membership',
  other: 'other messages',
};
export const SIDES = ['#dcebf8', '#fbe8c8', '#e4f1dc', '#f1e3f3']; // the largest side, then the others
/** @type {Record<string, string>} */
export const RUN_COLOURS = {
  running: '#2f78b7',
  ok: '#5e9c7c',
  stopped: '#6f9fc8',
  failed: BAD,
  oom: BAD,
  timeout: BAD,
  lost: '#c9822b',
  fenced: '#6a3d9a',
  lease: '#6a3d9a',
};
/** The faults that a process observed by itself, each with the state in which it leaves a replica. */
export const OBSERVED_STATES = { stop: 'down', silence: 'silent', freeze: 'frozen', disconnection: 'disconnected' };
export const OP_COLOURS = { acked: '#3c8f6d', refused: '#c9822b', unknown: '#6a3d9a' };

/** @param {number} term */
export const termColour = (term) => (term > 0 ? TERMS[(term - 1) % TERMS.length] : '#9aa6b2');
