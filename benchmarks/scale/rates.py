"""Relate the latency of each load to its offered rate."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from benchmarks.scale.phases import Phase
from benchmarks.scale.report import summarize
from chaos.report.pages.plot import COLOURS, Axis, Plot, Series

P99_MS_MAX: Final = 80


def highest_rates(phases: Sequence[Phase]) -> dict[str, float | None]:
    """Return each load's highest rate, in placements a second, whose median P99 is within `P99_MS_MAX`, or None.

    A rate counts only if none of its runs failed, and all lower rates count too.
    """
    return {
        load: max((step["rate"] for step in takewhile(_keeps_latency, steps)), default=None)
        for load, steps in _by_load(phases).items()
    }


def describe_rates(phases: Sequence[Phase]) -> list[str]:
    """Return a sentence for each of `highest_rates`."""
    sentences, steps = [], _by_load(phases)
    for load, rate in highest_rates(phases).items():
        outcome = "no rate" if rate is None else f"up to {rate:g}/s"
        tried = ", ".join(f"{step['rate']:g}" for step in steps[load])
        sentences.append(f"{load}: {outcome} passes with a P99 of at most {P99_MS_MAX} ms (tried {tried}).")
    return sentences


def rate_plot(phases: Sequence[Phase]) -> Plot:
    """Plot the median P99 and its range against the rate, for the largest cluster that had a load."""
    measured = [phase for phase in phases if "rate" in phase and "p99_ms" in phase]
    nodes = max((phase["nodes"] for phase in measured), default=0)
    measured = [phase for phase in measured if phase["nodes"] == nodes]
    series = []
    for number, steps in enumerate(_by_load(measured).values()):
        colour = f"c{number % COLOURS}"
        points = [(step["rate"], step["p99_ms"]) for step in steps]
        series.append(Series(steps[0]["phase"], [(rate, float(p99)) for rate, p99 in points], "line-dots", colour))
        series += [Series("", [(rate, p99.low), (rate, p99.high)], "line", colour) for rate, p99 in points]
    right = 1.05 * max((phase["rate"] for phase in measured), default=1)
    if series:
        series.append(Series(f"{P99_MS_MAX} ms", [(0, P99_MS_MAX), (right, P99_MS_MAX)], "dashed", "soft"))
    title = f"P99 from submission to committed placement, {nodes:,} nodes"
    return Plot(title, Axis("placements offered per second", high=right), Axis("ms", log=True), series)


def _keeps_latency(step: Phase) -> bool:
    return not step["problems"] and step["p99_ms"] <= P99_MS_MAX


def _by_load(phases: Sequence[Phase]) -> dict[str, list[Phase]]:
    """Summarize the phases that have a rate, and group them by load and cluster size, with the lowest rate first."""
    loads: dict[str, list[Phase]] = {}
    for step in sorted(summarize([phase for phase in phases if "rate" in phase]), key=lambda step: step["rate"]):
        loads.setdefault(f"{step['phase']}, {step['nodes']:,} nodes", []).append(step)
    return dict(sorted(loads.items()))
