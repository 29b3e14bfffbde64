"""Format the figures of the owners benchmark as a Markdown table."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Final

from benchmarks.machine import machine
from benchmarks.owners.run import Figure, Options
from benchmarks.spread import Spread

TITLES: Final = {"nodes": "Nodes held", "planning": "Placements/s, soft rules", "plain": "Placements/s, plain"}


def table(figures: Sequence[Figure], options: Options) -> str:
    """Return one row for each load and number of replicas. Ratios compare with the smallest cluster."""
    hardware = machine()
    lines = [
        f"Each replica had {options.quota:.0%} of one of {hardware['cpus']} CPUs ({hardware['cpu']}). "
        f"Jobs were placed on {options.nodes:,} nodes. TLS was {'on' if options.tls else 'off'}.",
        "",
        "| Figure | Replicas | Result | Ratio | Leader's quota used | Others' quota used | Machine used | Elections "
        "| Lost sessions | Runs |",
        "| --- |" + " ---: |" * 9,
    ]
    for load, title in TITLES.items():
        results: list[Spread] = []
        for replicas in sorted({figure.replicas for figure in figures if figure.load == load}):
            runs = [figure for figure in figures if (figure.load, figure.replicas) == (load, replicas)]
            results.append(Spread([run.value for run in runs]))
            cells = (
                title,
                replicas,
                f"{results[-1]:,.0f}",
                f"{results[-1] / results[0]:.2f}" if results[0] else "",
                f"{median(run.leader_share for run in runs):.0%}",
                f"{median(run.follower_share for run in runs):.0%}",
                f"{max(run.machine_share for run in runs):.0%}",
                sum(run.elections for run in runs),
                sum(run.lost_sessions for run in runs),
                len(runs),
            )
            lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)
