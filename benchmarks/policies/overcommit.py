"""Measure how much more of a full cluster's CPU is used with overcommit, and how much demand then goes unserved."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from benchmarks.policies.planetlab import CLOUDSIM, read_days
from benchmarks.policies.results import Cell, Measured, against_first
from scheduler.model.resources import NO_OVERCOMMIT, Overcommit
from skerry.errors import UsageError
from skerry.replay.description import Description
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.summary import summarise
from skerry.replay.workloads import Workload

HOSTS: Final = 100
FACTORS: Final = {
    "No overcommit": NO_OVERCOMMIT,
    "CPU 2": Overcommit(cpu_percent=200),
    "CPU 1.5, memory 1.2": Overcommit(cpu_percent=150, memory_percent=120),
    "CPU 2, memory 1.5": Overcommit(cpu_percent=200, memory_percent=150),
}


def used_cpu(day: str, description: Description, workload: Workload) -> Iterator[Measured]:
    """Yield the percentage of the physical CPU that is used under each of `FACTORS`. VMs that do not fit are refused.

    Raises:
        UsageError: All VMs fit, so the workload limits the result, and not the factor.
    """
    # A day lists its VMs by size. In that order, a low factor would get only the largest.
    shuffled = random.Random(0).sample(workload.arrivals, len(workload.arrivals))  # noqa: S311
    arrivals = Workload([replace(arrival, waits=False) for arrival in shuffled])
    for label, factors in FACTORS.items():
        replay = Replay(replace(description, overcommit=factors), arrivals, Policy(name="default")).run()
        figures = summarise(replay).figures
        if not figures["jobs_refused"]:
            raise UsageError(f"{day}: all VMs fit under '{label}'", hint="use a day with more VMs")
        yield Measured(label, figures["cpu_used_percent"] or 0, f"{figures['unserved_percent']:.2f}%")


def gain(traces: Path) -> Iterator[Cell]:
    """Replay each PlanetLab day on too few of CloudSim's hosts."""
    description = replace(CLOUDSIM, nodes=CLOUDSIM.nodes[:HOSTS])
    for day, workload in read_days(traces, description).items():
        yield from against_first("CPU used, % (demand unserved)", day, used_cpu(day, description, workload))


PARTS: Final = {"gain": gain}
