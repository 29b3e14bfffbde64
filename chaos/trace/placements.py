"""Reconstruct what the majority believed of each allocation: where it was placed, and when it waited for a node."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec import Struct

from chaos.trace.attempts import ReplicaOrdinals, all_attempts
from chaos.trace.events import Event, Trace
from chaos.trace.members import job_of
from chaos.trace.nodes import node_changes
from chaos.trace.raft_state import SNAPSHOT_INSTALL
from scheduler.model.migration import Phase


class Placement(Struct):
    """An attempt in the log. Each event is that of the first replica that applied the entry.

    Attributes:
        release: The end of the attempt in the log, or the restore of a backup that does not contain it.
        absences: Each loss of its node while the attempt was live, with the node's return if it came before `release`.
    """

    bind: Event
    release: Event | None = None
    absences: list[tuple[Event, Event | None]] = []


class Wait(Struct, frozen=True):
    """A time in which an allocation had no node. `ended` is its placement, its node's return, a stop, or None."""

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
    return _follow_log(trace, {})


def log_start(trace: Trace) -> Event | None:
    """Return the `apply` event with the lowest index, if earlier entries are missing, as after a rotation of files."""
    first = min(trace.kind("apply"), key=lambda event: event.number("first"), default=None)
    return first if first is not None and first.number("first") > 1 else None


def earlier_placements(trace: Trace) -> dict[tuple[str, str, int], Placement]:
    """Return the attempts that were placed before `log_start`, by (allocation, node, epoch).

    Only their nodes know of them. So `bind` is their start there, and `release` may be their end there.
    """
    if (start := log_start(trace)) is None:
        return {}
    found: dict[tuple[str, str, int], Placement] = {}
    live_on: dict[str, dict[tuple[str, int], Placement]] = {}
    for attempt in all_attempts(trace):
        if attempt.epoch < start.number("first"):  # an epoch is the index of a placement
            placement = found.setdefault((attempt.allocation, attempt.node, attempt.epoch), Placement(attempt.started))
            placement.release = attempt.ended if attempt.ended and attempt.ended.hlc < start.hlc else None
            live_on.setdefault(attempt.node, {})[attempt.allocation, attempt.epoch] = placement
    _follow_log(trace, live_on)
    return found


def _follow_log(trace: Trace, live_on: dict[str, dict[tuple[str, int], Placement]]) -> dict[str, list[Placement]]:
    """Return the placements in the log. `live_on` has the earlier ones by node, and those are updated too."""
    found: dict[str, list[Placement]] = {}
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
    for restore, backup_index in trace.derive(_restores).items():
        for placement in (one for own in found.values() for one in own if one.release is None):
            if backup_index < placement.bind.number("index") < restore.number("index"):
                placement.release = restore
    return found


def _restores(trace: Trace) -> dict[Event, int]:
    """Return the events in which a replica loaded a backup, each with the log index at which the backup was made.

    A restored cluster continues at a much higher index, but with the backup's prefix hash.
    """
    made_at = {event.text("ph"): event.number("index") for event in reversed(trace.kind("disk", "apply"))}
    installs = (event for event in trace.kind("disk") if event.text("op") == SNAPSHOT_INSTALL and event.text("ph"))
    return {event: made_at[event.text("ph")] for event in installs if made_at[event.text("ph")] < event.number("index")}


def _follow_node(placement: Placement, change: Event) -> None:
    is_absent = bool(placement.absences) and placement.absences[-1][1] is None
    if change.text("do") == "lost" and not is_absent and placement.release is None:
        placement.absences.append((change, None))
    elif change.text("do") == "register" and is_absent:
        placement.absences[-1] = placement.absences[-1][0], change


def homes(trace: Trace) -> dict[str, list[Placement]]:
    """Return the `placements` without the destinations of migrations that were never committed."""
    is_committed: dict[tuple[str, int], bool] = {}
    for event in trace.kind("migrate"):
        key = event.text("allocation"), event.number("id")  # the ID is also the epoch of the destination's attempt
        is_committed[key] = is_committed.get(key, False) or event.text("do") in (Phase.COMMITTED, Phase.SUCCEEDED)
    return {
        allocation: [one for one in own if is_committed.get((allocation, one.bind.number("epoch")), True)]
        for allocation, own in trace.derive(placements).items()
    }


def waits(trace: Trace) -> dict[str, list[Wait]]:
    """Return the waits of each allocation that ended in a placement, or that a planner traced as `blocked`."""
    evidence: dict[str, list[Event]] = {name: [one.bind for one in own] for name, own in trace.derive(homes).items()}
    for event in trace.kind("blocked"):
        for allocation in event.sequence("allocations"):
            evidence.setdefault(str(allocation), []).append(event)
    found: dict[str, list[Wait]] = {}
    for allocation, events in evidence.items():
        by_start = {wait.began: wait for event in events if (wait := _wait_around(trace, allocation, event))}
        own = sorted(by_start.values(), key=lambda wait: wait.began.hlc)
        # A periodic job's next run takes over the wait of the last one.
        found[allocation] = [
            wait if wait.ended and wait.ended.hlc <= later.began.hlc else Wait(wait.began, later.began)
            for wait, later in pairwise(own)
        ] + own[-1:]
    return found


def _wait_around(trace: Trace, allocation: str, event: Event) -> Wait | None:
    """Return the wait that a placement ends or that a `blocked` event lies in. A copy that still runs has none."""
    own = trace.derive(homes).get(allocation, [])
    following = bisect_left(own, event.hlc, key=lambda placement: placement.bind.hlc)
    ended_before, returned = _end_before(own[following - 1], event) if following else (None, None)
    demand = _demand_around(trace.derive(_demands).get(job_of(allocation), ()), allocation, event)
    if demand is None or (following and ended_before is None):
        return None
    began = max(filter(None, (demand.began, ended_before)), key=lambda event: event.hlc)
    restore = next((restore for restore in trace.derive(_restores) if restore.hlc > event.hlc), None)
    ends = filter(None, (demand.ended, returned, restore, own[following].bind if following < len(own) else None))
    return Wait(began, min(ends, key=lambda event: event.hlc, default=None))


def _end_before(placement: Placement, event: Event) -> tuple[Event | None, Event | None]:
    """Return the release or loss after which the majority gave up an attempt, and the lost node's return."""
    for lost, returned in placement.absences:
        if lost.hlc <= event.hlc and (returned is None or event.hlc < returned.hlc):
            return lost, returned
    return placement.release if placement.release and placement.release.hlc <= event.hlc else None, None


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
