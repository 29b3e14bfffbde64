// Follow the report's buttons and plots into the timeline. Their data attributes say where they lead.

import { present } from '../../picture/present.js';

/** @import { Clock } from './clock.js' */
/** @import { Timeline } from './timeline.js' */

/**
 * Return the time axis of a plot: its ends in the plot's own coordinates, and in microseconds on the timeline.
 * @param {Element} plot
 * @param {Clock} clock
 */
export function plotAxis(plot, clock) {
  const [left, right, sinceS, untilS] = present(plot.getAttribute('data-x')).split(' ').map(Number);
  return { left, right, since: clock.fromSeconds(sinceS), until: clock.fromSeconds(untilS) };
}

/**
 * @param {Timeline} timeline
 * @param {MouseEvent} click
 */
export function followReportClick(timeline, click) {
  if (!(click.target instanceof Element)) return;
  const button = click.target.closest('button');
  const plot = click.target.closest('svg[data-x]');
  if (button) followButton(timeline, button.dataset);
  else if (plot instanceof SVGSVGElement) followPlot(timeline, plot, click);
}

/**
 * @param {Timeline} timeline
 * @param {DOMStringMap} dataset
 */
function followButton(timeline, dataset) {
  const { runs, run, navigation } = timeline;
  const { claim, cited, follow, ref, span } = dataset;
  // Claims and their operations are in the system's lanes. Refs are in Skerry's own.
  const needsOtherLanes = claim || cited ? run !== runs[0] : (ref || follow) && run.system;
  if (needsOtherLanes) {
    followButton(timeline.switchLanes(), dataset);
  } else if (claim && claim === runs.at(-1)?.violation?.name) {
    navigation.toInvariant();
  } else if (claim) {
    navigation.visitClaim(present(run.claims.find(({ name }) => name === claim)));
  } else if (cited) {
    const { operations } = run;
    navigation.visitEvent(operations.first[operations.number.indexOf(Number(cited))] ?? -1);
  } else if (follow) {
    timeline.follow.open(follow);
  } else if (span) {
    const [from, to] = span.split(' ').map((seconds) => run.clock.fromSeconds(Number(seconds)));
    navigation.visit(from, to);
  } else if (ref) {
    navigation.visitEvent(run.find(ref));
  } else {
    navigation.toInvariant();
  }
}

/**
 * @param {Timeline} timeline
 * @param {SVGSVGElement} plot
 * @param {MouseEvent} click
 */
function followPlot(timeline, plot, click) {
  const { left, right, since, until } = plotAxis(plot, timeline.run.clock);
  const { x } = new DOMPoint(click.clientX, click.clientY).matrixTransform(present(plot.getScreenCTM()).inverse());
  const us = since + ((x - left) / (right - left)) * (until - since);
  if (x >= left && x <= right) timeline.navigation.visit(us, us);
}
