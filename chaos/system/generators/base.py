"""The base class of the generators: it validates a model's clients, and probes them before and after the load."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import ClassVar, Final, NamedTuple, get_args

from chaos.errors import ScenarioInvalid
from chaos.history.check import MODELS
from chaos.history.jepsen import Op
from chaos.history.models.base import Options
from chaos.system.pool import (
    DEFECTS_MAX,
    PROBE_RETRY_S,
    ClientPool,
    Operations,
    Process,
    Step,
    excuse_of,
    for_all,
)
from chaos.system.schema import Clients, Function
from chaos.system.waiting import Obstacle, Wait
from chaos.verdict.claims import Claim
from chaos.verdict.stalls import now_s

CONFIRMATIONS: Final = 2
"""Members that succeed in two rounds serve at the same time, unlike a primary and its successor."""
KEYS: Final = 8
KEY_BASELINE_S_MAX: Final = 10.0
"""The limit on measuring, before the load, how well each key works."""


class Ending(NamedTuple):
    """The result of a run's last phase.

    Attributes:
        claim: The claim `converged`.
        why_not_final: Why data that the history lacks may still exist, or "".
        affected: The writes that did not reach every member or poller, numbered as in `Verdict.affected`.
    """

    claim: Claim
    why_not_final: str = ""
    affected: tuple[int, ...] = ()


class KeyProbe(NamedTuple):
    """An operation on one key, and the processes that can perform it.

    Attributes:
        new_step: Returns the operation. None if it can only follow another one, which `prepare` then performs.
        prepare: Runs before each attempt, for example to give a poll an entry to return.
        before: The outcomes of the same operation before the load, if the load does not perform it.
    """

    function: str
    key: str
    processes: Sequence[Process]
    new_step: Callable[[], Step] | None
    prepare: Callable[[Wait], Awaitable[object]] | None = None
    before: Sequence[bool] = ()


class Generator(Operations):
    """A model's part in a run: what each process does next, as in Jepsen, and how the run ends.

    Only `next_step` is required. Times are those of the event loop.

    Attributes:
        probed: The functions that must succeed before the faults, and again after them.
    """

    takes_turns: ClassVar[bool] = False
    """Whether processes must probe one at a time, because they would spoil each other's operations."""
    uses_hold: ClassVar[bool] = False
    uses_standbys: ClassVar[bool] = False
    fed_by: ClassVar[Mapping[str, str]] = {}
    """The functions that may time out unless another function, at any member, gives them something to return."""
    uses_keys: ClassVar[bool] = False
    why_few_keys = ""
    """Why the clients use fewer keys than the scenario asks for."""
    has_ending = False
    """Whether the run calls `finish`."""

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool.clients)
        self.pool = pool
        self.probed = self.functions_of(pool.clients)
        self._values = itertools.count(1)
        self._turn = asyncio.Lock() if self.takes_turns else contextlib.nullcontext()

    # The scenario.

    @classmethod
    def functions_of(cls, clients: Clients) -> tuple[str, ...]:
        """Return the operations that the clients perform."""
        model = MODELS[clients.model]
        required = [name for name in (*model.writes, *model.reads) if name not in model.optional]
        return tuple(dict.fromkeys((*required, *clients.commands, *clients.operations)))

    @classmethod
    def check(cls, clients: Clients, source: str) -> None:
        """Raise ScenarioInvalid unless ``[clients]`` fits the model."""
        model = MODELS[clients.model]
        if clients.custom:
            raise ScenarioInvalid(f'{source}: clients.custom needs model = "custom"')
        if clients.hold is not None and not cls.uses_hold:
            raise ScenarioInvalid(f"{source}: the model {clients.model} does not use clients.hold")
        if clients.standbys and not cls.uses_standbys:
            hint = "only a queue needs it; other models find their standbys before the faults"
            raise ScenarioInvalid(f"{source}: the model {clients.model} does not use clients.standbys", hint=hint)
        if clients.keys is not None and not cls.uses_keys:
            raise ScenarioInvalid(f"{source}: the model {clients.model} does not use clients.keys")
        if problem := model.options_problem(clients.options, "clients."):
            raise ScenarioInvalid(f"{source}: the model {clients.model} {problem}")
        functions, commands = cls.functions_of(clients), get_args(Function)
        if clients.program is None and any(name not in commands for name in functions):
            raise ScenarioInvalid(f"{source}: the model {clients.model} needs clients.program")
        known = [name for name in (*model.writes, *model.reads) if name in commands or name not in model.optional]
        hint = f"a {clients.model} has the operations {', '.join(known)}"
        for name in functions:
            if name not in known:
                raise ScenarioInvalid(f"{source}: the model {clients.model} has no operation {name}", hint=hint)
            if clients.program is None and name not in clients.commands:
                raise ScenarioInvalid(f"{source}: clients needs a command for `{name}`, or a program", hint=hint)

    # The load and its history.

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`."""
        return [Process(allocation, self.probed) for allocation in allocations]

    def alternative(self) -> tuple[Options, str] | None:
        """Return other options that the user may have meant, and the excuse for a history that fits only those."""
        return None

    def is_write(self, completion: Op) -> bool:
        """Return whether an operation tried to store data."""
        if (is_read_only := self.is_read_only(completion)) is not None:
            return not is_read_only
        return completion.f in ("write", "cas", "add", "append", "enqueue", "acquire", "renew", "use")

    def has_data(self, completion: Op) -> bool:
        """Return whether a successful operation certainly stored or returned data."""
        is_read = completion.f in ("read", "poll", "dequeue")
        return self.is_write(completion) or (is_read and bool(completion.value))

    def strength(self) -> str:
        """Name a rare situation that the run did test, or return ""."""
        return ""

    def weakness(self) -> str:
        """Say which bug the run could not have shown and how to change that, or return ""."""
        return ""

    # Before and after the load.

    async def choose_keys(self) -> None:
        """Decide after the warm-up which keys the load uses."""

    async def measure_keys(self) -> None:
        """Find out how well each key works, where a short load before the first fault would not show that."""

    def probe(self, process: Process) -> Iterator[Step]:
        """Yield operations that try each of a process's functions. Each one ends before the next is requested."""
        if step := self.next_step(process, now_s()):
            yield step

    def why_unfit(self) -> str:
        """Say what the probes have yet to show about the clients, besides a success of each function, or return ""."""
        return ""

    async def warm_up(self, wait: Wait) -> bool:
        """See `ClientPool.warm_up`."""

        def why_not_warm() -> Obstacle | None:
            silent = (
                f"a client has not answered {process.describe_failure()}" for process in self.pool.silent_processes()
            )
            problem = self.why_unfit() or next(silent, "")
            return self._why_not_working() or (Obstacle(problem) if problem else None)

        if not await self._probe_while(why_not_warm, wait):
            return False
        for _ in range(CONFIRMATIONS):
            await for_all(self.pool.processes, lambda process: self._probe(process, wait, lambda: process.has_answered))
        return True

    def count_serving(self, first_fault_s: float) -> None:
        """Set the pool's `serving` from the operations before the first fault."""
        self.pool.count_serving(self.probed, first_fault_s)

    async def recover(self, wait: Wait) -> bool:
        """See `ClientPool.recover`."""
        return await self._probe_while(self._why_not_working, wait)

    def _why_not_working(self) -> Obstacle | None:
        obstacles = (self.pool.why_too_few(function, self.pool.working[function]) for function in self.probed)
        return next(filter(None, obstacles), None)

    async def _probe_while(self, find_obstacle: Callable[[], Obstacle | None], wait: Wait) -> bool:
        """Probe in all processes until there is no obstacle. Return False if a defective client ends that early."""

        async def repeat(process: Process) -> None:
            while (obstacle := find_obstacle()) and not self.pool.is_full:
                wait.report(obstacle)
                if process.defects >= DEFECTS_MAX:
                    return
                await self._probe(process, wait, lambda: bool(find_obstacle()) and not self._has_recovered(process))
                await asyncio.sleep(PROBE_RETRY_S if find_obstacle() else 0)

        async with asyncio.TaskGroup() as tasks:
            probes = [tasks.create_task(repeat(process)) for process in self.pool.processes]
            await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
            # A member that blocks an operation must not use up the time of those that serve it.
            await asyncio.wait(probes, timeout=min(self.pool.timeout_s, wait.deadline.remaining_s / 4))
            for probe in probes:
                probe.cancel()
        if obstacle := find_obstacle():
            excuse = obstacle.excuse or excuse_of(self.pool.processes) or "a client does not work"
            wait.report(Obstacle(obstacle.text, excuse))
        return obstacle is None

    def _has_recovered(self, process: Process) -> bool:
        """Return whether a process can stop probing, which leaves a lock to the others."""
        return self.pool.has_begun and all(process.allocation in self.pool.working[name] for name in self.probed)

    async def _probe(self, process: Process, wait: Wait, is_needed: Callable[[], bool]) -> None:
        async with self._turn:
            for step in self.probe(process) if is_needed() else ():
                await self.pool.probe_once(process, step, wait)

    async def sample(self, process: Process, wanted: Sequence[str], wait: Wait) -> list[str]:
        """Let a process help to measure the success rates of some functions. Return the functions that it performed."""
        performed = []
        async with self._turn:
            for step in self.probe(process):
                await self.pool.probe_once(process, step, wait)
                performed.append(step.function)
        return performed

    def key_probes(self) -> list[KeyProbe]:
        """Return the operations whose success rates are also compared for each key."""
        return []

    def may_refuse_by_design(self, function: str) -> bool:
        """Return whether a healthy system may refuse a function more and more often, as its data changes."""
        return False

    async def outlast_load(self) -> None:
        """Work from the end of the load until cancelled, which is after `finish`."""

    async def finish(self, wait: Wait) -> Ending:
        """Run the last phase, after the recovery."""
        raise NotImplementedError
