"""How much of a long campaign runs: a sample in CI, and everything with ``SKERRY_SOAK=1``, as in ``make soak``."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from typing import Any

import pytest

SOAK = os.environ.get("SKERRY_SOAK") == "1"


def examples(in_soak: int) -> int:
    """Return the number of Hypothesis examples: all in a soak run, otherwise an eighth.

    Examples vary between runs, even with the fixed seed that Hypothesis uses in CI. It also draws constants from the
    modules that are imported at the time, so arbitrary text includes the product's own field names.
    """
    return in_soak if SOAK else max(in_soak // 8, 10)


def sample(cases: Iterable[Any], in_ci: Collection[Any], in_gate: Collection[Any] | None = None) -> list[Any]:
    """Return `cases` for a `parametrize` with one argument.

    Cases that are not in `in_ci` are marked `soak`. With `in_gate`, the cases that it lacks are marked `slow`.
    """
    cases = list(cases)
    in_gate = in_ci if in_gate is None else in_gate
    unknown = [case for case in (*in_ci, *in_gate) if case not in cases]
    assert not unknown, f"unknown cases: {unknown}"

    def marked(case: Any) -> Any:
        if case in in_gate:
            return case
        return slow(case) if case in in_ci else pytest.param(case, marks=pytest.mark.soak)

    return list(map(marked, cases))


def slow(case: Any) -> Any:
    """Return a case for a `parametrize` with one argument that runs in ``.ci/full``, and not in the gate."""
    return pytest.param(case, marks=pytest.mark.slow)


def seeds(count: int, in_ci: int = 1) -> list[Any]:
    """Return `count` seeds for `parametrize`. All but the first `in_ci` are marked `soak`."""
    return sample(range(count), range(in_ci))
