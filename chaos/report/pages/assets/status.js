// The text around the diagram: the facts of the run, the status line and the tooltip.

import { present } from '../../picture/present.js';
import { describeEvent } from './describe.js';
import { $ } from './dom.js';
import { counted, duration } from './text.js';

/** @import { Run } from './data.js' */
/** @import { Timeline } from './timeline.js' */

/** @param {Run} run */
export function showFacts(run) {
  const { summary, traffic } = run;
  const facts = run.system ? [traffic ? counted(traffic.total, 'packet') : 'no capture'] : [
    counted(summary.events, 'event'),
    counted(summary.messages, 'message'),
    duration(summary.seconds * 1e6),
    ...summary.scenarios,
  ];
  $('facts').textContent = facts.join(' · ');
  $('facts').title = $('facts').textContent;
}

/** @param {Timeline} timeline */
export function showStatus(timeline) {
  const { run, state } = timeline;
  const { affected } = run;
  const place = affected.indexOf(run.operationOf.get(state.picked) ?? -1);
  const position = place < 0 ? '' : `${place + 1} of `;
  $('affected-count').textContent = `${position}${affected.length.toLocaleString('en')} affected`;
  $('logical').setAttribute('aria-pressed', String(timeline.view.isLogical));
  // A screen reader announces every assignment, also of the same text.
  const text = statusText(timeline);
  if ($('status').textContent !== text) $('status').textContent = text;
}

/** @param {Timeline} timeline */
function statusText(timeline) {
  const { run, view, painter: { figures } } = timeline;
  if (!run.count) return 'nothing was recorded';
  let contents = `${counted(figures.inView, run.system ? 'packet' : 'message')} in view`;
  if (run.system && !run.traffic) contents = 'this run has no packet capture';
  else if (figures.countedOnly) contents += ': where it says “counts only”, the packets are in traffic.pcapng';
  else if (figures.mode === 'density') contents += ': too many for arrows, zoom in to see them';
  if (view.isLogical) contents += view.steps ? ' · in logical order, not to scale' : ' · zoom in for logical order';
  const start = run.clock.format(Math.max(view.first, 0), Math.max(view.duration / 100, 1));
  return `${duration(view.duration)} shown from ${start} · ${contents}`;
}

/**
 * Describe whatever is at a point of the chart. A negative `x` hides the tooltip.
 * @param {Timeline} timeline
 * @param {number} x
 * @param {number} y
 */
export function showTooltip(timeline, x, y) {
  const { run, view, layout, picker } = timeline;
  const e = picker.at(x, y);
  const target = picker.target(x, y);
  const isOnName = x >= 0 && x < view.gutter && y >= layout.head;
  const lane = isOnName ? run.lanes[layout.at(y + view.scroll)] : undefined;
  const tip = $('tip');
  $('chart').classList.toggle('over', e >= 0 || Boolean(target?.packet));
  tip.hidden = e < 0 && !lane && !target;
  if (tip.hidden) return;
  if (e >= 0) {
    const ref = run.system ? '' : ` · ${run.ref(e)}`;
    tip.textContent = `${describeEvent(run, e)}\n${run.clock.format(run.x[e], 1)}${ref}`;
  } else {
    tip.textContent = lane ? lane.name : present(target).describe(view.us(x));
  }
  const top = $('chart').offsetTop + y;
  const fitsBelow = top + 18 + tip.offsetHeight <= $('stage').clientHeight;
  tip.style.left = `${Math.max(4, Math.min(x + 14, view.width - tip.offsetWidth - 6))}px`;
  tip.style.top = `${fitsBelow ? top + 18 : top - tip.offsetHeight - 12}px`;
}
