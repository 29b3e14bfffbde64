"""The base class of the models that judge a user's system. A subclass is the whole definition of one model."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from chaos.history.jepsen import Call, KeyVerdict


class Model(ABC):
    """A data type: its operations, how to generate them, how to check their history, and how to describe the result.

    An instance either generates the operations of one run, or checks one history. Generated values are unique, so a
    read identifies the write that it saw.

    Args:
        initial: The value of a key before its first write, for a model that lets the user choose it.

    Attributes:
        keys: The keys that were generated. The last is the current one.
    """

    claim: ClassVar[str]
    """The name of the property that it checks."""
    writes: ClassVar[tuple[str, ...]]
    reads: ClassVar[tuple[str, ...]] = ("read",)
    optional: ClassVar[tuple[str, ...]] = ()
    """The operations that a client need not implement."""
    read_under_load: ClassVar[str | None] = None
    """What the reading processes do during the faults."""
    result_type: ClassVar[Any]
    """What a client returns from one of `reads`."""
    has_many_keys: ClassVar[bool] = False
    """Whether a run moves on to new keys, to keep the check fast."""
    nothing_checked: ClassVar[str]
    """What a history lacks if it gave the model nothing to check."""

    def __init__(self, initial: Any = None) -> None:
        self.keys = ["k0"]
        self._initial = initial
        self._values = itertools.count(1)

    def generate(self, function: str, key: str) -> tuple[str, Any]:
        """Return the function and the argument of the next operation. An impossible function may be replaced."""
        return function, next(self._values) if function in self.writes else None

    @abstractmethod
    def observe(self, function: str, key: str, value: Any) -> None:
        """Take note of a successful operation. `value` is the argument of a write, or the result of a read."""

    @abstractmethod
    def is_written(self, key: str) -> bool:
        """Return whether a write to the key was acknowledged or observed."""

    @abstractmethod
    def disagreement(self, key: str, results: Mapping[str, Any]) -> str:
        """Say how the final reads of a key, by member, differ. Return "" if they agree."""

    def is_incomplete(self, result: Any) -> bool:
        """Return whether a final read lacks writes that the model allows to appear late."""
        return False

    @abstractmethod
    def validate(self, call: Call) -> None:
        """Raise HistoryInvalid unless the call's value has the right form."""

    @abstractmethod
    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """Check the calls on one key."""

    @abstractmethod
    def describe_pass(self, counts: Counter[str]) -> str:
        """Return the sentence for a valid history."""
