"""The client processes of a run: they perform operations, and record the history. Subclasses choose the operations."""

from __future__ import annotations

import asyncio
import itertools
import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from chaos.backends.protocols import Emitter, Workloads
from chaos.faults.parameters import parse_rate, parse_seconds
from chaos.faults.proof import Proof
from chaos.history.jepsen import Op
from chaos.history.wording import summarise
from chaos.system.connections import Connection, Outcome, Request
from chaos.system.schema import Clients
from chaos.system.waiting import Wait, is_set_within
from chaos.trace.members import member_name
from chaos.verdict.stalls import now_s

PROCESSES_MAX: Final = 128
HISTORY_SIZE_MAX: Final = 500_000
"""Events, plus the entries that were polled, plus error output and custom values in units of 100 characters."""
PROBE_RETRY_S: Final = 0.2
TIMEOUT_FACTOR_MAX: Final = 8
"""Outside the load, each timeout doubles the next one. A slow start or a large read is no failure of the system."""
DEFECTS_MAX: Final = 3
"""After this many defects in a row, there is no point in waiting for a client."""
JUST_BEFORE_S: Final = 1.0
READ_ATTEMPTS: Final = 3
"""A member serves reads if one of this many in a row succeeds."""
RECONNECT_FAILURES_MIN: Final = 2
RECONNECT_FAILURES_MAX: Final = 32


@dataclass(eq=False)
class Process:
    """A client that runs one operation at a time. After an `info`, it goes on with a new connection and number.

    Attributes:
        functions: What it does during the load.
        last: The outcome of its latest operation.
        failures: How many operations in a row have not succeeded. `defects` counts likewise.
        timeouts: How many operations have timed out before the load, or since its end.
        received: The entries that its polls returned, on any connection.
        received_s: When a poll last returned an entry for the first time.
        followed_s: When a connection first received an entry that was not in its backlog.
        reconnect_after: How many failures on one connection make a probe replace that connection.
        next_read_s: When to ask its member again, if that has served neither reads nor writes.
    """

    allocation: str
    functions: tuple[str, ...]
    connection: Connection | None = None
    incarnation: tuple[int, int] | None = None
    last: Outcome | None = None
    failures: int = 0
    timeouts: int = 0
    defects: int = 0
    received: set[int] = field(default_factory=set)
    received_s: float = -math.inf
    followed_s: float = math.inf
    reconnect_after: int = RECONNECT_FAILURES_MIN
    next_read_s: float = -math.inf

    @property
    def has_answered(self) -> bool:
        """Whether the client responded to its latest operation."""
        return self.last is not None and self.last.delivery == "answered"

    @property
    def excuse(self) -> str:
        """Why its latest operation says nothing about the system, or ""."""
        if self.last is None or self.last.delivery in ("answered", "timeout"):
            return ""
        return f"the client in {member_name(self.allocation)} did not work: {self.last.error}"

    def describe_failure(self) -> str:
        """Say where and why its latest operation did not succeed."""
        why = "no response yet" if self.last is None else self.last.describe()
        return f"in {member_name(self.allocation)}: {why}"


class _Attempt(NamedTuple):
    """The period in which an operation was in the hands of a running client."""

    allocation: str
    began_s: float
    ended_s: float


class ProcessPool(ABC):
    """The client processes in all selected allocations.

    Attributes:
        history: The invocations and completions, in the order in which they happened.
        serving: At how many allocations at once each kind of operation worked before the faults.
    """

    def __init__(self, clients: Clients, workloads: Workloads, tracer: Emitter, run: str, rng: Random) -> None:
        self.history: list[Op] = []
        self.serving: dict[str, int] = {}
        self._clients = clients
        self._workloads = workloads
        self._tracer = tracer
        self._run = run
        self._rng = rng
        self._period_s = 1 / parse_rate(clients.rate, "clients.rate")
        self._timeout_s = parse_seconds(clients.timeout, "clients.timeout")
        self.processes: list[Process] = []
        self.process_numbers = itertools.count()
        self._request_numbers = itertools.count(1)
        self._origin_s = now_s()
        self._has_begun = False
        self._size = 0
        self._working: defaultdict[str, set[str]] = defaultdict(set)
        """The allocations at which each operation has succeeded in the current phase."""
        self._fastest_s: dict[str, float] = {}
        """The shortest time in which each operation has succeeded."""
        self._first_allocations: set[str] = set()
        self._pattern: list[tuple[tuple[str, ...], list[list[Process]]]] = []
        """The processes that a new allocation gets: the functions of each, and the `_lists` that hold it."""
        self._start_work: Callable[[Process], object] | None = None
        self._attempts: list[_Attempt] = []
        self._start_s: float | None = None
        """The shortest time in which the program has started and answered."""
        self._problems: dict[str, str] = {}
        """The first problem of each kind."""
        self._crashes: dict[Process, tuple[tuple[int, int] | None, str]] = {}
        """The incarnation and the description of each exit of a program that has not been judged."""

    @property
    def is_full(self) -> bool:
        """Whether the history has reached its limit, which ends the load and the polling."""
        return self._size > HISTORY_SIZE_MAX

    @abstractmethod
    def place(self, allocations: Sequence[str]) -> None:
        """Create the processes."""

    def _lists(self) -> list[list[Process]]:
        """Return every list that holds processes."""
        return [self.processes]

    def add(self, allocations: Sequence[str]) -> str:
        """Start processes in further allocations during the load. Return why that is impossible, or ""."""
        if self._start_work is None:
            return "the load ended before the new members had clients"
        if len(self.processes) + len(allocations) * len(self._pattern) > PROCESSES_MAX:
            return f"the clients would need more than {PROCESSES_MAX} processes"
        for allocation, (functions, lists) in itertools.product(allocations, self._pattern):
            process = Process(allocation, functions)
            for processes in lists:
                processes.append(process)
            self._start_work(process)
        return ""

    def retire(self, allocations: Collection[str]) -> None:
        """Stop the processes in these allocations for good, after their current operations."""
        for processes in self._lists():
            processes[:] = [process for process in processes if process.allocation not in allocations]

    def _for_current_members(self, serving: int) -> int:
        """Convert a number of allocations that served before the faults, now that some may have joined or left."""
        first, current = self._first_allocations, {process.allocation for process in self.processes}
        if serving == len(first) > 1:  # the system has no standbys
            return len(current)
        return max(min(1, serving), serving - len(first - current))

    async def aclose(self) -> None:
        """Kill the programs."""
        await asyncio.gather(*map(self._disconnect, self.processes))

    # Before and after the load.

    @abstractmethod
    async def warm_up(self, wait: Wait) -> bool:
        """Probe until every client has answered, and each operation has succeeded somewhere.

        Returns False if a client is defective. The caller sets the time limit.
        """

    @abstractmethod
    def count_serving(self, first_fault_s: float) -> None:
        """Set `serving` from the operations before the first fault."""

    @abstractmethod
    async def recover(self, wait: Wait) -> bool:
        """Probe until each operation works at as many members as before the faults. Returns as `warm_up` does."""

    def _forget_problems(self) -> None:
        # A client may well have tripped over a server that was still starting.
        self._problems.clear()
        self._crashes.clear()

    def _count_serving(self, functions: Iterable[str], first_fault_s: float) -> list[Op]:
        """Set `serving` for these functions, and return the events before the first fault."""
        # The fault's time is that of its full effect, which it may take a moment to reach.
        until_ns = max(0, first_fault_s - self._origin_s - PROBE_RETRY_S) * 1e9
        before = [op for op in self.history if (op.time or 0) <= until_ns]
        for function in functions:
            serving = max(1, _most_serving_at_once([op for op in before if self._function_of(op) == function]))
            self.serving[function] = self._for_current_members(serving)
        return before

    def _function_of(self, op: Op) -> str:
        """Tell read-only transactions from the others: a standby serves only those."""
        is_read_only = self._clients.model == "list-append" and all(step[0] == "r" for step in op.value)
        return "read" if is_read_only else op.f

    def _silent_processes(self) -> list[Process]:
        """Return the processes that have not answered, except those that block beside one that works."""
        answering = {process.allocation for process in self.processes if process.has_answered}
        return [
            process
            for process in self.processes
            if not process.has_answered and not (process.timeouts > 1 and process.allocation in answering)
        ]

    async def _prepare_probe(self, process: Process, wait: Wait | None) -> float:
        """Get a process ready for an operation outside the load, and return that operation's timeout in seconds."""
        if self._has_begun:
            await self._reconnect_if_stuck(process, wait)
        timeout_s = self._timeout_s * min(TIMEOUT_FACTOR_MAX, 1 << min(process.timeouts, TIMEOUT_FACTOR_MAX))
        if wait is not None:  # leave time for another attempt
            timeout_s = min(timeout_s, max(self._timeout_s, wait.deadline.remaining_s / 2))
        return timeout_s

    async def _reconnect_if_stuck(self, process: Process, wait: Wait | None) -> None:
        """Replace a program that keeps failing, because it may be holding on to a dead connection.

        But a new program may need several requests to find the leader. So each gets twice as many as the one before,
        as long as that leaves time for another.
        """
        connection = process.connection
        if not process.failures:
            process.reconnect_after = RECONNECT_FAILURES_MIN
        if connection is None or connection.failures < RECONNECT_FAILURES_MIN:
            return
        is_short_of_time = wait is not None and now_s() - connection.opened_s > wait.deadline.remaining_s
        if connection.failures >= process.reconnect_after or is_short_of_time:
            process.reconnect_after = min(2 * process.reconnect_after, RECONNECT_FAILURES_MAX)
            await self._disconnect(process)

    # The load.

    async def run(self, stop: asyncio.Event, have_faults_begun: Callable[[], bool]) -> None:
        """Start the run's clock, and run the processes at their rate until they are stopped."""
        warm_up_ns = int((now_s() - self._origin_s) * 1e9)
        self.history = [replace(op, time=(op.time or 0) - warm_up_ns) for op in self.history]
        self._origin_s, self._has_begun = now_s(), True
        self._first_allocations = {process.allocation for process in self.processes}
        self._pattern = [
            (process.functions, [processes for processes in self._lists() if process in processes])
            for process in self.processes
            if process.allocation == self.processes[0].allocation
        ]

        async def work(process: Process) -> None:
            due_s = now_s() + self._rng.random() * self._period_s
            try:
                while not await is_set_within(stop, due_s - now_s()) and not self.is_full and process in self.processes:
                    due_s = max(due_s, now_s()) + self._period_s
                    await self._take_turn(process, have_faults_begun)
            finally:
                if process not in self.processes:
                    await self._disconnect(process)
            process.timeouts = 0

        async with asyncio.TaskGroup() as tasks:
            self._start_work = lambda process: tasks.create_task(work(process))
            for process in self.processes:
                self._start_work(process)
            try:
                await stop.wait()
            finally:
                self._start_work = None

    @abstractmethod
    async def _take_turn(self, process: Process, have_faults_begun: Callable[[], bool]) -> None:
        """Perform the next operation of the load."""

    # One operation.

    async def _connect(self, process: Process) -> Connection:
        if process.connection is None:
            process.incarnation = await self._incarnation(process.allocation) if self._clients.program else None
            number = next(self.process_numbers)
            process.connection = Connection(self._clients, self._workloads, process.allocation, number)
        return process.connection

    async def _exchange(
        self,
        process: Process,
        function: str,
        key: str | None,
        argument: Any,
        timeout_s: float,
        observe: Callable[[Outcome], bool] = lambda _: False,
    ) -> Outcome:
        """Perform and record an operation.

        `observe` gets the outcome, even after a cancellation, and returns whether it is a refusal under contention.
        """
        connection = await self._connect(process)
        shown = connection.polled if (self._clients.model, function) == ("log", "poll") else argument
        invocation = Op(connection.process, "invoke", function, shown, key, node=process.allocation)
        invoked_s, is_start = now_s(), connection.must_start_program
        if is_start:  # or a program that is slow to start would stay away for the rest of the load
            timeout_s += self._start_s or 0
        self.record(invocation)
        outcome = Outcome("info", error="the harness stopped waiting", delivery="timeout")
        try:
            outcome = await connection.perform(Request(next(self._request_numbers), function, key, argument), timeout_s)
        finally:
            value = outcome.value if outcome.type == "ok" and self._clients.returns(function) else argument
            completion = replace(invocation, type=outcome.type, value=value, error=outcome.error, stderr=outcome.stderr)
            self.record(completion, is_contended=observe(outcome))
            self._note_outcome(process, outcome, invoked_s, is_start=is_start)
            connection.failures = 0 if outcome.type == "ok" else connection.failures + 1
            if outcome.type == "info":
                await self._disconnect(process)
        if outcome.type == "ok":
            function = self._function_of(invocation)
            self._fastest_s[function] = min(now_s() - invoked_s, self._fastest_s.get(function, math.inf))
        return outcome

    def time_ns(self, at_s: float) -> int:
        """Convert a time of the event loop to the history's clock."""
        return int((at_s - self._origin_s) * 1e9)

    def record(self, op: Op, *, is_contended: bool = False) -> None:
        """Add an event to the history and the trace, with the current time."""
        op = replace(op, time=self.time_ns(now_s()))
        self.history.append(op)
        # A whole set can exceed the limit on a line, which would make the cluster's trace unreadable.
        fields: dict[str, Any] = {"value": summarise(op.value), "time": op.time if self._has_begun else None}
        if is_contended:
            fields["contended"] = True
        if self._clients.model == "list-append":
            fields["read_only"] = self._function_of(op) == "read"
            self._size += len(msgspec.json.encode(op.value)) // 1000
        if custom := self._clients.custom.get(op.f):
            fields["read_only"] = custom.read_only
            self._size += len(msgspec.json.encode(op.value)) // 100
        self._tracer.emit("operation", run=self._run, **asdict(op) | fields)
        self._size += 1 + len(op.stderr) // 100

    def _note_outcome(self, process: Process, outcome: Outcome, invoked_s: float, *, is_start: bool) -> None:
        process.last = outcome
        process.failures = 0 if outcome.type == "ok" else process.failures + 1
        process.timeouts += outcome.delivery == "timeout"
        process.defects = process.defects + 1 if outcome.defect and not outcome.crashed else 0
        if outcome.crashed:
            self._crashes.setdefault(process, (process.incarnation, outcome.defect))
        elif outcome.defect:
            self._problems.setdefault("defect", f"the client in {process.allocation} {outcome.defect}")
        ended_s = now_s()
        took_s = ended_s - invoked_s
        if is_start and process.has_answered:
            self._start_s = took_s if self._start_s is None else min(self._start_s, took_s)
        start_s = (self._start_s or 0) if is_start else 0
        if outcome.delivery != "unsent" and start_s <= took_s:
            self._attempts.append(_Attempt(process.allocation, invoked_s + start_s, ended_s))

    async def _disconnect(self, process: Process) -> None:
        connection, process.connection = process.connection, None
        if connection is not None:
            await connection.aclose()

    async def _incarnation(self, allocation: str) -> tuple[int, int] | None:
        """Return the allocation's running incarnation, if it has one."""
        running = (member for member in await self._workloads.allocations() if member.state == "running")
        return next((member.incarnation for member in running if member.id == allocation), None)

    async def _judge_crash(self, process: Process) -> None:
        """Blame a program for its exit if the incarnation in which it ran is still running."""
        incarnation, defect = self._crashes.pop(process, (None, ""))
        if incarnation is not None and incarnation == await self._incarnation(process.allocation):
            self._problems.setdefault("crash", f"the client program in {process.allocation} {defect}")

    # The evidence.

    async def problems(self) -> list[str]:
        """Return the reasons why the history cannot show that the system is correct."""
        for process in self.processes:
            await self._judge_crash(process)
        too_large = ["the history grew too large; lower clients.rate or the duration"] if self.is_full else []
        too_slow = [
            f"the fastest {function} took {took_s:.1f} s, so none could succeed during the load; raise clients.timeout"
            for function, took_s in self._fastest_s.items()
            if took_s > self._timeout_s and any(function in process.functions for process in self.processes)
        ]
        return [*too_large, *too_slow, *self._problems.values()]

    def has_exercised(self, fault: Proof) -> bool:
        """Return whether a client worked during a fault, or just before the fault stopped the client itself."""
        just_before_s = (fault.injecting_s or fault.began_s) - max(JUST_BEFORE_S, 2 * self._period_s)
        if fault.is_admin:  # it may be over in an instant, and what it starts goes on
            return any(
                attempt.began_s <= fault.healed_s and attempt.ended_s >= just_before_s for attempt in self._attempts
            )
        return any(
            attempt.began_s <= fault.ended_s
            and attempt.ended_s >= (just_before_s if attempt.allocation in fault.stopped else fault.began_s)
            for attempt in self._attempts
        )


def _most_serving_at_once(events: Sequence[Op]) -> int:
    """Return the most allocations that served at the same moment, given the events of one kind of operation in order.

    An allocation serves from the end of its first success to the start of its last, unless it stops in between.
    A primary and its successor both have successes, but no such moment in common.
    """
    invoked: dict[int | str, int] = {}
    served: dict[str, int] = {}
    failures = Counter[str]()
    changes: list[tuple[int, int]] = []
    for position, op in enumerate(events):
        if op.type == "invoke":
            invoked[op.process] = position
        elif op.type == "ok":
            failures[op.node] = 0
            start, end = served.setdefault(op.node, position), invoked[op.process]
            if start < end:
                changes += [(start, 1), (end, -1)]
                served[op.node] = end
        else:
            failures[op.node] += 1
            if failures[op.node] >= READ_ATTEMPTS:
                served.pop(op.node, None)
    return max(itertools.accumulate(change for _, change in sorted(changes)), default=0)


def excuse_of(processes: Sequence[Process]) -> str:
    """Return the first `Process.excuse`, or ""."""
    return next((process.excuse for process in processes if process.excuse), "")


async def for_all(processes: Iterable[Process], work: Callable[[Process], Any]) -> None:
    """Do some work in all these processes at once."""
    async with asyncio.TaskGroup() as tasks:
        for process in processes:
            tasks.create_task(work(process))
