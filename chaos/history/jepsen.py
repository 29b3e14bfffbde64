"""Histories in Jepsen's form: one `Op` when a client invokes an operation, and one when the operation completes."""

from __future__ import annotations

from typing import Any, Literal

from msgspec import Struct

ModelName = Literal["register", "set", "log"]

FUNCTIONS: dict[ModelName, tuple[str, ...]] = {
    "register": ("read", "write", "cas"),
    "set": ("add", "read"),
    "log": ("append", "read", "poll"),
}
"""The values of `Op.f` that each model knows."""


class Op(Struct, frozen=True):
    """An invocation or a completion. A history is a list of these, and the list's order is the order of events.

    Attributes:
        process: A client that runs one operation at a time. After an `info`, the client takes a new number.
        type: `fail` means that the operation certainly had no effect. `info` means that the outcome is unknown.
        f: The function, such as `read`.
        value: JSON data: the argument, or in the completion of a `read` or `poll`, the result.
        key: The register, set or log, if there are several.
        time: Nanoseconds since the start of the run, if known. Only explanations use the time.
        node: Where the client ran.
    """

    process: int | str
    type: Literal["invoke", "ok", "fail", "info"]
    f: str
    value: Any = None
    key: Any = None
    time: int | None = None
    error: str = ""
    node: str = ""


class Verdict(Struct, frozen=True):
    """The result of checking a history.

    Attributes:
        ok: Whether the history fits the model, or None if that is unknown.
        summary: One sentence.
        operations: The invocations and completions of the few operations that show a violation.
        counts: Operations by outcome, and the model's own figures, such as `lost`.
    """

    ok: bool | None
    model: str
    summary: str
    operations: tuple[Op, ...] = ()
    counts: dict[str, int] = {}
