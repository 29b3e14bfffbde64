"""Replay the NASA iPSC/860 log with made-up deadlines: with and without deadline scheduling, and in a plain queue."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.policies.baselines import QueuedJob, plain_queue
from scheduler.model.features.sites import HOUR_MS, NodeFacts
from scheduler.model.types import Gpus
from skerry.errors import UsageError
from skerry.replay.description import Description, Node, WorkloadOptions
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.workloads import Arrival, Workload, read_workload

PROCESSORS: Final = 128
POLICIES: Final = {
    "Skerry's default queue": Policy(name="fifo"),
    "Skerry with estimates (backfill)": Policy(name="backfill", estimates=True),
    "Skerry with deadlines": Policy(name="deadlines", deadlines=True),
}


def due_ms(arrival: Arrival) -> float:
    """Return a job's deadline, since the start of the replay."""
    assert arrival.job.deadline_s is not None, "the workload has made-up deadlines"
    return arrival.submit_ms + 1000 * arrival.job.deadline_s


def queued(arrival: Arrival, rank: float, release_ms: int) -> QueuedJob:
    """Describe a batch job for the plain queue. As in a replay, it runs for at least a millisecond."""
    return QueuedJob(rank, release_ms, max(1, arrival.run_ms or 0), arrival.job.replicas, arrival.job.cpu_millicores)


def require_fit(workload: Workload, description: Description) -> None:
    """Raise UsageError unless every job has a deadline and fits on the empty nodes."""
    for job in (arrival.job for arrival in workload.arrivals):
        if job.deadline_s is None or job.replicas > sum(
            node.cpu_millicores // job.cpu_millicores for node in description.nodes
        ):
            message = f"job {job.number} is not a batch job that fits on {PROCESSORS} processors"
            raise UsageError(message, hint="use a log in the Standard Workload Format from a machine of that size")


def _starts(description: Description, workload: Workload) -> Iterator[tuple[str, Sequence[int | None]]]:
    """Yield each policy with the start time of every job, or None for a job that it refused."""
    capacities = [node.cpu_millicores for node in description.nodes]
    ranks: dict[str, Callable[[Arrival], float]] = {"arrival": lambda job: job.submit_ms, "deadline": due_ms}
    for name, rank in ranks.items():
        jobs = [queued(arrival, rank(arrival), arrival.submit_ms) for arrival in workload.arrivals]
        yield f"Simple: plain queue by {name}", plain_queue(jobs, capacities)
    for label, policy in POLICIES.items():
        outcomes = Replay(description, workload, policy).run().outcomes.values()
        assert all(outcome.refusal or outcome.finished_ms is not None for outcome in outcomes), "every job fits"
        yield label, [outcome.started_ms for outcome in outcomes]


def _figures(arrivals: Sequence[Arrival], starts_ms: Sequence[int | None]) -> dict[str, float]:
    started = [(job, start_ms) for job, start_ms in zip(arrivals, starts_ms, strict=True) if start_ms is not None]
    on_time = sum(start_ms + (job.run_ms or 0) <= due_ms(job) for job, start_ms in started)
    return {
        "on_time_percent": 100 * on_time / len(arrivals),
        "late": len(started) - on_time,
        "refused": len(arrivals) - len(started),
        "longest_wait_h": max((start_ms - job.submit_ms for job, start_ms in started), default=0) / HOUR_MS,
    }


def run_bench(log: Path, scales: Sequence[float], nodes: int, progress: Callable[[str], None]) -> dict[str, Any]:
    """Return ``{rows}``, with the figures of each policy at each time scale. `nodes` must divide `PROCESSORS`.

    Raises:
        UsageError: The log is malformed, has no run times, or has a job that cannot run on these nodes.
    """
    node, rows = Node(1000 * PROCESSORS // nodes, 1 << 50, Gpus(), NodeFacts()), []
    for scale in scales:
        options = WorkloadOptions(time_scale=scale, made_up_deadlines=True)
        description = Description(nodes=(node,) * nodes, workload=options, interval_ms=86_400_000)
        workload = read_workload([log], description)
        require_fit(workload, description)
        for label, starts_ms in _starts(description, workload):
            figures = _figures(workload.arrivals, starts_ms)
            rows.append({"time_scale": scale, "nodes": nodes, "policy": label, **figures})
            progress(f"f = {scale}, {label}: {figures['on_time_percent']:.2f}% on time")
    return {"rows": rows}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    template = (
        "| {time_scale} | {nodes} | {policy} | {on_time_percent:.2f}% | {late:,} | {refused:,} | "
        "{longest_wait_h:.1f} h |"
    )
    head = "| f | Nodes | Policy | On time, of all | Late | Refused | Longest wait |"
    return "\n".join([head, "| --- " * 3 + "| ---: " * 4 + "|", *map(template.format_map, result["rows"])])
