"""Clients that add elements to a set."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any, Final

from chaos.system.generators.base import KEYS, Generator
from chaos.system.generators.key_trial import KeyTrial
from chaos.system.generators.readable import ReadableGenerator
from chaos.system.pool import (
    DEFECTS_MAX,
    KEY,
    PROBE_RETRY_S,
    ClientPool,
    Process,
    Step,
    excuse_of,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.verdict.stalls import now_s

LATE_READ_S: Final = 1.0
"""Until the first fault, a member that has served no read is asked this often. It may still be loading its data."""


class SetGenerator(ReadableGenerator):
    """Add unique elements. The load does not read, as a read returns everything."""

    uses_keys = True

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._written: defaultdict[str, set[int]] = defaultdict(set)
        self._reads_owed: set[Process] = set()
        self._write_only: set[Process] = set()
        """The readers whose member has accepted a write, and then refused a read."""
        self._key_orders: dict[Process, list[str]] = {}
        """For each process, the keys from the least to the most recently used."""

    async def choose_keys(self) -> None:
        """See `Generator.choose_keys`."""
        wanted = self._clients.keys or KEYS
        if not self.uses_keys or wanted == 1:
            return
        keys, problem = await KeyTrial(self).run(wanted - 1)
        self.keys = [*keys, KEY]  # probes use the last key, which has worked at every member that serves
        for op in self.pool.history:
            if op.type == "ok" and op.key in keys:
                self._written[op.key].add(op.value)
        if problem:
            self.why_few_keys = f"the clients used {len(self.keys)} of {wanted} keys, because {problem}"

    def next_step(self, process: Process, now_s: float) -> Step:
        """See `Operations.next_step`."""
        if not self.uses_keys:
            return super().next_step(process, now_s)
        return self.step(process.functions[0], self._take_key(process, self.keys))

    def _take_key(self, process: Process, keys: Collection[str]) -> str:
        """Let a process use these keys in turn. Random keys could miss a shard during a short fault."""
        order = self._key_orders.setdefault(process, sorted(self.keys))
        key = next(key for key in order if key in keys)
        order.remove(key)
        order.append(key)
        return key

    async def recover(self, wait: Wait) -> bool:
        """Also wait until each key accepts a write, because a single shard may not have recovered."""
        if not await super().recover(wait):
            return False
        for key in self.keys[:-1] if self.uses_keys else ():
            wait.report(Obstacle(f"no {self._writes[0]} to {key} succeeded", "its first attempt had not ended"))
            while not await self._write_anywhere(key, wait):
                if all(writer.defects >= DEFECTS_MAX for writer in self._writers):
                    return False
                await asyncio.sleep(PROBE_RETRY_S)
        return True

    async def _write_anywhere(self, key: str, wait: Wait) -> bool:
        function = self._writes[0]
        # Standbys come last, because they may block a write until it times out.
        writers = sorted(self._writers, key=lambda writer: writer.allocation not in self.pool.working[function])
        for writer in writers:
            if (await self.try_once(writer, function, wait, key)).type == "ok":
                return True
            text = f"no {function} to {key} succeeded; the last one, {writer.describe_failure()}"
            wait.report(Obstacle(text, excuse_of(writers), writer.allocation))
        return False

    def note_success(self, process: Process, step: Step, value: Any) -> bool:
        """See `Operations.note_success`."""
        self._written[step.key].update([value] if step.function in self._writes else value)
        return True

    async def look_for_late_member(self, process: Process) -> None:
        """Read a set or log, which the load does not read, where that can tell a late member from a standby."""
        if "read" in process.functions or process not in self.readers:
            return
        has_served = process.allocation in self.pool.working["read"]
        accepts_writes = not process.failures
        if has_served:
            is_due = process in self._reads_owed
        else:
            is_due = process not in self._write_only and (accepts_writes or now_s() >= process.next_read_s)
        if not is_due:
            return
        self._reads_owed.discard(process)
        outcome = await self.pool.perform(process, self.step("read", KEY), self.pool.timeout_s)
        process.next_read_s = now_s() + LATE_READ_S if process.has_answered else math.inf
        if outcome.type == "ok" and not has_served:
            # It may have taken over from another member. Only further reads show which members serve together.
            self._reads_owed.update(self.readers)
        elif accepts_writes and not has_served:
            self._write_only.add(process)

    def is_written(self, key: str) -> bool:
        """See `ReadableGenerator.is_written`."""
        return bool(self._written[key])

    def disagreement(self, key: str, results: Mapping[str, Any]) -> Obstacle | None:
        """See `ReadableGenerator.disagreement`."""
        present = {element for result in results.values() for element in result}
        for member, result in results.items():
            if missing := present.difference(result):
                example = min(missing)
                holder = next(other for other, elements in results.items() if example in elements)
                text = f"{member} lacks {len(missing):,} of {len(present):,} values"
                return Obstacle(f"{text}, such as {example}, which {holder} has", member=member)
        return None

    def is_incomplete(self, key: str, result: Any) -> bool:
        """See `ReadableGenerator.is_incomplete`."""
        return not self._written[key].issubset(result)
