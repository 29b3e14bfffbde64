"""Decide who is to blame for each exit of a system's members: the system, a fault or Skerry."""

from __future__ import annotations

import contextlib
import math
import re
import signal
from collections import Counter
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, Final, Literal, TypedDict

from agents.faults.crashes.kernel import CRASH_SIGNALS
from agents.sandboxer.protocol import MAIN
from chaos.redaction import hide
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals
from chaos.trace.members import job_of, member_name, member_restarts
from chaos.trace.syncs import FAILURE_REACTION_S, IO_ERROR, SyncErrors
from chaos.verdict import crash_logs
from chaos.verdict.child_crashes import SIGNAL_CODE_BASE, ChildCrashes, signal_of
from chaos.verdict.claims import NO_CRASH, Claim
from chaos.verdict.crash_evidence import CrashSigns
from chaos.verdict.full_disks import NO_SPACE, REACTION_S
from chaos.verdict.steps import EXIT_DELAY_S, failed_step, is_announced, is_replacement
from cluster.runtime.exits import EvictionLimit
from cluster.trace_codes import NoteCode
from scheduler.model.containers.task import GRACE_DEFAULT_S
from scheduler.model.types import ExitReason

LOG_LINES: Final = 5
LOG_LINE_LENGTH_MAX: Final = 200
LOG_DELAY_S: Final = 0.3
"""A line gets its time when the node reads it, which can be just after the exit."""
EXITS_SHOWN: Final = 5
SHUTDOWN_S: Final = 10.0
"""How long before an exit a program may have logged its cause."""
LAST_WORDS_S: Final = 2.5
"""A program that has run for longer after an ordinary line did not stop because of it."""
PROMPT_EXIT_S: Final = 5.0
"""An announced exit this soon after its step is put down to that step, whatever its code."""
PROBE_DELAY_S: Final = 2.0
DAMAGE_NOTICED_S: Final = 10.0
"""A member that has stayed up for this long has accepted its wiped or corrupted volume."""

_STREAMS: Final = ("stderr", "stdout")
_UNINTENDED_SIGNALS: Final = (signal.SIGSEGV, signal.SIGILL, signal.SIGFPE)
_RUST_PANIC_CODE: Final = 101
_UNCAUGHT_ERROR: Final = re.compile(
    r'^(panic: |fatal error: |Exception in thread "main"|Node\.js v[0-9.]+$'
    r"|Traceback \(most recent call last\):\n( .*\n)+.*\Z)",
    re.MULTILINE,
)
"""How Go, Java, Node.js and Python die. Python also logs handled errors in this way, so a traceback must be last."""
_MAYBE_HANDLED_ERROR: Final = re.compile(r"Traceback \(most recent call last\)|Exception in thread|\bpanic(:|ked at)")
_CORRUPTION: Final = re.compile(r"corrupt|checksum|\bcrc|damaged|malformed|bad file format", re.IGNORECASE)
_DATA: Final = r"(\b(file|data|dir|journal|log\b|wal\b|snapshot|segment|state|store|volume|manifest|meta)|\s/\w)"
_MISSING_DATA: Final = re.compile(
    rf"corrupt|no such file|ENOENT|been bootstrapped|{_DATA}.{{0,60}}\bmissing\b(?! \d+ required)"
    rf"|\bmissing\b(?! \d+ required).{{0,30}}{_DATA}",
    re.IGNORECASE,
)
_EINTR_DOUBT: Final = "Skerry's interception of its syncs may have caused EINTR, if a signal handler lacks SA_RESTART"
_SMALL_DISK_DOUBT: Final = "it logged a lack of space on the disk that Skerry gave it; raise system.disk_size"
_NODE_LOSS: Final = (ExitReason.STOPPED, ExitReason.LOST, ExitReason.LEASE)
"""The exit reasons with which Skerry stops or loses an attempt, for example when its node is cut off."""
_OWN: Final = (ExitReason.EXITED, ExitReason.SIGNALED, ExitReason.UNHEALTHY, ExitReason.TIMEOUT)
"""The exit reasons that point at the program itself."""

_Blame = Literal["system", "skerry", "nobody"]
LogGaps = dict[str, list[tuple[float, float]]]
"""For each allocation whose log was read, the Unix times between which the trace lacks lines."""


class Container(TypedDict, total=False):
    """The fields of a container's specification that the rules read. Others, such as `env`, may hold secrets."""

    name: str
    restartPolicy: str
    resources: dict[str, dict[str, Any]]


class Job(Container, total=False):
    """The fields of a job's specification that the rules read. A job also specifies its main container."""

    kind: str
    replicas: int
    backoffLimit: int
    terminationGracePeriodSeconds: float
    runtimeClassName: str
    initContainers: list[Container]
    containers: list[Container]


class MemberExits:
    """The exits between the start of a run's clock and the removal of its system.

    Earlier exits do not count, because many systems start by crashing until their peers are up.

    Args:
        jobs: The specification of each job of the system, by ID.
        servers: The jobs that must keep running, whatever their restart policy.
        evidence: What is known about the other processes of the members.
        has_loop_disks: Whether the members' volumes are on disks of ``system.disk_size``.
    """

    def __init__(
        self,
        trace: Trace,
        run: str,
        jobs: Mapping[str, Job],
        servers: Collection[str],
        evidence: CrashSigns,
        *,
        has_loop_disks: bool,
    ) -> None:
        self._trace, self._jobs, self._servers = trace, jobs, servers
        self._run = run
        self._has_loop_disks = has_loop_disks
        self._start = load_note(trace, run, NoteCode.LOAD_STARTED) or trace.events[0]
        self._end = load_note(trace, run, NoteCode.OBSERVATION_ENDED) or trace.events[-1]
        self._faults = [fault for fault in trace.derive(fault_intervals) if fault.fault.hlc > self._start.hlc]
        self._exits = [event for event in trace.kind("run", "note") if event.has("exit") and self._is_observed(event)]
        self._syncs = trace.derive(SyncErrors)
        self._children = ChildCrashes(evidence, trace, jobs, self._faults, (self._start.t, self._end.t))
        self._deaths = sorted((*self._exits, *self._children.signs), key=lambda event: event.hlc)
        """The exits of the main processes, and the crashes of all others."""

    def interference(self, until_s: float = math.inf) -> str:
        """Say what Skerry did to a member unasked, or which step failed, until a time on the run's clock."""
        death = self._syncs.gate_death(self._jobs)
        if death is not None and death.t - self._start.t <= until_s:
            return f"Skerry disturbed the system: the sync gate of {death.n} died, which made syncs fail"
        earlier = [event for event in self._exits if event.t - self._start.t <= until_s]
        for event in earlier:
            if self._has_outgrown_loop_disk(event):
                return f"{self._describe(event)}, and {_SMALL_DISK_DOUBT}"
            if self._is_restarted(event):
                continue
            if self._follows_failed_sync(event) or self._is_disk_error(event):
                return f"{self._describe(event)} on an injected I/O error, and needs a restart policy to recover"
            if self._blame(event) == "system" and (doubt := self._doubtful_crash(event)):
                return f"{self._describe(event)} and needs a restart policy to recover, but {doubt}"
        if interrupted := self._interrupted_exit(self._start.t + until_s):
            return interrupted
        events = (event for event in earlier if self._blame(event) == "skerry")
        failure = failed_step(self._trace, self._run, began_by_s=self._start.t + until_s)
        return next((f"Skerry disturbed the system: {self._describe(event)}" for event in events), failure)

    def awaited_repair(self) -> str:
        """Describe a member that still refused its damaged files when the run ended, or return "".

        Many correct systems leave that repair to an operator.
        """
        last_exits = {(event.text("allocation"), event.text("container")): event for event in self._exits}
        for (allocation, _), event in last_exits.items():
            own = (run for run in self._trace.kind("run") if run.text("allocation") == allocation)
            restarts_s = [run.t for run in own if run.text("do") == "start" and run.hlc > event.hlc]
            if self._end.t - min(restarts_s, default=math.inf) > DAMAGE_NOTICED_S:
                continue
            for fault in self._volume_faults_before(event):
                has_crashed = self._died_of_other_error(event, _error_of(fault), self._log_window_s(event))
                if not fault.node_effect.disk_full and not has_crashed:
                    advice = "add the repair as a later step"
                    return f"{member_name(allocation)} may be waiting for an operator after {fault.kind}; {advice}"
        return ""

    def claim(self, stall: str, log_gaps: LogGaps) -> Claim:
        """Return the claim that no member crashed.

        The claim is violated only by an exit that is certainly the system's fault, and holds only if no exit may have
        been. Everything in between is undecided.

        Args:
            stall: Describes a stall that can make probes time out.
        """
        if claim := self.crash_claim(stall):
            return claim
        # No exit is blamed on the system, but a crash may be missing from the trace, or look like a planned stop.
        if member := self._restarted_without_exit():
            return Claim(NO_CRASH, "safety", "undecided", f"{member} restarted, and the trace lacks its exit")
        if doubt := self._doubtful_stop(log_gaps) or self._doubtful_announcement() or self._children.blind_spot():
            return Claim(NO_CRASH, "safety", "undecided", doubt)
        return self._held_claim()

    def crash_claim(self, stall: str, since_s: float = 0) -> Claim | None:
        """Return the `claim` if a death after a Unix time is blamed on the system, even with a doubt."""
        blamed = (event for event in self._deaths if event.t > since_s and self._blame(event) == "system")
        suspects = {event: self._doubtful_crash(event) for event in blamed}
        if crashes := [event for event, doubt in suspects.items() if not doubt]:
            return self._violated_claim(crashes, stall)
        if not suspects:
            return None
        event, doubt = next(iter(suspects.items()))
        return Claim(NO_CRASH, "safety", "undecided", f"{self._describe(event)}, but {doubt}", self._quote_log(event))

    @property
    def last_death_s(self) -> float:
        """The Unix time of the last exit or crash, or 0."""
        return max((event.t for event in self._deaths), default=0)

    def _held_claim(self) -> Claim:
        """Return the claim for a run without crashes. It mentions the exits that were excused."""
        interference = self.interference()
        children, details = self._children.describe_watched()
        summary = f"{children}, and no member's main process exited by itself"
        on_disk = (event for event in self._deaths if self._is_disk_error(event) or self._follows_failed_sync(event))
        if excused := next(on_disk, None):
            summary += f", except after a fault on its disk: {self._describe(excused)}"
        elif any(step.fault.has("exits") or step.fault.has("removes") for step in self._faults):
            summary += ", except as a command announced"
        return Claim(NO_CRASH, "safety", "held", summary, tuple(filter(None, (interference, *details))))

    def _violated_claim(self, crashes: list[Event], stall: str) -> Claim:
        """Return the claim that reports the first crash. It is excused if the experiment itself may be the cause."""
        first, *others = crashes
        lines = (
            *self._quote_log(first),
            *map(self._describe, others[:EXITS_SHOWN]),
            f'Exits by design are allowed by waive = ["{NO_CRASH}"] in [expect].',
        )
        summary = self._describe(first) + (f" (the first of {len(crashes)} exits)" if others else "")
        member = member_name(first.text("allocation"))
        claim = Claim(NO_CRASH, "safety", "violated", summary, lines, at_s=first.t, member=member)
        # After a failed step or an interrupted sync, the system is in a state that the scenario did not ask for.
        claim = claim.excused(failed_step(self._trace, self._run, ended_by_s=first.t - EXIT_DELAY_S))
        claim = claim.excused(self._interrupted_exit(first.t))
        # A stall explains missed probes and deadlines, but no other kind of exit.
        reasons = {event.mapping("exit").get("reason") for event in crashes}
        return claim.excused(stall if reasons <= {ExitReason.UNHEALTHY, ExitReason.TIMEOUT} else "")

    def _is_observed(self, event: Event) -> bool:
        return self._start.hlc < event.hlc < self._end.hlc and job_of(event.text("allocation")) in self._jobs

    def _blame(self, event: Event) -> _Blame:
        """Decide what caused an exit.

        Returns:
            "system" for a crash of the software under test, "skerry" if Skerry disturbed the member unasked, and
            "nobody" if the exit was planned or is a correct reaction to an injected fault.
        """
        reason = event.mapping("exit").get("reason")
        if self._is_listed_pattern(event):
            return "system"
        if self._follows_failed_sync(event):
            return "nobody"  # aborting is the safe reaction to a failed sync, even during a graceful stop
        was_asked_to_stop = reason == ExitReason.KILLED or self._planned_since_s(event) is not None
        if was_asked_to_stop:
            return "system" if self._crashed_while_stopping(event) else "nobody"
        if self._is_disk_error(event):
            return "nobody"  # a program may refuse to run on a full, wiped or corrupted volume
        earlier = [fault for fault in self._faults if fault.fault.hlc < event.hlc]
        if reason == ExitReason.UNHEALTHY and self._was_probe_blocked(event, earlier):
            return "nobody"
        if reason in _NODE_LOSS:
            # A pod stops its sidecars when it is done. If the whole pod was stopped, it has an exit of its own.
            is_part_of_pod = bool(event.text("container"))
            # A scenario that attacks Skerry's own links or this node must expect to lose the node's workloads.
            is_aimed_at_skerry = any(fault.links or fault.touches(event.n) for fault in earlier)
            return "nobody" if is_part_of_pod or is_aimed_at_skerry else "skerry"
        return self._blame_unprovoked(event)

    def _is_listed_pattern(self, event: Event) -> bool:
        """No fault excuses a line that the scenario forbids."""
        return event in self._children.signs and self._children.signs[event].source == "pattern"

    def _was_probe_blocked(self, event: Event, earlier: list[FaultInterval]) -> bool:
        """Return whether one of the `earlier` faults can have kept a member from answering its liveness probe."""
        allocation = event.text("allocation")
        # The stop that follows a failed probe takes up to the grace period, so the exit may come after the heal.
        stop_s = PROBE_DELAY_S + self._jobs[job_of(allocation)].get("terminationGracePeriodSeconds", GRACE_DEFAULT_S)
        on_member = (fault for fault in earlier if fault.touches(allocation) or fault.touches(event.n))
        return any(_delays_probes(fault) and event.t <= fault.until_s + stop_s for fault in on_member)

    def _blame_unprovoked(self, event: Event) -> _Blame:
        """Judge an exit that no fault or step explains. The system answers only for the limits that its job sets."""
        allocation, status = event.text("allocation"), event.mapping("exit")
        job, reason = self._jobs[job_of(allocation)], status.get("reason")
        container = _container_named(job, event.text("container"))
        if reason == ExitReason.OOM:
            return "system" if _limits(container).get("memory") else "skerry"
        if reason == ExitReason.EVICTED:
            # A volume has no `sizeLimit` unless the user sets one.
            own_limits = {EvictionLimit.VOLUME_SIZE.value}.union(*map(_limits, (job, *_other_containers(job))))
            return "system" if status.get("limit") in own_limits else "skerry"
        if reason == ExitReason.EXITED and status.get("code") == 0 and self._may_complete(allocation, job, container):
            return "nobody"  # such as a batch job or an init container; a server must not exit even with code 0
        return "system" if reason in _OWN else "skerry"

    def _follows_failed_sync(self, event: Event) -> bool:
        """Return whether a program reported an injected error of one of its syncs, and stopped at once."""
        is_prompt = self._had_failed_sync(event, FAILURE_REACTION_S)
        return is_prompt and self._names_cause(event, IO_ERROR, FAILURE_REACTION_S)

    def _names_cause(self, event: Event, error: re.Pattern[str], within_s: float) -> bool:
        """Return whether the crash itself reports an error. That some earlier line mentions it is not enough."""
        streams = [self._lines_before(event, event.t - within_s, stream) for stream in _STREAMS]
        if uncaught := next(filter(None, map(crash_logs.fatal_error, streams)), None):
            return any(crash_logs.blames(line, error) for line in uncaught)
        if self._died_of_other_error(event, error, within_s):
            return False
        # A large server logs much more while it shuts down.
        messages = [line for lines in streams for line in lines if crash_logs.is_fatal(line)]
        is_hung = event.mapping("exit").get("reason") == ExitReason.UNHEALTHY
        # The order between the streams is not exact, so standard error counts if it has anything recent.
        for stream, lines in zip(_STREAMS, streams, strict=True):
            if lines and (is_hung or self._lines_before(event, event.t - LAST_WORDS_S, stream)):
                words = crash_logs.last_words(lines)
                messages += words
                if not all(map(crash_logs.is_epilogue, words)):
                    break
        return any(crash_logs.blames(line, error) for line in messages)

    def _died_of_other_error(self, event: Event, error: re.Pattern[str], within_s: float) -> bool:
        for stream in _STREAMS:
            log = "\n".join(self._lines_before(event, event.t - within_s, stream))
            uncaught = _UNCAUGHT_ERROR.search(log)
            # Node.js prints its version only after the error.
            if uncaught and not uncaught[0].startswith("Node.js") and not error.search(log, uncaught.start()):
                return True
        return False

    def _had_failed_sync(self, event: Event, within_s: float = math.inf) -> bool:
        """Return whether an exit can be deliberate, and one of the program's syncs had got an injected error."""
        status = event.mapping("exit")
        number = signal_of(event)
        if status.get("reason") not in (*_OWN, ExitReason.KILLED) or number in (*_UNINTENDED_SIGNALS, signal.SIGKILL):
            return False
        return self._syncs.follows_failure(event, within_s)

    def _may_be_interrupted(self, event: Event) -> bool:
        if event.mapping("exit").get("reason") in (ExitReason.OOM, ExitReason.EVICTED):
            return False
        return self._syncs.may_be_interrupted(event, partial(self._lines_before, event, event.t - SHUTDOWN_S))

    def _interrupted_exit(self, until_s: float) -> str:
        """Describe a crash until this Unix time that an interrupted sync may have caused, or return ""."""
        for event in self._exits:
            if event.t <= until_s and self._blame(event) == "system" and self._may_be_interrupted(event):
                return f"{self._describe(event)}, and {_EINTR_DOUBT}"
        return ""

    def _is_restarted(self, event: Event) -> bool:
        status = event.mapping("exit")
        job = self._jobs[job_of(event.text("allocation"))]
        policy, limit = job.get("restartPolicy", "Always"), job.get("backoffLimit")
        # A crash loop on a bad disk soon uses up a limit such as Compose's ``on-failure:3``.
        if limit is not None and status.get("reason") in _OWN:
            failures = [end for end in self._exits_until(event) if end.mapping("exit").get("reason") in _OWN]
            if len(failures) > limit:
                return False
        if status.get("reason") == ExitReason.KILLED or policy == "Always":
            return True
        return policy == "OnFailure" and status.get("code") != 0

    def _exits_until(self, event: Event) -> list[Event]:
        """Return this exit, and the earlier ones of its container."""
        own = (end for end in self._exits if end.text("allocation") == event.text("allocation"))
        return [end for end in own if end.text("container") == event.text("container") and end.hlc <= event.hlc]

    def _volume_faults_before(self, event: Event) -> list[FaultInterval]:
        """Return the faults on its volumes because of which a member may have stopped on purpose.

        Databases abort on such errors, and a mapped file raises SIGBUS. A segmentation fault is never deliberate.
        """
        status = event.mapping("exit")
        number = signal_of(event)
        if status.get("reason") not in _OWN or number in _UNINTENDED_SIGNALS:
            return []
        allocation = event.text("allocation")
        job = self._jobs[job_of(allocation)]
        container = _container_named(job, event.text("container"))
        if status.get("code") == 0 and self._may_complete(allocation, job, container):
            return []  # such as an init container that has run again
        earlier = (fault for fault in self._faults if fault.touches(allocation) and fault.fault.hlc < event.hlc)
        return [fault for fault in earlier if fault.action.flip_bit or fault.action.wipe or fault.node_effect.disk_full]

    def _is_disk_error(self, event: Event) -> bool:
        """Return whether an exit's log ties it to a fault on the member's volumes. Its time alone proves nothing."""
        status = event.mapping("exit")
        # Neither a failed probe nor a write to a mapped file gives the program a chance to log the error.
        is_silent = status.get("reason") == ExitReason.UNHEALTHY or signal_of(event) == signal.SIGBUS
        for fault in self._volume_faults_before(event):
            is_named = self._names_cause(event, _error_of(fault), self._log_window_s(event))
            if fault.node_effect.disk_full:
                if self._is_during(event, fault) and (is_named or is_silent):
                    return True
            elif is_named:
                return True
        return False

    def _is_during(self, event: Event, fault: FaultInterval) -> bool:
        """Return whether an exit began before an earlier fault had ended, or just after."""
        delay_s = REACTION_S
        if event.mapping("exit").get("reason") == ExitReason.UNHEALTHY:
            job = self._jobs[job_of(event.text("allocation"))]
            delay_s += job.get("terminationGracePeriodSeconds", GRACE_DEFAULT_S)
        return event.t <= fault.until_s + delay_s

    def _log_window_s(self, event: Event) -> float:
        """Return how far back to look for the cause of an exit. What an earlier process logged does not count."""
        earlier_s = [end.t for end in self._exits_until(event) if end is not event]
        if event in self._children.signs:  # workers that die together may share a line
            siblings = (end for end in self._children.signs if end.text("allocation") == event.text("allocation"))
            earlier_s += [end.t + LOG_DELAY_S for end in siblings if end.t < event.t - 2 * LOG_DELAY_S]
        return min(SHUTDOWN_S, event.t - max(earlier_s, default=0))

    def _has_logged(self, event: Event, error: re.Pattern[str]) -> bool:
        return any(map(error.search, self._lines_before(event, event.t - SHUTDOWN_S)))

    def _planned_since_s(self, event: Event) -> float | None:
        """Return when a command or a rollout asked this process to exit, if one did."""
        reason, allocation = event.mapping("exit").get("reason"), event.text("allocation")
        for step in reversed(self._faults):
            if not step.fault.has("label") or step.fault.hlc > event.hlc:
                continue
            is_replaced = reason == ExitReason.STOPPED and is_replacement(self._trace, step, event)
            if is_replaced or (reason in _OWN and is_announced(self._trace, step, event)):
                own = (run for run in self._trace.kind("run") if run.text("allocation") == allocation)
                orders_s = (run.t for run in own if run.text("do") in ("start", "stop") and run.hlc < event.hlc)
                return max([step.since_s, *orders_s])
        return None

    def _crashed_while_stopping(self, event: Event) -> bool:
        """Return whether a member that a fault was stopping died of an error of its own."""
        status = event.mapping("exit")
        code = status.get("code") or 0
        if signal_of(event) in CRASH_SIGNALS:
            return True
        if (since_s := self._unclean_stop_began_s(event)) is None:
            return False
        streams = ("\n".join(self._lines_before(event, since_s, stream)) for stream in _STREAMS)
        return code == _RUST_PANIC_CODE or any(map(_UNCAUGHT_ERROR.search, streams))

    def _unclean_stop_began_s(self, event: Event) -> float | None:
        """Return when a graceful stop began, if this exit ends one with an error code.

        The code alone proves nothing: many correct programs answer SIGTERM with 1, and Go as PID 1 does with 2.
        """
        status = event.mapping("exit")
        code = status.get("code") or 0
        if code == 0 or 0 < code - SIGNAL_CODE_BASE < signal.NSIG:
            return None
        if status.get("reason") != ExitReason.KILLED:
            return self._planned_since_s(event)
        restarts = (fault for fault in self._faults if fault.node_effect.stopped and fault.fault.hlc < event.hlc)
        return max((fault.since_s for fault in restarts if fault.touches(event.text("allocation"))), default=None)

    def _has_outgrown_loop_disk(self, event: Event) -> bool:
        """Return whether a member exited for lack of space that no fault took. Nodes only sample the free space."""
        if not self._has_loop_disks:
            return False
        was_filled = any(fault.node_effect.disk_full and fault.fault.hlc < event.hlc for fault in self._faults)
        return not was_filled and event.mapping("exit").get("reason") in _OWN and self._has_logged(event, NO_SPACE)

    def _doubtful_crash(self, event: Event) -> str:
        """Say why an exit that is blamed on the system may not be its fault, or return ""."""
        if self._is_listed_pattern(event):
            return ""
        if doubt := self._children.doubt(event):
            return doubt
        if self._has_outgrown_loop_disk(event):
            return _SMALL_DISK_DOUBT
        last_lines = self._lines_before(event, event.t - min(LAST_WORDS_S, self._log_window_s(event)), "stderr")
        is_unintended = crash_logs.ends_with_programming_error(last_lines)
        for fault in () if is_unintended else self._volume_faults_before(event):
            if not fault.node_effect.disk_full or self._is_during(event, fault):
                return f"its log does not show whether {fault.kind} was the cause (if so, waive {NO_CRASH})"
            if self._has_logged(event, NO_SPACE):
                return f"that may be a late reaction to {fault.kind}"
        if self._syncs.gate_death([job_of(event.text("allocation"))]):
            return "Skerry's sync gate died, which made its syncs fail"
        if self._had_failed_sync(event):
            return "that may be a reaction to a failed sync (to pass, it must log the I/O error and exit within 2 s)"
        return _EINTR_DOUBT if self._may_be_interrupted(event) else ""

    def _doubtful_stop(self, log_gaps: LogGaps) -> str:
        """Describe a graceful stop that may have been a crash, or return ""."""
        harmless: set[tuple[str, str, int]] = set()
        for event in self._exits:
            if (since_s := self._unclean_stop_began_s(event)) is None:
                continue
            # A removed member often exits with the same error after each restart, until a scale-down takes its log.
            kind = event.text("allocation"), event.text("container"), event.mapping("exit")["code"]
            is_removed = any(event.text("allocation") in step.fault.sequence("removes") for step in self._faults)
            is_repeated = is_removed and kind in harmless
            if not is_repeated and not has_log(log_gaps, event.text("allocation"), since_s, event.t + LOG_DELAY_S):
                return f"{self._describe(event)}, and its log of that time is missing"
            if any(map(_MAYBE_HANDLED_ERROR.search, self._lines_before(event, since_s))):
                return f"{self._describe(event)}, and it had logged an error that it may have handled"
            harmless.add(kind)
        return ""

    def _doubtful_announcement(self) -> str:
        """Describe an exit so long after its command that only a first, clean shutdown is credible, or return ""."""
        for event in self._exits:
            status, allocation = event.mapping("exit"), event.text("allocation")
            if status.get("reason") not in _OWN or self._is_disk_error(event) or self._follows_failed_sync(event):
                continue
            earlier = (step for step in self._faults if step.fault.hlc < event.hlc)
            steps = [step for step in earlier if is_announced(self._trace, step, event)]
            if not steps or any(allocation in step.fault.sequence("removes") for step in steps):
                continue
            delay_s = event.t - max(step.until_s for step in steps)
            number = signal_of(event)
            is_clean = status.get("code") == 0 or number == signal.SIGTERM
            is_first = not any(
                (other.text("allocation"), other.text("container")) == (allocation, event.text("container"))
                for other in self._exits
                if steps[-1].fault.hlc < other.hlc < event.hlc
            )
            if delay_s > PROMPT_EXIT_S and not (is_clean and is_first):
                return (
                    f"{self._describe(event)}, {delay_s:.0f} s after the command that announced an exit; "
                    "if that is the cause, let the command wait for the exit"
                )
        return ""

    def _may_complete(self, allocation: str, job: Job, container: Container) -> bool:
        if container in job.get("initContainers", ()):
            return container.get("restartPolicy") != "Always"
        if job.get("kind") == "batch":
            return True
        is_server = job_of(allocation) in self._servers
        return job.get("restartPolicy", "Always") != "Always" and not (is_server and container is job)

    def _restarted_without_exit(self) -> str:
        """Return a member whose end the harness saw, although neither a fault nor its node's trace explains it."""
        restarts = self._trace.derive(member_restarts).items()
        seen = Counter(
            after.text("allocation")
            for after, before in restarts
            if self._is_observed(after) and (before.text("state") == "running" or self._is_observed(before))
        )
        traced = Counter(event.text("allocation") for event in self._trace.kind("run", "note") if event.has("exit"))
        killed = Counter(node for fault in self._faults if fault.node_effect.is_down for node in fault.nodes)
        return member_name(min(seen - (traced | killed), default=""))

    def _describe(self, event: Event) -> str:
        status, subject = event.mapping("exit"), member_name(event.text("allocation"))
        if (container := event.text("container")) not in ("", MAIN):
            subject = f"the container {container} of {subject}"
        if sign := self._children.signs.get(event):
            if sign.line:
                what = f"a line that matches {sign.pattern!r}" if sign.pattern else "the crash of a process"
                return f"{subject} logged {what} at {event.t - self._start.t:.1f} s"
            subject = f"a child process of {subject}"
        how = "an unknown status" if status.get("code") is None else f"code {status['code']}"
        if number := status.get("signal"):
            how = f"signal {number}"
            with contextlib.suppress(ValueError):
                how += f" ({signal.Signals(number).name})"
        text = f"{subject} exited with {how} at {event.t - self._start.t:.1f} s"
        reason = "" if status.get("reason") in (ExitReason.EXITED, ExitReason.SIGNALED) else status.get("reason")
        if reason == ExitReason.KILLED:
            reason = "a fault was stopping it"
        return ": ".join(filter(None, (text, reason, status.get("detail"))))

    def _quote_log(self, event: Event) -> tuple[str, ...]:
        sign = self._children.signs.get(event)
        lines = [sign.line] if sign and sign.line else [line for line in self._lines_before(event) if line.strip()]
        return tuple(f"log: {hide(line)[:LOG_LINE_LENGTH_MAX]}" for line in lines[-LOG_LINES:])

    def _lines_before(self, event: Event, since_s: float = 0, stream: str = "") -> list[str]:
        """Return what a container logged until this exit, on one stream or on both."""
        allocation, container = event.text("allocation"), event.text("container")
        starts = (run for run in self._trace.kind("run") if run.text("do") == "start" and run.t > event.t)
        next_start_s = min((run.t for run in starts if run.text("allocation") == allocation), default=math.inf)
        until_s = min(event.t + LOG_DELAY_S, next_start_s)
        own = (line for line in self._trace.kind("output") if line.text("allocation") == allocation)
        in_period = (line for line in own if since_s <= (line.get("at") or 0) <= until_s)
        texts = [line.text("text") for line in in_period if stream in ("", line.text("stream"))]
        if container not in ("", MAIN):
            prefix = f"[{container}] "
            return [text.removeprefix(prefix) for text in texts if text.startswith(prefix)]
        prefixes = tuple(f"[{other['name']}] " for other in _other_containers(self._jobs[job_of(allocation)]))
        return [text for text in texts if not text.startswith(prefixes)]


def has_log(gaps: LogGaps, allocation: str, since_s: float, until_s: float) -> bool:
    """Return whether the trace has all that an allocation logged between two Unix times."""
    return allocation in gaps and not any(
        start_s <= until_s and since_s <= end_s for start_s, end_s in gaps[allocation]
    )


def _error_of(fault: FaultInterval) -> re.Pattern[str]:
    """Return what programs log when they notice a fault on their volumes."""
    if fault.node_effect.disk_full:
        return NO_SPACE
    return _MISSING_DATA if fault.action.wipe else _CORRUPTION


def _delays_probes(fault: FaultInterval) -> bool:
    """Return whether a fault can keep a correct program from passing its probes in time."""
    effect = fault.node_effect
    return fault.suspends or effect.disk_hung or effect.sync_latency_ms > 0 or fault.action.fail_write


def _other_containers(job: Job) -> tuple[Container, ...]:
    return (*job.get("initContainers", ()), *job.get("containers", ()))


def _container_named(job: Job, name: str) -> Container:
    """Return a container's specification. The job itself specifies its main container."""
    return next((container for container in _other_containers(job) if container["name"] == name), job)


def _limits(container: Container) -> dict[str, Any]:
    return dict(container.get("resources", {}).get("limits", {}))
