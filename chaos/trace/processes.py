"""Find when processes stopped, froze or were disconnected, from what they recorded about themselves.

This needs no record of a fault, so it also sees ``docker kill``, an OOM kill or a pulled cable. The price is that most
times are only bounds. See `cluster.telemetry.watchdog` for the events.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise, zip_longest
from typing import Final, Literal

from msgspec import Struct

from chaos.trace.events import FLUSH_MS, Event, Incarnation, Trace
from chaos.trace.nodes import removals
from cluster.trace_codes import ALIVE_MS, TICK_MS

SILENCE_MS: Final = ALIVE_MS + TICK_MS + FLUSH_MS
"""A process that runs has another `alive` event on disk this long after the last one."""
TAIL_MS: Final = 2_000
"""The trace files of a running cluster are copied within this time of each other."""
DISCONNECTED_MS_MIN: Final = 1_000
STARVED_SHARE: Final = 0.3
"""A replica is mostly idle. One that waits for a CPU for this share of the time is slowed down several times."""
STARVED_MS_MIN: Final = 3_000

Kind = Literal["crash", "failure", "shutdown", "freeze", "disconnection"]


class Interruption(Struct, frozen=True):
    """A time in which a process did not run, or got no response from the cluster. Times are `Event.ms`.

    Attributes:
        kind: A `crash` is a stop without a last word, as by SIGKILL. A `failure` is an exit on an error.
        process: `replica`, `agent`, `sandboxer` or `proxy`.
        earliest_ms: It began no earlier than this.
        since_ms: It had certainly begun by this time.
        until_ms: It certainly lasted until this time.
        began: The event that shows when it began.
        ended: The event that shows that it was over, or None if it lasted until the end of the trace.
    """

    kind: Kind
    process: str
    earliest_ms: int
    since_ms: int
    until_ms: int
    began: Event
    ended: Event | None

    @property
    def node(self) -> str:
        """The ID of the replica, node or proxy."""
        return self.began.n

    @property
    def is_stop(self) -> bool:
        """Whether the process had ended, or `is_silence`."""
        return self.kind in ("crash", "failure", "shutdown")

    @property
    def has_restarted(self) -> bool:
        """Whether a stop was followed by a new process."""
        return self.ended is not None and self.ended.k == "process"

    @property
    def is_silence(self) -> bool:
        """Whether it is a `crash` without a restart, which may also be a freeze that is not over yet."""
        return self.kind == "crash" and not self.has_restarted


class Starvation(Struct, frozen=True):
    """A time in which a replica waited for a CPU for `STARVED_SHARE` of the time or more, between two reports."""

    began: Event
    ended: Event
    waited_ms: int

    def explains(self, interruption: Interruption) -> bool:
        """Return whether an interruption is only a symptom. A starved replica seems frozen, and responds late."""
        is_own_freeze = interruption.kind == "freeze" and interruption.node == self.began.n
        overhang_ms = max(self.began.ms - interruption.since_ms, interruption.until_ms - self.ended.ms)
        return overhang_ms <= SILENCE_MS and (is_own_freeze or interruption.kind == "disconnection")


def starvations(trace: Trace) -> list[Starvation]:
    """Return the times in which replicas were starved of CPU for `STARVED_MS_MIN` or longer."""
    reports: dict[Incarnation, list[Event]] = {}
    for event in trace.kind("process"):
        if event.get("name") == "replica" and event.get("do") == "alive" and not event.is_past:
            reports.setdefault((event.n, event.inc), []).append(event)

    def is_starved(period: tuple[Event, Event]) -> bool:
        return period[1].typed("cpu_wait_ms", int) >= STARVED_SHARE * (period[1].ms - period[0].ms)

    runs = [list(run) for own in reports.values() for starved, run in groupby(pairwise(own), is_starved) if starved]
    found = [Starvation(run[0][0], run[-1][1], sum(end.typed("cpu_wait_ms", int) for _, end in run)) for run in runs]
    return [item for item in found if item.ended.ms - item.began.ms >= STARVED_MS_MIN]


def interruptions(trace: Trace) -> list[Interruption]:
    """Return the interruptions of all processes, in order. Those that belong to the compacted past are left out."""
    by_process: dict[tuple[str, str], dict[str, list[Event]]] = {}
    for event in trace.kind("process"):
        by_process.setdefault((event.n, event.text("name")), {}).setdefault(event.inc, []).append(event)
    found: list[Interruption] = []
    for incarnations in by_process.values():
        histories = list(incarnations.values())
        for events, following in zip_longest(histories, histories[1:]):
            found += [*_freezes(events), *_disconnections(trace, events)]
            found += _stop(trace, events[-1], restart=following[0] if following else None)
    if all(_has_exited(trace, list(incarnations.values())[-1][-1]) for incarnations in by_process.values()):
        found = [item for item in found if item.ended is not None]  # the whole cluster was stopped, which is no fault
    return sorted((item for item in found if not (item.ended or item.began).is_past), key=lambda item: item.since_ms)


def last_seen_ms(trace: Trace, event: Event) -> int:
    """Return the time of the last event of the process that traced `event`."""
    return trace.incarnations[event.n, event.inc].last_hlc >> 16


def runs_at_end(trace: Trace, event: Event) -> bool:
    """Return whether the process that traced `event` was still tracing when the trace was copied."""
    return _end(trace).ms - last_seen_ms(trace, event) <= SILENCE_MS + TAIL_MS


def _end(trace: Trace) -> Event:
    """Return the end of the cluster's part of the trace. A client may go on after it has copied that part."""
    return (trace.kind("process") or trace.events)[-1]


def _has_exited(trace: Trace, last: Event) -> bool:
    return last.get("do") in ("stop", "fail") or not runs_at_end(trace, last)


def _freezes(events: Sequence[Event]) -> Iterator[Interruption]:
    for event in events:
        if event.get("do") == "thaw":
            since_ms = max(0, event.ms - event.typed("frozen_ms", int))
            yield Interruption("freeze", event.text("name"), since_ms - TICK_MS, since_ms, event.ms, event, event)


def _disconnections(trace: Trace, events: Sequence[Event]) -> Iterator[Interruption]:
    """Yield an interruption for each series of `alive` events between which the process got no response."""
    reports = [event for event in events if event.get("do") == "alive"]
    first: Event | None = None
    for report, following in zip_longest(reports, reports[1:]):
        if first is None and report.typed("silent_ms", int) < DISCONNECTED_MS_MIN:
            continue
        first = first or report
        if following is not None and following.ms - following.typed("silent_ms", int) < report.ms:
            continue
        since_ms = max(0, first.ms - first.number("silent_ms"))
        is_open = following is None and report is events[-1] and runs_at_end(trace, report)
        ended = None if is_open else following or events[-1]
        yield Interruption("disconnection", first.text("name"), since_ms, since_ms, report.ms, first, ended)
        first = None


def _stop(trace: Trace, last: Event, restart: Event | None) -> Iterator[Interruption]:
    """Yield the time from a process's `last` event of its watchdog until its `restart` or its removal, if any."""
    kinds: dict[str, Kind] = {"stop": "shutdown", "fail": "failure"}
    kind = kinds.get(last.text("do"), "crash")
    earliest_ms = since_ms = last_seen_ms(trace, last)
    if kind == "crash":
        # A full disk or a power cut also ends a trace, while the process's messages show that it ran for longer.
        heard_ms = trace.derive(_untraced_messages_ms).get((last.n, last.inc), 0)
        since_ms = max(earliest_ms, last.ms + SILENCE_MS, heard_ms)
    if restart is not None:
        until_ms = trace.incarnations[restart.n, restart.inc].first_hlc >> 16
        if until_ms >= earliest_ms:  # otherwise two processes had the same ID
            yield Interruption(kind, last.text("name"), earliest_ms, min(since_ms, until_ms), until_ms, last, restart)
        return
    removal = trace.derive(removals).get(last.n)
    until_ms = (removal or _end(trace)).ms
    if until_ms - since_ms > (TAIL_MS if kind == "crash" else 0):
        yield Interruption(kind, last.text("name"), earliest_ms, since_ms, until_ms, last, removal)


def _untraced_messages_ms(trace: Trace) -> dict[Incarnation, int]:
    """Return when the last message arrived that a process sent, but that its own trace lacks."""
    sent = {event.text("m") for event in trace.kind("send")}
    arrivals = {}
    for event in trace.kind("recv"):
        if event.text("m") not in sent:
            node, _, rest = event.text("m").partition("/")
            arrivals[node, rest.partition("/")[0]] = event.ms
    return arrivals
