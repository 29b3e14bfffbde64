"""Soak runs skip finished parts and merge their reports."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from chaos.simulation.fuzz.report import FailedSeed, Report
from tools import soak


def part(first: int, failing: int | None = None) -> Report:
    failures = () if failing is None else (FailedSeed(failing, "capacity", "n1 is overfilled", "skerry sim …", ()),)
    return Report(
        seeds=60, failures=failures, unknown={}, sometimes={"node-lost": first, "vote-rejected": 0}, weak=(),
        events=100, steps=900, virtual_s=1200.0, wall_s=40.0, medians={"jobs": 50 + first},
        ranges={"jobs": (50, 60 + first)}, transports={"direct": 57, "http": 3},
    )  # fmt: skip


def test_finished_parts_are_merged_and_not_rerun(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("subprocess.run", lambda *_, **__: pytest.fail("a part was run again"))
    (tmp_path / "0-59.json").write_bytes(msgspec.json.encode(part(0)))
    (tmp_path / "60-119.json").write_bytes(msgspec.json.encode(part(2, failing=61)))
    total = soak.soak(tmp_path, 120, part_seeds=60)
    assert (total.seeds, total.ok, total.sometimes["node-lost"]) == (120, False, 2)
    assert (total.medians["jobs"], total.ranges["jobs"], total.transports["http"]) == (51, (50, 62), 6)
    assert total.weak == ("vote-rejected",)
    assert "FAIL seed 61: capacity: n1 is overfilled" in (tmp_path / "report.txt").read_text()
