"""The user's own operations: their definition, their arguments, and the limits on their results."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator
from random import Random
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

ARGUMENT_BYTES_MAX: Final = 16 << 10
RESULT_BYTES_MAX: Final = 1 << 20
RESULT_DEPTH_MAX: Final = 24

OperationName = Annotated[str, Meta(pattern=r"^[A-Za-z][A-Za-z0-9_-]*$", max_length=64)]


class CustomOperation(Struct, frozen=True, forbid_unknown_fields=True):
    """One operation of the model `custom`."""

    run: Annotated[str, Meta(min_length=1, max_length=16_384)] | None = None
    """A shell command, unless the clients are a program."""
    value: Any = None
    """The argument. In it, ``{between = [1, 5]}``, ``{one_of = [...]}`` and ``{unique = true}`` are drawn each time."""
    weight: Annotated[int, Meta(ge=0, le=1000)] = 1
    """How often the load chooses it, relative to the others."""
    read_only: bool = False
    """It changes nothing, so separate processes run it, and its success does not end an outage."""
    final: bool = False
    """It also runs in each allocation after the recovery."""

    def __post_init__(self) -> None:
        if not self.weight and not self.final:
            raise ValueError("an operation with the weight 0 must be final")
        if len(json.dumps(self.value, allow_nan=False)) > ARGUMENT_BYTES_MAX:
            raise ValueError(f"the value is larger than {ARGUMENT_BYTES_MAX} bytes")
        draw(self.value, Random(0), itertools.count())  # noqa: S311


def draw(template: Any, rng: Random, unique: Iterator[int]) -> Any:
    """Return an argument. Raises ValueError if any part of the template is invalid, whatever is drawn."""
    match template:
        case {"between": [int(low), int(high)], **rest} if low <= high and not rest:
            return rng.randint(low, high)
        case {"one_of": [*choices], **rest} if choices and not rest:
            return rng.choice(draw(choices, rng, unique))
        case {"unique": True, **rest} if not rest:
            return next(unique)
        case {"between": _} | {"one_of": _} if len(template) == 1:
            raise ValueError("`between` needs two integers in order, and `one_of` a list that is not empty")
        case dict():
            return {name: draw(item, rng, unique) for name, item in template.items()}
        case list():
            return [draw(item, rng, unique) for item in template]
    return template


def variables_of(argument: Any) -> dict[str, str]:
    """Return a command's `VALUE`, and `VALUE_NAME` for each field of a table. All but strings are JSON."""
    fields = argument.items() if isinstance(argument, dict) else ()
    values = {"VALUE": argument} | {f"VALUE_{re.sub('[^A-Z0-9]', '_', name.upper())}": item for name, item in fields}
    return {
        name: value if isinstance(value, str) else msgspec.json.encode(value).decode()
        for name, value in values.items()
        if value is not None
    }


def is_recordable(result: Any) -> bool:
    """Return whether JSON data is within the limits on a result."""
    return not _is_too_deep(result, RESULT_DEPTH_MAX) and len(msgspec.json.encode(result)) <= RESULT_BYTES_MAX


def _is_too_deep(value: Any, depth_max: int) -> bool:
    if not isinstance(value, list | dict):
        return False
    items = value.values() if isinstance(value, dict) else value
    return not depth_max or any(_is_too_deep(item, depth_max - 1) for item in items)
