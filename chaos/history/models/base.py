"""The base class of the models that judge a user's system."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from typing import Any, ClassVar, Final, Literal, get_args

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from chaos.history.jepsen import Call, KeyVerdict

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
    """A data type: its operations, how to check their history, and how to describe the result.

    An instance checks one history. In a run, the model's generator in `chaos.system.generators` produces that history.
    """

    claim: ClassVar[str]
    """The name of the property that it checks."""
    writes: ClassVar[tuple[str, ...]]
    reads: ClassVar[tuple[str, ...]] = ("read",)
    returning_writes: ClassVar[tuple[str, ...]] = ()
    """The `writes` that also have a result."""
    optional: ClassVar[tuple[str, ...]] = ()
    """The operations that a client need not implement."""
    result_type: ClassVar[Any]
    """The type that a client returns from one of `reads`."""
    has_elements: ClassVar[bool] = False
    """Whether a list that one of `reads` returns consists of written values."""
    nothing_checked: ClassVar[str]
    """The explanation to show if a history gave the model nothing to check."""
    has_transactions: ClassVar[bool] = False
    """Whether each operation is a `txn` in Elle's format, whose steps name their own keys."""
    accepted_options: ClassVar[tuple[str, ...]] = ()
    """The `Options` that apply, by the names that the user writes, such as `lease`."""
    required_options: ClassVar[tuple[str, ...]] = ()

    def __init__(self, options: Options = NO_OPTIONS) -> None:
        self.options = options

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

    @classmethod
    def decode_result(cls, argument: Any, value: Any) -> Any:
        """Return the result in a program's `ok`. Raises ValueError if it is malformed."""
        return msgspec.convert(value, cls.result_type)

    @abstractmethod
    def validate(self, call: Call) -> None:
        """Raise HistoryInvalid unless the call's value has the right form."""

    def prepare(self, calls: Sequence[Call]) -> None:  # noqa: B027 - optional
        """Look at the calls on all keys, before the first `check`."""

    @abstractmethod
    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """Check the calls on one key, or all calls if the model `has_transactions`."""

    @abstractmethod
    def describe_pass(self, counts: Counter[str]) -> str:
        """Return the sentence for a valid history."""
