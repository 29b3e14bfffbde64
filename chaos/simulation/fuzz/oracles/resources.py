"""Check that a read of a config map, route or other resource returns its last acknowledged write."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal

from msgspec import Struct

from chaos.simulation.fuzz.report import Failure

REMOVED: Final = 0
"""The number in a resource that does not exist."""


class Operation(Struct, frozen=True):
    """An acknowledged write, a write with an unknown outcome or a successful read. Rejected writes are left out."""

    kind: Literal["write", "unknown", "read"]
    number: int


def check_resources(histories: Mapping[str, Iterable[Operation]]) -> list[Failure]:
    """Return the first wrong read of each resource. Each history comes from one sequential client."""
    problems = {name: _first_wrong_read(history) for name, history in histories.items()}
    return [Failure("resources-readable", f"the {name} {problem}") for name, problem in problems.items() if problem]


def _first_wrong_read(history: Iterable[Operation]) -> str:
    current, unknown = REMOVED, list[int]()
    for operation in history:
        if operation.kind == "unknown":
            unknown.append(operation.number)  # it may take effect at any later time, but only once
            continue
        if operation.kind == "read" and operation.number != current:
            if operation.number not in unknown:
                return f"was read as {_describe(operation.number)}, but should be {_describe(current)}"
            unknown.remove(operation.number)
        current = operation.number
    return ""


def _describe(number: int) -> str:
    return "absent" if number == REMOVED else f"version {number}"
