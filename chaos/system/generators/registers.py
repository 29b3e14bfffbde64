"""Clients that read, write and compare-and-set registers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial
from typing import Any

from chaos.history.wording import show
from chaos.system.generators.base import KEY_BASELINE_S_MAX, Generator, KeyProbe
from chaos.system.generators.readable import ReadableGenerator
from chaos.system.pool import (
    ClientPool,
    Process,
    Step,
    for_all,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.verdict.stalls import now_s


class RegisterGenerator(ReadableGenerator):
    """Work on one register after another."""

    read_under_load = "read"
    has_many_keys = True  # the search for a linearization is exponential in the unanswered writes of one key

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._latest: dict[str, int] = {}
        self._cas_turn = asyncio.Lock()
        self._reread_keys: set[str] = set()

    def step(self, function: str, key: str) -> Step:
        """See `ReadableGenerator.step`. A `cas` expects the value that was seen last, so that it can succeed."""
        if function == "cas" and key in self._latest:
            return Step(function, [self._latest[key], next(self._values)], key)
        return super().step("write" if function == "cas" else function, key)

    def note_success(self, process: Process, step: Step, value: Any) -> bool:
        """See `Operations.note_success`."""
        if value is not None:
            self._latest[step.key] = value[1] if step.function == "cas" else value
        return True

    def count_serving(self, first_fault_s: float) -> None:
        """See `Generator.count_serving`."""
        before = self.pool.count_serving(("read", "write"), first_fault_s)
        if "cas" in self._writes:  # it often fails at a healthy member, so its failures say nothing
            succeeded = {op.node for op in before if (op.f, op.type) == ("cas", "ok")}
            self.pool.serving["cas"] = min(self.pool.for_current_members(len(succeeded)), self.pool.serving["write"])

    async def _retry(self, process: Process, function: str, wait: Wait, members: int, key: str | None = None) -> None:
        if function != "cas":
            await self.try_once(process, function, wait, key)
            return
        # A write makes the value known. The processes take turns, or they would spoil each other's `cas`.
        async with self._cas_turn:
            if len(self.pool.working["cas"]) < members and (await self.try_once(process, "write", wait)).type == "ok":
                await self.try_once(process, function, wait)

    async def _sample_once(self, process: Process, function: str, wait: Wait) -> None:
        # Even a read would spoil another client's `cas`, by reporting an older value as the latest.
        async with self._cas_turn if "cas" in self._writes else contextlib.nullcontext():
            if function == "cas" and process.failures:  # a write with an unknown outcome may have changed the value
                await self.try_once(process, "write", wait)
            await super()._sample_once(process, function, wait)

    async def measure_keys(self) -> None:
        """See `Generator.measure_keys`."""
        await super().measure_keys()
        began_s = now_s()
        await self._measure("cas", self._writers, began_s + KEY_BASELINE_S_MAX / 2)
        self.pool.discard_samples(began_s)

    def key_probes(self) -> list[KeyProbe]:
        """See `Generator.key_probes`."""
        probes = [probe._replace(prepare=partial(self._read_once, probe.key)) for probe in super().key_probes()]
        for key in filter(self.is_written, self.compared_keys):
            if before := self._key_baselines["cas", key]:
                new_step, prepare = partial(self.step, "cas", key), partial(self._write_if_cas_failed, key)
                probes.append(KeyProbe("cas", key, self._writers, new_step, prepare, before))
        return probes

    async def _write_if_cas_failed(self, key: str, wait: Wait) -> None:
        """Make the value known again. Otherwise, one unknown outcome would make every further `cas` fail."""
        if any(sample.failure for sample in self.pool.latest["cas", key].values()):
            for writer in self._working("write", self._writers):
                if (await self.try_once(writer, "write", wait, key)).type == "ok":
                    return

    async def _read_once(self, key: str, wait: Wait) -> None:
        """Read a key at each member before a probe overwrites it, which would hide the loss of its value."""
        if key not in self._reread_keys:
            self._reread_keys.add(key)
            await for_all(self._working("read", self.readers), lambda reader: self.try_once(reader, "read", wait, key))

    def is_written(self, key: str) -> bool:
        """See `ReadableGenerator.is_written`."""
        return key in self._latest

    def disagreement(self, key: str, results: Mapping[str, Any]) -> Obstacle | None:
        """See `ReadableGenerator.disagreement`."""
        holders = {value: member for member, value in results.items()}
        if len(holders) < 2:
            return None
        values = ", but ".join(f"{show(value)} at {member}" for value, member in holders.items())
        return Obstacle(f"the key {key} is {values}", member=next(iter(holders.values())))
