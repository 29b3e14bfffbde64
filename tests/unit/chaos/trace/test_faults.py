"""Fault intervals: which nodes they affect or separate, and which guarantees they void."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from chaos.checkers.agent_processes import at_most_one_process
from chaos.report.pages.page import render
from chaos.trace.declared import FIELDS
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FOREVER, FaultInterval, fault_intervals, separating_fault, timing_fault
from testbed.traces.faults import FROZEN, KILLED, PAUSED, POWERED_OFF, on_links
from tests.support.traces.builder import good_run


def fault(at_ms: int, id: str, kind: str, target: str, **more: Any) -> Event:
    fields = {"id": id, "kind": kind, "target": target, **more}
    return Event(at_ms << 16, "client", "c", at_ms, at_ms / 1000, "fault", fields)


def heal(at_ms: int, id: str) -> Event:
    return Event(at_ms << 16, "client", "c", at_ms, at_ms / 1000, "heal", {"id": id})


def one(kind: str, target: str, **more: Any) -> FaultInterval:
    (found,) = fault_intervals(Trace([fault(1, "f", kind, target, **more)]))
    return found


def test_heal_ends_only_its_own_fault() -> None:
    first, second = fault_intervals(
        Trace([fault(10, "f", "isolate", "n1"), fault(20, "g", "kill", "n2"), heal(30, "f")])
    )
    assert (first.since_s, first.until_s, second.until_s) == (0.01, 0.03, FOREVER)
    assert (first.overlaps(0.03, 9), first.overlaps(0.031, 9)) == (True, False)
    assert (first.lasts_through(0.01, 0.03), first.lasts_through(0.01, 0.04)) == (True, False)


@pytest.mark.parametrize(
    ("relays", "cut_from", "separated"),
    [
        ((), ["n3"], True),
        (("n1", "n3"), ["n3"], True),
        (("n1", "n2", "n3"), ["n3"], False),
        (("n1", "n2", "n3"), ["n2", "n3"], True),
    ],
)
def test_replicas_are_separated_only_if_no_relay_connects_them(relays, cut_from, separated) -> None:
    paths = [Event(1, name, "i", 1, 0, "path", {}) for name in relays]
    trace = Trace([*paths, fault(1, "f", "partition", "", **on_links(" ".join(f"n1={name}" for name in cut_from)))])
    assert (separating_fault(trace, fault_intervals(trace), "n1", "n3") is not None) == separated


def test_fault_is_fully_effective_only_while_all_links_are_cut() -> None:
    """A quorum round that succeeds while a partition is still being applied is not a violation."""
    mended = heal(900, "f")
    mended.raw |= {"whole_ms": 500, "healing_ms": 100}
    (found,) = fault_intervals(Trace([fault(100, "f", "isolate", "n1"), mended]))
    assert (found.overlaps(0.1, 0.2), found.overlaps(0.85, 9)) == (True, True)
    assert [found.lasts_through(*span) for span in ((0.31, 0.79), (0.29, 0.5), (0.5, 0.81))] == [True, False, False]


@pytest.mark.parametrize(
    ("affliction", "apart", "together"),
    [
        (one("new", "n1", **on_links("n1=n2")), ("n1", "n2"), ("n2", "n3")),
        (one("new", "n1", **on_links("n1~n2")), ("n2", "n1"), ("n1", "n3")),
        (one("new", "n1", **on_links("n1~n2", reset=True)), ("n2", "n1"), ("n1", "n3")),
        (one("new", "n2", **KILLED), ("n2", "n3"), ("n1", "n3")),
        (one("new", "n2", **POWERED_OFF), ("n2", "n3"), ("n1", "n3")),
        (one("flap", "n1", period_ms=500, **on_links("n1=n2")), ("n1", "n2"), ("n1", "n3")),
        (one("restart", "n1", node_effect={"stopped": True}), None, ("n1", "n2")),
        (one("reset", "n1", period_ms=500, **on_links("n1=n2", reset=True)), None, ("n1", "n2")),
        (one("partition", "n1", **on_links("n1=n2", "workload_links")), None, ("n1", "n2")),
        (one("timeout", "n1~n2", stream="downstream", **on_links("n1~n2")), None, ("n1", "n2")),
        (one("delay", "n1", **on_links("n1=n2", latency_ms=9)), None, ("n1", "n2")),
    ],
)
def test_fault_separates_only_the_expected_nodes(
    affliction: FaultInterval, apart: tuple[str, str] | None, together: tuple[str, str]
) -> None:
    assert apart is None or affliction.separates(*apart)
    assert not affliction.separates(*together)


def test_only_a_frozen_machine_or_a_drifting_clock_is_a_timing_fault() -> None:
    drift = {"node_effect": {"clock_drift_ppm": -5}}
    for effect, wanted in ((FROZEN, True), (drift, True), (PAUSED, False), (KILLED, False)):
        trace = Trace([fault(10, "f", "new", "a1", **effect), heal(20, "f")])
        assert (timing_fault(trace, ["a1"], 0.0, 1.0) is not None) is wanted
        assert timing_fault(trace, ["a2"], 0.0, 1.0) is None
        assert timing_fault(trace, ["a1"], 0.5, 1.0) is None


def run(at_ms: int, node: str, do: str, epoch: int) -> Event:
    fields = {"do": do, "allocation": "default/j.0", "epoch": epoch, "on_disconnect": "stop"}
    return Event(at_ms << 16, node, "box", at_ms, at_ms / 1000, "run", fields)


def test_double_run_is_unknown_under_a_timing_fault_and_a_violation_otherwise() -> None:
    twice = [
        run(100, "a1", "start", 4),
        run(200, "a2", "start", 9),
        run(300, "a1", "exit", 4),
        run(400, "a2", "exit", 9),
    ]
    assert at_most_one_process(Trace(twice)).ok is False
    paused = [*twice, fault(120, "f", "stall", "a1", **FROZEN), heal(250, "f")]
    found = at_most_one_process(Trace(paused))
    assert (found.ok, "voids the guarantee" in found.detail) == (None, True)
    for harmless in (fault(120, "f", "pause", "a1", **PAUSED), fault(120, "f", "kill", "a1", **KILLED)):
        assert at_most_one_process(Trace([*twice, harmless])).ok is False


HUGE = 10**400


@pytest.mark.parametrize(
    "junk",
    [
        None,
        HUGE,
        [["n1"], [1, 2], "x"],
        [["n1", "n1"], ["", "nobody"]],
        [{"link": ["n1", "n2"], "crossed": HUGE}],
        {"latency_ms": HUGE, "clock_drift_ppm": HUGE},
        {"latency_ms": -5, "loss": 7, "bytes_per_s": -1, "sync_latency_ms": -1},
    ],
    ids=lambda junk: str(junk)[:20],
)
def test_malformed_faults_can_be_checked_explained_and_drawn(junk: object, tmp_path: Path) -> None:
    made = good_run()
    for name in sorted(FIELDS["fault"] | FIELDS["heal"]):
        for effect in (on_links("n1=n2"), KILLED):
            fields = {"id": f"f{made.ms}", "kind": "new", "target": "n1", "whole_ms": 1, **effect}
            made.emit("client", "fault", **fields | {name: junk})
            made.emit("client", "heal", **fields | {name: junk})
    assert render(made.trace(tmp_path), title="junk")
