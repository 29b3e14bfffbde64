"""Fault intervals: which nodes they affect or separate, and which guarantees they void."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.checkers.agent_processes import at_most_one_process
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FOREVER, FaultInterval, fault_intervals, separating_fault, timing_fault


def fault(at_ms: int, id: str, kind: str, target: str, **more: Any) -> Event:
    args = {key: value for key, value in more.items() if key != "by"}
    fields = {"id": id, "kind": kind, "target": target, "args": args, "by": more.get("by", {"rule": "simulator"})}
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
    trace = Trace([*paths, fault(1, "f", "partition", "", groups=[["n1"], cut_from])])
    assert (separating_fault(trace, fault_intervals(trace), "n1", "n3") is not None) == separated


def test_fault_is_fully_effective_only_while_all_links_are_cut() -> None:
    """A round that got through while a partition was being made is no proof against anybody."""
    mended = heal(900, "f")
    mended.raw["args"] = {"whole_ms": 500, "healing_ms": 100}
    (found,) = fault_intervals(Trace([fault(100, "f", "isolate", "n1"), mended]))
    assert (found.overlaps(0.1, 0.2), found.overlaps(0.85, 9)) == (True, True)
    assert [found.lasts_through(*span) for span in ((0.31, 0.79), (0.29, 0.5), (0.5, 0.81))] == [True, False, False]


@pytest.mark.parametrize(
    ("affliction", "apart", "together"),
    [
        (one("isolate", "n1"), ("n1", "n2"), ("n2", "n3")),
        (one("drop-inbound", "n1"), ("n2", "n1"), ("n2", "n3")),
        (one("kill", "n1,n2"), ("n2", "n3"), ("n1", "n2")),
        (one("partition", "n1,n2", groups=[["n1", "n2"], ["n3"]]), ("n1", "n3"), ("n1", "n2")),
        (one("cut", "n1", fault="one-way-partition", groups=[["n1"], ["n2"]]), ("n2", "n1"), ("n1", "n3")),
        (one("flap", "n1", groups=[["n1"], ["n2"]]), None, ("n1", "n2")),
        (one("timeout", "n1~n2"), None, ("n1", "n2")),
        (one("delay", "n1"), None, ("n1", "n2")),
    ],
)
def test_which_nodes_a_fault_separates(
    affliction: FaultInterval, apart: tuple[str, str] | None, together: tuple[str, str]
) -> None:
    assert apart is None or affliction.separates(*apart)
    assert not affliction.separates(*together)


def test_specific_fault_name_wins_and_sigstop_is_not_a_machine_pause() -> None:
    assert one("kill", "a1", fault="power-agent").kind == "power-agent"
    assert one("pause", "a1", by={"rule": "SIGSTOP"}).kind == "stopped-process"
    for kind, by, wanted in (("pause", "simulator", True), ("pause", "SIGSTOP", False), ("kill", "simulator", False)):
        trace = Trace([fault(10, "f", kind, "a1", by={"rule": by}), heal(20, "f")])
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
    paused = [*twice, fault(120, "f", "pause", "a1"), heal(250, "f")]
    found = at_most_one_process(Trace(paused))
    assert (found.ok, "voids the guarantee" in found.detail) == (None, True)
    for harmless in (fault(120, "f", "pause", "a1", by={"rule": "SIGSTOP"}), fault(120, "f", "kill", "a1")):
        assert at_most_one_process(Trace([*twice, harmless])).ok is False
