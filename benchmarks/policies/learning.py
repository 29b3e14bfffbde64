"""Train policies and the LSTM forecaster, and measure them on days that they were not trained on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace

from benchmarks.policies.forecast import TRACES, read_load
from benchmarks.policies.planetlab import read_days
from scheduler.model.resources import Overcommit
from scheduler.usage.forecast import MAX_HISTORY_STEPS, SEASONS_MS, History, forecast
from scheduler.usage.lstm import forecast_with
from skerry.errors import UsageError
from skerry.replay.description import Cpu, Description, Memory, Node, Size, WorkloadOptions
from skerry.replay.training.environment import SIMPLE, ClusterEnv, Score, chooser, evaluate
from skerry.replay.training.training import train
from skerry.replay.workloads import Workload, read_workload

DAY_MS: Final = 86_400_000
VMS: Final = 48
DAYS: Final = 8
RUN_MS_MIN: Final = 300_000
"""Shorter jobs are left out: they add little load, but take most of a replay's time."""
TEST_FROM_DAYS: Final = (35, 43, 51)
"""Where in the log the episodes of each held-out PlanetLab day begin."""
CLUSTER: Final = Description(
    nodes=(Node(4000, 64 << 30),) * 8, interval_ms=900_000, overcommit=Overcommit(cpu_percent=400),
    workload=WorkloadOptions(processor=Size(cpu=Cpu(100), memory=Memory(64 << 20)), processors_per_allocation=16),
)  # fmt: skip


def days(vms: Workload, jobs: Workload, first_day: int) -> list[Workload]:
    """Return episodes of a day: each has other VMs of a PlanetLab day, and the next day of batch jobs.

    Raises:
        UsageError: There are too few VMs for distinct episodes, or the log ends too early.
    """
    services, found = vms.arrivals, []
    if len(services) < DAYS * VMS or jobs.arrivals[-1].submit_ms < (first_day + DAYS - 1) * DAY_MS:
        message = f"each day needs {DAYS * VMS} VMs, and the log needs {first_day + DAYS} days"
        raise UsageError(message, hint="run `python -m benchmarks data`")
    for number in range(DAYS):
        start_ms = (first_day + number) * DAY_MS
        batch = [
            replace(
                arrival,
                submit_ms=arrival.submit_ms - start_ms,
                job=replace(arrival.job, name=f"batch-{arrival.job.number}"),
            )
            for arrival in jobs.arrivals
            if 0 <= arrival.submit_ms - start_ms < DAY_MS and (arrival.run_ms or 0) >= RUN_MS_MIN
        ]
        found.append(Workload([*services[number :: len(services) // VMS][:VMS], *batch]))
    return found


def policies(traces: Path, algorithms: Sequence[str], episodes: int, seed: int, say: Callable[[str], None]) -> str:
    """Train on the first PlanetLab day, and evaluate on all others. Raises UsageError.

    Returns:
        A Markdown table of the two profiles, the best fixed policy and the learned ones. `say` gets every score.
    """
    first, *others = read_days(traces, CLUSTER).values()
    logs = sorted((traces / "swf_nasa").glob("*.csv*"))
    if not others or not logs:
        raise UsageError(
            f"{traces} needs two days in planetlab and a log in swf_nasa", hint="run `python -m benchmarks data`"
        )
    jobs = read_workload(logs[:1], CLUSTER)
    held_out = [day for vms, start in zip(others, cycle(TEST_FROM_DAYS)) for day in days(vms, jobs, start)]
    training, test = ClusterEnv(CLUSTER, days(first, jobs, 0)), ClusterEnv(CLUSTER, held_out)
    learned, scores = list[Score](), list[Score]()
    for name in algorithms:
        learned.append(evaluate(test, name, chooser(train(training, name, episodes, seed, say))))
        say(str(learned[-1]))
    for name, policy in SIMPLE.items():
        scores.append(evaluate(test, name, policy))
        say(str(scores[-1]))
    best = max(scores, key=lambda score: score.reward)
    lines = [
        f"| policy | reward | better than spread | latency | cost | moves a day | days better than {best.policy} |",
        "| --- | ---: | ---: | ---: | ---: | ---: | ---: |",
    ]
    shown = [score for score in scores if score is best or score.policy in ("spread", "binpack")]
    for score in (*shown, *learned):
        wins = sum(own > other for own, other in zip(score.rewards, best.rewards, strict=True))
        lines.append(
            f"| {score.policy} | {score.reward:.3f} | {1 - score.reward / scores[0].reward:.1%} | {score.latency:.2f} "
            f"| {score.cost:.2f} | {score.moves:.0f} | {wins} of {len(held_out)} |"
        )
    return "\n".join(lines)


def forecasters(traces: Path, stride: int, seed: int, say: Callable[[str], None]) -> str:
    """Return a Markdown table of the P95 relative error one step ahead, at every `stride`-th held-out step."""
    from skerry.replay.training.lstm import train_lstm

    lines = ["| trace | forecasts | last value | seasonal naive | regression | LSTM |", "| --- |" + " ---: |" * 5]
    for trace in TRACES:
        load, step_ms = read_load(traces, trace), 1000 * trace.step_s
        periods = [ms // step_ms for ms in SEASONS_MS if 3 <= ms // step_ms <= trace.first // 2]
        model = msgspec.json.encode(train_lstm(load[: trace.first], trace.step_s, periods, 3, 1000, seed))
        say(f"trained on {trace.first} steps of {trace.name}")
        rows: list[Any] = []
        for at in range(trace.first, len(load), stride):
            history = History(step_ms, 0, tuple(load[max(0, at - MAX_HISTORY_STEPS) : at]))
            fitted = forecast(history).values[0], forecast_with(model, "lstm", history, 1).values[0]
            rows.append(np.array([load[at - 1], load[at - trace.season], *fitted]) / load[at] - 1)
        errors = np.quantile(np.abs(rows), 0.95, axis=0)
        lines.append(f"| {trace.name} | {len(rows):,} | {' | '.join(f'{error:.1%}' for error in errors)} |")
        say(lines[-1])
    return "\n".join(lines)
