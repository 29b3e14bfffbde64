"""Describe operations to people."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.history.jepsen import Op

COLUMNS = ("Start", "End", "Client", "Operation", "Outcome")


def operation_rows(ops: Sequence[Op]) -> list[tuple[str, ...]]:
    """Return a table of `Verdict.operations`, with one row of `COLUMNS` per operation."""
    return [("", "", op.node, op.f, op.type) for op in ops]
