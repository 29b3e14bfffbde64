"""The base class of the models that judge a user's system."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final, Literal, get_args

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from chaos.history.jepsen import Call, KeyVerdict, Op

Isolation = Literal["read-committed", "snapshot-isolation", "serializable", "strict-serializable"]
Delivery = Literal["at-least-once", "exactly-once"]
_CHOICES: Final = {"isolation": get_args(Isolation), "delivery": get_args(Delivery)}


class Options(Struct, frozen=True):
    """A model's settings, from the command line or from ``[clients]``. None means that the user set no value."""

    initial: Any = None
    """The value of a register before its first write."""
    isolation: Isolation | None = None
    delivery: Delivery | None = None
    lease_s: float | None = None
    ephemeral: bool | None = None
    """A lock also ends with its holder's connection."""
    has_final_reads: bool | None = None
    """Set by a run, which repeats its last reads until they are complete. In another history, they may be stale."""


NO_OPTIONS: Final = Options()


class Model(ABC):
    """A data type: its operations, how to generate them, how to check their history, and how to describe the result.

    An instance either generates the operations of one run, or checks one history. Generated values are unique, so a
    read identifies the write that it saw. A model that cannot be read has a generator in `chaos.system.generators`.

    Attributes:
        keys: The keys that were generated. The last is the current one.
    """

    claim: ClassVar[str]
    """The name of the property that it checks."""
    writes: ClassVar[tuple[str, ...]]
    reads: ClassVar[tuple[str, ...]] = ("read",)
    returning_writes: ClassVar[tuple[str, ...]] = ()
    """The `writes` that also have a result."""
    optional: ClassVar[tuple[str, ...]] = ()
    """The operations that a client need not implement."""
    read_under_load: ClassVar[str | None] = None
    """The operation that the reading processes use during the faults."""
    result_type: ClassVar[Any]
    """The type that a client returns from one of `reads`."""
    has_many_keys: ClassVar[bool] = False
    """Whether a run moves on to new keys, to keep the check fast."""
    nothing_checked: ClassVar[str]
    """The explanation to show if a history gave the model nothing to check."""
    spans_keys: ClassVar[bool] = False
    """Whether `check` receives the whole history at once, rather than the calls on each key."""
    accepted_options: ClassVar[tuple[str, ...]] = ()
    """The `Options` that apply, by the names that the user writes, such as `lease`."""
    required_options: ClassVar[tuple[str, ...]] = ()

    def __init__(self, options: Options = NO_OPTIONS) -> None:
        self.keys = ["k0"]
        self.options = options
        self._values = itertools.count(1)

    @classmethod
    def options_problem(cls, options: Options, prefix: str) -> str:
        """Return a predicate such as "needs --isolation", where `prefix` is "--". Return "" if the options fit."""
        for field, value in asdict(options).items():
            name = field.removesuffix("_s")
            if value is None and name in cls.required_options:
                choices = f", one of {', '.join(_CHOICES[name])}" if name in _CHOICES else ""
                return f"needs {prefix}{name}{choices}"
            if value is not None and name not in cls.accepted_options:
                return f"does not use {prefix}{name}"
        return ""

    def generate(self, function: str, key: str) -> tuple[str, Any]:
        """Return the function and the argument of the next operation. An impossible function may be replaced."""
        return function, next(self._values) if function in self.writes else None

    def address(self, function: str, key: str) -> tuple[str, str | None]:
        """Return the `f` and `key` that a generated operation has in its request and in the history."""
        return function, key

    @classmethod
    def decode_result(cls, argument: Any, value: Any) -> Any:
        """Return the result in a program's `ok`. Raises ValueError if it is malformed."""
        return msgspec.convert(value, cls.result_type)

    def key_result(self, value: Any) -> Any:
        """Return the part of a successful read's value that is about its key."""
        return value

    def written(self, op: Op) -> list[tuple[str, Any]]:
        """Return the keys and values that a recorded operation tried to write."""
        return [(op.key, op.value[1] if op.f == "cas" else op.value)] if op.f in self.writes else []

    def observe(self, function: str, key: str, value: Any) -> None:  # noqa: B027
        """Take note of a successful operation. `value` is the argument of a write, or the result of a read."""

    def is_written(self, key: str) -> bool:
        """Return whether a write to the key was acknowledged or observed."""
        return False

    def disagreement(self, key: str, results: Mapping[str, Any]) -> str:
        """Say how the final reads of a key, by member, differ. Return "" if they agree."""
        return ""

    def is_incomplete(self, key: str, result: Any) -> bool:
        """Return whether a final read lacks writes that the model allows to appear late."""
        return False

    @abstractmethod
    def validate(self, call: Call) -> None:
        """Raise HistoryInvalid unless the call's value has the right form."""

    @abstractmethod
    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """Check the calls on one key, or all calls if the model `spans_keys`."""

    @abstractmethod
    def describe_pass(self, counts: Counter[str]) -> str:
        """Return the sentence for a valid history."""
