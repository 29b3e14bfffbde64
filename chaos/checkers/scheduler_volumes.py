"""The checker for local volumes."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler_placement import applied_from_start
from chaos.trace.events import Event, Trace


def local_volumes(trace: Trace) -> Finding:
    """Check that a local volume has one node and one live writer, and is not removed while it is in use."""
    verdict = Verdict("local-volumes")
    for _, events in applied_from_start(trace, "place", "volume"):
        first: dict[str, Event] = {}  # by volume, the placement that bound it
        live: dict[tuple[str, int], Event] = {}  # the placements with volumes that have not been released
        for event in events:
            attempt, action = (event.text("allocation"), event.number("epoch")), event.text("do")
            if event.k == "volume":
                volume = event.text("volume")
                first.pop(volume, None)
                for user in live.values():
                    if volume in user.mapping("volumes"):
                        verdict.violated(f"{volume} was removed while {user.text('allocation')} used it", user, event)
            elif action == "release":
                live.pop(attempt, None)
            elif action == "bind" and event.mapping("volumes"):
                _check_placement(verdict, event, first, list(live.values()))
                live[attempt] = event
    return verdict.finding("no allocation with a local volume was placed")


def _check_placement(verdict: Verdict, event: Event, first: dict[str, Event], live: list[Event]) -> None:
    for volume, writes in event.mapping("volumes").items():
        verdict.checked += 1
        bound = first.setdefault(volume, event)
        if bound.text("node") != event.text("node"):
            verdict.violated(f"{volume} is on {bound.text('node')}, but was used on {event.text('node')}", bound, event)
        for other in live if writes else ():
            if other.mapping("volumes").get(volume):
                names = f"{other.text('allocation')} and {event.text('allocation')}"
                verdict.violated(f"{names} were both live writers of {volume}", other, event)
