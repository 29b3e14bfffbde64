"""Checkers and coverage points that match trace text agree with the code that writes it.

Rewording only one side would silently disable the check.
"""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
COVERAGE = "chaos/trace/coverage.py"


@pytest.mark.parametrize(
    ("text", "reader", "writer"),
    [
        ("hands its leadership over", "chaos/checkers/raft/reads.py", "raft/core/election.py"),
        ('"sandboxer stops its workloads"', "chaos/trace/attempts.py", "agents/sandboxer/runtime.py"),
        ('"no majority answered within', COVERAGE, "raft/core/replication.py"),
        ('"its own write hangs', COVERAGE, "raft/core/replication.py"),
        ('"a majority refused its vote', COVERAGE, "raft/core/election.py"),
        ('"store ', COVERAGE, "scheduler/server/parts/context.py"),
        ('"budget-used-up"', COVERAGE, "scheduler/state/apply/placement/preemption.py"),
        (
            "could not be resumed on {node}",
            "chaos/trace/migrations.py",
            "scheduler/state/apply/placement/migrations.py",
        ),
    ],
)
def test_matched_text_appears_in_its_writer(text: str, reader: str, writer: str) -> None:
    for path in (reader, writer):
        assert text in (ROOT / path).read_text(encoding="utf-8"), path
