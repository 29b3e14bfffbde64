"""Writers and readers of keys, for the models whose state can be read without changing it."""

from __future__ import annotations

import asyncio
import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from chaos.history.check import MODELS
from chaos.history.jepsen import Op
from chaos.system.connections import Outcome
from chaos.system.generators.base import Ending, Generator
from chaos.system.generators.convergence import FinalReads
from chaos.system.pool import (
    DEFECTS_MAX,
    KEY,
    PROBE_RETRY_S,
    READ_ATTEMPTS,
    ClientPool,
    Process,
    Step,
    excuse_of,
    for_all,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.verdict.stalls import now_s

STRAGGLER_S: Final = 1.5
"""How long a probe waits for the other members once a read works at one. A standby may never serve reads."""


class ReadableGenerator(Generator):
    """Write unique values, so that a read identifies the write that it saw. End with the final reads.

    The probes try one function after another, because the order of reads and writes decides what a history can show.

    Attributes:
        keys: The keys that were generated. The last is the current one.
    """

    has_ending = True
    read_under_load: ClassVar[str | None] = None
    """The operation that the reading processes use during the faults."""
    has_many_keys: ClassVar[bool] = False
    """Whether a run moves on to new keys, to keep the check fast."""

    def __init__(self, pool: ClientPool) -> None:
        super().__init__(pool)
        self.model = MODELS[pool.clients.model]
        self.keys = [KEY]
        self._writes = tuple(function for function in self.probed if function in self.model.writes)
        self._load_requests = 0

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Generator.place`. Writers and readers are separate, so that a blocked write delays no read."""
        reads = [(function,) for function in self.probed if function == self.read_under_load]
        return [Process(allocation, functions) for functions in (self._writes, *reads) for allocation in allocations]

    @property
    def _writers(self) -> list[Process]:
        return self.pool.performing(self._writes[0])

    @property
    def readers(self) -> list[Process]:
        """One process for each allocation, which does its `read` probes and its final reads."""
        first: dict[str, Process] = {}
        for process in self.pool.performing("read") or self._writers:
            first.setdefault(process.allocation, process)
        return list(first.values())

    @property
    def pollers(self) -> list[Process]:
        """The processes that poll."""
        return self.pool.performing("poll")

    # The operations.

    def next_step(self, process: Process, now_s: float) -> Step:
        """See `Generator.next_step`."""
        return self.step(self.pool.rng.choice(process.functions), self._next_key())

    def _next_key(self) -> str:
        keys = self.keys
        # The warm-up's key is never written again. On a busy key, the next write can hide that all data was lost.
        if self.has_many_keys and self._load_requests % self._clients.operations_per_key == 0:
            keys.append(f"k{len(keys)}")
        self._load_requests += 1
        return keys[-1]

    def step(self, function: str, key: str) -> Step:
        """Return an operation with a new argument. An impossible function may be replaced."""
        return Step(function, next(self._values) if function in self._writes else None, key)

    async def try_once(self, process: Process, function: str, wait: Wait | None, key: str | None = None) -> Outcome:
        """Perform an operation outside the load, where a failure of the client must not pass for the system's."""
        timeout_s = await self.pool.prepare_probe(process, wait)
        await self.pool.connect(process)  # first, so that the argument is not out of date when it is sent
        outcome = await self.pool.perform(process, self.step(function, key or self.keys[-1]), timeout_s)
        is_result = (function, outcome.type) == ("read", "ok")
        return replace(outcome, value=self.key_result(outcome.value)) if is_result else outcome

    # Before and after the load.

    async def warm_up(self, wait: Wait) -> bool:
        """See `Generator.warm_up`."""
        # Writes come first, because some clients cannot read a key that does not exist.
        steps = [(function, self._writers) for function in self._writes]
        steps.append(("read", self.pool.performing("read") or self.readers))
        steps += [("poll", self.pollers)] if self.pollers else []
        for function, processes in steps:
            members = 1 if function in self._writes else len(self.readers)
            if not await self._repeat(function, processes, wait, members):
                return False
        if self.has_many_keys and not await self._keys_are_separate(wait):
            return False
        # A single refusal must not make a member count as a standby.
        accepting = self.pool.working[self._writes[0]]
        refused = [writer for writer in self._writers if writer.has_answered and writer.allocation not in accepting]
        await for_all(refused, lambda writer: self.try_once(writer, self._writes[0], wait))
        # The member that served first may have lost its role while the others were starting.
        await for_all(self._writers, lambda writer: self._confirm(writer, self._writes[0], wait))
        await for_all(self.readers, lambda reader: self._confirm(reader, "read", wait))
        await for_all(self.pollers, lambda poller: self._confirm(poller, "poll", wait))
        while silent := self.pool.silent_processes():
            wait.report(Obstacle(f"a client has not answered {silent[0].describe_failure()}"))
            if any(process.defects >= DEFECTS_MAX for process in silent):
                return False
            await asyncio.sleep(PROBE_RETRY_S)
            await asyncio.gather(*(self.try_once(process, process.functions[0], wait) for process in silent))
        return True

    async def _keys_are_separate(self, wait: Wait) -> bool:
        reader = next(reader for reader in self.readers if reader.allocation in self.pool.working["read"])
        key = f"k{len(self.keys)}"
        if (value := (await self.try_once(reader, "read", wait, key)).value) not in (None, []):
            wait.report(Obstacle(f"a read of the unused key {key} returned {value}; does the client ignore the key?"))
        return value in (None, [])

    async def _confirm(self, process: Process, function: str, wait: Wait) -> None:
        for _ in range(READ_ATTEMPTS if process.allocation in self.pool.working[function] else 0):
            if (await self.try_once(process, function, wait)).type == "ok":
                return

    def count_serving(self, first_fault_s: float) -> None:
        """See `Generator.count_serving`."""
        self.pool.count_serving((*self.model.reads, self._writes[0]), first_fault_s)

    async def recover(self, wait: Wait) -> bool:
        """Probe until each operation works again. Returns as `warm_up` does.

        Writes must succeed at as many members as before the faults. The final reads check that for reads.
        """
        # Reads come first, because a new write would hide the loss of a register's last value.
        if self.read_under_load == "read":
            key = next(key for key in reversed(self.keys) if self.is_written(key))
            if not await self._repeat("read", self.readers, wait, self.pool.serving["read"], key):
                return False
        for function in self._writes:
            if not await self._repeat(function, self._writers, wait):
                return False
        if not self.pool.working["read"] and not await self._repeat("read", self.readers, wait):
            return False
        for function in self._writes:
            if not await self._recover_writers(function, wait):
                return False
        return True

    async def _recover_writers(self, function: str, wait: Wait) -> bool:
        working, needed = self.pool.working[function], self.pool.serving[function]
        while len(working) < needed:
            failing = [writer for writer in self._writers if writer.allocation not in working]
            text = f"{function} worked at {needed} members before the faults, and now at {len(working)}"
            wait.report(Obstacle(f"{text}; the last one, {failing[0].describe_failure()}", excuse_of(failing)))
            if all(writer.defects >= DEFECTS_MAX for writer in failing):
                return False
            await for_all(failing, lambda writer: self._retry(writer, function, wait, needed))
            if len(working) < needed:
                await asyncio.sleep(PROBE_RETRY_S)
        return True

    async def _retry(self, process: Process, function: str, wait: Wait, members: int, key: str | None = None) -> None:
        await self.try_once(process, function, wait, key)

    async def _repeat(
        self, function: str, processes: Sequence[Process], wait: Wait, members: int = 1, key: str | None = None
    ) -> bool:
        """Repeat an operation until it has succeeded at `members` allocations, or for a while at only some."""
        working, give_up_s = self.pool.working[function], math.inf

        def is_done() -> bool:
            nonlocal give_up_s
            if working:
                give_up_s = min(give_up_s, now_s() + min(STRAGGLER_S, wait.deadline.remaining_s / 4))
            return len(working) >= members or now_s() >= give_up_s

        async def repeat(process: Process) -> None:
            await self.try_once(process, function, wait, key)
            while True:
                if not working:
                    wait.report(_no_success(function, [process, *processes]))
                if is_done() or process.allocation in working or process.defects >= DEFECTS_MAX:
                    return
                await asyncio.sleep(PROBE_RETRY_S)
                if not is_done():
                    await self._retry(process, function, wait, members, key)

        wait.report(Obstacle(f"no {function} has finished"))
        async with asyncio.TaskGroup() as tasks:
            pending = {tasks.create_task(repeat(process)) for process in processes}
            while pending and not is_done():
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if pending:  # a member that blocks the operation must not use up the time of those that serve it
                await asyncio.wait(pending, timeout=min(self.pool.timeout_s, wait.deadline.remaining_s / 4))
            for task in pending:
                task.cancel()
        return bool(working)

    # The final reads.

    async def finish(self, wait: Wait) -> Ending:
        """See `Generator.finish`."""
        return await FinalReads(self, wait).repeat()

    def key_result(self, value: Any) -> Any:
        """Return the part of a successful read's value that is about its key."""
        return value

    def written(self, op: Op) -> list[tuple[str, Any]]:
        """Return the keys and values that a recorded operation tried to write."""
        return [(op.key, op.value[1] if op.f == "cas" else op.value)] if op.f in self._writes else []

    @abstractmethod
    def is_written(self, key: str) -> bool:
        """Return whether a write to the key was acknowledged or observed."""

    @abstractmethod
    def disagreement(self, key: str, results: Mapping[str, Any]) -> str:
        """Say how the final reads of a key, by member, differ. Return "" if they agree."""

    def is_incomplete(self, key: str, result: Any) -> bool:
        """Return whether a final read lacks writes that the model allows to appear late."""
        return False


def _no_success(function: str, processes: Sequence[Process]) -> Obstacle:
    """Describe the first process's failure. Any client that does not work may be the one beside the primary."""
    excuse = excuse_of(processes)
    if function == "poll" and not processes[0].failures:
        return Obstacle("no poll returned an entry", excuse)
    return Obstacle(f"no {function} succeeded; the last one, {processes[0].describe_failure()}", excuse)
