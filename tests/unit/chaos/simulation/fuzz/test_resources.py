"""The oracle for config maps, routes and other resources accepts only what a register could return."""

from __future__ import annotations

import pytest

from chaos.simulation.fuzz.oracles.resources import Operation, check_resources
from chaos.simulation.fuzz.plan import RESOURCE_STEPS
from chaos.simulation.fuzz.workloads.resources import RESOURCES

KINDS = {"w": "write", "u": "unknown", "r": "read"}


def problems(history: str) -> list[str]:
    """Check a history such as "w1 r1", in which 0 stands for a removal or an absent resource."""
    operations = [Operation(KINDS[word[0]], int(word[1:])) for word in history.split()]
    return [failure.detail for failure in check_resources({"route": operations})]


@pytest.mark.parametrize("history", ["r0 w1 r1 w0 r0", "w1 u2 r1 r2", "u1 w2 r2 r1", "w1 u0 r0"])
def test_write_with_an_unknown_outcome_may_take_effect_late_or_never(history):
    assert problems(history) == []


@pytest.mark.parametrize(
    ("history", "problem"),
    [
        ("w1 r0", "absent, but should be version 1"),
        ("w1 w0 r1", "version 1, but should be absent"),
        ("w1 w2 r1", "version 1, but should be version 2"),
        ("w1 u2 r2 r1", "version 1, but should be version 2"),
        ("u1 r1 w2 r1", "version 1, but should be version 2"),
    ],
)
def test_lost_stale_or_resurrected_write_is_reported(history, problem):
    assert problems(history) == [f"the route was read as {problem}"]


def test_plans_use_every_resource():
    assert set(RESOURCES) <= set(RESOURCE_STEPS)
