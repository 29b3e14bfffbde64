"""Count the replicas and agents of a cluster. Its trace also has lanes for those that were removed."""

from __future__ import annotations

from chaos.report.pages.timeline import Timeline
from chaos.trace.events import Event, Trace
from chaos.trace.raft_state import configuration_of
from chaos.trace.sentence import pluralise


def describe_size(timeline: Timeline, kind: str, since: Event | None) -> str:
    """Count the lanes of a kind, ``replica`` or ``agent``, that belong to the cluster at the end of the trace.

    Those that were removed are counted separately, unless that happened before `since`.
    """
    removals = _removed_agents(timeline.trace) if kind == "agent" else _removed_replicas(timeline.trace)
    names = [lane.name for lane in timeline.lanes if lane.kind == kind]
    removed = [removals[name] for name in names if name in removals]
    recent = sum(since is None or removal.hlc >= since.hlc for removal in removed)
    return pluralise(len(names) - len(removed), kind) + (f" (and {recent} removed)" if recent else "")


def _removed_agents(trace: Trace) -> dict[str, Event]:
    # A restarted replica applies old entries again, so the log index gives the order, and the first event the time.
    changes = sorted(trace.kind("node"), key=lambda event: (event.number("index"), -event.hlc))
    latest = {event.text("node"): event for event in changes}
    return {node: event for node, event in latest.items() if event.text("do") == "removed"}


def _removed_replicas(trace: Trace) -> dict[str, Event]:
    removals: dict[str, Event] = {}
    before: set[str] = set()
    for config in sorted(filter(None, map(configuration_of, trace.kind("note"))), key=lambda config: config.index):
        members = {*config.all_voters, *config.learners}
        removals = {name: event for name, event in removals.items() if name not in members}
        removals |= dict.fromkeys(before - members, config.event)
        before = members
    return removals
