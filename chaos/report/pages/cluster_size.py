"""Count the replicas and agents of a cluster. Its trace also has lanes for those that were removed."""

from __future__ import annotations

from chaos.report.pages.timeline import Timeline
from chaos.trace.events import Event
from chaos.trace.nodes import removals
from chaos.trace.sentence import pluralise


def describe_size(timeline: Timeline, kind: str, since: Event | None) -> str:
    """Count the lanes of a kind, ``replica`` or ``agent``, that belong to the cluster at the end of the trace.

    Those that were removed are counted separately, unless that happened before `since`.
    """
    removed_by = timeline.trace.derive(removals)
    names = [lane.name for lane in timeline.lanes if lane.kind == kind]
    removed = [removed_by[name] for name in names if name in removed_by]
    recent = sum(since is None or removal.hlc >= since.hlc for removal in removed)
    return pluralise(len(names) - len(removed), kind) + (f" (and {recent} removed)" if recent else "")
