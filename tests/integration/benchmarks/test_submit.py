"""The end-to-end benchmark runs real processes, sees each placement, and misses none when the leader is killed."""

from __future__ import annotations

import pytest

from benchmarks.submit.run import markdown_table, run_bench


@pytest.mark.soak
async def test_short_run_places_every_job_and_loses_no_write() -> None:
    result = await run_bench(owners=[1], seconds=1.5, per_s=60, callers=2, nodes=4, stuck=20, say=lambda _: None)
    closed, offered, killed = result["owners"]["1"]["closed"], result["owners"]["1"]["open"], result["leader_killed"]
    assert closed["placements_per_s"] > 0
    assert offered["placed_share"] == 1
    assert 0 < offered["p50_ms"] <= offered["p99_ms"]
    assert 0 <= closed["refused_share"] <= closed["conflict_share"] < 1
    assert closed["timer_late_p99_ms"] <= closed["timer_late_max_ms"]
    assert "step_p99_ms" not in closed
    timed = result["steps_timed"]
    assert 0 < timed["step_p99_ms"] <= timed["step_max_ms"]
    assert 0.3 < timed["in_steps_share"] <= 1
    assert killed["lost_jobs"] == 0
    assert set(closed["cpu_ms_per_placement"]) > {"leader", "nodes"}
    assert "| of these lost |" in markdown_table(result)
