"""Sweeps: run a scenario for each value of a parameter and several seeds, and tabulate and plot the metrics."""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import ScenarioInvalid
from chaos.faults.parameters import parse_seconds
from chaos.params import secrets_of
from chaos.report.pages.page import document
from chaos.report.pages.plot import Axis, Plot, Series, figure
from chaos.scenario.results import RunResult, worst_verdict
from chaos.scenario.runner import Progress
from chaos.scenario.schema import BUDGET, MINIMUMS, PER_ALLOCATION, PER_SIDE, UNBUDGETED, Scenario
from cluster.serialization.stored import StoredFormat
from skerry.errors import UsageError
from skerry.experiments.campaign.scenarios import RunSeries
from skerry.experiments.runs import Experiment, Overrides, prepare, spread

VALUES_MAX: Final = 64
LOAD_METRICS: Final = ("leader_write_p50_ms", "write_p50_ms", "write_p99_ms", "unavailable_ms", "availability_pct")
CSV_FILE, JSON_FILE, PLOT_FILE = "sweep.csv", "sweep.json", "sweep.html"
LOG_AXIS_RATIO: Final = 1000
"""The x axis is logarithmic if the largest value is at least this many times the smallest."""

_NUMBER = re.compile(r"([0-9]{1,15}(?:\.[0-9]+)?)([A-Za-z%/]*)")


class SweepPoint(Struct, frozen=True):
    """The runs for one value. `metrics` has the ``min``, ``median`` and ``max`` of each metric over the seeds."""

    value: str
    verdict: str
    metrics: dict[str, dict[str, float]]
    runs: tuple[RunResult, ...]


class Sweep(Struct, frozen=True):
    """The result of `skerry chaos sweep`. `csv` and `plot` are paths."""

    scenario: str
    parameter: str
    verdict: str
    points: tuple[SweepPoint, ...]
    csv: str
    plot: str

    @property
    def warnings(self) -> list[str]:
        """Why runs were weak tests. Each warning appears once for a value, with the seeds that had it."""
        seeds: dict[tuple[str, str], list[str]] = {}
        for point in self.points:
            for run in point.runs:
                for warning in (warning for claim in run.claims for warning in claim.warnings):
                    seeds.setdefault((point.value, warning), []).append(str(run.seed))
        return [
            f"{self.parameter}={value}, seed {', '.join(numbers)}: {warning}"
            for (value, warning), numbers in seeds.items()
        ]


SWEEP_FORMAT: Final = StoredFormat(Sweep, 1)


def prepare_sweep(name_or_path: str, vary: str, overrides: Overrides, backend: str) -> dict[str, Experiment]:
    """Return the experiment for each value of ``NAME=VALUE,VALUE``. A name with a dot is a cluster setting.

    The keys label the runs, so the values of a secret parameter are numbered instead.

    Raises:
        SkerryError: `vary` is malformed, or the scenario is invalid with one of the values.
    """
    name, _, listed = vary.partition("=")
    values = [value.strip() for value in listed.split(",")]
    if not name or not all(values) or len(set(values)) != len(values) or len(values) > VALUES_MAX:
        raise UsageError(
            f"--vary {name} is not a name with up to {VALUES_MAX} distinct values",
            hint="write it like --vary delay=1ms,10ms,100ms",
        )
    if name in overrides.params or name in overrides.settings:
        raise UsageError(f"{name} is both varied and set", hint="remove its --param or --set")

    def with_value(value: str) -> Overrides:
        if "." in name:
            return replace(overrides, settings={**overrides.settings, name: value})
        return replace(overrides, params={**overrides.params, name: value})

    experiments = [prepare(name_or_path, with_value(value), backend) for value in values]
    if any(name in secrets_of(experiment.scenario.params) for experiment in experiments):
        values = [f"hidden-{number + 1}" for number in range(len(values))]
    return dict(zip(values, experiments, strict=True))


def check_metrics(names: Sequence[str], scenario: Scenario) -> None:
    """Raise UsageError unless the scenario's runs report all these metrics."""
    overall = (*BUDGET, *MINIMUMS, *UNBUDGETED)
    known = {*overall, *(f"{metric}.{side}" for metric in PER_SIDE for side in scenario.side_names)}
    for name in names:
        is_of_clients = scenario.clients is not None and name.partition(".")[0] in PER_ALLOCATION
        if name not in known and not is_of_clients:
            raise UsageError(f"there is no metric {name!r}", hint=f"the metrics are {', '.join(overall)}")


def run_sweep(
    series: RunSeries, parameter: str, experiments: dict[str, Experiment], seeds: Sequence[int], say: Progress
) -> Sweep:
    """Run every experiment with every seed. An interruption ends it early, or is raised if no run has a result."""
    values = {_directory_prefix(number, value): value for number, value in enumerate(experiments, 1)}
    runs: dict[str, list[RunResult]] = {}
    for prefix, run, progress in series.run(
        {prefix: experiments[value] for prefix, value in values.items()}, seeds, say
    ):
        runs.setdefault(values[prefix], []).append(run)
        say(f"[{progress}] {parameter}={values[prefix]}, seed {run.seed}: {'; '.join((run.verdict, *run.reasons[:1]))}")
    if not runs:
        raise KeyboardInterrupt
    points = tuple(
        SweepPoint(value, worst_verdict(own, len(seeds)), spread(own), tuple(own)) for value, own in runs.items()
    )
    verdict = worst_verdict([run for point in points for run in point.runs], len(experiments) * len(seeds))
    files = (str(series.directory / name) for name in (CSV_FILE, PLOT_FILE))
    return Sweep(points[0].runs[0].scenario, parameter, verdict, points, *files)


def _directory_prefix(number: int, value: str) -> str:
    return f"{number:02}-{re.sub(r'[^A-Za-z0-9.-]', '_', value)[:40]}-seed"


def default_metrics(sweep: Sweep) -> list[str]:
    """Return the main metrics of Skerry's load and of a system's clients, without those that no run measured."""
    measured = {name for point in sweep.points for name in point.metrics}
    return [name for name in (*LOAD_METRICS, *PER_ALLOCATION) if name in measured]


def table(sweep: Sweep, metrics: Sequence[str]) -> tuple[list[str], list[list[str]]]:
    """Return the header and one row per value. A cell is the median, with the range if the seeds differ."""

    def cell(spread: dict[str, float] | None) -> str:
        if spread is None:
            return "-"
        median = f"{spread['median']:.10g}"
        return median if spread["min"] == spread["max"] else f"{median} ({spread['min']}..{spread['max']})"

    rows = [
        [
            point.value,
            f"{sum(run.verdict == 'pass' for run in point.runs)}/{len(point.runs)}",
            *(cell(point.metrics.get(name)) for name in metrics),
        ]
        for point in sweep.points
    ]
    return [sweep.parameter, "passed", *metrics], rows


def write_sweep(sweep: Sweep, metrics: Sequence[str], directory: Path) -> None:
    """Write the sweep as JSON, as CSV with one row per run and every metric, and as a page that plots `metrics`."""
    (directory / JSON_FILE).write_bytes(SWEEP_FORMAT.encode_indented(sweep))
    runs = [run for point in sweep.points for run in point.runs]
    names = list(dict.fromkeys(name for run in runs for name in run.metrics))
    with (directory / CSV_FILE).open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow([sweep.parameter, "seed", "verdict", *names])
        for point in sweep.points:
            writer.writerows([point.value, run.seed, run.verdict, *map(run.metrics.get, names)] for run in point.runs)
    (directory / PLOT_FILE).write_text(_page(sweep, metrics), encoding="utf-8")


def _page(sweep: Sweep, metrics: Sequence[str]) -> str:
    first = sweep.points[0].runs[0]
    seeds = ", ".join(str(run.seed) for run in sweep.points[0].runs)
    header, rows = table(sweep, metrics)
    return document(
        "sweep.html",
        f"{sweep.scenario}: sweep of {sweep.parameter}",
        introduction=f"{first.lesson} Backend: {first.backend}. Seeds: {seeds}.",
        warnings=sweep.warnings,
        columns=header,
        rows=[(row, map(_link, point.runs)) for row, point in zip(rows, sweep.points, strict=True)],
        plots=[figure(_plot(sweep, name)) for name in metrics],
    )


def _link(run: RunResult) -> tuple[str, str]:
    """Return a run's label, and the path of its report relative to the sweep's directory, or ""."""
    report = Path(run.report)
    return f"{run.seed}: {run.verdict}", f"{report.parent.name}/{report.name}" if run.report else ""


def _plot(sweep: Sweep, metric: str) -> Plot:
    positions, axis = x_axis(sweep.parameter, [point.value for point in sweep.points])
    placed = sorted(zip(positions, sweep.points, strict=True), key=lambda pair: pair[0])
    medians = [(x, point.metrics[metric]["median"] if metric in point.metrics else None) for x, point in placed]
    runs = [(x, run) for x, point in placed for run in point.runs]
    series = [Series("median", medians, "line-dots", "c0")]
    if passed := [(x, run.metrics.get(metric)) for x, run in runs if run.verdict == "pass"]:
        series.insert(0, Series("run that passed", passed, "dots", "soft"))
    if others := [(x, run.metrics.get(metric)) for x, run in runs if run.verdict != "pass"]:
        series.append(Series("run that did not pass", others, "crosses", "bad"))
    unit = next((unit for suffix, unit in (("_ms", "ms"), ("_pct", "%")) if suffix in metric), "")
    return Plot(metric, axis, Axis(unit=unit), series)


def x_axis(name: str, values: Sequence[str]) -> tuple[list[float], Axis]:
    """Place the values on an axis: by size if they are durations or numbers with one unit, otherwise in order."""
    try:
        positions, unit = [1000 * parse_seconds(value, name) for value in values], "ms"
    except ScenarioInvalid:
        numbers = [found for value in values if (found := _NUMBER.fullmatch(value))]
        if len(numbers) < len(values) or len({found[2] for found in numbers}) > 1:
            positions = [float(number + 1) for number in range(len(values))]
            ticks = list(zip(positions, values, strict=True))
            return positions, Axis(name, low=0.5, high=len(values) + 0.5, ticks=ticks)
        positions, unit = [float(found[1]) for found in numbers], numbers[0][2]
    return positions, Axis(name, log=0 < LOG_AXIS_RATIO * min(positions) <= max(positions), unit=unit)
