"""Reconstruct from `run` events when and where each attempt ran, and which attempts overlapped.

The simulated kernel's events are used if the trace has them, otherwise the sandboxer's. Comparisons across real
machines are only as accurate as their clocks.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from msgspec import Struct

from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals
from chaos.trace.members import job_of
from chaos.trace.migrations import is_paused, is_resumed
from chaos.trace.provisional import NOT_ADOPTED, log_position

KEEP = "keep"
REPLACE = "replace"
SANDBOXER_ACTIONS = (("start", "adopt"), "exit")
KERNEL_ACTIONS = (("began",), "emptied")
"""(start actions, end action) as traced by the kernel. `SANDBOXER_ACTIONS` has the same shape."""


class Attempt(Struct, frozen=True):
    """One attempt on one node.

    If its exit is not in the trace, `ended` is None and `end_ms` is the end of the trace. In that case `certain` is
    False if the node's last events may be missing.
    """

    allocation: str
    epoch: int
    started: Event
    ended: Event | None
    end_ms: int
    certain: bool
    keeps: bool
    """Whether it may keep running without a lease (`on_disconnect: keep`)."""
    replaceable: bool = False
    """Whether the attempt may overlap with its replacement after its node is lost (`on_disconnect: replace`)."""
    ran_until_job_stop: bool = False
    """Whether the attempt was still running when its job was stopped."""
    is_committed: bool = True
    """Whether the attempt is in the Raft log. A provisional attempt enters the log when a merge adopts it."""

    @property
    def start_ms(self) -> int:
        """The start time."""
        return self.started.ms

    @property
    def node(self) -> str:
        """The node it ran on."""
        return self.started.n


def attempts(trace: Trace) -> dict[str, list[Attempt]]:
    """Return the attempts of each allocation, in start order.

    An attempt appears twice if a sandboxer lost its state and ran it again under the same token, or if it
    was resumed. The time for which a migration paused it is left out.
    """
    begins, end = (
        KERNEL_ACTIONS if any(event.get("do") == "began" for event in trace.kind("run")) else SANDBOXER_ACTIONS
    )
    open_: dict[tuple[str, str, int], Event] = {}
    spans: list[tuple[Event, Event | None]] = []
    for event in trace.kind("run"):
        key = (event.n, event.text("allocation"), event.number("epoch"))
        do, by_kernel = event.get("do"), (begins, end) == KERNEL_ACTIONS
        if (do in begins and not is_paused(event)) or is_resumed(event, by_kernel=by_kernel):
            open_.setdefault(key, event)
        elif key in open_ and (do == end or (is_paused(event) and (do == "switched") == by_kernel)):
            spans.append((open_.pop(key), event))
    spans += [(started, None) for started in open_.values()]
    policies = _disconnect_policies(trace)
    found: dict[str, list[Attempt]] = {}
    for started, ended in spans:
        attempt = _attempt(trace, started, ended, policies)
        found.setdefault(attempt.allocation, []).append(attempt)
    return {
        name: sorted(allocation_attempts, key=lambda a: (a.start_ms, a.epoch))
        for name, allocation_attempts in found.items()
    }


def all_attempts(trace: Trace) -> list[Attempt]:
    """Return the `attempts` of all allocations in one list."""
    return [attempt for history in attempts(trace).values() for attempt in history]


def _attempt(trace: Trace, started: Event, ended: Event | None, policies: dict[tuple[str, int], Any]) -> Attempt:
    for fault in trace.derive(powered_off).get(started.n, ()):
        if started.hlc < fault.hlc and (ended is None or fault.hlc < ended.hlc):
            ended = fault
    last = trace.incarnations[started.n, started.inc].last_hlc
    certain = ended is not None or not trace.may_be_missing(started.n, last)
    end_ms = ended.ms if ended is not None else trace.events[-1].ms
    allocation, epoch = started.text("allocation"), started.number("epoch")
    policy = started.get("on_disconnect", policies.get((allocation, epoch)))
    stops = trace.derive(_job_stops).get(job_of(allocation), ())
    return Attempt(
        allocation,
        epoch,
        started,
        ended,
        end_ms,
        certain,
        keeps=policy == KEEP,
        replaceable=policy == REPLACE,
        ran_until_job_stop=any(started.ms <= stop.ms <= end_ms for stop in stops),
        is_committed=log_position(trace, allocation, epoch) != NOT_ADOPTED,
    )


def _job_stops(trace: Trace) -> dict[str, list[Event]]:
    """Return the first event of each stop, by job. A replica that restarts or catches up traces the stop again."""
    first: dict[tuple[str, int], Event] = {}
    for event in trace.kind("job"):
        if event.get("outcome") == "stopped":
            first.setdefault((event.text("job"), event.number("index")), event)
    stops: dict[str, list[Event]] = {}
    for (job, _), event in first.items():
        stops.setdefault(job, []).append(event)
    return stops


def _disconnect_policies(trace: Trace) -> dict[tuple[str, int], Any]:
    """Return each attempt's `on_disconnect` policy, which kernel events do not carry."""
    events = [event for event in trace.kind("run") if event.has("on_disconnect")]
    return {(event.text("allocation"), event.number("epoch")): event.get("on_disconnect") for event in events}


def powered_off(trace: Trace) -> dict[str, list[Event]]:
    """Return the power-loss faults of each node, in order."""
    found: dict[str, list[Event]] = {}
    for interval in trace.derive(fault_intervals):
        if interval.node_effect.powered_off:
            for node in interval.nodes:
                found.setdefault(node, []).append(interval.fault)
    return found


def placed_attempts(trace: Trace) -> list[tuple[Event, Event | None]]:
    """Return the first event of each placement, provisional or not, and the attempt's start if the trace has one."""
    binds: dict[tuple[str, int], Event] = {}
    for event in trace.kind("place", "provisional"):
        if event.get("do") in ("bind", "place"):
            binds.setdefault((event.text("allocation"), event.number("epoch")), event)
    starts: dict[tuple[str, int], Event] = {}
    for allocation, history in attempts(trace).items():
        for attempt in history:
            starts.setdefault((allocation, attempt.epoch), attempt.started)
    return [(bind, starts.get(key)) for key, bind in binds.items()]


def overlap_candidates(trace: Trace) -> list[tuple[Attempt, Attempt]]:
    """Pair each attempt with the previous one of its allocation, and with the last-ending one that overlaps it."""
    pairs = []
    for found in attempts(trace).values():
        longest = found[0]
        for older, newer in pairwise(found):
            pairs.append((older, newer))
            longest = max(longest, older, key=lambda attempt: attempt.end_ms)
            if longest is not older and longest.end_ms > newer.start_ms:
                pairs.append((longest, newer))
    return sorted(pairs, key=lambda pair: pair[1].started.hlc)


def relocations(trace: Trace) -> list[tuple[Attempt, Attempt]]:
    """Return each attempt that started on another node than the allocation's main copy, paired with that copy.

    The main copy is the earlier attempt that ran last. A second copy that was stopped again, as by a merge, is not what
    the next attempt replaces.
    """
    pairs = []
    for history in attempts(trace).values():
        main = history[0]
        for newer in history[1:]:
            if newer.node != main.node:
                pairs.append((main, newer))
            if has_moved(main, newer):
                main = newer
    return sorted(pairs, key=lambda pair: pair[1].started.hlc)


def has_moved(older: Attempt, newer: Attempt) -> bool:
    """Return whether the newer attempt took over. Otherwise it was only a second copy beside the older one."""
    if older.ran_until_job_stop and newer.ran_until_job_stop:
        # The job's stop ended both, in an order that only shows which node heard of it first.
        return newer.is_committed
    if older.ended is None:
        return not older.certain  # its node's trace ends early, so it may have ended at any time
    return newer.ended is None or newer.ended.hlc > older.ended.hlc


def running_at(history: Iterable[Attempt], at: Event) -> list[Attempt]:
    """Return the attempts that are known to have been running just after an event, sorted by node."""
    begun = (attempt for attempt in history if attempt.started.hlc <= at.hlc)
    running = (attempt for attempt in begun if (attempt.ended.hlc > at.hlc if attempt.ended else attempt.certain))
    return sorted(running, key=lambda attempt: attempt.node)


def overlap_ms(older: Attempt, newer: Attempt) -> int:
    """Return how long both attempts ran at once."""
    return max(0, min(older.end_ms, newer.end_ms) - newer.start_ms)


def gap_ms(older: Attempt, newer: Attempt) -> int | None:
    """Return the time from the older attempt's end to the newer one's start: negative on overlap, None if unknown."""
    return None if older.ended is None else newer.start_ms - older.end_ms
