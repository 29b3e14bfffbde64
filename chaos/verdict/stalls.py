"""Measure how much time the machine withheld from a run, so that a busy laptop is not taken for a slow system.

The stall is the time that a process would have lost if it had always wanted a CPU. Two things show it:

- A timer of the harness fires late, as when a virtual machine or a cgroup is stopped.
- More threads are runnable than there are CPUs. With eight threads on two CPUs, each loses three quarters of its time.

CPU pressure alone would overstate it: it is 100 % as soon as one thread always waits, which a system in a livelock
achieves by itself. It serves as an upper bound. See Documentation/accounting/psi.rst in the kernel.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from bisect import bisect_left
from collections.abc import Awaitable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import ClassVar, Final, Literal, TypeVar

from chaos.trace.clients.writes import load_note
from chaos.trace.events import Trace
from chaos.trace.processes import STARVED_SHARE
from chaos.verdict.claims import Claim
from cluster.trace_codes import NoteCode

SAMPLE_S: Final = 0.05
TIMER_SLACK_S: Final = 0.005
"""An idle machine's timers can be this late."""
RESOLUTION_S: Final = 0.001
OVERLOAD_SHARE: Final = 0.7
"""With this share of a period stalled, requests time out and their retries pile up."""
NOTABLE_SHARE: Final = 0.1
"""A story mentions a stall of at least this share of an outage."""
PERIODS_MAX: Final = 20_000
"""The most periods in the record of a run's stalls. A long run gets longer periods."""

T = TypeVar("T")
Sign = Literal["busy", "advancing"]
"""A sign of progress. A `busy` system says that it is working. An `advancing` one also shows that it gets further."""


def now_s() -> float:
    """Return the event loop's time, on which stalls and deadlines are measured."""
    return asyncio.get_running_loop().time()


class StallMeter:
    """The stall of the harness's machine over time. Outside `measuring`, as in the simulator, there is none."""

    def __init__(self, samples: Sequence[tuple[float, float]] = ()) -> None:
        self._times_s = [at_s for at_s, _ in samples]
        self._totals_s = [total_s for _, total_s in samples]
        self._pressure_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def samples(self) -> tuple[tuple[float, float], ...]:
        """The time of each sample, and the stall until then, in seconds."""
        return tuple(zip(self._times_s, self._totals_s, strict=True))

    @contextlib.contextmanager
    def measuring(self) -> Iterator[None]:
        """Take samples on the running event loop."""
        self.record(now_s(), 0)
        self._pressure_s = _pressure_s()
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_S, self._sample)
        try:
            yield
        finally:
            self._timer.cancel()
            self._timer = None

    def record(self, at_s: float, stall_s: float) -> None:
        """Add the stall since the previous sample."""
        self._times_s.append(at_s)
        self._totals_s.append(stall_s + (self._totals_s[-1] if self._totals_s else 0))

    def since(self, start_s: float) -> float:
        """Return the seconds of stall from a time until now."""
        # After a long stall all timers are due at once, and the caller's may have fired before ours.
        if self._timer is not None and now_s() > self._times_s[-1] + SAMPLE_S:
            self._timer.cancel()
            self._sample()
        return self.between(start_s, now_s())

    def between(self, start_s: float, end_s: float) -> float:
        """Return the seconds of stall in a period."""
        return self._total_s(end_s) - self._total_s(start_s)

    def worst(self, length_s: float, start_s: float, end_s: float) -> float:
        """Return the most stall in any `length_s` seconds of a period."""
        ends_s = [end_s, *(at_s for at_s in self._times_s if start_s < at_s < end_s)]
        return max(self.between(max(start_s, at_s - length_s), at_s) for at_s in ends_s)

    def describe_if_severe(self, start_s: float, end_s: float) -> str:
        """Describe a stall that can make the timeouts of any program expire, or return "".

        This is for misses that have no size to compare with the stall, such as an additional election.
        """
        for length_s, share in ((1.0, 0.9), (5.0, OVERLOAD_SHARE)):
            if (stall_s := self.worst(length_s, start_s, end_s)) >= share * length_s:
                return describe_stall(stall_s, length_s)
        return ""

    def series(self, start_s: float, end_s: float) -> tuple[int, list[int]]:
        """Divide a time into equal periods. Return their length and the stall in each, both in milliseconds."""
        period_ms = math.ceil(1000 * max(SAMPLE_S, (end_s - start_s) / PERIODS_MAX))
        count = math.ceil(1000 * (end_s - start_s) / period_ms)
        # Rounding the running total keeps the errors from adding up.
        totals_ms = [round(1000 * self.between(start_s, start_s + n * period_ms / 1000)) for n in range(count + 1)]
        return period_ms, [after - before for before, after in pairwise(totals_ms)]

    def _total_s(self, at_s: float) -> float:
        times_s, totals_s = self._times_s, self._totals_s
        after = bisect_left(times_s, at_s)
        if after == 0:
            return 0.0
        if after == len(times_s):
            return totals_s[-1]
        share = (at_s - times_s[after - 1]) / (times_s[after] - times_s[after - 1])
        return totals_s[after - 1] + share * (totals_s[after] - totals_s[after - 1])

    def _sample(self) -> None:
        elapsed_s = now_s() - self._times_s[-1]
        before_s, self._pressure_s = self._pressure_s, _pressure_s()
        pressure_s = math.inf if before_s is None or self._pressure_s is None else self._pressure_s - before_s
        queued_s = min(pressure_s, elapsed_s * _waiting_share())
        late_s = elapsed_s - SAMPLE_S - TIMER_SLACK_S
        self.record(now_s(), max(queued_s, late_s))
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_S, self._sample)


def _waiting_share() -> float:
    """Return the share of the runnable threads, apart from the caller, that have no CPU."""
    try:
        runnable = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1
    except (OSError, ValueError, IndexError):
        return 0.0
    cpus = len(os.sched_getaffinity(0))
    return 1 - cpus / max(runnable, cpus)


def _pressure_s() -> float | None:
    """Return for how long some thread has waited for a CPU since boot, or None if the kernel does not say."""
    try:
        return int(Path("/proc/pressure/cpu").read_text().split()[4].removeprefix("total=")) / 1e6
    except (OSError, ValueError, IndexError):
        return None


def describe_stall(stall_s: float, period_s: float) -> str:
    """Describe a measured stall."""
    return f"the machine was starved of CPU, and stalled for {stall_s:.2f} s of {period_s:.2f} s"


def _recorded_meters(trace: Trace) -> list[StallMeter]:
    """Rebuild the meter of each run that recorded its stalls, on the trace's clock."""
    meters = []
    for note in trace.kind("note"):
        if note.get("code") != NoteCode.STALLS_MEASURED:
            continue
        if (started := load_note(trace, note.text("run"), NoteCode.LOAD_STARTED)) is None:
            continue
        meter, period_ms = StallMeter(), max(1, note.typed("period_ms", int))
        for number, stall_ms in enumerate((0, *note.typed("stalled_ms", tuple[int, ...]))):
            meter.record((started.ms + number * period_ms) / 1000, stall_ms / 1000)
        meters.append(meter)
    return meters


def recorded_stall(trace: Trace, since_ms: int, until_ms: int) -> str:
    """Describe the stall that the harness measured in a period of the trace, or return "" if it is not notable."""
    since_s, until_s = since_ms / 1000, until_ms / 1000
    stall_s = max((meter.between(since_s, until_s) for meter in trace.derive(_recorded_meters)), default=0)
    is_notable = stall_s >= max(SAMPLE_S, NOTABLE_SHARE * (until_s - since_s))
    return describe_stall(stall_s, until_s - since_s) if is_notable else ""


def _replica_meters(trace: Trace) -> dict[str, StallMeter]:
    """Return how long each replica waited for a CPU, on the trace's clock."""
    meters: dict[str, StallMeter] = {}
    for event in trace.kind("process"):
        if event.get("name") == "replica" and event.get("do") in ("start", "alive"):
            meters.setdefault(event.n, StallMeter()).record(event.ms / 1000, event.typed("cpu_wait_ms", int) / 1000)
    return meters


def starved_replica(trace: Trace, since_ms: int, until_ms: int) -> str:
    """Describe the replica that waited longest for a CPU in a period, or return "" if none was starved."""
    since_s, until_s = since_ms / 1000, until_ms / 1000
    waits_s = {name: meter.between(since_s, until_s) for name, meter in trace.derive(_replica_meters).items()}
    name = max(waits_s, key=waits_s.__getitem__, default="")
    if not name or waits_s[name] < max(SAMPLE_S, STARVED_SHARE * (until_s - since_s)):
        return ""
    return f"{name} was starved of CPU, and waited for one for about {waits_s[name]:.2f} s of {until_s - since_s:.2f} s"


def meanwhile(stall: str) -> str:
    """Turn a `recorded_stall` into a sentence to append to another."""
    return stall and f" Meanwhile {stall}."


class Deadline:
    """A time limit that starts now. The wait is extended by the stall, up to `stretch_max` times the limit.

    What still has not happened after the full extension is the system's failure. What happens only during the extension
    is undecided, because starvation never earns a pass.

    Attributes:
        limit_s: The limit without any extension.
        paused_s: Time that does not count, because Skerry itself kept the system waiting.
        pulling_s: The part of `paused_s` in which images were pulled.
    """

    stretch_max: ClassVar[int] = 2
    setting: ClassVar[str] = "system.timeout"
    """The key that sets the limit, if the wait is for a system."""

    def __init__(self, limit_s: float, stalls: StallMeter) -> None:
        self.paused_s = 0.0
        self.pulling_s = 0.0
        self._pauses: list[tuple[float, float]] = []
        self.limit_s = limit_s
        self._allowed_s = limit_s
        self._stalls = stalls
        self._started_s = now_s()

    @property
    def elapsed_s(self) -> float:
        """The time that has counted so far."""
        return now_s() - self._started_s - self.paused_s

    @property
    def remaining_s(self) -> float:
        """The time left, unless the machine stalls again."""
        return max(0.0, min(self._allowed_s - self._unstalled_s, self.stretch_max * self.limit_s - self.elapsed_s))

    @property
    def has_passed(self) -> bool:
        """Whether it is time to give up."""
        return self.remaining_s < RESOLUTION_S

    @property
    def excuse(self) -> str:
        """The stall, if the limit was exceeded by less than that, and otherwise ""."""
        excess_s = self.elapsed_s - self.limit_s
        # The extension ends when both are equal, and one more sample must not tip the balance.
        return describe_stall(self._stall_s, self.elapsed_s) if 0 < excess_s < self._stall_s - 2 * SAMPLE_S else ""

    @property
    def _stall_s(self) -> float:
        # The stall at the end of a pause is known only with the next sample, so it cannot be summed up earlier.
        return self._stalls.since(self._started_s) - sum(self._stalls.between(*pause) for pause in self._pauses)

    @property
    def _unstalled_s(self) -> float:
        return self.elapsed_s - self._stall_s

    @property
    def is_advancing(self) -> bool:
        """Whether recent progress excuses a miss."""
        return False

    def note_progress(self, sign: Sign, description: str) -> None:
        """Take note that the system is getting closer. Only the deadlines after the faults care."""

    def pause_since(self, start_s: float, *, is_pulling: bool = False) -> None:
        """Do not count the time from `start_s` until now, nor its stall."""
        end_s = now_s()
        self.paused_s += end_s - start_s
        if is_pulling:
            self.pulling_s += end_s - start_s
        if self._pauses and start_s - self._pauses[-1][1] < RESOLUTION_S:
            start_s, _ = self._pauses.pop()
        self._pauses.append((start_s, end_s))

    async def wait_for(self, work: Awaitable[T]) -> T | None:
        """Return the result of `work`, or cancel it at the deadline and return None."""
        task = asyncio.ensure_future(work)
        try:
            while not task.done() and not self.has_passed:
                await asyncio.wait([task], timeout=self.remaining_s)
            return task.result() if task.done() else None
        finally:
            if task.cancel():
                await asyncio.wait([task])

    def claim(self, name: str, summary: str, *, is_met: bool, met_after_s: float | None = None) -> Claim:
        """Return the claim that something happened in time: now, or when `elapsed_s` was `met_after_s`."""
        if not is_met:
            return Claim(name, "liveness", "violated", summary).excused(self.excuse)
        excess_s = (self.elapsed_s if met_after_s is None else met_after_s) - self.limit_s
        if min(excess_s, self._stall_s) > SAMPLE_S:
            stall = describe_stall(self._stall_s, self.elapsed_s)
            return Claim(name, "liveness", "undecided", f"{summary}, which is late; but {stall}")
        return Claim(name, "liveness", "held", summary)
