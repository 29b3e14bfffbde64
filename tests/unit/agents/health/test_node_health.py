"""When a check counts as failed, and which address a node chooses."""

from __future__ import annotations

import pytest

from agents.health.node_health import Condition
from agents.network.node_address import choose

OLD, NEW = "192.0.2.9", "192.0.2.1"


@pytest.mark.parametrize(
    ("results", "problems"),
    [("a.a.a.", "......"), ("aa....", ".aaa.."), ("aa..a..a", ".aaaaaaa"), ("abcdd", ".bbbd")],
)
def test_condition_changes_only_after_repeated_results(results: str, problems: str) -> None:
    condition, seen = Condition(), ""
    for result in results:
        condition.record(result.strip("."))
        seen += condition.problem or "."
    assert seen == problems


@pytest.mark.parametrize(
    ("resolved", "local", "was_local", "chosen"),
    [
        pytest.param([NEW], [NEW], True, NEW, id="moved"),
        pytest.param([OLD, NEW], [NEW], True, NEW, id="stale record"),
        pytest.param([NEW, OLD], [NEW, OLD], True, OLD, id="round robin"),
        pytest.param([NEW], [], True, OLD, id="another machine"),
        pytest.param(["127.0.1.1"], ["127.0.1.1"], True, OLD, id="loopback"),
        pytest.param([NEW], [], False, NEW, id="translated"),
    ],
)
def test_node_moves_only_to_a_usable_address(
    resolved: list[str], local: list[str], was_local: bool, chosen: str
) -> None:
    assert choose(OLD, resolved, local, was_local=was_local) == chosen
