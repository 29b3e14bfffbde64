"""What the dashboard makes of the majority's attempts and of the agents' own lists."""

from __future__ import annotations

import pytest

from agents.faults.protocol import LocalAllocation
from scheduler.model.provisional import PROVISIONAL_BASE
from scheduler.model.responses.allocations import Attempt
from skerry.dashboard.copies import compare

WEB = "default/web.0"


def attempt(epoch: int, state: str = "running") -> Attempt:
    return Attempt(WEB, None, epoch, 1, state, None, None, None, ready=True, restarts=0, placed_ms=0)


def local(epoch: int, state="running", **fields) -> LocalAllocation:
    return LocalAllocation(WEB, epoch, 1, "", state, **fields)


@pytest.mark.parametrize(
    ("listings", "state"),
    [
        ({"a1": [local(5)]}, "running"),
        ({"a1": [local(5, "exited", is_fenced=True)]}, "fenced"),
        ({"a1": [local(5, "exited")]}, "down"),
        ({"a1": []}, "down"),
        ({"a1": None}, "unknown"),
        ({}, "believed"),
    ],
)
def test_state_of_a_copy_comes_from_its_node(listings, state):
    assert [copy.state for copy in compare({"a1": [attempt(5)]}, listings)] == [state]


def test_copy_on_a_lost_node_and_its_replacement_both_run_twice():
    copies = compare({"a1": [attempt(5, "unknown")], "a2": [attempt(9)]}, {"a1": [local(5)], "a2": [local(9)]})
    assert [(copy.state, copy.belief) for copy in copies] == [("twice", "unknown"), ("twice", "running")]


def test_only_a_running_copy_is_drawn_without_the_majority():
    listings = {"a1": [local(PROVISIONAL_BASE + 1)], "a2": [local(3, "stopped")]}
    (copy,) = compare({"a1": [], "a2": []}, listings)
    assert (copy.node, copy.belief, copy.is_provisional) == ("a1", "none", True)
