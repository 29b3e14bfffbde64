"""Render the results of a replay as one self-contained HTML page."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

from markupsafe import Markup

from chaos.report.pages.page import document
from chaos.report.pages.plot import Axis, Plot, Series, empty_figure, figure
from scheduler.engine.rules.gpus import WHOLE
from skerry.replay.description import Description
from skerry.replay.meter import HOUR_MS, Sample
from skerry.replay.summary import Result, comparison, mean

POINTS_MAX: Final = 300
"""Per line. Longer replays are averaged over several intervals."""


def render(title: str, description: Description, results: Sequence[Result], notes: Sequence[str] = ()) -> str:
    """Return the page. The first result is the baseline. All text is escaped."""
    nodes = description.nodes
    cpu = sum(node.cpu_millicores for node in nodes)
    gpus = sum(node.gpus.count for node in nodes)
    size = f"{len(nodes):,} nodes with {cpu / 1000:,.0f} cores" + (f" and {gpus:,} GPUs" if gpus else "")
    plots = _Plots(results)
    sections = {
        "Utilisation": [
            plots.level("CPU used", "% of all cores", lambda part: 100 * mean(part, "cpu_served") / cpu),
            plots.level("GPU allocated", "% of all GPUs", lambda part: 100 * mean(part, "gpu_allocated") / WHOLE / gpus)
            if gpus
            else "",
            plots.level("Nodes on", "nodes", lambda part: mean(part, "nodes_on")),
            plots.level(
                "Imbalance",
                "% of a node",
                lambda part: mean(part, "imbalance"),
                "The standard deviation of the CPU load of the nodes that are on.",
            ),
            plots.level(
                "CPU demand unserved",
                "cores",
                lambda part: round(mean(part, "cpu_demand") - mean(part, "cpu_served")) / 1000,
            ),
        ],
        "Waiting and moves": [
            plots.level("Waiting time", "minutes", _wait_minutes, "The mean of the jobs that start at that time."),
            plots.level("Pending jobs", "jobs", lambda part: mean(part, "pending_jobs")),
            plots.total("Moves", "allocations", "moves"),
        ],
        "Cost, energy, carbon and latency": [
            plots.total("Cost", "currency of the prices", "cost", "Every node needs a price."),
            plots.total("Energy", "kWh", "energy_kwh", "Every node needs a power curve."),
            plots.total(
                "Carbon",
                "kg CO2",
                "carbon_kg",
                "Every node needs a power curve, and a site whose carbon intensities cover the replay.",
            ),
            plots.level(
                "Client latency",
                "ms",
                lambda part: mean(part, "latency_ms"),
                needs="The description needs clients, and every site their latencies.",
            ),
        ],
    }
    return document(
        "replay.html",
        title,
        notes=[f"{size}. The baseline is {results[0].policy}.", *notes],
        policies=[result.policy for result in results],
        comparison=comparison(results),
        sections=sections,
    )


def _wait_minutes(part: Sequence[Sample]) -> float:
    started = sum(sample.started for sample in part)
    return sum(sample.waited_s for sample in part) / started / 60 if started else math.nan


class _Plots:
    """Plots with one line per policy and a common time axis."""

    def __init__(self, results: Sequence[Result]) -> None:
        longest = max((result.samples for result in results), key=len)
        size, hours = -(-len(longest) // POINTS_MAX), longest[-1].end_ms / HOUR_MS
        unit, self._unit_ms = ("days", 24 * HOUR_MS) if hours > 96 else ("hours", HOUR_MS)
        self._x = Axis(f"{unit} since the start", high=longest[-1].end_ms / self._unit_ms)
        self._parts = {
            result.policy: [result.samples[at : at + size] for at in range(0, len(result.samples), size)]
            for result in results
        }

    def level(
        self, title: str, unit: str, value: Callable[[Sequence[Sample]], float], note: str = "", needs: str = ""
    ) -> Markup:
        """Plot a value of each group of intervals."""
        return self._draw(title, unit, [list(map(value, parts)) for parts in self._parts.values()], note, needs)

    def total(self, title: str, unit: str, amount: str, needs: str = "") -> Markup:
        """Plot the running total of a field of `Sample`."""
        lines = []
        for parts in self._parts.values():
            totals = (sum(getattr(sample, amount) for sample in part) for part in parts)
            lines.append(list(accumulate(totals)))
        return self._draw(title, unit, lines, "The total so far.", needs)

    def _draw(self, title: str, unit: str, lines: Sequence[Sequence[float]], note: str, needs: str) -> Markup:
        known = [value for line in lines for value in line if not math.isnan(value)]
        if not any(known):
            verdict = "Zero under every policy." if known else f"No data. {needs}"
            return empty_figure(title, verdict)
        series = list[Series]()
        for (policy, parts), line in zip(self._parts.items(), lines, strict=True):
            points = [(p[-1].end_ms / self._unit_ms, y) for p, y in zip(parts, line, strict=True) if not math.isnan(y)]
            if hidden := next((earlier.name for earlier in series if earlier.points == points), None):
                note = f"{note} The line of {policy} covers that of {hidden}.".strip()
            series.append(Series(policy, points, "line" if len(points) > 1 else "dots"))
        return figure(Plot(title, self._x, Axis(unit), series, note=note, height=150))
