"""The table of the owners benchmark."""

from __future__ import annotations

from benchmarks.owners.report import table
from benchmarks.owners.run import Figure, Options


def test_table_compares_medians_with_the_smallest_cluster_and_shows_harm() -> None:
    figures = [Figure("plain", 9, rate, lost_sessions=2) for rate in (300, 900, 310)]
    text = table([*figures, Figure("plain", 3, 200), Figure("nodes", 3, 0)], Options(0.1, 10, 1))
    assert "| 9 | 310 (300 to 900) | 1.55 | 0% | 0% | 0% | 0 | 6 | 3 |" in text
    assert "| Nodes held | 3 | 0 |  |" in text
