"""PlanetLab days in CloudSim's set-up, and the time and memory that `skerry.replay` needs for one.

The hosts and VM sizes are those of Beloglazov and Buyya (Concurrency and Computation, 2012), with one MIPS as one
millicore. The power curves are the SPECpower_ssj2008 results of the two servers.
"""

from __future__ import annotations

import resource
from pathlib import Path
from time import process_time
from typing import Final

import numpy as np

from benchmarks.policies.baselines import Floats, Ints, first_fit_decreasing
from benchmarks.policies.results import complete_figures
from scheduler.model.features.sites import NodeFacts, PowerCurve
from skerry.errors import UsageError
from skerry.replay.description import Cpu, Description, Memory, Node, Size, WorkloadOptions
from skerry.replay.meter import Meter, Sample
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.workloads import Workload, read_workload

_G4: Final = PowerCurve((86, 89.4, 92.6, 96, 99.5, 102, 106, 108, 112, 114, 117))
_G5: Final = PowerCurve((93.7, 97, 101, 105, 110, 116, 121, 125, 129, 133, 135))
_VMS: Final = ((2500, 870), (2000, 1740), (1000, 1740), (500, 613))
CLOUDSIM: Final = Description(
    nodes=(Node(3720, 4 << 30, facts=NodeFacts(power=_G4)), Node(5320, 4 << 30, facts=NodeFacts(power=_G5))) * 400,
    workload=WorkloadOptions(sizes=tuple(Size(cpu=Cpu(cpu), memory=Memory(mib << 20)) for cpu, mib in _VMS)),
)
POLICIES: Final = (Policy(name="spread"), Policy(name="power-off", profile="binpack", power_off_idle=True))


def read_days(traces: Path, description: Description) -> dict[str, Workload]:
    """Read every table in ``traces/planetlab``, by its name without suffixes. Raises UsageError."""
    hint = "put one file with the columns vm,t0,t1,... there for each day"
    days = {}
    for file in sorted((traces / "planetlab").glob("*.csv*")):
        days[file.name.partition(".")[0]] = workload = read_workload([file], description)
        if any(arrival.usage is None for arrival in workload.arrivals):
            raise UsageError(f"{file} is not a utilisation table", hint=hint)
    if not days:
        raise UsageError(f"{traces / 'planetlab'} has no .csv or .csv.gz file", hint="run `python -m benchmarks data`")
    return days


def demand_of(workload: Workload) -> Floats:
    """Return the millicores that the VMs want, by (step, VM)."""
    requests = np.array([arrival.job.cpu_millicores for arrival in workload.arrivals], dtype=np.float64)
    demand: Floats = np.array([arrival.usage for arrival in workload.arrivals]).T * requests
    return demand


def first_fit(description: Description, workload: Workload, node_costs: Floats | None = None) -> list[Sample]:
    """Pack the VMs by first fit decreasing, on the nodes with the lowest cost first, and switch the others off.

    Returns:
        The whole day as a sample of the replay's meter: once with the smallest first among nodes of equal cost, and
        once with the largest. Callers compare with the better one.

    Raises:
        UsageError: The VMs do not all fit.
    """
    sizes = np.array([node.cpu_millicores for node in description.nodes])
    costs = np.zeros(len(sizes)) if node_costs is None else node_costs
    return [_packed_day(description, workload, np.lexsort((ties, costs))) for ties in (sizes, -sizes)]


def _packed_day(description: Description, workload: Workload, order: Ints) -> Sample:
    requests = [(arrival.job.cpu_millicores, arrival.job.memory_bytes) for arrival in workload.arrivals]
    offered = [description.overcommit.scale(node.cpu_millicores, node.memory_bytes) for node in description.nodes]
    placement = first_fit_decreasing(np.array(requests, dtype=np.float64), np.array(offered, dtype=np.float64), order)
    if placement is None:
        raise UsageError("first fit cannot place every VM", hint="use a workload that fits on the benchmark's nodes")
    meter, period_ms, demand = Meter(description), description.workload.sample_period, demand_of(workload)
    on = np.bincount(placement, minlength=len(offered)) > 0
    for step, wanted in enumerate(demand):
        by_node = np.bincount(placement, wanted, len(offered)).astype(np.float64)
        meter.add(description.start_ms + step * period_ms, period_ms, by_node, on)
    return meter.close(len(demand) * period_ms)


def run_bench(day: Path) -> list[dict[str, str | float | None]]:
    """Replay a utilisation table under each policy. `peak_rss_mib` is that of the whole process so far."""
    workload, rows = read_workload([day], CLOUDSIM), list[dict[str, str | float | None]]()
    for policy in POLICIES:
        began = process_time()
        figures = complete_figures(day.name, Replay(CLOUDSIM, workload, policy).run())
        rows.append(
            {
                "policy": policy.name,
                **{name: figures[name] for name in ("jobs_started", "nodes_on", "energy_kwh")},
                "cpu_s": round(process_time() - began, 2),
                "peak_rss_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10,
            }
        )
    return rows
