// Circles, and the directed links between them. A shape's text is what the cluster reports. Its tag and outline are what
// has been injected.

import { h } from './dom.js';
import { describeLink, impairment, isBlocked } from './effects.js';

/** @import { Child, Props } from './dom.js' */
/** @import { Effect, Network } from './effects.js' */

/** @typedef {number[]} Point An x and a y coordinate. */
/** @typedef {{ id?: string, from?: string, to?: string, allocation?: string }} Target What the user can select. */
/** @typedef {(target: Target, byKeyboard?: boolean) => void} Select */
/** @typedef {(target: Target, label: string) => Props & { 'aria-label': string }} Picker */
/** @typedef {Record<string, string | false | undefined>} Down For each process that does not run, the reason. */

export const RADIUS = 52;
// From a circle's centre to the axis of the arrows that pass it, with room for their labels.
const CLEARANCE = RADIUS + 32;
const MARGIN = RADIUS + 8;
const LARGE_NAME_MAX = 7;
const [UPPER_LINE_MAX, LOWER_LINE_MAX] = [9, 12]; // a circle is narrower near its top
const SIDE_GAP = 110;
const NOTES_HEIGHT = 34;

/**
 * An allocation's ID without its namespace. The IDs of replicas and nodes have none.
 * @param {string} id
 */
export const shortName = (id) => id.slice(id.lastIndexOf('/') + 1);

/** @param {Api.ImpairedLink | undefined} link */
export const linkTone = (link) => (!link ? 'plain' : isBlocked(link) ? 'bad' : 'warn');
/** @param {Effect} effect */
const effectText = (effect) => `${effect.mark} ${effect.label}`;
/** @param {Effect | null | undefined} effect */
export const effectTag = (effect) => effect && h('span.tag', { class: effect.tone }, effectText(effect));

/** Whether the page uses its phone layout. Drawings are then narrower, so that their text is not scaled down. */
export const isPhone = () => matchMedia('(max-width: 640px)').matches;

/**
 * Place circles on an ellipse. Return each one's position and the drawing's size. The first `apart` circles are one
 * side of a partition, and move away to the left.
 *
 * The closest that an arrow comes to a third circle is r (1 − cos step), on a circle of radius r. Stretching only adds
 * to that.
 * @param {string[]} ids
 * @param {{ apart?: number, hasNotes?: boolean }} [options]
 */
export function layout(ids, { apart = 0, hasNotes = false } = {}) {
  const step = (2 * Math.PI) / ids.length;
  const ry = ids.length > 3 ? Math.max(130, CLEARANCE / (1 - Math.cos(step))) : 130;
  const rx = isPhone() ? ry : Math.max(ry, apart ? 220 : 290);
  const start = apart ? -Math.PI / 2 - ((apart - 1) * step) / 2 : ids.length === 2 ? -Math.PI / 2 : 0;
  /** @param {number} n */
  const shift = (n) => (n < apart ? -SIDE_GAP : 0);
  const points = ids.map((_, n) => [rx * Math.sin(start + n * step) + shift(n), -ry * Math.cos(start + n * step)]);

  /**
   * @param {number} axis
   * @param {number} least
   * @param {number} margin
   */
  const extent = (axis, least, margin) => {
    const [low, high] = [Math.min, Math.max].map((pick) => pick(...points.map((point) => point[axis])));
    const size = Math.max(least, high - low + 2 * margin);
    return [(low + high - size) / 2, size];
  };
  const [x, width] = extent(0, isPhone() ? 340 : 800, MARGIN);
  const [y, height] = extent(1, 0, MARGIN + (hasNotes ? NOTES_HEIGHT : 0));
  return { at: Object.fromEntries(ids.map((id, n) => [id, points[n]])), viewBox: [x, y, width, height].join(' ') };
}

/**
 * Return the point that is `distance` away from `start`, in the direction of `end`.
 * @param {Point} start
 * @param {Point} end
 * @param {number} distance
 */
export function towards(start, end, distance) {
  const [dx, dy] = [end[0] - start[0], end[1] - start[1]];
  const length = Math.hypot(dx, dy);
  return [start[0] + (dx * distance) / length, start[1] + (dy * distance) / length];
}

/**
 * Return a function that gives the attributes of a shape that the user can select.
 * @param {Target | null} selected
 * @param {Select} select
 * @returns {Picker}
 */
export const picker = (selected, select) => (target, label) => {
  const pressed = JSON.stringify(target) === JSON.stringify(selected);
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    if (event.key !== 'Enter' && event.key !== ' ') return;
    event.preventDefault();
    select(target, true);
  };
  return {
    role: 'button',
    tabindex: 0,
    'aria-label': label,
    'aria-pressed': String(pressed),
    onclick: () => select(target),
    onkeydown,
  };
};

/**
 * Describe a link for a screen reader and a tooltip.
 * @param {Network} network
 * @param {string} from
 * @param {string} to
 * @param {Down} down
 */
export function linkLabel(network, from, to, down) {
  const link = impairment(network, from, to);
  const end = [from, to].find((id) => down[id]);
  const condition = end && !link ? `${shortName(end)} is ${down[end]}` : describeLink(link);
  return `Link from ${shortName(from)} to ${shortName(to)}: ${condition}`;
}

/**
 * Draw an arrow from each of the circles `ids` to every other. `network.links` has the impaired ones.
 * @param {Network} network
 * @param {string[]} ids
 * @param {Record<string, Point>} at
 * @param {Picker} pick
 * @param {Down} down
 */
export function arrows(network, ids, at, pick, down) {
  /**
   * @param {string} from
   * @param {string} to
   */
  const isAcross = (from, to) => network.sides?.some((side) => side.includes(from) !== side.includes(to));

  /**
   * @param {string} from
   * @param {string} to
   */
  function arrow(from, to) {
    const link = impairment(network, from, to);
    const isDown = !link && (down[from] || down[to]);
    const [[x1, y1], [x2, y2]] = [at[from], at[to]];
    const length = Math.hypot(x2 - x1, y2 - y1);
    const degrees = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
    const [start, end, middle] = [RADIUS + 7, length - RADIUS - 7, length / 2];
    return h(
      'g.link',
      {
        ...pick({ from, to }, linkLabel(network, from, to, down)),
        class: `${isDown ? 'down' : linkTone(link)}${isAcross(from, to) ? ' across' : ''}`,
        transform: `translate(${x1} ${y1}) rotate(${degrees}) translate(0 -9)`,
      },
      h('rect.hit', { x: start - 3, y: -9, width: end - start + 6, height: 18, rx: 9 }),
      h('path.wire', { d: `M${start} 0H${isDown ? end : end - 8}` }),
      !isDown && h('path.head', { d: `M${end} 0l-10 -4.5v9z` }),
      isBlocked(link) && h('path.cross', { d: `M${middle - 5} -5l10 10m0 -10l-10 10` }),
      link && !link.cut &&
        h(
          'text',
          { transform: `translate(${middle} -13) rotate(${Math.abs(degrees) > 90 ? 180 : 0})` },
          describeLink(link),
        ),
    );
  }
  return h('g', ids.map((from) => ids.map((to) => from !== to && arrow(from, to))));
}

/**
 * Break a name into at most two lines that fit a circle. A longer one loses its middle.
 * @param {string} name
 */
export function nameLines(name) {
  if (name.length < LOWER_LINE_MAX) return [name];
  if (name.length > UPPER_LINE_MAX + LOWER_LINE_MAX) {
    return [`${name.slice(0, UPPER_LINE_MAX - 1)}…`, name.slice(-LOWER_LINE_MAX)];
  }
  const afterHyphen = name.lastIndexOf('-', UPPER_LINE_MAX) + 1;
  const end = afterHyphen && name.length - afterHyphen <= LOWER_LINE_MAX ? afterHyphen : UPPER_LINE_MAX;
  return [name.slice(0, end), name.slice(end)];
}

/**
 * Draw a replica or an allocation, with a tag if a fault has an `effect` on it.
 * @param {ReturnType<Picker>} props
 * @param {[name: string, ...lines: Child[]]} texts
 * @param {Effect | null | undefined} effect
 * @param {...Child} more
 */
export function circle(props, texts, effect, ...more) {
  const [name, role, detail] = texts;
  const lines = nameLines(name);
  const top = (effect ? -27 : -18) + (lines.length > 1 ? 6 : 0);

  /**
   * @param {string} line
   * @param {number} n
   */
  const nameText = (line, n) =>
    h('text.name', { y: top + 13 * n - 7 * (lines.length - 1), class: name.length > LARGE_NAME_MAX && 'long' }, line);
  return h(
    'g.replica',
    props,
    h('title', props['aria-label']),
    h('circle.halo', { r: RADIUS + 6 }),
    h('circle.body', { r: RADIUS }),
    lines.map(nameText),
    h('text.role', { y: top + 19 }, role),
    h('text.detail', { y: top + 33 }, detail),
    effect &&
      h(
        'g.effect',
        { class: effect.tone },
        h('circle', { r: RADIUS }),
        h('rect', { x: -46, y: 19, width: 92, height: 21, rx: 5 }),
        h('text', { y: 29.5 }, effectText(effect)),
      ),
    more,
  );
}

export const linkLegend = () => [
  h('span.line', 'healthy'),
  h('span.line.bad', '✕ cut'),
  h('span.line.warn', '≈ impaired'),
  h('span.line.down', 'an end is down'),
];
