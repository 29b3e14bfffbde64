"""Compare the waits in Skerry's queue with first fit and EASY backfilling, on the second halves of two job logs.

Defaults were chosen on the NASA iPSC/860 log. It has no estimates, so the true run times stand in for them. The KTH SP2
log was not used for any choice, and has its users' own estimates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from benchmarks.policies.baselines import easy_backfilling, plain_queue
from benchmarks.policies.deadlines import PROCESSORS, queued, require_fit
from benchmarks.policies.results import Cell, complete_figures
from skerry.errors import UsageError
from skerry.replay.description import Description, Node, WorkloadOptions
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.workloads import Workload, read_workload


class Log(NamedTuple):
    """A job log's name in tables, its directory, and the size of its machine."""

    name: str
    directory: str
    processors: int


NASA: Final = Log("NASA", "swf_nasa", PROCESSORS)
KTH: Final = Log("KTH", "swf_kth", 100)
POLICIES: Final = {
    "Skerry, no estimates": Policy(name="default"),
    "Skerry, with estimates": Policy(name="estimates", estimates=True),
}


def _read_second_half(traces: Path, log: Log, scale: float) -> tuple[Description, Workload]:
    files = sorted((traces / log.directory).glob("*.csv*"))
    if not files:
        raise UsageError(
            f"{traces / log.directory} has no .csv or .csv.gz file", hint="run `python -m benchmarks data`"
        )
    options = WorkloadOptions(time_scale=scale, made_up_deadlines=True)
    description = Description(nodes=(Node(1000 * log.processors, 1 << 50),), workload=options, interval_ms=86_400_000)
    arrivals = read_workload(files[:1], description).arrivals
    workload = Workload(arrivals[len(arrivals) // 2 :])
    require_fit(workload, description)
    return description, workload


def _starts(description: Description, workload: Workload) -> Iterator[tuple[str, Sequence[int | None]]]:
    jobs = [queued(arrival, arrival.submit_ms, arrival.submit_ms) for arrival in workload.arrivals]
    capacity = description.nodes[0].cpu_millicores
    yield "Simple: first fit", plain_queue(jobs, [capacity])
    yield "EASY, true run times", easy_backfilling(jobs, capacity)
    for label, policy in POLICIES.items():
        replay = Replay(description, workload, policy).run()
        if description.duration_ms is None:
            complete_figures(label, replay)
        yield label, [outcome.started_ms for outcome in replay.outcomes.values()]


def compare(traces: Path, *, log: Log, scales: Sequence[float]) -> Iterator[Cell]:
    """Yield the mean and the worst wait at each time scale. Raises UsageError."""
    for scale in scales:
        description, workload = _read_second_half(traces, log, scale)
        for label, starts_ms in _starts(description, workload):
            waits = (np.array(starts_ms) - [arrival.submit_ms for arrival in workload.arrivals]) / 60_000
            mean, worst = float(waits.mean()), float(waits.max())
            yield Cell(f"{log.name}: wait, minutes", label, f"f = {scale}: mean", mean, f"{mean:,.1f}")
            yield Cell(f"{log.name}: wait, minutes", label, f"f = {scale}: worst", worst, f"{worst:,.0f}")


def utilisation(traces: Path, *, log: Log, scale: float) -> Iterator[Cell]:
    """Yield the percentage of the processors that is in use between the first submission and the last.

    Raises:
        UsageError: The log is unusable, or has too little work to keep the processors busy.
    """
    description, workload = _read_second_half(traces, log, scale)
    jobs = [queued(arrival, arrival.submit_ms, arrival.submit_ms) for arrival in workload.arrivals]
    end_ms = jobs[-1].release_ms + 1
    available = 1000 * log.processors * (end_ms - jobs[0].release_ms)
    offered = sum(job.cpu_millicores * job.run_ms for job in jobs) / available
    if offered < 1:
        raise UsageError(f"the log offers a load of only {offered:.0%}", hint="use a log with more work")
    for label, starts_ms in _starts(replace(description, duration_ms=end_ms), workload):
        used = sum(
            job.cpu_millicores * min(job.run_ms, end_ms - start_ms)
            for job, start_ms in zip(jobs, starts_ms, strict=True)
            if start_ms is not None and start_ms < end_ms
        )
        percent = 100 * used / available
        yield Cell("Utilisation", label, f"{log.name}, {offered:.0%} offered", percent, f"{percent:.1f}%")


def _saturated(traces: Path) -> Iterator[Cell]:
    """The time scales give both logs the same load."""
    yield from utilisation(traces, log=NASA, scale=0.5)
    yield from utilisation(traces, log=KTH, scale=0.62)


PARTS: Final[dict[str, Callable[[Path], Iterator[Cell]]]] = {
    "nasa": partial(compare, log=NASA, scales=(0.8, 0.7)),
    "kth": partial(compare, log=KTH, scales=(1, 0.8)),
    "saturated": _saturated,
}
