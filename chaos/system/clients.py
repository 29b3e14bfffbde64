"""Generate operations for a model, run them in client processes, and record the history."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from random import Random
from typing import Any, Final, Literal

from msgspec.structs import asdict

from chaos.backends.protocols import Emitter, Workloads
from chaos.history.jepsen import Op
from chaos.history.wording import abbreviate
from chaos.scenario.load import is_set_within
from chaos.scenario.schema import parse_rate
from chaos.system.connections import Connection, Outcome, Request
from chaos.system.schema import WRITES, Clients

HISTORY_SIZE_MAX: Final = 500_000
"""Invocations and completions, plus the entries that were polled."""
FINAL_READ_TIMEOUT_S: Final = 15.0
FINAL_READ_RETRY_S: Final = 0.5


class Generator:
    """Choose the key and value of each operation. Values are unique, so a read identifies the write that it saw."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._requests = 0
        self._values = itertools.count(1)
        self._latest: dict[str, int] = {}
        self.keys = ["k0"]

    def request(self, function: str, key: str | None = None) -> Request:
        """Return the next request, by default for the current key."""
        if key is None:
            # The search for a linearization is exponential in the unanswered writes of one key.
            is_full = self._requests >= len(self.keys) * self._clients.operations_per_key
            if self._clients.model == "register" and is_full:
                self.keys.append(f"k{len(self.keys)}")
            key = self.keys[-1]
        self._requests += 1
        value: Any = next(self._values) if function in WRITES else None
        if function == "cas" and key in self._latest:
            value = [self._latest[key], value]
        elif function == "cas":
            function = "write"
        return Request(self._requests, function, key, value)

    def observe(self, key: str, function: str, value: Any) -> None:
        """Remember a register's value after a successful operation, so that the next `cas` can succeed."""
        if self._clients.model == "register" and value is not None:
            self._latest[key] = value[1] if function == "cas" else value


class ClientPool:
    """The client processes in all selected allocations.

    Attributes:
        history: The invocations and completions, in the order in which they happened.
    """

    def __init__(self, clients: Clients, workloads: Workloads, tracer: Emitter, run: str, rng: Random) -> None:
        self._clients = clients
        self._workloads = workloads
        self._tracer = tracer
        self._run = run
        self._rng = rng
        self._generator = Generator(clients)
        self._period_s = 1 / parse_rate(clients.rate, "clients.rate")
        self._processes = itertools.count()
        self._origin_ns = time.monotonic_ns()
        self._size = 0
        self._problems: dict[str, str] = {}
        """The first problem of each kind."""
        self._crashes: dict[tuple[str, tuple[int, int] | None], str] = {}
        """The first exit of a program in each incarnation of each allocation."""
        self.history: list[Op] = []

    async def run(self, allocations: Sequence[str], stop: asyncio.Event, stop_polling: asyncio.Event) -> None:
        """Run the processes until they are stopped. Polling lasts longer, to see what arrives during the recovery."""
        functions = self._clients.functions
        writes = [function for function in functions if function in WRITES]
        # A set or log is read only at the end, because each read returns everything.
        reads = ["read"] if self._clients.model == "register" else ["poll"] if "poll" in functions else []
        self._origin_ns = time.monotonic_ns()
        async with asyncio.TaskGroup() as tasks:
            for allocation in [*allocations] * self._clients.concurrency:
                tasks.create_task(self._run_process(allocation, writes, stop))
                if reads:
                    tasks.create_task(self._run_process(allocation, reads, stop_polling if "poll" in reads else stop))

    async def _run_process(self, allocation: str, functions: Sequence[str], stop: asyncio.Event) -> None:
        clock = asyncio.get_running_loop().time
        due_s = clock() + self._rng.random() * self._period_s
        crashed_in = None
        while not stop.is_set():
            incarnation = await self._incarnation(allocation) if self._clients.program else None
            connection = self._connect(allocation)
            try:
                while not await is_set_within(stop, due_s - clock()):
                    if self._size > HISTORY_SIZE_MAX:
                        self._problems["size"] = "the history grew too large; lower clients.rate or the duration"
                        return
                    due_s = max(due_s, clock()) + self._period_s
                    request = self._generator.request(self._rng.choice(functions))
                    outcome = await self._perform(connection, allocation, request)
                    if outcome.crashed:
                        self._crashes.setdefault((allocation, incarnation), outcome.defect)
                        crashed_in = incarnation
                    elif crashed_in is not None and outcome.type == "ok":
                        # A later kill would hide that the allocation has outlived the program.
                        await self._judge_crash(allocation, crashed_in)
                        crashed_in = None
                    if outcome.type == "info":
                        break
            finally:
                await connection.aclose()

    async def read_final_state(self, allocations: Sequence[str]) -> None:
        """Let every client read the current key, and its share of the earlier ones."""
        *earlier, current = self._generator.keys
        async with asyncio.TaskGroup() as tasks:
            for number, allocation in enumerate(allocations):
                tasks.create_task(self._read_keys(allocation, [*earlier[number :: len(allocations)], current]))

    async def _read_keys(self, allocation: str, keys: list[str]) -> None:
        clock = asyncio.get_running_loop().time
        connection, deadline_s = self._connect(allocation), clock() + FINAL_READ_TIMEOUT_S
        try:
            while keys:
                outcome = await self._perform(connection, allocation, self._generator.request("read", keys[-1]))
                if outcome.type == "ok":
                    keys.pop()
                    deadline_s = clock() + FINAL_READ_TIMEOUT_S
                    continue
                if outcome.defect or clock() > deadline_s:
                    problem = f"the client in {allocation} could not read the final state: {outcome.error}"
                    self._problems.setdefault("final read", problem)
                    return
                await connection.aclose()
                await asyncio.sleep(FINAL_READ_RETRY_S)
                connection = self._connect(allocation)
        finally:
            await connection.aclose()

    def _connect(self, allocation: str) -> Connection:
        return Connection(self._clients, self._workloads, allocation, next(self._processes))

    async def _incarnation(self, allocation: str) -> tuple[int, int] | None:
        """Return the allocation's running incarnation, if it has one."""
        allocations = await self._workloads.allocations()
        return next(
            (each.incarnation for each in allocations if each.id == allocation and each.state == "running"), None
        )

    async def _perform(self, connection: Connection, allocation: str, request: Request) -> Outcome:
        def record(type: Literal["invoke", "ok", "fail", "info"], value: Any, error: str = "") -> None:
            elapsed_ns = time.monotonic_ns() - self._origin_ns
            op = Op(connection.process, type, request.f, value, request.key, elapsed_ns, error, allocation)
            self.history.append(op)
            # A whole set can exceed the limit on a line, which would make the cluster's trace unreadable.
            self._tracer.emit("operation", run=self._run, **asdict(op) | {"value": abbreviate(value)})
            self._size += 1

        record("invoke", connection.polled if request.f == "poll" else request.value)
        outcome = await connection.perform(request)
        value = request.value if request.f in WRITES else outcome.value
        record(outcome.type, value, outcome.error)
        if outcome.type == "ok":
            self._generator.observe(request.key, request.f, value)
            if request.f == "poll":
                connection.polled += len(value)
                self._size += len(value)
        if outcome.defect and not outcome.crashed:
            self._problems.setdefault("defect", f"the client in {allocation} {outcome.defect}")
        return outcome

    async def _judge_crash(self, allocation: str, incarnation: tuple[int, int] | None) -> None:
        """Blame a program for its exit if the incarnation in which it ran is still running."""
        if incarnation is not None and incarnation == await self._incarnation(allocation):
            defect = self._crashes[allocation, incarnation]
            self._problems.setdefault("crash", f"the client program in {allocation} {defect}")

    async def problems(self) -> list[str]:
        """Return the reasons why the history cannot show that the system is correct."""
        for allocation, incarnation in self._crashes:
            await self._judge_crash(allocation, incarnation)
        for function in self._clients.functions:
            completions = [op for op in self.history if op.f == function and op.type != "invoke"]
            if completions and not any(op.type == "ok" for op in completions):
                last = completions[-1]
                self._problems[function] = f"no {function} succeeded; the last one, in {last.node}: {last.error}"
            elif not completions and function != "read":  # a missing final read has its own reason
                self._problems[function] = f"no {function} was attempted; raise clients.rate or the duration"
        polls = [op for op in self.history if op.f == "poll" and op.type == "ok"]
        polling = {poll.node for poll in polls}
        receiving = {poll.node for poll in polls if poll.value}
        if silent := polling - receiving:
            self._problems["silent"] = f"no poll returned an entry in {min(silent)}"
        return list(self._problems.values())
