"""When nodes registered, were declared lost and were removed."""

from __future__ import annotations

from chaos.trace.events import Event, Trace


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
