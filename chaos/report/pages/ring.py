"""Lay out the lane of the hash ring, which has a bar for each set of shard owners."""

from __future__ import annotations

from itertools import zip_longest

from chaos.checkers.scheduler.shards import owner_changes
from chaos.report.pages.timeline import Bar, Lane, Timeline
from chaos.report.story.shards import change_label, owners_of
from chaos.trace.sentence import join_names

RING_LANE = Lane("agent shards", "agent")
"""Of all kinds of lanes, only an agent's is always tall enough for a bar with a label."""


def ring_bars(timeline: Timeline, lane: int) -> list[Bar]:
    """Build the bars, each labelled with the change that began it. Return [] if the ring never changed."""
    trace = timeline.trace
    changes = [change for change in trace.derive(owner_changes) if not change.event.is_past]
    if not changes:
        return []
    initial = changes[0].previous
    versions = [(initial, "running", f"owned by {join_names(owners_of(initial))}")]
    for change in changes:
        versions.append((change.event, "shard lost" if change.removed else "running", change_label(trace, change)))
    bars = []
    for (began, what, label), following in zip_longest(versions, changes):
        ended = following.event if following else None
        start, end = timeline.us(began), timeline.us(ended) if ended else timeline.end
        bars.append(Bar(lane, start, max(start, end), what, timeline.at(began), timeline.at(ended), label))
    return bars
