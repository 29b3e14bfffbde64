"""Client operations, and how histories of job and lock operations are extracted from a trace."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final

from msgspec import Struct

NEVER: Final = float("inf")
"""The return time of an operation that got no response."""


class Unknown:
    """The output of an indeterminate operation (Jepsen's `info`): it takes effect at any later time, or never."""

    def __repr__(self) -> str:
        return "unknown"


UNKNOWN: Final = Unknown()


class Operation(Struct, frozen=True):
    """One operation on one key. Operations that definitely failed are not part of a history.

    `called` and `returned` are times on one clock. Operations whose intervals touch are concurrent. `ref` identifies
    the trace event.
    """

    key: Hashable
    called: float
    returned: float
    input: Any
    output: Any
    ref: str = ""

    @property
    def definite(self) -> bool:
        """Whether the operation got a response, and so definitely took effect."""
        return self.returned != NEVER
