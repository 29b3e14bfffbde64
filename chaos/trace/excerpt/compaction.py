"""Reduce the past of a trace to the events that still describe the cluster's state.

Checkers rebuild the state from events, and treat missing events as a reason not to decide. A trace that simply began
with the run would turn most of them off. So the past is compacted like a log: an event is omitted once a later one
supersedes it, or its job has been garbage collected. A kind of event that no rule here names is kept.

The kept events are marked `Event.is_past`. A note for each process counts its omitted events, so that a reader can
still tell them from lost ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Hashable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.faults import injected_faults
from chaos.trace.raft_state import STATE_REPLACED
from cluster.trace_codes import NoteCode
from cluster.trace_events import KINDS
from cluster.trace_events.base import Applied

OMISSION_TEXT: Final = "events of other runs are omitted"
LATEST_KEPT: Final = 2
"""How many events with the same `_state_key` are kept. Some checkers also need the state before the current one."""

_APPLIED: Final = frozenset(kind for kind, declaration in KINDS.items() if issubclass(declaration, Applied))
_OF_ONE_RUN: Final = frozenset({"output", "assertion", "operation", "member", "http", "admin", "test-step"})
_OF_JOB: Final = frozenset({"run", "secret", "mount", "provisional", "version", "autoscale-input", "blocked"})
_TRANSIENT: Final = _OF_ONE_RUN | {"drop", "conn", "inv", *(kind for kind in KINDS if kind.startswith("gateway."))}
_SUPERSEDED: Final = frozenset({"meta", "note", "store", "role", "vote", "digest", "lease", "path", "clock", "process"})
_ELECTION_MESSAGES: Final = ("vote-request", "vote-reply", "timeout-now")


def compact(
    trace: Trace, cut_hlc: int, *, run: str = "", lagging: Container[Event] = (), is_checkpoint: bool = False
) -> list[Event]:
    """Return the events from `cut_hlc` on, and the compacted past. The trace may have been compacted before.

    Args:
        trace: A cluster's trace.
        cut_hlc: Where the past ends. A cut by the hybrid clock never puts an effect before its cause.
        run: If given, the logs and client operations of concurrent runs are omitted too.
        lagging: Events that followed the cut although their clocks precede it.
        is_checkpoint: More events will follow, so also keep idle processes, active faults and writes to be retried.
    """
    log = _Log(trace, cut_hlc)
    past = _Past(trace, cut_hlc, log, is_checkpoint)
    by_incarnation: dict[Incarnation, list[Event]] = {}
    for event in trace:
        by_incarnation.setdefault((event.n, event.inc), []).append(event)

    compacted = []
    for events in by_incarnation.values():
        kept = {}
        for event in events:
            if event.hlc < cut_hlc and event not in lagging:
                if past.needs(event):
                    kept[event] = replace(log.ranges.get(event, event), is_past=True)
            elif event.k in _APPLIED:
                if log.needs(event):
                    kept[event] = replace(event, is_past=event in log.replayed)
            elif event.k == "catalog":  # a late one describes the state at an index in the past
                kept[event] = replace(event, is_past=event.number("index") < log.last_index)
            elif not (run and event.k in _OF_ONE_RUN and event.text("run") != run):
                kept[event] = event
        if kept or is_checkpoint:
            headers = (event for event in events if event.hlc < cut_hlc and _is_header(event))
            kept |= {event: replace(event, is_past=True) for event in headers}
            compacted += [*kept.values(), *_omission_note(events, list(kept), cut_hlc)]
    return compacted


def _is_header(event: Event) -> bool:
    """Return whether the other events of the process cannot be understood without this one."""
    return event.k in ("meta", "store") or (event.k == "note" and event.has("dropped") and not event.has("omitted"))


def _omission_note(events: Sequence[Event], kept: Sequence[Event], cut_hlc: int) -> Iterator[Event]:
    """Yield a note that accounts for the events of one process that are not kept, if there are any."""
    omitted = len({event.i for event in events} - {event.i for event in kept} - {0})
    past = [event for event in events if event.hlc < cut_hlc]
    notes = [event for event in past if event.k == "note" and event.has("omitted")]
    omitted_before = sum(note.number("omitted") for note in notes)
    fields: dict[str, object] = {"text": OMISSION_TEXT, "omitted": omitted + omitted_before}

    # A gap in the past stays a gap, but is reported as one, so that `trace-complete` does not blame this run.
    numbers = {event.i for event in past} - {0}
    missing = max(
        [max(numbers, default=0) - len(numbers) - omitted_before, *(note.number("dropped") for note in notes)]
    )
    if missing > 0:
        fields["dropped"] = missing
    if fields["omitted"] or missing > 0:
        at = past[-1] if past else events[0]  # so that a process that has exited keeps the time of its last event
        yield Event(at.hlc, at.n, at.inc, 0, at.t, "note", fields, at.lc, is_past=True)


class _Log:
    """Decide which applied changes still matter.

    The decision depends on the log index and not on the time, because a restarted replica applies the log again.

    Attributes:
        last_index: The highest index that was applied before the cut.
        ranges: For the last of several consecutive `commit` or `apply` events, one event that covers them all.
        replicas: The incarnations whose applied changes are kept.
        replayed: The events that only repeat what some replica applied before the cut.
    """

    def __init__(self, trace: Trace, cut_hlc: int) -> None:
        """Find how far the log was applied at `cut_hlc`, and which jobs and other subjects had ended by then."""
        self.ranges = _merged_ranges([event for event in trace.kind("commit", "apply") if event.hlc < cut_hlc])
        applies = [event for event in self.ranges.values() if event.k == "apply"]
        self.replicas = _covering_replicas(trace, cut_hlc, applies)
        self.last_index = max((event.number("index") for event in applies), default=0)

        # The trace may have been compacted before. A replica that replays its log traces the changes that were omitted
        # then once more, and they must stay omitted.
        compacted_applies = (event for event in trace.kind("apply") if event.is_past)
        self._compacted_index = max((event.number("index") for event in compacted_applies), default=0)
        changes = [event for event in trace.kind(*_APPLIED) if event.number("index") <= self.last_index]
        self._kept_before = {_change_key(event) for event in changes if event.is_past}
        changes = [event for event in changes if not self._was_omitted(event)]

        # `needs` reads `_ended_at`, so the order of the remaining steps matters.
        busy_jobs = _busy_jobs(trace, cut_hlc)
        self._ended_at = _end_indexes(changes, busy_jobs)
        submitted = {event.text("job") for event in trace.kind("job") if self.needs(event)}
        # A job that was created without a quorum has no `job` event until its merge.
        forked = {event.text("job") for event in trace.kind("provisional")} - self._ended_at.keys()
        self._jobs = busy_jobs | submitted | forked
        self._end_unused_objects(trace)
        self.replayed = _replayed(list(filter(self.needs, changes)), cut_hlc)

    def _end_unused_objects(self, trace: Trace) -> None:
        """Omit the past changes of secrets and configs whose namespace has no job left.

        Deletion does not end them: `revision-keeps-its-values` must know of a removed secret for as long as a job may
        have used it.
        """
        namespaces = {job.partition("/")[0] for job in self._jobs}
        for event in trace.kind("object"):
            if event.text("object").partition("/")[0] not in namespaces:
                self._ended_at |= dict.fromkeys(_subjects(event), self.last_index)

    def needs(self, change: Event) -> bool:
        """Return whether an applied change concerns something that still existed at the cut."""
        if self._was_omitted(change):
            return False
        index, subjects = change.number("index"), _subjects(change)
        return not subjects or any(index > self._ended_at.get(subject, -1) for subject in subjects)

    def has_job_of(self, event: Event) -> bool:
        """Return whether the event concerns no job, or one that still existed at the cut."""
        epoch = event.number("epoch") if event.declares("epoch") else -1
        # An epoch is the index of a placement, so it tells a job from a collected one with the same name.
        return all(job in self._jobs and not 0 < epoch <= self._ended_at.get(job, 0) for job in _subjects(event))

    def may_be_retried(self, event: Event) -> bool:
        """Return whether the event is a try of a write to a job that exists, or that it may yet create."""
        if event.k != "op" or event.text("op") == "read":
            return False
        job = event.text("key")
        return job in self._jobs or not (event.is_past or job in self._ended_at)

    def _was_omitted(self, change: Event) -> bool:
        return change.number("index") <= self._compacted_index and _change_key(change) not in self._kept_before


def _end_indexes(changes: Sequence[Event], busy_jobs: Container[str]) -> dict[str, int]:
    """Return, by subject, the log index up to which its changes are obsolete. The last end of a name counts."""
    ended_at: dict[str, int] = {}
    for event in sorted(filter(_ends_subject, changes), key=lambda event: event.number("index")):
        ended_at |= {name: event.number("index") for name in _subjects(event) if name not in busy_jobs}
    # The shard ring never ends, but each of its versions supersedes the earlier ones.
    ring_indexes = sorted({event.number("index") for event in changes if event.k == "shard"})
    ended_at["ring"] = max(ring_indexes[:-LATEST_KEPT], default=0)
    return ended_at


def _change_key(change: Event) -> Hashable:
    return change.number("index"), change.k, *_subjects(change)


def _subjects(event: Event) -> list[str]:
    """Return what an event is about, if that can cease to exist. A job is named by its ID alone."""
    match event.k:
        case "shard":
            return ["ring"]
        case "address":
            return [f"address {event.text('owner')}"]
        case "volume":
            return [f"volume {event.text('volume')}"]
        case "object":
            return [f"object {event.text('object')}"]
        case "status":
            return [_job_of(report[0]) for report in event.rows("reports", str, int, int, str)]
        case "preempt":
            return [event.text("job"), *(_job_of(str(victim)) for victim in event.sequence("victims"))]
    if event.declares("job") and event.text("job"):
        return [event.text("job")]
    if event.declares("allocation") and event.text("allocation"):
        return [_job_of(event.text("allocation"))]
    return []


def _job_of(allocation: str) -> str:
    return allocation.rpartition(".")[0]


def _ends_subject(change: Event) -> bool:
    endings = {"job": "collect", "address": "free", "volume": "remove"}
    return change.k in endings and change.text("do") == endings[change.k]


def _busy_jobs(trace: Trace, cut_hlc: int) -> set[str]:
    """Return the jobs with a process or a request that spans the cut. They matter even if they were collected."""
    running = set()
    for event in trace.kind("run"):
        attempt = event.text("allocation"), event.number("epoch")
        if event.text("do") == "start":
            running.add(attempt)
        elif event.text("do") == "exit" and event.hlc < cut_hlc:
            running.discard(attempt)
    requests = {event.text("id") for event in trace.kind("op") if event.hlc >= cut_hlc}
    requested = {event.text("job") for event in trace.kind("job") if event.text("request_id") in requests}
    return requested | {_job_of(allocation) for allocation, _ in running}


def _merged_ranges(events: Sequence[Event]) -> dict[Event, Event]:
    """Map the last of each series of consecutive index ranges to a copy that starts where the series does."""
    firsts: dict[Event, int] = {}
    latest: dict[tuple[str, str, str], Event] = {}
    for event in events:
        previous = latest.get((event.n, event.inc, event.k))
        if previous is not None and previous.number("index") + 1 == event.number("first"):
            firsts[event] = firsts.pop(previous)
        else:
            firsts[event] = event.number("first")
        latest[event.n, event.inc, event.k] = event
    return {event: replace(event, raw=event.raw | {"first": first}) for event, first in firsts.items()}


def _covering_replicas(trace: Trace, cut_hlc: int, applies: Sequence[Event]) -> set[Incarnation]:
    """Return each replica's incarnation at the cut, and enough earlier ones to cover every applied index."""
    current = {event.n: event.inc for event in trace.kind("store", "apply") if event.hlc < cut_hlc}
    chosen = set(current.items())
    reached = 0
    for event in sorted(applies, key=lambda e: (e.number("first"), -e.number("index"), (e.n, e.inc) not in chosen)):
        if event.number("index") > reached and not trace.incarnations[event.n, event.inc].gap:
            chosen.add((event.n, event.inc))
            reached = event.number("index")
    return chosen


def _replayed(changes: Sequence[Event], cut_hlc: int) -> set[Event]:
    """Return the events of the entries that a replica applied exactly as one did before the cut."""
    entries: dict[tuple[int, str, str], list[Event]] = {}
    for event in changes:
        entries.setdefault((event.number("index"), event.n, event.inc), []).append(event)
    outcomes: dict[int, list[object]] = {}
    replayed = set()
    for (index, _, _), events in entries.items():
        outcome = [event.raw for event in events]
        if events[0].hlc < cut_hlc:
            outcomes.setdefault(index, []).append(outcome)
        if outcome in outcomes.get(index, ()):
            replayed.update(events)
    return replayed


class _Past:
    """Decide which of the events before the cut are kept."""

    def __init__(self, trace: Trace, cut_hlc: int, log: _Log, is_checkpoint: bool) -> None:
        self._is_checkpoint = is_checkpoint
        self._log = log
        self._commit_index = max((event.number("index") for event in log.ranges), default=0)
        self._received_later = {event.text("m") for event in trace.kind("recv") if event.hlc >= cut_hlc}
        self._open_requests = {event.text("id") for event in trace.kind("op") if event.hlc >= cut_hlc}
        self._open_requests |= {
            event.text("request_id") for event in trace.kind("job") if event.number("index") > log.last_index
        }
        self._faults = _lasting_faults(trace, cut_hlc, is_checkpoint)
        latest: dict[Hashable, deque[Event]] = {}
        for event in trace:
            if event.hlc < cut_hlc and (key := _state_key(event)) is not None:
                latest.setdefault((event.n, event.k, key), deque(maxlen=LATEST_KEPT)).append(event)
        self._latest = {event for events in latest.values() for event in events}

    def needs(self, event: Event) -> bool:
        """Return whether a checker or the viewer may need the event to understand what follows the cut."""
        if event in self._latest or (self._is_checkpoint and self._log.may_be_retried(event)):
            return True
        is_of_kept_replica = (event.n, event.inc) in self._log.replicas
        match event.k:
            case "send" | "recv":
                return event.text("m") in self._received_later
            case "append":
                return is_of_kept_replica and event.number("index") >= self._commit_index
            case "commit" | "apply":
                return is_of_kept_replica and event in self._log.ranges
            case "disk":
                return is_of_kept_replica and event.text("op") in STATE_REPLACED
            case "op":  # the model of a lock must start from its first operation
                return event.text("id") in self._open_requests or event.text("op") in ("acquire", "release")
            case "proposal":
                return event.text("id") in self._open_requests
            case "fault" | "heal" | "applied-fault" | "applied-heal":
                return event.text("id") in self._faults
            case "faults-reset":
                return bool(self._faults)
            case "lock" if event.has("index"):
                return is_of_kept_replica
            case kind if kind in _APPLIED:
                return is_of_kept_replica and self._log.needs(event)
            case kind if kind in _OF_JOB:
                return self._log.has_job_of(event)
        return event.k not in _TRANSIENT and event.k not in _SUPERSEDED


def _lasting_faults(trace: Trace, cut_hlc: int, is_checkpoint: bool) -> set[str]:
    """Return the IDs of the faults that were healed after the cut, or that explain later events even so."""
    lasting = set()
    for fault in trace.derive(injected_faults):
        # A freeze or a wrong clock voids the leases that it timed.
        has_aftereffects = fault.node_effect.frozen or fault.skews_clock
        # A run does not start under another client's fault, so a heal that is still missing then was lost.
        is_active = is_checkpoint if fault.heal is None else fault.heal.hlc >= cut_hlc
        if has_aftereffects or is_active:
            lasting.add(fault.fault.text("id"))
    return lasting


def _state_key(event: Event) -> Hashable | None:
    """Return a key that the event shares with those of its node and kind that it supersedes, or None."""
    match event.k:
        case "send" | "recv" if event.text("type") in _ELECTION_MESSAGES:
            return event.text("type"), event.text("to" if event.k == "send" else "fr"), bool(event.get("pre"))
        case "store" | "role" | "vote" | "append" | "digest" | "clock":
            return ()
        case "meta" if event.n != "client":
            return event.text("process")
        case "process":
            return event.text("name")
        case "lease":
            return event.text("do"), event.text("node")
        case "path":
            return event.text("to")
        case "note" if event.has("voters") or event.has("waits") or event.has("space") or event.has("step_ms"):
            return event.has("voters"), event.text("waits"), event.has("space"), event.number("step_index")
        case "note" if event.text("code") == NoteCode.SANDBOXER_SHUTDOWN:
            return NoteCode.SANDBOXER_SHUTDOWN
    return None
