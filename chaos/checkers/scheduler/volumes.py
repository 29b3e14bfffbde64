"""The checker for local volumes."""

from __future__ import annotations

from collections.abc import Iterable

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace


def local_volumes(trace: Trace) -> Finding:
    """Check that a local volume has one node and one live writer, and is not removed while it is in use.

    Also check that no node creates a volume again once a workload has been given it.
    """
    verdict = Verdict("local-volumes")
    for _, events in applied_from_start(trace, "place", "volume"):
        first: dict[str, Event] = {}  # by volume, the event that bound it
        users: dict[str, dict[tuple[str, int], Event]] = {}  # by volume, its placements that have not been released
        for event in events:
            action = event.text("do")
            if event.k == "volume":
                volume, state = event.text("volume"), event.text("state")
                if action == "adopt":
                    first[volume] = event
                elif action == "remove" and state != "unknown":
                    first.pop(volume, None)
                    for user in users.pop(volume, {}).values():
                        if state not in ("new", "missing"):  # otherwise the user only waited for the files
                            text = f"{volume} was removed while {user.text('allocation')} used it"
                            verdict.violated(text, user, event)
                continue
            attempt = event.text("allocation"), event.number("epoch")
            if action == "release":
                for placements in users.values():
                    placements.pop(attempt, None)
            elif action == "bind":
                for volume in event.mapping("volumes"):
                    placements = users.setdefault(volume, {})
                    _check_placement(verdict, volume, event, first.setdefault(volume, event), placements.values())
                    placements[attempt] = event
    _check_creations(verdict, trace)
    return verdict.finding("no allocation with a local volume was placed")


def _check_placement(verdict: Verdict, volume: str, event: Event, bound: Event, live: Iterable[Event]) -> None:
    verdict.checked += 1
    if bound.text("node") != event.text("node"):
        verdict.violated(f"{volume} is on {bound.text('node')}, but was used on {event.text('node')}", bound, event)
    is_writer = event.mapping("volumes")[volume]
    for other in live if is_writer else ():
        if other.mapping("volumes").get(volume):
            names = f"{other.text('allocation')} and {event.text('allocation')}"
            verdict.violated(f"{names} were both live writers of {volume}", other, event)


def _check_creations(verdict: Verdict, trace: Trace) -> None:
    opened: dict[tuple[str, int], Event] = {}
    for event in trace.kind("mount"):
        key = (event.text("volume"), event.number("index"))
        if event.text("do") == "open":
            opened.setdefault(key, event)
        elif (used := opened.get(key)) is not None:
            verdict.violated(f"{event.n} created {key[0]} again, after {used.text('allocation')} used it", used, event)
