"""Reconstruct from `run` events when and where each attempt ran, and which attempts overlapped.

The simulated kernel's events are used if the trace has them, otherwise the sandboxer's. Comparisons across real
machines are only as accurate as their clocks.

A sandboxer sees its workloads exit, so an attempt is known to run for as long as the sandboxer that started or adopted
it is alive. If that dies too, the attempt's end is known only to lie between its last event and the next sandboxer's.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from msgspec import Struct

from chaos.trace.events import Event, Trace
from chaos.trace.members import job_of
from chaos.trace.migrations import is_paused, is_resumed
from chaos.trace.processes import interruptions, last_seen_ms, runs_at_end
from chaos.trace.provisional import NOT_ADOPTED, log_position

KEEP = "keep"
REPLACE = "replace"
SANDBOXER_ACTIONS = (("start", "adopt"), "exit")
KERNEL_ACTIONS = (("began",), "emptied")
"""(start actions, end action) as traced by the kernel. `SANDBOXER_ACTIONS` has the same shape."""
FENCING_MS = 2_000
"""A sandboxer that resumes after its lease has expired ends its workloads within this time."""


class ReplicaOrdinals(Struct, frozen=True):
    """The ordinals of a job's `count` replicas: the lowest ones that are not `gaps`."""

    count: int = 0
    gaps: frozenset[int] = frozenset()

    @classmethod
    def of(cls, submission: Event, count: int | None = None) -> ReplicaOrdinals:
        """Read them from a `job` event. `count` overrides its number of replicas."""
        gaps = frozenset(gap for gap in submission.sequence("gaps") if isinstance(gap, int))
        return cls(submission.number("replicas") if count is None else count, gaps)

    @property
    def end(self) -> int:
        """The ordinal of the first surge allocation."""
        return self.count + len(self.gaps)

    def includes(self, ordinal: object, surge: int = 0) -> bool:
        """Return whether an ordinal belongs to a replica, or to one of `surge` surge allocations."""
        return ordinal in range(self.end + surge) and ordinal not in self.gaps

    def listed(self, surge: int = 0) -> list[int]:
        """Return the ordinals of the replicas and of `surge` surge allocations, ascending."""
        return [ordinal for ordinal in range(self.end + surge) if ordinal not in self.gaps]


class Attempt(Struct, frozen=True):
    """One attempt on one node.

    Attributes:
        ended: The event by which it had ended, or None if the trace has none.
        end_ms: Until when it is known to have run.
        certain: Whether it ended at `end_ms`, or still ran when the trace was copied. Otherwise it may have run for
            longer: until `ended`, if there is one.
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
    watchers: dict[Event, Event] = {}  # for each start, the start or adoption by the latest sandboxer
    spans: list[tuple[Event, Event | None]] = []
    paused: dict[tuple[str, str, int], bool] = {}
    for event in first_hand_events(trace):
        key = (event.n, event.text("allocation"), event.number("epoch"))
        do, by_kernel = event.get("do"), (begins, end) == KERNEL_ACTIONS
        if event.has("migration") or do == "start":  # a sandboxer that lost its journal adopts without that state
            paused[key] = is_paused(event)
        is_suspended = paused.get(key, False) if do == "adopt" else is_paused(event)
        if (do in begins and not is_suspended) or is_resumed(event, by_kernel=by_kernel):
            watchers[open_.setdefault(key, event)] = event
        elif key in open_ and (do == end or (is_paused(event) and (do == "switched") == by_kernel)):
            spans.append((open_.pop(key), event))
    spans += [(started, None) for started in open_.values()]
    policies = _disconnect_policies(trace)
    found: dict[str, list[Attempt]] = {}
    for started, ended in spans:
        attempt = _attempt(trace, started, watchers[started], ended, policies)
        found.setdefault(attempt.allocation, []).append(attempt)
    return {
        name: sorted(allocation_attempts, key=lambda a: (a.start_ms, a.epoch))
        for name, allocation_attempts in found.items()
    }


def first_hand_events(trace: Trace) -> list[Event]:
    """Return the `run` events without an agent's. An agent can outlive a workload without noticing its exit."""
    return [event for event in trace.kind("run") if not event.has("by_agent")]


def all_attempts(trace: Trace) -> list[Attempt]:
    """Return the `attempts` of all allocations in one list."""
    return [attempt for history in attempts(trace).values() for attempt in history]


def attempt_end(trace: Trace, watcher: Event, exited: Event | None) -> tuple[Event | None, int, bool]:
    """Return an attempt's `ended`, `end_ms` and `certain`. `watcher` is an event of its last supervisor."""
    if exited is not None and not exited.has("found_dead"):
        return exited, exited.ms - exited.typed("late_ms", int), True
    if exited is not None and exited.has("unwatched_ms"):
        return exited, max(watcher.ms, exited.ms - exited.number("unwatched_ms")), False
    # A successor that did not adopt the attempt proves that it was over, even if the exit itself was never traced.
    sandboxers = trace.derive(_sandboxer_starts).get(watcher.n, ())
    successor = next((start for start in sandboxers if start.hlc > watcher.hlc and start.inc != watcher.inc), None)
    if watcher.get("do") in ("began", "switched") or not (exited or sandboxers):  # the simulated kernel has no watchdog
        last_hlc = trace.incarnations[watcher.n, watcher.inc].last_hlc
        if not trace.may_be_missing(watcher.n, last_hlc):
            return None, trace.events[-1].ms, True
        return None, last_seen_ms(trace, watcher), False
    ended = exited or successor
    if exiting := trace.derive(_exiting).get(_watched_run(watcher)):
        return ended, max(watcher.ms, exiting.ms - exiting.typed("unwatched_ms", int)), False
    return ended, last_seen_ms(trace, watcher), ended is None and runs_at_end(trace, watcher)


def _exiting(trace: Trace) -> dict[tuple[str, str, str, int, int], Event]:
    """Return the events in which a sandboxer saw a process end, but did not have its exit status yet."""
    return {_watched_run(event): event for event in trace.kind("run") if event.get("do") == "exiting"}


def _watched_run(event: Event) -> tuple[str, str, str, int, int]:
    return event.n, event.inc, event.text("allocation"), event.number("epoch"), event.number("restarts")


def _sandboxer_starts(trace: Trace) -> dict[str, list[Event]]:
    """Return the first `process` event of each sandboxer, by node. It follows the sandboxer's adoptions."""
    firsts: dict[str, dict[str, Event]] = {}
    for event in trace.kind("process"):
        if event.get("name") == "sandboxer":
            firsts.setdefault(event.n, {}).setdefault(event.inc, event)
    return {node: list(events.values()) for node, events in firsts.items()}


def _attempt(
    trace: Trace, started: Event, watcher: Event, exited: Event | None, policies: dict[tuple[str, int], Any]
) -> Attempt:
    ended, end_ms, certain = attempt_end(trace, watcher, exited)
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
    the next attempt replaces. A node that restarts an attempt moves nothing, so that counts only as a second copy.
    """
    pairs = []
    for history in attempts(trace).values():
        main, seen = history[0], {(history[0].node, history[0].epoch)}
        for newer in history[1:]:
            is_restart = (newer.node, newer.epoch) in seen and not newer.started.has("migration")
            seen.add((newer.node, newer.epoch))
            follows_main = main.end_ms <= newer.start_ms and not may_have_overlapped(main, newer)
            if newer.node != main.node and not (is_restart and follows_main):
                pairs.append((main, newer))
            if _outlasts(newer, main):
                main = newer
    return sorted(pairs, key=lambda pair: pair[1].started.hlc)


def has_moved(older: Attempt, newer: Attempt) -> bool:
    """Return whether the newer attempt took over. Otherwise it was only a second copy beside the older one."""
    if older.ran_until_job_stop and newer.ran_until_job_stop:
        # The job's stop ended both, in an order that only shows which node heard of it first.
        return newer.is_committed
    return _outlasts(newer, older)


def _outlasts(newer: Attempt, older: Attempt) -> bool:
    if not (older.certain and newer.certain):  # go by what is known
        return newer.end_ms > older.end_ms or (newer.certain and newer.ended is None)
    return older.ended is not None and (newer.ended is None or newer.ended.hlc > older.ended.hlc)


def running_at(history: Iterable[Attempt], at: Event) -> list[Attempt] | None:
    """Return the attempts that were running just after an event, sorted by node, or None if that is not known."""
    running = []
    for attempt in history:
        if attempt.started.hlc <= at.hlc and (attempt.ended is None or attempt.ended.hlc > at.hlc):
            if not attempt.certain and attempt.end_ms <= at.ms:
                return None
            running.append(attempt)
    return sorted(running, key=lambda attempt: attempt.node)


def overlap_ms(older: Attempt, newer: Attempt) -> int:
    """Return for how long both attempts are known to have existed at once."""
    return max(0, min(older.end_ms, newer.end_ms) - newer.start_ms)


def may_have_overlapped(older: Attempt, newer: Attempt) -> bool:
    """Return whether the trace neither shows nor rules out that the older attempt ran when the newer one started."""
    is_ruled_out = older.certain or (older.ended is not None and older.ended.ms <= newer.start_ms)
    return not is_ruled_out and older.end_ms <= newer.start_ms


def overlapped_while_frozen(trace: Trace, older: Attempt, newer: Attempt) -> bool:
    """Return whether two attempts overlapped only because the older one's sandboxer was frozen, and could not fence it.

    The freeze must have begun before the newer attempt, and the sandboxer may run for only `FENCING_MS` afterwards.
    """
    end_ms = newer.start_ms + overlap_ms(older, newer)
    freezes = [
        freeze
        for freeze in trace.derive(interruptions)
        if (freeze.kind, freeze.process, freeze.node) == ("freeze", "sandboxer", older.node)
    ]
    thaw_ms = max((freeze.until_ms for freeze in freezes if freeze.earliest_ms <= newer.start_ms), default=0)
    later_ms = sum(min(f.until_ms, end_ms) - f.since_ms for f in freezes if thaw_ms <= f.since_ms < end_ms)
    return thaw_ms > 0 and end_ms - thaw_ms - later_ms <= FENCING_MS


def gap_ms(older: Attempt, newer: Attempt) -> int | None:
    """Return the least time from the older attempt's end to the newer one's start.

    It is negative if they overlapped, and None if that is unknown.
    """
    if older.ended is None or may_have_overlapped(older, newer):
        return None
    return newer.start_ms - (older.end_ms if older.certain or overlap_ms(older, newer) else older.ended.ms)
