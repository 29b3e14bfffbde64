from __future__ import annotations

import pytest

from chaos.report.pages.network import bands, drawing, matrix, periods, short_labels
from testbed.traces.faults import KILLED, on_links
from testbed.traces.view_runs import SyntheticRun


def _cluster(replicas: int = 3) -> SyntheticRun:
    made = SyntheticRun().replicas(replicas)
    for node in ("a1", "a2"):
        made.at(0, node, "run", do="start", allocation="default/x.0", epoch=1)
    return made


def test_five_partitions_applied_in_quick_succession_are_one_ring():
    made = SyntheticRun().replicas(5)
    for number, link in enumerate(("n1=n3", "n1=n4", "n2=n4", "n2=n5", "n3=n5")):
        made.fault(100 + 5 * number, 900 + 5 * number, "partition", link)
    (band,) = bands(made.line())
    assert (band.label, band.sides, len(band.links)) == ("ring n1–n2–n3–n4–n5–n1", (), 10)
    picture = drawing(periods(made.line())[0].phase, ["n1"], "")
    assert (picture.count('class="good"'), picture.count('class="cut"'), picture.count("leader")) == (5, 5, 1)


@pytest.mark.parametrize(
    ("kind", "links", "args", "label", "sides"),
    [
        ("partition", "n1=n2 n1=n3 n1=a1 n1=a2", {}, "partition n1 | n2 n3 a1 a2", ((0,), (1, 2, 3, 4))),
        ("partition", "n1=n2 n1=n3", {}, "partition n1 | n2 n3", ((0,), (1, 2))),
        ("isolate", "a1=n1 a1=n2 a1=n3", {}, "partition a1 | n1 n2 n3 a2", ((3,), (0, 1, 2, 4))),
        ("partition", "n1=n2", {}, "partial partition n1 | n2, bridged by n3", ()),
        ("partition", "a1=n1", {}, "cut a1↔n1", ()),
        ("cut", "n1~n2 n1~n3", {}, "one-way cut n1→n2 n1→n3", ()),
        ("delay", "n1=n2 n1=n3 n2=n3", {"latency_ms": 500}, "delay 500 ms between all replicas", ()),
        ("delay", "n1=n2 n1=n3", {"latency_ms": 50, "jitter_ms": 5}, "delay 50 ± 5 ms n1 ↔ n2 n3", ()),
        ("loss", "n1~n2 n3~n2 a1~n2", {"loss": 0.25}, "loss 25 % a1 n1 n3 → n2", ()),
    ],
)
def test_band_is_named_after_its_links(kind, links, args, label, sides):
    (band,) = bands(_cluster().fault(10, 30, kind, links, **args).line())
    assert (band.label, band.sides, band.start // 1000, band.end // 1000) == (label, sides, 10, 30)
    assert band.cut == (not args)


def test_overlapping_faults_make_a_band_for_each_state():
    made = _cluster().fault(100, 500, "partition", "n1=n2").fault(300, 700, "partition", "n1=n3")
    assert [band.label.partition(",")[0] for band in bands(made.line())] == [
        "partial partition n1 | n2",
        "partition n1 | n2 n3",
        "partial partition n1 | n3",
    ]


def test_toxics_added_by_hand_form_a_band():
    made = SyntheticRun().replicas(3)
    for link in ("n1~n2", "n2~n1", "n1~n3", "n3~n1"):
        made.at(10, "proxy", "fault", id=link, kind="timeout", target=link, stream="upstream", **on_links(link))
        made.at(20, "proxy", "heal", id=link, kind="timeout", target=link)
    (band,) = bands(made.line())
    assert band.sides == ((0,), (1, 2))


def test_other_faults_get_a_band_without_links():
    made = _cluster().fault(0, 10, "slow-disk", target="n2").fault(5, 20, "kill", target="n1", **KILLED)
    found = [(band.label, band.links, band.process) for band in bands(made.line())]
    assert found == [("slow-disk n2", (), False), ("kill n1", (), True)]


def test_matrix_is_directed_and_omits_agents_that_are_never_affected():
    found = matrix(_cluster().fault(10, 30, "delay", "a2~n1", latency_ms=40).line())
    assert [name for name, _ in found.members] == ["n1", "n2", "n3", "a2"]
    assert [phase.links for phase in found.phases] == [[], [(3, 0, False, "40ms", "delay 40 ms")], []]


@pytest.mark.parametrize(
    ("names", "labels"),
    [
        (["etcd.0", "etcd.1", "web.0"], ["e.0", "e.1", "w.0"]),
        (["etcd1.0", "etcd2.0", "web.0"], ["etc1", "etc2", "web"]),
        (["redis-a.0", "redis-b.0", "redis-b.1"], ["ra.0", "rb.0", "rb.1"]),
        (["n1", "n2"], ["n1", "n2"]),
    ],
)
def test_members_have_distinct_labels(names, labels):
    assert short_labels(names) == labels
