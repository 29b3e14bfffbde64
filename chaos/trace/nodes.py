"""When nodes registered, were declared lost and were removed, and when replicas were removed."""

from __future__ import annotations

from chaos.trace.events import Event, Trace
from chaos.trace.raft_state import configuration_of


def node_changes(trace: Trace) -> list[Event]:
    """Return the first event of each registration, loss and removal, in the order of the log.

    Every replica traces a change when it applies the entry. One that was cut off or restarted does so much later, which
    must not look like another change.
    """
    first: dict[tuple[int, str, str], Event] = {}
    for event in trace.kind("node"):
        if event.get("do") in ("lost", "register", "removed"):
            first.setdefault((event.number("index"), event.text("node"), event.text("do")), event)
    return sorted(first.values(), key=lambda event: event.number("index"))


def removals(trace: Trace) -> dict[str, Event]:
    """Return the event that removed each node or replica that is no longer part of the cluster."""
    latest = {event.text("node"): event for event in trace.derive(node_changes)}
    found = {node: event for node, event in latest.items() if event.get("do") == "removed"}
    configurations = filter(None, map(configuration_of, trace.kind("note")))
    members: set[str] = set()
    for configuration in sorted(configurations, key=lambda configuration: configuration.index):
        before, members = members, {*configuration.all_voters, *configuration.learners}
        found = {name: event for name, event in found.items() if name not in members}
        found |= dict.fromkeys(before - members, configuration.event)
    return found
