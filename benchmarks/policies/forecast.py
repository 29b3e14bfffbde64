"""Replay recorded traces through the autoscaler's decision code, and score the forecasts that it makes.

Every forecast sees only earlier values. The results are deterministic.
"""

from __future__ import annotations

import csv
import gzip
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.policies.baselines import simple_forecasts
from scheduler.features.autoscaling.recommender import Recommender
from scheduler.model.features.autoscaling import (
    Autoscaling,
    Behavior,
    MetricStatus,
    MetricTarget,
    Predictive,
    ScalingRules,
)
from scheduler.usage.forecast import Forecast
from scheduler.usage.predictor import Predictor
from skerry.errors import UsageError

TICK_S = 15
START_S = 120
"""How long a new instance takes to become ready."""
MEAN_REPLICAS = 20
DEFAULT_BEHAVIOR = Behavior()


class Trace(NamedTuple):
    """A trace's directory, its step, its longest season in steps, and the index of the first value that is scored."""

    name: str
    step_s: int
    season: int
    first: int


TAXI = Trace("nyc_taxi", 1800, 336, 8 * 336)
AZURE = Trace("azure_cpu", 300, 288, 7 * 288)
TRACES = (TAXI, AZURE)


def read_load(directory: Path, trace: Trace) -> list[float]:
    """Read the second column of the CSV file, perhaps gzipped, in the trace's directory. Raises UsageError."""
    hint = "run `python -m benchmarks data`"
    files = sorted((directory / trace.name).glob("*.csv*"))
    if len(files) != 1:
        raise UsageError(f"{directory / trace.name} must contain one .csv or .csv.gz file", hint=hint)
    try:
        with gzip.open(files[0], "rt") if files[0].suffix == ".gz" else files[0].open() as stream:
            load = [float(row[1]) for row in list(csv.reader(stream))[1:]]
    except (OSError, EOFError, ValueError, IndexError, csv.Error) as error:
        raise UsageError(f"cannot read {files[0]}: {error}", hint=hint) from None
    if len(load) <= trace.first + 1 or not all(0 < value < math.inf for value in load):
        raise UsageError(f"{files[0]} needs more than {trace.first + 1} values, all positive", hint=hint)
    return load


class Run(NamedTuple):
    """The result of `replay`.

    Attributes:
        under_provisioned_h: The time in which the load exceeded the capacity of the ready instances.
        instance_h: Including instances that are starting.
        forecasts: The forecast that the autoscaler made at the beginning of each scored step.
    """

    under_provisioned_h: float
    instance_h: float
    forecasts: Sequence[Forecast]


def accuracy(load: Sequence[float], trace: Trace, forecasts: Sequence[Forecast]) -> list[dict[str, float]]:
    """Return the 95th percentile of the relative error in percent, of the forecaster and of simple rules.

    There is a row for each horizon of the autoscaler's `forecasts`. The history ends before the current step, so the
    forecast by which a job scales out ahead of the next step is two steps ahead.

    Raises:
        UsageError: The history was too short for a forecast.
    """
    if not all(prediction.values for prediction in forecasts):
        raise UsageError(f"{trace.name} is too short to forecast", hint="run `python -m benchmarks data`")
    values, rows = np.array(load), []
    for ahead in range(1, len(forecasts[0].values) + 1):
        first = trace.first + ahead - 1
        actual = values[first:]
        expected = simple_forecasts(values, first, trace.season, ahead)
        expected["forecaster"] = np.array([prediction.values[ahead - 1] for prediction in forecasts[: len(actual)]])
        errors = {
            name: 100 * float(np.quantile(np.abs(predicted / actual - 1), 0.95)) for name, predicted in expected.items()
        }
        rows.append({"steps_ahead": ahead, **errors})
    rows[-1]["own_estimate"] = 100 * float(np.median([prediction.error or 0.0 for prediction in forecasts]))
    return rows


def replay(
    load: Sequence[float],
    trace: Trace,
    *,
    smooth: bool,
    predictive: Predictive | None = None,
    headroom: float = 0.0,
    behavior: Behavior = DEFAULT_BEHAVIOR,
) -> Run:
    """Autoscale a service through the scored part of a trace.

    Args:
        load: The whole trace. The part before `trace.first` is the initial history.
        trace: Its description.
        smooth: Interpolate linearly between the middles of the steps. Otherwise the load is constant within a step.
        predictive: The job's setting.
        headroom: Lower the job's target below an instance's capacity, to get this fraction more instances.
        behavior: The job's setting.
    """
    capacity = sum(load[: trace.first]) / trace.first / MEAN_REPLICAS
    target = capacity / (1 + headroom)
    metric = MetricTarget(name="requests", average_value=target)
    recommender = Recommender(
        Autoscaling(max_replicas=1000, metrics=(metric,), behavior=behavior, predictive=predictive)
    )
    predictor = Predictor(predictive) if predictive else None
    times_s = np.arange(0, len(load) * trace.step_s, TICK_S)
    middles_s = (np.arange(len(load)) + 0.5) * trace.step_s
    loads = np.interp(times_s, middles_s, load) if smooth else np.array(load)[times_s // trace.step_s]

    counts = deque([math.ceil(load[trace.first] / target)], maxlen=START_S // TICK_S + 1)
    short_ticks = instance_ticks = 0
    forecasts = []
    for now_s, total in zip(times_s.tolist(), loads.tolist(), strict=True):
        if predictor:
            predictor.observe(now_s * 1000, total)
        if now_s < trace.first * trace.step_s:
            continue
        if predictor and (fit := predictor.due(now_s * 1000)):
            predictor.forecast = fit()
            forecasts.append(predictor.forecast)
        expected = predictor.expected(now_s * 1000) if predictor else None
        reading = MetricStatus("requests", "requests/s", total, target, "")
        counts.append(recommender.recommend(now_s, counts[-1], [reading], forecast=expected).replicas)
        short_ticks += total > min(counts) * capacity  # an instance is ready if it has been wanted for START_S
        instance_ticks += counts[-1]
    return Run(short_ticks * TICK_S / 3600, instance_ticks * TICK_S / 3600, forecasts)


def compare_scaling(load: Sequence[float], trace: Trace, *, smooth: bool) -> dict[str, Run]:
    """Replay predictive scaling, and reactive scaling with the simple ways to have more instances."""
    run = partial(replay, load, trace, smooth=smooth)
    reactive, predictive = run(), run(predictive=Predictive(step_seconds=trace.step_s))
    same_cost = max(0.0, predictive.instance_h / reactive.instance_h - 1)
    return {
        "reactive": reactive,
        "predictive": predictive,
        "reactive, no scale-up tolerance": run(behavior=Behavior(scale_up=ScalingRules(tolerance=0))),
        f"reactive, {same_cost:.1%} headroom": run(headroom=same_cost),
    }


def run_bench(directory: Path, say: Callable[[str], None]) -> dict[str, Any]:
    """Run all measurements on the traces in `directory`. Raises UsageError."""
    loads = {trace: read_load(directory, trace) for trace in TRACES}
    result: dict[str, Any] = {"accuracy": {}, "replay": {}}
    for trace, smooth in ((TAXI, False), (TAXI, True), (AZURE, False)):
        case = f"{trace.name}, {'interpolated' if smooth else 'steps'}"
        say(f"replaying {case}")
        runs = compare_scaling(loads[trace], trace, smooth=smooth)
        result["replay"][case] = {
            name: {"under_provisioned_h": run.under_provisioned_h, "instance_h": run.instance_h}
            for name, run in runs.items()
        }
        if not smooth:  # the autoscaler's history is then the trace itself
            result["accuracy"][trace.name] = accuracy(loads[trace], trace, runs["predictive"].forecasts)
    return result


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench` as two tables."""
    columns = ("last value", "seasonal naive", "median step", "forecaster", "own_estimate")
    lines = [
        "| trace | steps ahead | last value | seasonal naive | median step | forecaster | its own estimate |",
        "| --- |" + " ---: |" * 6,
    ]
    for name, rows in result["accuracy"].items():
        for row in rows:
            errors = (f"{row[column]:.1f}%" if column in row else "" for column in columns)
            lines.append(f"| {name} | {row['steps_ahead']} | {' | '.join(errors)} |")
    lines += [
        "",
        "| load | scaling | under-provisioned hours | instance-hours |",
        "| --- | --- | ---: | ---: |",
    ]
    for case, runs in result["replay"].items():
        for name, run in runs.items():
            lines.append(f"| {case} | {name} | {run['under_provisioned_h']:,.0f} | {run['instance_h']:,.0f} |")
    return "\n".join(lines)
