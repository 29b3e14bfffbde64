"""Run the placement benchmark on a small cluster."""

from __future__ import annotations

import pytest

from benchmarks.place.run import markdown_table, run_bench


@pytest.mark.soak
def test_small_run_reports_plausible_figures() -> None:
    found = run_bench(nodes=60, allocations=1000, classes=20, runs=1, say=lambda _: None)
    results = {name: value["median"] for name, value in found["results"].items()}
    assert {"placements_per_s", "p50_ms", "p99_ms", "memory_mb", "flatness"} <= set(results)
    assert all(value > 0 for value in results.values())
    assert results["p50_ms"] <= results["p99_ms"]
    assert found["ratios"]["uncached_scan"]["median"] > 0
    assert "placements a second" in markdown_table(found)
