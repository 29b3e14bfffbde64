"""Reconstruct what the majority believed of each allocation: where it was placed, and when it waited for a node."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence

from msgspec import Struct

from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.events import Event, Trace
from chaos.trace.members import job_of
from chaos.trace.nodes import node_changes


class Placement(Struct):
    """An attempt in the log. Each event is that of the first replica that applied the entry.

    Attributes:
        absences: Each loss of its node while the attempt was live, with the node's return if it came before `release`.
    """

    bind: Event
    release: Event | None = None
    absences: list[tuple[Event, Event | None]] = []

    @property
    def given_up(self) -> Event | None:
        """The loss of its node from which it never returned, or else its release."""
        return self.absences[-1][0] if self.absences and self.absences[-1][1] is None else self.release


class Wait(Struct, frozen=True):
    """A time in which an allocation had no node. `ended` is its placement, the end of the need for one, or None."""

    began: Event
    ended: Event | None


def first_applied(events: Iterable[Event], *fields: str) -> list[Event]:
    """Return one event for each change, which its log index and these fields identify. Every replica traces it."""
    first: dict[tuple[object, ...], Event] = {}
    for event in events:
        first.setdefault(
            (
                event.k,
                event.number("index"),
                *(str(event.get(name) if event.declares(name) else None) for name in fields),
            ),
            event,
        )
    return list(first.values())


def placements(trace: Trace) -> dict[str, list[Placement]]:
    """Return the placements of each allocation, in the order of the log."""
    found: dict[str, list[Placement]] = {}
    live_on: dict[str, dict[tuple[str, int], Placement]] = {}
    changes = [*first_applied(trace.kind("place"), "do", "allocation", "epoch"), *trace.derive(node_changes)]
    # The sort is stable, so the releases of a registration come before it.
    for event in sorted(changes, key=lambda event: event.number("index")):
        live = live_on.setdefault(event.text("node"), {})
        if event.k == "node":
            for placement in live.values():
                _follow_node(placement, event)
            continue
        key = event.text("allocation"), event.number("epoch")
        if event.text("do") == "bind":
            live[key] = Placement(event)
            found.setdefault(key[0], []).append(live[key])
        elif event.text("do") == "release" and key in live:
            live.pop(key).release = event
    return found


def _follow_node(placement: Placement, change: Event) -> None:
    is_absent = bool(placement.absences) and placement.absences[-1][1] is None
    if change.text("do") == "lost" and not is_absent:
        placement.absences.append((change, None))
    elif change.text("do") == "register" and is_absent:
        placement.absences[-1] = placement.absences[-1][0], change


def waits(trace: Trace) -> dict[str, list[Wait]]:
    """Return the waits of each allocation that ended in a placement, or that a planner traced as `blocked`."""
    evidence: dict[str, list[Event]] = {
        name: [one.bind for one in own] for name, own in trace.derive(placements).items()
    }
    for event in trace.kind("blocked"):
        for allocation in event.sequence("allocations"):
            evidence.setdefault(str(allocation), []).append(event)
    found: dict[str, list[Wait]] = {}
    for allocation, events in evidence.items():
        by_start = {wait.began: wait for event in events if (wait := _wait_around(trace, allocation, event))}
        found[allocation] = sorted(by_start.values(), key=lambda wait: wait.began.hlc)
    return found


def _wait_around(trace: Trace, allocation: str, event: Event) -> Wait | None:
    """Return the wait that a placement ends or that a `blocked` event lies in. A copy that still runs has none."""
    own = trace.derive(placements).get(allocation, [])
    following = bisect_left(own, event.hlc, key=lambda placement: placement.bind.hlc)
    ended_before = _end_before(own[following - 1], event) if following else None
    demand = _demand_around(trace.derive(_demands).get(job_of(allocation), ()), allocation, event)
    if demand is None or (following and ended_before is None):
        return None
    began = max(filter(None, (demand.began, ended_before)), key=lambda event: event.hlc)
    ends = filter(None, (demand.ended, own[following].bind if following < len(own) else None))
    return Wait(began, min(ends, key=lambda event: event.hlc, default=None))


def _end_before(placement: Placement, event: Event) -> Event | None:
    """Return the release or the loss of the node after which the majority no longer counted on an attempt."""
    for lost, returned in placement.absences:
        if lost.hlc <= event.hlc and (returned is None or event.hlc < returned.hlc):
            return lost
    return placement.release if placement.release and placement.release.hlc <= event.hlc else None


def _demands(trace: Trace) -> dict[str, list[Event]]:
    """Return the submissions and stops that changed each job, and the starts of its periodic runs."""
    changes = [event for event in trace.kind("job") if event.text("outcome") not in ("", "unchanged")]
    changes += [event for event in trace.kind("roll") if event.has("due_ms")]
    by_job: dict[str, list[Event]] = {}
    for event in sorted(first_applied(changes, "job"), key=lambda event: event.hlc):
        by_job.setdefault(event.text("job"), []).append(event)
    return by_job


def _demand_around(changes: Sequence[Event], allocation: str, event: Event) -> Wait | None:
    """Return the period around an event in which the job wanted the allocation, or None if it did not."""
    ordinal, began = allocation.rpartition(".")[2], None
    for change in changes:
        is_wanted = change.k == "roll" or _wants(change, int(ordinal) if ordinal.isdecimal() else -1)
        if change.hlc > event.hlc:
            if not is_wanted:
                return None if began is None else Wait(began, change)
        elif not is_wanted:
            began = None
        elif began is None or change.k == "roll":
            began = change
    return None if began is None else Wait(began, None)


def _wants(submission: Event, ordinal: int) -> bool:
    return submission.text("outcome") != "stopped" and ReplicaOrdinals.of(submission).includes(ordinal)
