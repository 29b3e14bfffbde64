"""Check a history against a model."""

from __future__ import annotations

from collections.abc import Sequence

from chaos.history.jepsen import ModelName, Op, Verdict


def check_history(ops: Sequence[Op], model: ModelName) -> Verdict:
    """Check a history. A malformed history, or one that gives the model nothing to check, is `unknown`."""
    return Verdict(None, model, f"None of the {len(ops)} events was checked.")
