"""The scale benchmark runs real replicas, and its simulated nodes complete updates and stops."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.scale.report import describe
from benchmarks.scale.runs import Options, parse_runs, run_bench
from benchmarks.submit.nodes import HEARTBEAT_S


@pytest.mark.slow
async def test_small_cluster_finishes_a_job_update_a_load_and_a_leader_kill() -> None:
    # Placements need no read round. A phase is sure to have one only if the nodes renew their leases during it.
    options = Options(seconds=2 * HEARTBEAT_S, hold_seconds=1, rate=200, per_node=2, copies=8)
    phases = await run_bench(
        [4], parse_runs(["big-job,mixed,fill,restart,rolling,kill"]), options, None, lambda _: None
    )
    found = {phase["phase"]: phase for phase in phases}
    # A busy machine can cause an election, which fails the verdict of big-job.
    assert all(problem.startswith("new_terms") for phase in phases for problem in phase["problems"])
    assert found["register"]["leased"] == 4
    assert [found[f"big-job {step}"]["allocations"] for step in ("submit", "update", "stop")] == [8, 8, 0]
    assert found["mixed"]["placements"] > found["mixed"]["unplaced"] == 0
    assert found["mixed"]["planned_percent"] > 0
    assert found["mixed"]["placements_per_batch"] > 1
    assert found["filled idle"]["allocations"] == 8
    assert found["filled offered"]["placements"] > found["filled offered"]["unplaced"] == 0
    for count in ("log_entries", "append_rounds", "read_rounds", "log_writes", "socket_writes", "task_switches"):
        assert found["filled offered"][f"{count}_per_placement"] > 0, count
    assert all(
        found["filled offered"][f"{name}_ms"] > 0 for name in ("commit_mean", "acknowledged_p50", "assigned_p99")
    )
    assert found["restart"]["caught_up_s"] > 0
    assert "was killed" in describe(found["restart"])
    assert found["kill"]["new_terms"] >= 1
    assert "first_placement_ms" in describe(found["kill"])


@pytest.mark.slow
async def test_prepared_cluster_keeps_its_allocations_while_other_jobs_start_and_end(tmp_path: Path) -> None:
    options = Options(seconds=1, hold_seconds=1, rate=20, per_node=3, copies=1, prepared=tmp_path)
    phases = await run_bench([6], parse_runs(["churn:40:2,offered,restart"]), options, None, lambda _: None)
    assert all(problem.startswith("new_terms") for phase in phases for problem in phase["problems"])
    assert [(phase["phase"], phase.get("placements"), phase["allocations"]) for phase in phases] == [
        ("resume", None, 18),
        ("filled churn", 80, 18),
        ("filled offered", 20, 38),
        ("restart", None, 38),
    ]
    assert phases[1]["sent_mb_per_s"] > 0
