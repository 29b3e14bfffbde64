"""Clients that run Elle's list-append transactions."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from chaos.history.jepsen import Op
from chaos.system.connections import Connection, Outcome
from chaos.system.generators.base import Generator
from chaos.system.generators.sets import SetGenerator
from chaos.system.pool import (
    ClientPool,
    Process,
    Step,
)
from chaos.system.waiting import Obstacle

ACTIVE_KEYS: Final = 4
STEPS_MAX: Final = 4


class ListAppendGenerator(SetGenerator):
    """Draw transactions. A `read` of a key is a read-only `txn` whose first step reads that key."""

    read_under_load = "read"
    has_many_keys = True
    uses_keys = False
    value_unit_bytes = 1000

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self._rng = Random(0)  # noqa: S311
        self._in_doubt: list[list[tuple[str, int]]] = []
        """The appends of each transaction with an unknown outcome, until a read shows one of them."""

    def step(self, function: str, key: str) -> Step:
        """Return steps on `key` and the keys just before it. The warm-up's key and the probe keys stay apart."""
        newest = int(key.removeprefix("k"))
        keys = [*self.keys[max(1 + len(self.probe_keys), newest + 1 - ACTIVE_KEYS) : newest], key]
        steps: list[list[Any]] = [["r", self._rng.choice(keys), None] for _ in range(self._rng.randint(2, STEPS_MAX))]
        if function == "read":
            steps[0][1] = key
        else:
            for step in self._rng.sample(steps, self._rng.choice((1, 1, 2))):
                step[0], step[2] = "append", next(self._values)
        return Step(function, steps, key)

    def as_recorded(self, invocation: Op, connection: Connection) -> Op:
        """See `Operations.as_recorded`."""
        return replace(invocation, f="txn", key=None)

    def function_of(self, op: Op) -> str:
        """Tell read-only transactions from the others: a standby serves only those."""
        return "read" if self.is_read_only(op) else op.f

    def is_read_only(self, op: Op) -> bool:
        """See `Operations.is_read_only`."""
        return all(step[0] == "r" for step in op.value)

    def observe(self, process: Process, step: Step, outcome: Outcome, sent_s: float, now_s: float) -> bool:
        """See `Operations.observe`."""
        appends = [(key, element) for f, key, element in step.argument if f == "append"]
        if outcome.type == "info" and len(appends) > 1:
            self._in_doubt.append(appends)
        return super().observe(process, step, outcome, sent_s, now_s)

    def note_success(self, process: Process, step: Step, value: Any) -> bool:
        """See `Operations.note_success`."""
        for f, name, item in value:
            self._written[name].update([item] if f == "append" else item)
        # One visible append proves a commit, so the final reads must wait for the transaction's other appends too.
        for appends in list(self._in_doubt):
            if any(element in self._written[key] for key, element in appends):
                self._in_doubt.remove(appends)
                for key, element in appends:
                    self._written[key].add(element)
        return True

    def key_result(self, value: Any) -> Any:
        """See `ReadableGenerator.key_result`."""
        return value[0][2]

    def written(self, op: Op) -> list[tuple[str, Any]]:
        """See `ReadableGenerator.written`."""
        return [(key, element) for f, key, element in op.value if f == "append"]

    def disagreement(self, key: str, results: Mapping[str, Any]) -> Obstacle | None:
        """Compare only the elements. Different orders violate the model itself."""
        difference = super().disagreement(key, results)
        return Obstacle(f"in {key}, {difference.text}", member=difference.member) if difference else None
