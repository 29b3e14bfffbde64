"""The user's own operations, drawn at random."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, get_args

import msgspec

from chaos.errors import ScenarioInvalid
from chaos.history.jepsen import Op
from chaos.system.custom import RESULT_BYTES_MAX, RESULT_DEPTH_MAX, draw, is_recordable
from chaos.system.generators.base import Ending, Generator
from chaos.system.pool import (
    DEFECTS_MAX,
    PROBE_RETRY_S,
    ClientPool,
    Process,
    Step,
    for_all,
)
from chaos.system.schema import Clients, Function
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.sentence import join_names
from chaos.verdict.claims import CONVERGED
from chaos.verdict.stalls import now_s
from chaos.verdict.success_rates import RUN_MIN


class CustomGenerator(Generator):
    """Choose operations by their weights, and draw their arguments.

    Attributes:
        final: The functions that run at the end, in order.
    """

    value_unit_bytes = 100

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._operations = pool.clients.custom
        # An operation that is only final may do what cannot be undone, such as draining a queue.
        self.probed = tuple(name for name, given in self._operations.items() if given.weight or given.read_only)
        self.final = tuple(name for name, given in self._operations.items() if given.final)
        self.has_ending = bool(self.final)

    @classmethod
    def functions_of(cls, clients: Clients) -> tuple[str, ...]:
        """See `Generator.functions_of`."""
        return tuple(clients.custom)

    @classmethod
    def check(cls, clients: Clients, source: str) -> None:
        """See `Generator.check`."""
        hint = "define each operation in a table [clients.custom.NAME]"
        settings = ("operations", "isolation", "delivery", "standbys", "lease", "hold", "ephemeral", "keys")
        for name in (*get_args(Function), *settings):
            if getattr(clients, name):
                raise ScenarioInvalid(f"{source}: the model custom does not use clients.{name}", hint=hint)
        if not any(operation.weight for operation in clients.custom.values()):
            raise ScenarioInvalid(f"{source}: the model custom needs an operation for the load", hint=hint)
        for name, operation in clients.custom.items():
            if clients.program is None and operation.run is None:
                raise ScenarioInvalid(f"{source}: clients.custom.{name} needs `run`, or clients needs a program")

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`. Writers and readers are separate, so that a blocked write delays no read."""
        groups: dict[bool, list[str]] = {}
        for name, operation in self._operations.items():
            if operation.weight:
                groups.setdefault(operation.read_only, []).append(name)
        return [Process(allocation, tuple(names)) for names in groups.values() for allocation in allocations]

    def next_step(self, process: Process, now_s: float) -> Step:
        """See `Operations.next_step`."""
        weights = [self._operations[name].weight for name in process.functions]
        return self.step(self.pool.rng.choices(process.functions, weights)[0])

    def probe(self, process: Process) -> Iterator[Step]:
        """See `Generator.probe`."""
        for name in self.probed:
            if name in process.functions or not self._operations[name].weight:
                yield self.step(name)

    async def sample(self, process: Process, wanted: Sequence[str], wait: Wait) -> list[str]:
        """See `Generator.sample`. It also tries the other functions, as a withdrawal may need a deposit."""
        steps = list(self.probe(process))
        self.pool.rng.shuffle(steps)  # or a system that refuses every other request would always refuse the same one
        if any(self._has_just_failed(name, process) for name in wanted):
            # Only the load's mix is known to keep the functions in balance.
            unweighted = [step for step in steps if not self._operations[step.function].weight]
            steps = [self.next_step(process, now_s()), *unweighted]
        for step in steps:
            await self.pool.probe_once(process, step, wait)
        return [step.function for step in steps]

    def _has_just_failed(self, function: str, process: Process) -> bool:
        return any(sample.failure for sample in self.pool.samples[function][process.allocation][-RUN_MIN:])

    def may_refuse_by_design(self, function: str) -> bool:
        """See `Generator.may_refuse_by_design`. For example, seats sell out."""
        return True

    def step(self, function: str) -> Step:
        """Return an operation with a new argument."""
        return Step(function, draw(self._operations[function].value, self.pool.rng, self._values))

    def returns(self, function: str) -> bool:
        """See `ResultParser.returns`."""
        return True

    def parse_output(self, output: bytes) -> Any:
        """Return a command's output as JSON data if it is that, and otherwise as text. No output gives None."""
        try:
            return msgspec.json.decode(output)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return output.decode(errors="replace").strip() or None

    def decode_result(self, argument: Any, value: Any) -> Any:
        """Accept any JSON data."""
        return value

    def result_defect(self, value: Any) -> str:
        """See `ResultParser.result_defect`."""
        if is_recordable(value):
            return ""
        return f"returned more than {RESULT_BYTES_MAX >> 20} MiB, or {RESULT_DEPTH_MAX} nested levels"

    def is_read_only(self, op: Op) -> bool:
        """See `Operations.is_read_only`."""
        return self._operations[op.f].read_only

    async def finish(self, wait: Wait) -> Ending:
        """Run the final operations."""
        for function in self.final:
            if obstacle := await self._run_final(self.step(function), wait):
                wait.report(obstacle)
                claim = wait.claim(CONVERGED, f"in the final operations, {obstacle.text}", is_met=False)
                excuse = "" if function in self.pool.serving else "it was not tried before the faults"
                return Ending(claim.excused(excuse), f"the final {function} did not succeed")
        return Ending(wait.claim(CONVERGED, f"the final {join_names(self.final)} succeeded", is_met=True))

    async def _run_final(self, step: Step, wait: Wait) -> Obstacle | None:
        """Try an operation in each allocation, until it has succeeded in as many as before the faults."""
        pending = {process.allocation: process for process in self.pool.processes}
        succeeded: set[str] = set()

        async def attempt(process: Process) -> None:
            if (await self.pool.probe_once(process, step, wait)).type == "ok":
                succeeded.add(pending.pop(process.allocation).allocation)

        while True:
            await for_all(list(pending.values()), attempt)
            obstacle = self.pool.why_too_few(step.function, succeeded)
            is_hopeless = all(process.defects >= DEFECTS_MAX for process in pending.values())
            if obstacle is None or wait.deadline.has_passed or is_hopeless:
                return obstacle
            wait.report(obstacle)
            await asyncio.sleep(PROBE_RETRY_S)
