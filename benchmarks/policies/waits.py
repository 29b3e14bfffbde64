"""Compare the waits in Skerry's queue with first fit and EASY backfilling, on each half of the NASA iPSC/860 log.

Defaults are chosen on the first half of the jobs, and judged on the second.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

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

CAPACITY: Final = 1000 * PROCESSORS
CANDIDATES: Final = {
    f"Skerry, delay of {hours} h": Policy(name="candidate", reservation_delay_s=3600 * hours) for hours in (0, 4)
}
DEFAULTS: Final = {"Skerry's default queue": Policy(name="default")}


def _read_half(traces: Path, half: int, scale: float) -> tuple[Description, Workload]:
    logs = sorted((traces / "swf_nasa").glob("*.csv*"))
    if not logs:
        raise UsageError(f"{traces / 'swf_nasa'} has no .csv or .csv.gz file", hint="put the log there")
    options = WorkloadOptions(time_scale=scale, made_up_deadlines=True)
    description = Description(nodes=(Node(CAPACITY, 1 << 50),), workload=options, interval_ms=86_400_000)
    arrivals = read_workload(logs[:1], description).arrivals
    middle = len(arrivals) // 2
    workload = Workload(arrivals[middle:] if half else arrivals[:middle])
    require_fit(workload, description)
    return description, workload


def _starts(
    description: Description, workload: Workload, policies: Mapping[str, Policy]
) -> Iterator[tuple[str, Sequence[int | None]]]:
    jobs = [queued(arrival, arrival.submit_ms, arrival.submit_ms) for arrival in workload.arrivals]
    yield "Simple: first fit", plain_queue(jobs, [CAPACITY])
    yield "EASY, exact estimates", easy_backfilling(jobs, CAPACITY)
    for label, policy in policies.items():
        replay = Replay(description, workload, policy).run()
        if description.duration_ms is None:
            complete_figures(label, replay)
        yield label, [outcome.started_ms for outcome in replay.outcomes.values()]


def compare(traces: Path, *, half: int, scales: Sequence[float], policies: Mapping[str, Policy]) -> Iterator[Cell]:
    """Yield the mean wait of all jobs, and the worst wait of the largest, in half 0 or 1. Raises UsageError."""
    for scale in scales:
        description, workload = _read_half(traces, half, scale)
        sizes = np.array([arrival.job.cpu_millicores for arrival in workload.arrivals])
        for label, starts_ms in _starts(description, workload, policies):
            waits = (np.array(starts_ms) - [arrival.submit_ms for arrival in workload.arrivals]) / 60_000
            mean, worst = float(waits.mean()), float(waits[sizes == sizes.max()].max())
            yield Cell("Wait, minutes", label, f"f = {scale}: mean", mean, f"{mean:.1f}")
            yield Cell("Wait, minutes", label, f"f = {scale}: worst", worst, f"{worst:,.0f}")


def utilisation(traces: Path, *, half: int, scale: float) -> Iterator[Cell]:
    """Yield the percentage of the processors that is in use between the first submission and the last.

    Raises:
        UsageError: The log is unusable, or has too little work to keep the processors busy.
    """
    description, workload = _read_half(traces, half, scale)
    jobs = [queued(arrival, arrival.submit_ms, arrival.submit_ms) for arrival in workload.arrivals]
    end_ms = jobs[-1].release_ms + 1
    available = CAPACITY * (end_ms - jobs[0].release_ms)
    offered = sum(job.cpu_millicores * job.run_ms for job in jobs) / available
    if offered < 1:
        raise UsageError(f"the log offers a load of only {offered:.0%}", hint="use a log with more work")
    for label, starts_ms in _starts(replace(description, duration_ms=end_ms), workload, DEFAULTS):
        used = sum(
            job.cpu_millicores * min(job.run_ms, end_ms - start_ms)
            for job, start_ms in zip(jobs, starts_ms, strict=True)
            if start_ms is not None and start_ms < end_ms
        )
        percent = 100 * used / available
        yield Cell("Utilisation", label, f"f = {scale}: {offered:.0%} offered", percent, f"{percent:.1f}%")


PARTS: Final = {
    "first-half": partial(compare, half=0, scales=(0.8,), policies=CANDIDATES),
    "second-half": partial(compare, half=1, scales=(0.9, 0.8, 0.7), policies=DEFAULTS),
    "saturated": partial(utilisation, half=1, scale=0.5),
}
