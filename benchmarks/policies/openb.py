"""Measure GPU packing on Alibaba's openb trace with `skerry.replay`.

The method follows Weng et al. (USENIX ATC 2023, §6). Tasks arrive in random order until they have requested 130 % of
the cluster's GPUs. No task ends. Each is submitted as a batch job, and stopped if it cannot be placed at once.
Fragmentation is measured when 100 % have been requested, and allocation at the end.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean, pstdev
from time import process_time
from typing import Any, Final

import numpy as np

from benchmarks.policies.results import Cell
from scheduler.engine import usage
from scheduler.engine.profiles import BUILT_IN, FRAGMENTATION
from scheduler.engine.rules.gpus import WHOLE, FragmentationModel
from skerry.replay.description import Description, WorkloadOptions, read_openb_nodes
from skerry.replay.policies import Policy
from skerry.replay.simulation import Replay
from skerry.replay.summary import summarise
from skerry.replay.workloads import FILL_PERIOD_MS, read_openb_jobs, read_workload

ARRIVALS_PERCENT: Final = 130
POLICIES: Final = {"default": None, **{name: name for name in BUILT_IN}, "fgd": FRAGMENTATION.name}
"""The placement profile of each policy. ``default`` selects none, and ``fgd`` is the paper's ``fragmentation``."""

_OTHERS: Final = ("random", "dotprod", "clustering", "packing", "bestfit", "fgd")
PUBLISHED: Final = {
    "default": (87.47, 90.85, 91.88, 92.00, 93.08, 95.39),
    "cpu050": (91.24, 93.27, 93.79, 93.72, 93.79, 95.21),
    "cpu100": (89.11, 91.95, 92.64, 92.72, 93.44, 95.35),
    "cpu200": (83.77, 87.70, 89.92, 90.22, 92.40, 95.05),
    "cpu250": (80.41, 83.80, 87.99, 88.28, 91.45, 93.41),
    "gpushare40": (86.00, 89.56, 90.02, 90.03, 91.69, 94.15),
    "gpushare60": (83.65, 87.11, 87.20, 87.45, 89.36, 91.40),
    "gpushare80": (81.22, 84.49, 84.85, 85.00, 87.01, 89.31),
    "gpushare100": (79.44, 82.42, 82.65, 82.57, 85.01, 86.90),
    "gpuspec10": (87.43, 90.39, 92.18, 92.46, 93.31, 94.95),
    "gpuspec20": (87.24, 89.97, 92.25, 92.94, 93.30, 94.84),
    "gpuspec25": (86.94, 89.63, 92.08, 92.98, 93.23, 94.74),
    "gpuspec33": (86.46, 89.14, 92.12, 93.22, 93.09, 94.55),
    "multigpu20": (88.69, 92.06, 93.56, 93.71, 93.93, 95.65),
    "multigpu30": (89.27, 93.28, 94.72, 94.87, 94.72, 96.46),
    "multigpu40": (90.09, 94.19, 95.50, 95.74, 95.23, 96.99),
    "multigpu50": (90.28, 94.85, 95.81, 96.18, 95.74, 97.18),
}
"""GPU allocation in percent by list and policy, of ten runs, as their authors published them with their simulator."""
PUBLISHED_FRAGMENTED: Final = {"default": (13.49, 9.30, 8.21, 8.13, 7.05, 4.73)}
COMPARED_LISTS: Final = ("default", "gpuspec33", "gpushare40", "multigpu20", "cpu050")
COMPARED_SEEDS: Final = 2


def compare(traces: Path) -> Iterator[Cell]:
    """Yield what the default and two other profiles allocate and fragment, and the published figures."""
    figure, directory = "GPUs allocated (fragmented), %", traces / "openb"
    for name in COMPARED_LISTS:
        nodes, tasks = directory / "openb_node_list_gpu_node.csv", directory / f"openb_pod_list_{name}.csv"
        for policy, label in (("default", "Skerry's default"), ("spread", "`spread`"), ("binpack", "`binpack`")):
            result = run_bench(nodes, tasks, policy, COMPARED_SEEDS)
            percent, fragmented = result["gpu_allocation_percent"]["mean"], result["fragmented_gpu_percent"]["mean"]
            yield Cell(figure, label, name, percent, f"{percent:.1f} ({fragmented:.1f})")
        for policy, label in (("bestfit", "Published: best fit"), ("fgd", "Published: FGD")):
            percent = PUBLISHED[name][_OTHERS.index(policy)]
            yield Cell(figure, label, name, percent, f"{percent:.1f}")


def run_bench(nodes: Path, tasks: Path, policy: str, seeds: int) -> dict[str, Any]:
    """Replay the trace once per seed, and return the mean and standard deviation of each figure."""
    listed = tuple(read_openb_nodes(nodes))
    gpus = sum(node.gpus.count for node in listed)
    options = [WorkloadOptions(fill_percent=ARRIVALS_PERCENT, seed=seed) for seed in range(seeds)]
    runs = [_measure(Description(nodes=listed, workload=option), tasks, policy, gpus * WHOLE) for option in options]
    figures = {name: [run[name] for run in runs] for name in runs[0]}
    return {
        "policy": policy,
        "seeds": seeds,
        "nodes": len(listed),
        "gpus": gpus,
        "arrivals_percent": ARRIVALS_PERCENT,
        **{name: {"mean": round(fmean(row), 3), "std": round(pstdev(row), 3)} for name, row in figures.items()},
    }


def published(tasks: Path) -> dict[str, Any] | None:
    """Return the published results for a task list, identified by its file name."""
    name = re.fullmatch(r"openb_pod_list_(\w+)\.csv", tasks.name)
    if name is None or name[1] not in PUBLISHED:
        return None
    found = {"gpu_allocation_percent": dict(zip(_OTHERS, PUBLISHED[name[1]], strict=True))}
    if name[1] in PUBLISHED_FRAGMENTED:
        found["fragmented_gpu_percent"] = dict(zip(_OTHERS, PUBLISHED_FRAGMENTED[name[1]], strict=True))
    return found


def _measure(description: Description, tasks: Path, policy: str, capacity: int) -> dict[str, float]:
    workload, began = read_workload([tasks], description), process_time()
    replay = Replay(description, workload, Policy(name=policy, profile=POLICIES[policy]))
    requested = np.cumsum([arrival.job.gpu_thousandths for arrival in workload.arrivals])
    replay.step(FILL_PERIOD_MS * (int(np.searchsorted(requested, capacity)) + 1))
    fragmented = _fragmented(replay, tasks)
    figures = summarise(replay.run()).figures
    return {
        "gpu_allocation_percent": figures["gpu_allocated_end_percent"] or 0,
        "fragmented_gpu_percent": 100 * fragmented / capacity,
        "tasks_placed": figures["jobs_started"] or 0,
        "tasks_refused": figures["jobs_refused"] or 0,
        "replay_cpu_s": process_time() - began,
    }


def _fragmented(replay: Replay, tasks: Path) -> float:
    """Return the idle GPU, in thousandths, that an average one of the tasks cannot use. Models are ignored."""
    view = replay.cluster.state.cluster_view()
    assert view.gpus is not None, "the node list has GPUs"
    counts = Counter((job.cpu_millicores, job.gpu_thousandths) for job, _ in read_openb_jobs(tasks))
    usual = FragmentationModel([(*kind, count) for kind, count in counts.items()], view.gpus.shape[1])
    return usage.fragmented(usual, view.capacity[0] - view.used[0], view.gpus)
