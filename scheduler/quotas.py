from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from cluster.quantities import UnitError
from scheduler.dimensions import STORAGE
from scheduler.engine.shares import DIMENSIONS, in_order, is_dimension
from scheduler.units import (
    format_cpu,
    format_gpu,
    format_memory,
    parse_cpu_millicores,
    parse_gpu_total,
    parse_memory_bytes,
    whole_number,
)

AMOUNT_MAX: Final = 1 << 60


def parse_amount(name: str, text: str) -> int:
    """Parse the amount of a quota dimension. 0 is allowed.

    Raises:
        UnitError: The dimension is unknown or the amount is invalid.
    """
    if not is_dimension(name):
        hint = f"use one of {', '.join(DIMENSIONS)}, or an extended resource such as example.com/fpga"
        raise UnitError(f"there is no quota for {name[:80]!r}", hint=hint)
    return 0 if text == "0" else _PARSE.get(name, _parse_count)(text)


def format_amount(name: str, amount: int) -> str:
    """Format an amount in the form that `parse_amount` reads."""
    return _FORMAT.get(name, str)(amount)


def format_amounts(amounts: Mapping[str, int]) -> dict[str, str]:
    """Format all amounts, in the standard order of the dimensions."""
    return {name: format_amount(name, amount) for name, amount in in_order(amounts).items()}


def _parse_count(text: str) -> int:
    count = whole_number(text)
    if count is None or not 0 <= count <= AMOUNT_MAX:
        raise UnitError(f"{text[:80]!r} is not a count", hint=f"write a whole number of at most {AMOUNT_MAX}")
    return count


_PARSE: Final[dict[str, Callable[[str], int]]] = {
    "cpu": parse_cpu_millicores,
    "memory": parse_memory_bytes,
    STORAGE: parse_memory_bytes,
    "gpu": parse_gpu_total,
}
_FORMAT: Final[dict[str, Callable[[int], str]]] = {
    "cpu": format_cpu, "memory": format_memory, STORAGE: format_memory, "gpu": format_gpu
}  # fmt: skip
