"""The client processes of a run: they perform the operations that a `Generator` chooses, and record the history.

Before and after the load, the processes *probe*: they repeat each kind of operation until it has succeeded. They keep
their connections from one phase to the next, so that no program is still starting when the first fault begins.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar

import msgspec
from msgspec.structs import asdict, replace

from chaos.backends.protocols import Emitter, Workloads
from chaos.faults.parameters import parse_rate, parse_seconds
from chaos.faults.proof import Proof
from chaos.history.jepsen import Op
from chaos.history.wording import summarise
from chaos.redaction import hide_in
from chaos.system.connections import Connection, Outcome, Request, ResultParser
from chaos.system.pauses import Pauses
from chaos.system.schema import Clients
from chaos.system.waiting import Obstacle, Wait, is_set_within
from chaos.trace.members import member_name
from chaos.verdict.stalls import now_s

KEY: Final = "k0"
PROCESSES_MAX: Final = 128
HISTORY_SIZE_MAX: Final = 500_000
"""Events, plus the entries that were polled, plus error output and custom values in units of 100 characters."""
PROBE_RETRY_S: Final = 0.2
TIMEOUT_FACTOR_MAX: Final = 8
"""Outside the load, each timeout doubles the next one. A slow start or a large read is no failure of the system."""
DEFECTS_MAX: Final = 3
"""After this many defects in a row, there is no point in waiting for a client."""
SLOW_S: Final = 0.2
"""Few timeouts are shorter than this."""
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


class Step(NamedTuple):
    """An operation to perform. With `outlasts_pauses`, it does not time out because the scenario pauses its client."""

    function: str
    argument: Any = None
    key: str = KEY
    outlasts_pauses: bool = False


class Sample(NamedTuple):
    """An outcome that counts towards a success rate. It `is_slow` if some timeout may have ended the operation."""

    ended_s: float
    key: str
    failure: Obstacle | None = None
    is_slow: bool = False


class _Attempt(NamedTuple):
    """The period in which an operation was in the hands of a running client."""

    allocation: str
    began_s: float
    ended_s: float


class Operations(ResultParser, ABC):
    """The part of a `Generator` that the pool calls, to choose operations and to record them."""

    value_unit_bytes: ClassVar[int | None] = None
    """If values can be large, this many bytes of them count as one event towards the limit on the history."""

    @abstractmethod
    def place(self, allocations: Sequence[str]) -> list[Process]:
        """Create the processes. Each allocation is listed `concurrency` times."""

    @abstractmethod
    async def warm_up(self, wait: Wait) -> bool:
        """See `ClientPool.warm_up`."""

    @abstractmethod
    async def recover(self, wait: Wait) -> bool:
        """See `ClientPool.recover`."""

    @abstractmethod
    def next_step(self, process: Process, now_s: float) -> Step | None:
        """Return a process's next operation during the load, or None if it skips this turn."""

    def observe(self, process: Process, step: Step, outcome: Outcome, sent_s: float, now_s: float) -> bool:
        """Take note of any outcome, even a cancellation. Return whether it is a refusal under contention."""
        return False

    def note_success(self, process: Process, step: Step, value: Any) -> bool:
        """Take note of a result, or else of the argument. Return whether it shows that the function works."""
        return True

    async def follow_up(self, process: Process, step: Step, outcome: Outcome, timeout_s: float) -> None:
        """Do what must come straight after an operation, on the same connection."""

    async def look_for_late_member(self, process: Process) -> None:
        """Try functions that the load does not use. This follows each of a process's turns until the first fault."""

    def as_recorded(self, invocation: Op, connection: Connection) -> Op:
        """Return a step's invocation as the history has it. The request gets the same `f` and `key`."""
        return invocation

    def function_of(self, op: Op) -> str:
        """Return the function of the step that a recorded operation came from."""
        return op.f

    def is_read_only(self, op: Op) -> bool | None:
        """Return whether an operation changes nothing, or None if a reader of the trace can tell from its name."""
        return None


G = TypeVar("G", bound=Operations)


class ClientPool(Generic[G]):
    """The client processes in all selected allocations.

    Args:
        paused_s: The longest time for which the scenario can pause a client.

    Attributes:
        history: The invocations and completions, in the order in which they happened.
        serving: At how many allocations at once each kind of operation worked before the faults.
        size: That of the history, in the units of `HISTORY_SIZE_MAX`.
    """

    def __init__(
        self,
        clients: Clients,
        generator: Callable[[ClientPool[G]], G],
        workloads: Workloads,
        tracer: Emitter,
        run: str,
        rng: Random,
        paused_s: float,
    ) -> None:
        self.history: list[Op] = []
        self.serving: dict[str, int] = {}
        self.clients = clients
        self._workloads = workloads
        self._tracer = tracer
        self._run = run
        self.rng = rng
        self._paused_s = paused_s
        self.period_s = 1 / parse_rate(clients.rate, "clients.rate")
        self.pauses = Pauses()
        self.timeout_s = parse_seconds(clients.timeout, "clients.timeout")
        self.processes: list[Process] = []
        self.process_numbers = itertools.count()
        self._request_numbers = itertools.count(1)
        self._origin_s = now_s()
        self.has_begun = False
        self.size = 0
        self.working: defaultdict[str, set[str]] = defaultdict(set)
        """The allocations at which each operation has succeeded in the current phase."""
        self._failures: defaultdict[str, dict[Process, Obstacle]] = defaultdict(dict)
        """Describes the last failure of each function in each process."""
        self.samples: defaultdict[str, defaultdict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
        """By function and allocation. Refusals under contention are left out."""
        self.latest: defaultdict[tuple[str, str], dict[str, Sample]] = defaultdict(dict)
        """By function and key, the last sample of each allocation."""
        self.on_failure: Callable[[str, str], None] | None = None
        """Is called with the allocation and the error of each operation that did not succeed."""
        self.routine_errors: dict[Process, str] = {}
        """How each process's last turn before the first fault ended. A standby's refusal is no sign of progress."""
        self._fastest_s: dict[str, float] = {}
        """The shortest time in which each operation has succeeded."""
        self._first_allocations: set[str] = set()
        self._pattern: list[tuple[str, ...]] = []
        """The functions of each process that a new allocation gets."""
        self._start_work: Callable[[Process], object] | None = None
        self._attempts: list[_Attempt] = []
        self._start_s: float | None = None
        """The shortest time in which the program has started and answered."""
        self._problems: dict[str, str] = {}
        """The first problem of each kind."""
        self._crashes: dict[Process, tuple[tuple[int, int] | None, str]] = {}
        """The incarnation and the description of each exit of a program that has not been judged."""
        self.generator = generator(self)

    @property
    def is_full(self) -> bool:
        """Whether the history has reached its limit, which ends the load and the polling."""
        return self.size > HISTORY_SIZE_MAX

    def place(self, allocations: Sequence[str]) -> None:
        """Create the processes."""
        self.processes = self.generator.place([*allocations] * self.clients.concurrency)

    def performing(self, function: str) -> list[Process]:
        """Return the processes that perform a function during the load."""
        return [process for process in self.processes if function in process.functions]

    def add(self, allocations: Sequence[str]) -> str:
        """Start processes in further allocations during the load. Return why that is impossible, or ""."""
        if self._start_work is None:
            return "the load ended before the new members had clients"
        if len(self.processes) + len(allocations) * len(self._pattern) > PROCESSES_MAX:
            return f"the clients would need more than {PROCESSES_MAX} processes"
        for allocation, functions in itertools.product(allocations, self._pattern):
            process = Process(allocation, functions)
            self.processes.append(process)
            self._start_work(process)
        return ""

    def retire(self, allocations: Collection[str]) -> None:
        """Stop the processes in these allocations for good, after their current operations."""
        self.processes = [process for process in self.processes if process.allocation not in allocations]

    def for_current_members(self, serving: int) -> int:
        """Convert a number of allocations that served before the faults, now that some may have joined or left."""
        first, current = self._first_allocations, {process.allocation for process in self.processes}
        if serving == len(first) > 1:  # the system has no standbys
            return len(current)
        return max(min(1, serving), serving - len(first - current))

    async def aclose(self) -> None:
        """Kill the programs."""
        await asyncio.gather(*map(self.disconnect, self.processes))

    # Before and after the load.

    async def warm_up(self, wait: Wait) -> bool:
        """Probe until every client has answered, and each operation has succeeded somewhere.

        Returns False if a client is defective. The caller sets the time limit.
        """
        if not await self.generator.warm_up(wait):
            return False
        # A client may well have tripped over a server that was still starting.
        self._problems.clear()
        self._crashes.clear()
        return True

    async def recover(self, wait: Wait) -> bool:
        """Probe until each operation works at as many members as before the faults. Returns as `warm_up` does."""
        self.working.clear()
        self._failures.clear()
        return await self.generator.recover(wait)

    def why_too_few(self, function: str, working: set[str]) -> Obstacle | None:
        """Describe the failure of a function if it works in fewer allocations than before the faults."""
        needed = self.serving.get(function, 1)
        if len(working) >= needed:
            return None
        text = f"no {function} succeeded"
        if working:
            text = f"{function} worked at {needed} members before the faults, and now at {len(working)}"
        failing = [process for process in self.processes if process.allocation not in working]
        failures = [why for process, why in self._failures[function].items() if process in failing]
        text += f"; the last one, {failures[0].text}" if failures else ""
        excuse = next((failure.excuse for failure in failures if failure.excuse), "")
        member = failures[0].member if failures else ""
        return Obstacle(text, "the history grew too large" if self.is_full else excuse, member)

    def discard_samples(self, since_s: float) -> None:
        """Keep operations that are unlike the load from changing the success rate that a member must reach again."""
        for by_allocation in self.samples.values():
            for samples in by_allocation.values():
                samples[:] = [sample for sample in samples if sample.ended_s <= since_s]

    def failed_s(self, function: str, key: str, allocation: str) -> float:
        """Return when a member's latest attempt on a key failed, or minus infinity if it did not."""
        sample = self.latest[function, key].get(allocation)
        return sample.ended_s if sample and sample.failure else -math.inf

    def is_standby_for(self, function: str, key: str, allocation: str, since_s: float = -math.inf) -> bool:
        """Return whether a member refuses a key that enough others serve. Each key can have its own primary."""
        serving = sum(
            not sample.failure and sample.ended_s >= since_s for sample in self.latest[function, key].values()
        )
        return self.failed_s(function, key, allocation) > since_s and serving >= self.serving.get(function, math.inf)

    def count_serving(self, functions: Iterable[str], first_fault_s: float) -> list[Op]:
        """Set `serving` for these functions, and return the events before the first fault."""
        # The fault's time is that of its full effect, which it may take a moment to reach.
        until_ns = max(0, first_fault_s - self._origin_s - PROBE_RETRY_S) * 1e9
        before = [op for op in self.history if (op.time or 0) <= until_ns]
        for function in functions:
            serving = max(1, _most_serving_at_once([op for op in before if self.generator.function_of(op) == function]))
            self.serving[function] = self.for_current_members(serving)
        return before

    def silent_processes(self) -> list[Process]:
        """Return the processes that have not answered, except those that block beside one that works."""
        answering = {process.allocation for process in self.processes if process.has_answered}
        return [
            process
            for process in self.processes
            if not process.has_answered and not (process.timeouts > 1 and process.allocation in answering)
        ]

    async def probe_once(self, process: Process, step: Step, wait: Wait | None) -> Outcome:
        """Perform an operation outside the load."""
        return await self.perform(process, step, await self.prepare_probe(process, wait))

    async def prepare_probe(self, process: Process, wait: Wait | None) -> float:
        """Get a process ready for an operation outside the load, and return that operation's timeout in seconds."""
        if self.has_begun:
            await self._reconnect_if_stuck(process, wait)
        timeout_s = self.timeout_s * min(TIMEOUT_FACTOR_MAX, 1 << min(process.timeouts, TIMEOUT_FACTOR_MAX))
        if wait is not None:  # leave time for another attempt
            timeout_s = min(timeout_s, max(self.timeout_s, wait.deadline.remaining_s / 2))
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
            await self.disconnect(process)

    # The load.

    async def run(self, stop: asyncio.Event, have_faults_begun: Callable[[], bool]) -> None:
        """Start the run's clock, and run the processes at their rate until they are stopped."""
        warm_up_ns = int((now_s() - self._origin_s) * 1e9)
        self.history = [replace(op, time=(op.time or 0) - warm_up_ns) for op in self.history]
        self._origin_s, self.has_begun = now_s(), True
        self._first_allocations = {process.allocation for process in self.processes}
        self._pattern = [
            process.functions for process in self.processes if process.allocation == self.processes[0].allocation
        ]

        async def work(process: Process) -> None:
            due_s = now_s() + self.rng.random() * self.period_s
            try:
                while not await is_set_within(stop, due_s - now_s()) and not self.is_full and process in self.processes:
                    due_s = max(due_s, now_s()) + self.period_s
                    await self._take_turn(process)
                    if not have_faults_begun():
                        self.routine_errors[process] = process.last.describe() if process.last else ""
                        await self.generator.look_for_late_member(process)
            finally:
                if process not in self.processes:
                    await self.disconnect(process)
            process.timeouts = 0

        async with asyncio.TaskGroup() as tasks:
            self._start_work = lambda process: tasks.create_task(work(process))
            for process in self.processes:
                self._start_work(process)
            try:
                await stop.wait()
            finally:
                self._start_work = None

    async def _take_turn(self, process: Process) -> None:
        await self.connect(process)  # first, so that no time passes between the choice and its invocation
        if step := self.generator.next_step(process, now_s()):
            await self.perform(process, step, self.timeout_s + (self._paused_s if step.outlasts_pauses else 0))

    # One operation.

    async def connect(self, process: Process) -> Connection:
        """Return the process's connection, which is made if there is none."""
        if process.connection is None:
            process.incarnation = await self._incarnation(process.allocation) if self.clients.program else None
            number = next(self.process_numbers)
            process.connection = Connection(self.clients, self.generator, self._workloads, process.allocation, number)
        return process.connection

    async def perform(self, process: Process, step: Step, timeout_s: float) -> Outcome:
        """Perform and record an operation."""
        sent_s = now_s()
        connection = await self.connect(process)
        invocation = Op(connection.process, "invoke", step.function, step.argument, step.key, node=process.allocation)
        invocation = self.generator.as_recorded(invocation, connection)
        request = Request(next(self._request_numbers), invocation.f, invocation.key, step.argument)
        invoked_s, is_start = now_s(), connection.must_start_program
        if is_start:  # or a program that is slow to start would stay away for the rest of the load
            timeout_s += self._start_s or 0
        self.record(invocation)
        outcome = Outcome("info", error="the harness stopped waiting", delivery="timeout")
        try:
            outcome = await connection.perform(request, timeout_s)
        finally:
            value = outcome.value if outcome.type == "ok" and self.generator.returns(request.f) else step.argument
            completion = replace(invocation, type=outcome.type, value=value, error=outcome.error, stderr=outcome.stderr)
            is_contended = self.generator.observe(process, step, outcome, sent_s, now_s())
            self.record(completion, is_contended=is_contended, is_unsent=outcome.delivery == "unsent")
            self._note_outcome(process, outcome, invoked_s, is_start=is_start)
            connection.failures = 0 if outcome.type == "ok" else connection.failures + 1
            if outcome.type == "info":
                await self.disconnect(process)
        samples = self.samples[step.function][process.allocation]
        if outcome.type == "ok":
            samples.append(Sample(now_s(), step.key))
            self.latest[step.function, step.key][process.allocation] = samples[-1]
            self._fastest_s[step.function] = min(now_s() - invoked_s, self._fastest_s.get(step.function, math.inf))
            self._failures[step.function].pop(process, None)
            if self.generator.note_success(process, step, value):
                self.working[step.function].add(process.allocation)
            await self._judge_crash(process)  # now, as a later kill would hide that the allocation outlived the program
        else:
            failure = Obstacle(process.describe_failure(), process.excuse, process.allocation)
            self._failures[step.function][process] = failure
            if not is_contended:
                is_slow = now_s() - invoked_s > SLOW_S + self._fastest_s.get(step.function, 0)
                samples.append(Sample(now_s(), step.key, failure, is_slow or outcome.delivery == "timeout"))
                self.latest[step.function, step.key][process.allocation] = samples[-1]
            if self.on_failure is not None:
                self.on_failure(process.allocation, outcome.describe())
        await self.generator.follow_up(process, step, outcome, timeout_s)
        return outcome

    def time_ns(self, at_s: float) -> int:
        """Convert a time of the event loop to the history's clock."""
        return int((at_s - self._origin_s) * 1e9)

    def record(self, op: Op, *, is_contended: bool = False, is_unsent: bool = False) -> None:
        """Add an event to the history and the trace, with the current time."""
        op = replace(op, time=self.time_ns(now_s()))
        self.history.append(op)
        # A whole set can exceed the limit on a line, which would make the cluster's trace unreadable.
        fields: dict[str, Any] = {"value": summarise(hide_in(op).value), "time": op.time if self.has_begun else None}
        if is_contended:
            fields["contended"] = True
        if is_unsent:
            fields["unsent"] = True
        if (read_only := self.generator.is_read_only(op)) is not None:
            fields["read_only"] = read_only
        if unit_bytes := self.generator.value_unit_bytes:
            self.size += len(msgspec.json.encode(op.value)) // unit_bytes
        self._tracer.emit("operation", run=self._run, **asdict(op) | fields)
        self.size += 1 + len(op.stderr) // 100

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

    async def disconnect(self, process: Process) -> None:
        """Close the process's connection. Its next operation makes a new one."""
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
            if took_s > self.timeout_s and any(function in process.functions for process in self.processes)
        ]
        return [*too_large, *too_slow, *self._problems.values()]

    def has_exercised(self, fault: Proof) -> bool:
        """Return whether a client worked during a fault, or just before the fault stopped the client itself."""
        just_before_s = (fault.injecting_s or fault.began_s) - max(JUST_BEFORE_S, 2 * self.period_s)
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
