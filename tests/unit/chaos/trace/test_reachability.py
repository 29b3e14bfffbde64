"""The directed link state over time, and its shape."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import pytest

from chaos.trace.reachability import Shape, reachability, shape_of
from testbed.traces.faults import KILLED, on_links
from testbed.traces.view_runs import SyntheticRun
from tests.support.traces.builder import started_cluster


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
def test_cut_links_are_classified_by_partition_shape(nodes: str, cut: str, shape: Shape) -> None:
    assert shape_of(nodes, cuts(cut)) == shape


def test_overlapping_faults_combine_and_heal_independently(tmp_path: Path) -> None:
    made = started_cluster()
    made.fault("a", "delay", **on_links("n1~n2", latency_ms=30))
    made.fault("b", "delay", **on_links("n1=n2", latency_ms=5))
    made.emit("client", "heal", id="a")
    states = [(phase.link("n1", "n2"), phase.link("n2", "n1")) for phase in reachability(made.trace(tmp_path))]
    assert [(there.latency_ms, back.latency_ms) for there, back in states] == [(0, 0), (30, 0), (35, 5), (5, 5)]


@pytest.mark.parametrize("node", ["n2", "a1"])
def test_killed_node_is_down_until_its_process_runs_again(node: str) -> None:
    made = SyntheticRun().replicas(3).fault(100, 200, "kill", target=node, **KILLED)
    started = made.at(900, node, "meta", inc="2")
    assert [phase.until_ms for phase in reachability(made.trace()) if phase.down == (node,)] == [started.ms]
