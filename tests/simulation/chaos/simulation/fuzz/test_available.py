"""Available jobs in simulated splits. Every run also passes all checkers and converges."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.splits import AvailableLoad, Interruption
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.mutations import MUTATIONS
from chaos.simulation.profile import LeaseProfile, NodeProfile, draw_profile
from chaos.trace.events import Trace
from chaos.trace.provisional import edit_decisions
from chaos.trace.reader import read_trace

SPLIT_MS, FORKED_MS, HEAL_MS = 1_000, 8_000, 12_000
MINORITY, MAJORITY = ("n1", "a1", "a2"), ("n2", "n3", "a3")
SPLIT = step_on("partition", SPLIT_MS, HEAL_MS - SPLIT_MS, MINORITY, MAJORITY)


def plan_of(faults: list[Step], calls: list[Call], **more: Any) -> Plan:
    """Three replicas, and three nodes with one CPU each."""
    drawn = draw_profile(0, "direct")
    profile = replace(
        drawn, replicas=drawn.replicas[:3], agents=drawn.agents[:3], nodes=(NodeProfile(1_000, 1 << 30, {}, ()),) * 3,
        raft=replace(drawn.raft, election_timeout_ms=1_200, read_lease_ms=0), loss_permille=0,
        lease=LeaseProfile(2_500, 10_000, 200, 800),
    )  # fmt: skip
    load = AvailableLoad(tuple(sorted(calls, key=lambda call: call.at_ms)), **more)
    return Plan(profile, tuple(faults), (), (*MINORITY, *MAJORITY), (), available=load)


def submit(at_ms: int, replica: str, name: str, cpu: str = "100m", **fields: Any) -> Call:
    job = {
        "name": name, "kind": "service", "consistency": "available", "replicas": 1, "terminationGracePeriodSeconds": 0,
        "command": ["/bin/sim-run", "forever", "0"], "resources": {"requests": {"cpu": cpu, "memory": "16Mi"}},
    }  # fmt: skip
    return Call(at_ms, "submit", name, f"{name}.{replica}.{at_ms}", replica, job | fields)


def edit(at_ms: int, replica: str, kind: str, name: str, replicas: int = 0) -> Call:
    return Call(at_ms, kind, name, f"{name}.{replica}.{at_ms}", replica, limit=replicas)


def on(node: str) -> dict[str, Any]:
    return {"nodeSelector": {"skerry/node": node}}


ONE_SIDE = plan_of(
    [SPLIT],
    [
        submit(0, "n2", "old", replicas=0),
        submit(FORKED_MS, "n1", "web", replicas=2),
        submit(FORKED_MS, "n1", "strict", consistency="strong"),
        edit(FORKED_MS, "n2", "stop", "old"),
        edit(FORKED_MS + 500, "n1", "scale", "old", 1),
        submit(FORKED_MS, "n1", "secret", replicas=0),
    ],
    with_token=(f"secret.n1.{FORKED_MS}",),
    revoke_ms=4_000,
)
THREE_SIDES = plan_of(
    [
        SPLIT,
        step_on("partition", SPLIT_MS, HEAL_MS - SPLIT_MS, ("n2",), ("n3", "a3")),
        step_on("isolate", HEAL_MS - 1, 4_000, ("n1",)),
    ],
    [
        submit(0, "n2", "shared", replicas=0),
        submit(FORKED_MS, "n1", "left"),
        submit(FORKED_MS, "n3", "right"),
        submit(FORKED_MS, "n3", "strict", consistency="strong"),
        edit(FORKED_MS, "n1", "scale", "shared", 1),
        edit(FORKED_MS + 2_000, "n2", "stop", "shared"),
    ],
)
RESTART = plan_of(
    [SPLIT, step_on("power", FORKED_MS + 1_500, 100, ("n1",))],
    [submit(0, "n2", "old", replicas=0), submit(FORKED_MS, "n1", "web")],
)
SECOND_SPLIT = plan_of(
    [SPLIT],
    [submit(0, "n2", "old", replicas=0), submit(FORKED_MS, "n1", "web", on_disconnect="keep")],
    interruption=Interruption("n1", HEAL_MS, replace(SPLIT, t="0s", for_="12s"), committed=True),
)
LATE_MERGE = plan_of(
    [SPLIT, step_on("isolate", HEAL_MS - 1, 12_000, ("n1",))],
    [
        submit(0, "n2", "old", replicas=0),
        submit(FORKED_MS, "n1", "ours", "600m", **on("a1")),
        submit(FORKED_MS, "n1", "web", **on("a2")),
        submit(FORKED_MS, "n2", "theirs", "600m", consistency="strong", **on("a1")),
    ],
)


def run(plan: Plan, directory: Path, *reached: str) -> Trace:
    with runner(out=directory) as run_plan:
        result = run_plan(plan, False)
    assert result.failures == ()
    assert [name for name in reached if not result.sometimes[name]] == []
    return read_trace(directory)


def decisions(trace: Trace, job: str) -> list[tuple[str, str]]:
    return [(e.text("action"), e.text("do")) for e in edit_decisions(trace) if e.text("job") == f"default/{job}"]


def processes(trace: Trace, job: str) -> tuple[int, int]:
    """Return how many of a job's processes the kernels saw begin before the heal and never end, and how many in all."""
    events = [e for e in trace.kind("run") if e.text("allocation").startswith(f"default/{job}.")]
    began = [e for e in events if e.text("do") == "began"]
    ended = {(e.n, e.number("pid")) for e in events if e.text("do") == "ended"}
    heal = next(e for e in trace.kind("heal") if e.text("kind") == "partition")
    return sum(e.t < heal.t and (e.n, e.number("pid")) not in ended for e in began), len(began)


def responses(trace: Trace, job: str) -> set[str]:
    return {e.text("code") for e in trace.kind("op") if e.text("key") == f"default/{job}" and e.n == "client"} - {""}


def test_minority_starts_available_jobs_and_their_processes_survive_the_heal(tmp_path: Path) -> None:
    trace = run(ONE_SIDE, tmp_path, "stop-against-update")
    assert (decisions(trace, "web"), processes(trace, "web")) == ([("submit", "applied")], (2, 2))
    assert (responses(trace, "strict"), processes(trace, "strict")) == ({"no-quorum"}, (0, 0))
    assert (decisions(trace, "old"), processes(trace, "old")) == ([("scale", "conflict")], (0, 1))
    assert decisions(trace, "secret") == [("submit", "rejected")]


@pytest.mark.slow
def test_three_way_split_keeps_processes_and_the_later_edit_wins(tmp_path: Path) -> None:
    trace = run(THREE_SIDES, tmp_path, "three-way-split", "conflict-between-forks")
    assert processes(trace, "left") == processes(trace, "right") == (1, 1)
    assert responses(trace, "strict") == {"no-quorum"}
    assert decisions(trace, "shared") == [("stop", "applied"), ("scale", "conflict")]


@pytest.mark.parametrize(("plan", "reached"), [(RESTART, "restart-during-split"), (SECOND_SPLIT, "split-during-merge")])
@pytest.mark.slow_except("plan0-restart-during-split")
def test_interrupted_fork_is_merged_once(plan: Plan, reached: str, tmp_path: Path) -> None:
    trace = run(plan, tmp_path, reached)
    assert (decisions(trace, "web"), processes(trace, "web")) == ([("submit", "applied")], (1, 1))


def test_provisional_edit_survives_a_damaged_log(tmp_path: Path) -> None:
    filler = submit(0, "n2", "old", replicas=0, env={"PADDING": "x" * 5_000})  # a short log is not damaged
    steps = [SPLIT, step_on("bit-rot", FORKED_MS + 1_500, 100, ("n1",))]
    trace = run(plan_of(steps, [filler, submit(FORKED_MS, "n1", "web")]), tmp_path)
    assert len({store.text("id") for store in trace.kind("store") if store.n == "n1"}) == 2
    assert decisions(trace, "web") == [("submit", "applied")]


@pytest.mark.slow
def test_agent_evicts_only_what_committed_work_needs_before_the_merge(tmp_path: Path) -> None:
    trace = run(LATE_MERGE, tmp_path, "agent-back-before-merge", "provisional-evicted-by-agent")
    assert [processes(trace, job) for job in ("ours", "theirs", "web")] == [(0, 1), (0, 1), (1, 1)]


CAUGHT_IN = {
    "provisional-not-journaled": plan_of(list(RESTART.faults), [submit(FORKED_MS - 3_000, "n1", "web", replicas=0)]),
    "merge-not-idempotent": SECOND_SPLIT,
    "merge-overrides-committed": ONE_SIDE,
    "merge-ignores-revocation": ONE_SIDE,
    "last-merge-wins": THREE_SIDES,
    "merge-ignores-capacity": LATE_MERGE,
    "agent-admits-everything": LATE_MERGE,
    "stop-before-merge": LATE_MERGE,
    "adoption-restarts": RESTART,
    "fork-schedules-strong-jobs": plan_of(
        [SPLIT],
        [
            submit(0, "n2", "old", "900m", **on("a1")),
            submit(500, "n2", "strict", "900m", consistency="strong", preemptionPolicy="Never", **on("a1")),
            edit(FORKED_MS, "n1", "stop", "old"),
        ],
    ),
}


@pytest.mark.parametrize("name", CAUGHT_IN)
@pytest.mark.slow
def test_mutation_is_caught(name: str) -> None:
    with runner([name]) as run_plan:
        assert MUTATIONS[name].checker in {failure.checker for failure in run_plan(CAUGHT_IN[name], False).failures}
