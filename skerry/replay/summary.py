"""Reduce a replay to figures, and compare them with a baseline's figures."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine.rules.gpus import WHOLE
from skerry.replay.meter import HOUR_MS, Sample
from skerry.replay.simulation import Replay

Figures = Mapping[str, float | None]
"""By the keys of `FIGURES`. None means that the description or the workload has no data for a figure."""


class Figure(Struct, frozen=True):
    """How a figure is shown. `better` is 1 if more is better, -1 if less is, and 0 if that depends."""

    label: str
    decimals: int
    better: int = -1


FIGURES: Final = {
    "jobs_started": Figure("Jobs started", 0, 1),
    "jobs_refused": Figure("Jobs refused", 0),
    "jobs_never_started": Figure("Jobs never started", 0),
    "on_time_percent": Figure("Deadlines met (% of admitted)", 2, 1),
    "wait_mean_s": Figure("Mean wait (s)", 1),
    "wait_p95_s": Figure("95th percentile wait (s)", 1),
    "cpu_used_percent": Figure("CPU used (%)", 1, 0),
    "cpu_allocated_percent": Figure("CPU allocated (%)", 1, 0),
    "gpu_allocated_percent": Figure("GPU allocated (%)", 1, 0),
    "gpu_allocated_end_percent": Figure("GPU allocated at the end (%)", 2, 0),
    "unserved_percent": Figure("CPU demand unserved (%)", 2),
    "imbalance_percent": Figure("Imbalance (% of a node)", 1),
    "moves": Figure("Moves", 0),
    "nodes_on": Figure("Nodes on", 1, 0),
    "cost": Figure("Cost", 2),
    "energy_kwh": Figure("Energy (kWh)", 1),
    "carbon_kg": Figure("Carbon (kg CO2)", 1),
    "latency_ms": Figure("Client latency (ms)", 1),
    "duration_h": Figure("Duration (h)", 1),
}


class Result(Struct, frozen=True):
    """A finished replay. `first_refusal` names the first refused job and the reason, if there is one."""

    policy: str
    figures: Figures
    samples: Sequence[Sample]
    first_refusal: str = ""


def mean(samples: Sequence[Sample], level: str) -> float:
    """Return the mean of a level of `Sample` over time. Latency is averaged over the intervals in which work ran."""
    samples = [sample for sample in samples if sample.cpu_allocated] if level == "latency_ms" else samples
    length_ms = sum(sample.length_ms for sample in samples)
    return sum(getattr(sample, level) * sample.length_ms for sample in samples) / length_ms if length_ms else math.nan


def _on_time_percent(replay: Replay) -> float:
    """Return the share of admitted jobs that met their deadline. Jobs that still have time do not count."""
    met = []
    for outcome in replay.outcomes.values():
        if outcome.arrival.job.deadline_s is not None and not outcome.refusal:
            due_ms = outcome.arrival.submit_ms + 1000 * outcome.arrival.job.deadline_s
            if outcome.finished_ms is not None or due_ms < replay.elapsed_ms:
                met.append(outcome.finished_ms is not None and outcome.finished_ms <= due_ms)
    return 100 * sum(met) / len(met) if met else math.nan


def summarise(replay: Replay) -> Result:
    """Return the result so far. A job that is still pending counts with the time that it has waited."""
    samples = replay.samples
    nodes = replay.description.nodes
    outcomes = replay.outcomes.values()
    cpu = sum(node.cpu_millicores for node in nodes)
    # NaN marks a figure that does not apply, such as GPU use without GPUs. It becomes None in the result.
    gpu = WHOLE * sum(node.gpus.count for node in nodes) or math.nan
    refused = [outcome for outcome in outcomes if outcome.refusal]
    started = sum(sample.started for sample in samples)
    waits_s = []
    for outcome in outcomes:
        if not outcome.refusal:
            waited_until_ms = replay.elapsed_ms if outcome.started_ms is None else outcome.started_ms
            waits_s.append((waited_until_ms - outcome.arrival.submit_ms) / 1000)
    waits_s = waits_s or [math.nan]
    gpu_allocated_end = sum(job.gpu_thousandths for job in replay.cluster.running.values())
    demand, served = mean(samples, "cpu_demand"), mean(samples, "cpu_served")
    figures = {
        "jobs_started": started,
        "jobs_refused": len(refused),
        "jobs_never_started": len(outcomes) - started - len(refused),
        "on_time_percent": _on_time_percent(replay),
        "wait_mean_s": float(np.mean(waits_s)),
        "wait_p95_s": float(np.percentile(waits_s, 95)),
        "cpu_used_percent": 100 * served / cpu,
        "cpu_allocated_percent": 100 * mean(samples, "cpu_allocated") / cpu,
        "gpu_allocated_percent": 100 * mean(samples, "gpu_allocated") / gpu,
        "gpu_allocated_end_percent": 100 * gpu_allocated_end / gpu,
        "unserved_percent": 100 * max(0.0, 1 - served / demand) if demand else 0.0,
        "imbalance_percent": mean(samples, "imbalance"),
        "moves": sum(sample.moves for sample in samples),
        "nodes_on": mean(samples, "nodes_on"),
        **{name: sum(getattr(sample, name) for sample in samples) for name in ("cost", "energy_kwh", "carbon_kg")},
        "latency_ms": mean(samples, "latency_ms"),
        "duration_h": replay.elapsed_ms / HOUR_MS,
    }
    known = {name: None if math.isnan(value) else round(value, 6) for name, value in figures.items()}
    first = f"job {refused[0].arrival.job.number}: {refused[0].refusal}" if refused else ""
    return Result(replay.policy.name, known, samples, first)


def change_percent(value: float | None, baseline: float | None) -> float | None:
    """Return the relative change from the baseline, or None if either is missing or the baseline is zero."""
    return round(100 * (value / baseline - 1), 3) if value is not None and baseline else None


def comparison(results: Sequence[Result]) -> list[tuple[Figure, list[tuple[str, float | None]]]]:
    """Return a row for each known figure: per result, the formatted value and its change from the first result.

    A change that rounds to zero is None.
    """
    rows = []
    for name, figure in FIGURES.items():
        values = [result.figures[name] for result in results]
        if any(value is not None for value in values):
            texts = ["-" if value is None else f"{value:,.{figure.decimals}f}" for value in values]
            changes = [round(change_percent(value, values[0]) or 0, 1) or None for value in values]
            rows.append((figure, list(zip(texts, changes, strict=True))))
    return rows
