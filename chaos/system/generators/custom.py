"""The user's own operations, drawn at random."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from chaos.system.custom import draw
from chaos.system.generators.base import Generator, Step
from chaos.system.pool import Process
from chaos.system.schema import Clients


class CustomGenerator(Generator):
    """Choose operations by their weights, and draw their arguments.

    Attributes:
        final: The functions that run at the end, in order.
    """

    def __init__(self, clients: Clients, rng: Random) -> None:
        super().__init__(clients, rng)
        self._operations = clients.custom
        # An operation that is only final may do what cannot be undone, such as draining a queue.
        self.probed = tuple(name for name, given in self._operations.items() if given.weight or given.read_only)
        self.final = tuple(name for name, given in self._operations.items() if given.final)

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Generator.place`. Writers and readers are separate, so that a blocked write delays no read."""
        groups: dict[bool, list[str]] = {}
        for name, operation in self._operations.items():
            if operation.weight:
                groups.setdefault(operation.read_only, []).append(name)
        return [Process(allocation, tuple(names)) for names in groups.values() for allocation in allocations]

    def next_step(self, process: Process, now_s: float) -> Step:
        """See `Generator.next_step`."""
        weights = [self._operations[name].weight for name in process.functions]
        return self.step(self._rng.choices(process.functions, weights)[0])

    def probe(self, process: Process) -> Iterator[Step]:
        """See `Generator.probe`."""
        for name in self.probed:
            if name in process.functions or not self._operations[name].weight:
                yield self.step(name)

    def step(self, function: str) -> Step:
        """Return an operation with a new argument."""
        return Step(function, draw(self._operations[function].value, self._rng, self._values))
