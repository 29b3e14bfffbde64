"""Clients that add elements to a set."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from chaos.system.generators.base import Generator
from chaos.system.generators.readable import ReadableGenerator
from chaos.system.pool import (
    ClientPool,
    Process,
    Step,
)
from chaos.system.waiting import Obstacle
from chaos.verdict.stalls import now_s

LATE_READ_S: Final = 1.0
"""Until the first fault, a member that has served no read is asked this often. It may still be loading its data."""


class SetGenerator(ReadableGenerator):
    """Add unique elements. The load does not read, as a read returns everything."""

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._written: defaultdict[str, set[int]] = defaultdict(set)
        self._reads_owed: set[Process] = set()
        self._write_only: set[Process] = set()
        """The readers whose member has accepted a write, and then refused a read."""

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
        outcome = await self.pool.perform(process, self.step("read", self._next_key()), self.pool.timeout_s)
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
