"""Weigh the signs that a member's child processes crashed: the kernel's first, and the log's second.

Each crash becomes an event in the form of an exit, so that `MemberExits` applies one set of rules to every process.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval
from chaos.trace.members import job_of, member_name
from chaos.verdict.crash_evidence import CrashSigns, Gap, Sign
from scheduler.model.types import ExitReason
from scheduler.state.apply.clock_steps import HLC_COUNTER_BITS

REPORT_DELAY_S: Final = 10.0
"""How far apart a death and the line about it can be. A core dump takes time, and some masters only poll."""
SIGNAL_CODE_BASE: Final = 128
"""A shell exits with this plus the number of the signal that ended its child. A JVM does so for its own signal."""


class ChildCrashes:
    """The crashes of child processes between the two Unix times of `period_s`.

    Attributes:
        signs: The sign behind each crash.
    """

    def __init__(
        self,
        evidence: CrashSigns,
        trace: Trace,
        jobs: Mapping[str, Mapping[str, Any]],
        faults: Sequence[FaultInterval],
        period_s: tuple[float, float],
    ) -> None:
        self._evidence, self._jobs, self._faults = evidence, jobs, faults
        self._since_s, self._until_s = period_s
        self._exits = [event for event in trace.kind("run", "note") if event.has("exit")]
        self._unused = {event.text("job"): ReplicaOrdinals.of(event).gaps for event in trace.kind("job")}
        """By job, the indexes that a scale-down left unused."""
        self._unwatched: dict[str, str] = {}
        """Why the kernel did not report on all processes of an allocation."""
        for member in trace.kind("member"):
            allocation, node = member.text("allocation"), member.text("node")
            if job_of(allocation) not in jobs or not node:
                continue
            if self._has_own_kernel(allocation):
                self._unwatched[allocation] = "its runtime can hide them from the node"
            elif gap := evidence.kernel_gaps.get(node, "its agent did not report"):
                self._unwatched[allocation] = f"{node} could not watch them, because {gap}"
        signs = [sign for sign in evidence.signs if job_of(sign.allocation) in jobs]
        self._deaths = [sign for sign in signs if sign.source in ("kernel", "deliberate")]
        self.signs = {_as_exit(sign): sign for sign in signs if self._is_crash(sign)}

    def doubt(self, event: Event) -> str:
        """Say why a log line may not mean that a process crashed, or return ""."""
        sign = self.signs.get(event)
        if sign is None or sign.source in ("kernel", "pattern"):
            return ""
        advice = "if the line means a crash, add it to system.crash_patterns"
        if sign.source == "panic":
            return f"the process may have recovered, or stopped on purpose; {advice}"
        if sign.signal and sign.allocation not in self._unwatched:
            return f"the kernel saw no such crash; {advice}"
        for fault in self._faults:
            is_recent = fault.touches(sign.allocation) and fault.overlaps(sign.at - REPORT_DELAY_S, sign.at)
            if is_recent and fault.fault.has("label"):
                return "a step of the scenario may have ended that process"
        return ""

    def blind_spot(self) -> str:
        """Describe a part of the run in which a crash could have gone unnoticed, or return ""."""
        needed = filter(self._needs_log, self._evidence.unread)
        for gap in self._during_run((*needed, *self._evidence.dropped)):
            return f"not all of {member_name(gap.subject)} could be checked for crashes: {gap.why}"
        return ""

    def describe_watched(self) -> tuple[str, list[str]]:
        """Return what a run without crashes has shown about the child processes, and lines with details."""
        clause = "no log reported a crash" if self._unwatched else "no child process died of a crash signal"
        sent = [death for death in self._deaths if death.source == "deliberate" and death.at > self._since_s]
        if sent:
            clause += f" (apart from {len(sent)} to which another process sent one)"
        if self._evidence.has_patterns:
            clause += ", no line matched crash_patterns during the run"
        # To the kernel, a worker that exits with 1 looks like a `grep` that finds nothing.
        details = ["A child process that exits with an error code counts only if a log line shows a crash."]
        if self._unwatched:
            allocation, why = min(self._unwatched.items())
            others = f" and {len(self._unwatched) - 1} more" if len(self._unwatched) > 1 else ""
            details.append(f"Only logs cover the child processes of {member_name(allocation)}{others}: {why}.")
        return clause, details

    def _during_run(self, gaps: Iterable[Gap]) -> list[Gap]:
        return [gap for gap in gaps if gap.since_s <= self._until_s and self._since_s <= gap.until_s]

    def _needs_log(self, gap: Gap) -> bool:
        if self._evidence.has_patterns:
            return True
        if gap.subject in self._jobs:
            return gap.subject in map(job_of, self._unwatched)
        # A scale-down always takes the last lines with it. `MemberExits` asks for them if the exit was not clean.
        job = job_of(gap.subject)
        replicas = ReplicaOrdinals(self._jobs[job].get("replicas", 1), self._unused.get(job, frozenset()))
        return gap.subject in self._unwatched and replicas.includes(int(gap.subject.rpartition(".")[2]))

    def _has_own_kernel(self, allocation: str) -> bool:
        return self._jobs[job_of(allocation)].get("runtimeClassName") in ("gvisor", "microvm", "auto")

    def _is_crash(self, sign: Sign) -> bool:
        if sign.source == "deliberate" or not self._since_s < sign.at <= self._until_s:
            return False
        if sign.source == "kernel":
            return not self._has_own_kernel(sign.allocation) and not self._was_being_killed(sign)
        return sign.source == "pattern" or not (self._is_known_death(sign) or self._was_being_killed(sign))

    def _was_being_killed(self, sign: Sign) -> bool:
        """A kill ends the processes one by one, and a worker may abort when it finds its master gone."""
        kills = (fault for fault in self._faults if fault.node_effect.killed or fault.node_effect.powered_off)
        return any(kill.touches(sign.allocation) and kill.since_s <= sign.at < kill.effective_s[1] for kill in kills)

    def _is_known_death(self, line: Sign) -> bool:
        """Return whether a line is about a death that is judged on better evidence."""
        deaths = [(death.at, death.signal) for death in self._deaths if death.allocation == line.allocation]
        for event in self._exits:
            is_clean = event.mapping("exit").get("code") == 0 or signal_of(event) in (signal.SIGKILL, signal.SIGTERM)
            if event.text("allocation") == line.allocation and not is_clean:
                deaths.append((event.t, signal_of(event)))
        return any(abs(at - line.at) <= REPORT_DELAY_S and line.signal in (0, number) for at, number in deaths)


def signal_of(event: Event) -> int:
    """Return the signal that ended a process or its shell's child. Without one, the result is no signal's number."""
    status = event.mapping("exit")
    return int(status.get("signal") or (status.get("code") or 0) - SIGNAL_CODE_BASE)


def _as_exit(sign: Sign) -> Event:
    status = {"reason": ExitReason.SIGNALED if sign.signal else ExitReason.EXITED, "signal": sign.signal}
    fields = {"allocation": sign.allocation, "container": sign.container, "exit": status}
    # The last clock value of its millisecond, so that it follows a fault that began in the same one.
    hlc = (int(sign.at * 1000 + 1) << HLC_COUNTER_BITS) - 1
    return Event(hlc, "", "", 0, sign.at, "note", fields)
