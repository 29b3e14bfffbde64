"""Histories in Jepsen's form: one `Op` when a client invokes an operation, and one when the operation completes."""

from __future__ import annotations

import json
from collections.abc import Hashable, Sequence
from typing import Any, Literal

from msgspec import Struct

from chaos.errors import HistoryInvalid
from chaos.history.operations import NEVER

READS = ("read", "poll", "dequeue", "drain")
"""The functions whose value is a result, and not an argument."""
Anomaly = Literal["", "loss", "divergence"]
"""A problem that rests only on the final reads: all of them lack an element, or some do. Later reads could end it."""
NOT_SENT = "not sent"
"""The code that starts the `error` of an operation that never reached its client."""
NOT_RECORDED = "not-recorded"
"""The code in the `error` of an invocation that was made up for a history with only completions."""
_SCALARS = frozenset((int, str, type(None)))


class Op(Struct, frozen=True):
    """An invocation or a completion. A history is a list of these, and the list's order is the order of events.

    Attributes:
        process: A client that runs one operation at a time. After an `info`, the client takes a new number.
        type: `fail` means that the operation certainly had no effect. `info` means that the outcome is unknown.
        f: The function, such as `read`.
        value: JSON data: the argument, or in the completion of a `read` or `poll`, the result.
        key: The register, set or log, if there are several.
        time: Nanoseconds since the start of the run, if known. Only explanations and leases use the time.
        node: Where the client ran.
        stderr: The end of what the client wrote to its standard error during the operation.
    """

    process: int | str
    type: Literal["invoke", "ok", "fail", "info"]
    f: str
    value: Any = None
    key: Any = None
    time: int | None = None
    error: str = ""
    node: str = ""
    stderr: str = ""


class Dependency(Struct, frozen=True):
    """A transaction in a cycle, such as `T1`, and why it must precede the next. `kind` is `rw`, for example."""

    name: str
    steps: str
    kind: str
    reason: str


Cycles = tuple[tuple[Dependency, ...], ...]


class Verdict(Struct, frozen=True):
    """The result of checking a history.

    Attributes:
        ok: Whether the history fits the model, or None if that is unknown.
        summary: One sentence.
        operations: The invocations and completions of the few operations that show a violation.
        counts: Operations by outcome, and the model's own figures, such as `lost`.
        affected: Every operation that the violation affects, on any key, such as each lost write and each read that
            returned one. An operation is identified by the number of invocations before its own. A run adds the
            writes on which the members did not converge, even if the model holds.
        cycles: The cycles of transactions that show the violation. `T1` is the first of `operations`.
        lost: The acknowledged writes that are proven to be lost, numbered as in `affected`.
    """

    ok: bool | None
    model: str
    summary: str
    operations: tuple[Op, ...] = ()
    counts: dict[str, int] = {}
    anomaly: Anomaly = ""
    affected: tuple[int, ...] = ()
    cycles: Cycles = ()
    lost: tuple[int, ...] = ()


class Call(Struct, eq=False):
    """An invocation with its completion. `start` and `end` are their positions in the history."""

    invocation: Op
    start: int
    value: Any
    """The argument, or the result of a read or poll, in hashable form."""
    completion: Op | None = None
    end: float = NEVER

    @property
    def f(self) -> str:
        """The function."""
        return self.invocation.f

    @property
    def outcome(self) -> str:
        """`ok`, `fail` or `info`. An unfinished operation counts as `info`."""
        return self.completion.type if self.completion else "info"


class KeyVerdict(Struct, frozen=True):
    """The verdict on one key. `counts["checked"]` is 0 if the key gave the model nothing to check."""

    ok: bool | None
    counts: dict[str, int]
    summary: str = ""
    calls: Sequence[Call] = ()
    anomaly: Anomaly = ""
    affected: Sequence[Call] = ()
    elements: Sequence[Hashable] = ()
    """The elements in the summary, besides the values that `calls` wrote. Abbreviated reads still show these."""
    cycles: Cycles = ()
    lost: Sequence[Call] = ()
    """The writes that are proven to be lost, even if the summary is about another violation."""


def pair_calls(ops: Sequence[Op]) -> list[Call]:
    """Match each completion with its invocation, and return the calls in order of invocation.

    Raises:
        HistoryInvalid: The events of a process do not alternate. `details["position"]` is the index in `ops`.
    """
    calls: list[Call] = []
    running: dict[int | str, Call] = {}
    for position, op in enumerate(ops):
        call = running.pop(op.process, None)
        if op.type == "invoke":
            if call is not None:
                raise HistoryInvalid(f"process {op.process} invokes a {op.f} during its {call.f}", position=position)
            running[op.process] = Call(op, position, hashable(op.value))
            calls.append(running[op.process])
        elif call is None or call.f != op.f:
            raise HistoryInvalid(f"process {op.process} completes a {op.f} that it did not invoke", position=position)
        else:
            call.completion, call.end = op, position
            # A client may choose the value that it writes, and report it only in the completion.
            if op.f in READS or call.value is None:
                call.value = hashable(op.value)
    return calls


def hashable(value: Any) -> Hashable:
    """Return JSON data in a form that can be a dictionary key."""
    if isinstance(value, list | tuple):
        is_flat = _SCALARS.issuperset(map(type, value))  # much faster than a call for each element of a long read
        return tuple(value if is_flat else map(hashable, value))
    return json.dumps(value, sort_keys=True) if isinstance(value, dict) else value
