"""The table that all network benchmarks print."""

from __future__ import annotations

import os
import statistics

from msgspec import Struct, field


class Comparison(Struct, frozen=True):
    """The samples of one figure, for a baseline and for what is compared with it."""

    figure: str
    baseline: list[float] = field(default_factory=list)
    measured: list[float] = field(default_factory=list)


def markdown_table(columns: tuple[str, str], rows: list[Comparison]) -> str:
    """Format medians, ranges and the ratio of the medians. `columns` names the baseline and the other side."""
    lines = [f"| | {columns[0]} | {columns[1]} | Ratio |", "| --- | ---: | ---: | ---: |"]
    for row in rows:
        ratio = statistics.median(row.measured) / statistics.median(row.baseline)
        lines.append(f"| {row.figure} | {_cell(row.baseline)} | {_cell(row.measured)} | {ratio:.2f} |")
    note = f"Medians and ranges of {len(rows[0].measured)} samples, at a load average of {os.getloadavg()[0]:.1f}."
    return "\n".join([*lines, "", note])


def _cell(samples: list[float]) -> str:
    return f"{statistics.median(samples):.2f} ({min(samples):.2f} to {max(samples):.2f})"
