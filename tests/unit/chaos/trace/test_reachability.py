"""The directed link state over time, and its shape."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import pytest

from chaos.trace.reachability import LinkState, Shape, injected_faults, reachability, shape_of
from tests.support.traces.builder import good_run, started_cluster


def cuts(text: str) -> set[tuple[str, str]]:
    """Parse ``ab c>d``: a and b are cut both ways, and traffic from c to d is dropped."""
    return {pair for word in text.split() for pair in ([(word[0], word[2])] if ">" in word else permutations(word, 2))}


@pytest.mark.parametrize(
    ("nodes", "cut", "shape"),
    [
        ("abc", "", Shape("connected", (("a", "b", "c"),))),
        ("abc", "ca cb", Shape("partition", (("c",), ("a", "b")))),
        ("abc", "ab", Shape("bridge", (("a",), ("b",)), ("c",))),
        ("abc", "a>b", Shape("one-way", (("a", "b", "c"),), one_way=(("a", "b"),))),
        ("abcde", "ac ad bd be ce", Shape("ring", (tuple("abcde"),))),
        ("abcde", "ac ad bd be", Shape("partial", (tuple("abcde"),))),
        ("abcde", "abcd ae", Shape("bridge", (("b",), ("c",), ("d",)), ("e",), ("a",))),
    ],
)
def test_shape(nodes: str, cut: str, shape: Shape) -> None:
    assert shape_of(nodes, cuts(cut)) == shape


def test_overlapping_faults_combine_and_heal_independently(tmp_path: Path) -> None:
    made = started_cluster()
    made.fault("a", "delay", links=["n1~n2"], latency_ms=30)
    made.fault("b", "delay", links=["n1~n2", "n2~n1"], latency_ms=5)
    made.emit("client", "heal", id="a")
    states = [(phase.link("n1", "n2"), phase.link("n2", "n1")) for phase in reachability(made.trace(tmp_path))]
    assert [(there.latency_ms, back.latency_ms) for there, back in states] == [(0, 0), (30, 0), (35, 5), (5, 5)]


def test_toxics_of_a_nemesis_are_not_separate_faults(tmp_path: Path) -> None:
    assert [each.kind for each in injected_faults(good_run().trace(tmp_path))] == ["partition", "kill"]


def test_toxic_on_an_agents_downstream_affects_traffic_to_the_agent(tmp_path: Path) -> None:
    made = started_cluster()
    by = {"proxy": "a1~n1", "stream": "downstream"}
    made.emit("proxy", "fault", id="x", kind="latency", target="a1~n1", args={"latency": 70}, by=by)
    assert reachability(made.trace(tmp_path))[-1].links == {("n1", "a1"): LinkState(latency_ms=70)}


def test_fault_of_a_dead_nemesis_ends_with_its_toxics(tmp_path: Path) -> None:
    made = started_cluster()
    made.fault("cut", "cut", links=["n1~n2"])
    made.heal("n1", "n2", made.cut("n1", "n2"))
    assert [bool(phase.cuts) for phase in reachability(made.trace(tmp_path))] == [False, True, False]
