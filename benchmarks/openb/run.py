"""Replay Alibaba's openb GPU trace through job admission, the planner and the state machine.

The method follows Weng et al. (USENIX ATC 2023, §6). Tasks arrive in random order until they have requested 130 % of
the cluster's GPUs. No task ends. Each is submitted as a job, which is stopped if it cannot be placed immediately.
Fragmentation is measured when 100 % have been requested, and allocation at the end.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from statistics import fmean, pstdev
from time import process_time
from typing import Any, Final

import numpy as np

from benchmarks.openb.lists import Lists, Task
from scheduler.engine import usage
from scheduler.engine.profiles import BUILT_IN, FRAGMENTATION
from scheduler.engine.rules.gpus import WHOLE, FragmentationModel
from scheduler.engine.rules.selectors import Int64s
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import REQUIRED
from scheduler.model import commands
from scheduler.model.types import GPU_LABEL, Capacity, Gpus, ResolvedJob
from scheduler.model.units import format_gpu
from scheduler.planner.planner import Planner
from scheduler.state import FSM
from skerry.errors import UsageError

ARRIVALS_PERCENT: Final = 130
POLICIES: Final = {**{name: name for name in BUILT_IN}, "fgd": FRAGMENTATION.name}
"""The placement profile of each policy; ``fgd`` is the paper's name for ``fragmentation``."""
_NOW_MS: Final = 1_000_000
_PIDS: Final = 1 << 22
"""Per node. The trace has no process counts, so they must not limit placement."""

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


def run_bench(lists: Lists, policy: str, seeds: int) -> dict[str, Any]:
    """Replay the trace once per seed, and return the mean and standard deviation of each figure."""
    runs = [replay(lists, policy, seed) for seed in range(seeds)]
    figures = {name: [run[name] for run in runs] for name in runs[0]}
    return {
        "policy": policy,
        "seeds": seeds,
        "nodes": len(lists.nodes),
        "gpus": lists.gpus,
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


def arrivals(lists: Lists, seed: int) -> list[Task]:
    """Return the tasks in order of arrival, which is the same for every policy."""
    rng = np.random.default_rng(seed)
    amounts = np.array([task.gpu_thousandths for task in lists.tasks])
    wanted = lists.gpus * WHOLE * ARRIVALS_PERCENT // 100 + 1
    rows: Int64s = np.arange(len(amounts))
    while (have := int(amounts[rows].sum())) < wanted:
        rows = np.concatenate([rows, rng.choice(len(amounts), (wanted - have) // max(int(amounts.mean()), 1) + 1)])
    rows = rng.permutation(rows)
    return [lists.tasks[row] for row in rows[: int(np.searchsorted(amounts[rows].cumsum(), wanted)) + 1]]


def replay(lists: Lists, policy: str, seed: int) -> dict[str, float]:
    """Run one replay and return its figures by name."""
    tasks, capacity = arrivals(lists, seed), lists.gpus * WHOLE
    full = int(np.searchsorted(np.cumsum([task.gpu_thousandths for task in tasks]), capacity)) + 1
    began = process_time()
    cluster = _Cluster(lists, POLICIES[policy])
    placed = [task for task in tasks[:full] if cluster.submit(task)]
    fragmented = cluster.fragmented(lists.tasks)
    placed += [task for task in tasks[full:] if cluster.submit(task)]
    return {
        "gpu_allocation_percent": 100 * sum(task.gpu_thousandths for task in placed) / capacity,
        "fragmented_gpu_percent": 100 * fragmented / capacity,
        "tasks_placed": len(placed),
        "tasks_refused": len(tasks) - len(placed),
        "replay_cpu_s": process_time() - began,
    }


class _Cluster:
    """A replica's state machine and planner, with commands applied directly instead of through Raft."""

    def __init__(self, lists: Lists, profile: str) -> None:
        self._state = FSM()
        self._planner = Planner(self._state)
        self._apply(commands.SetProfile("", profile, _NOW_MS))
        for number, node in enumerate(lists.nodes):
            capacity, gpus = Capacity(node.cpu_millicores, node.memory_mib << 20, _PIDS), Gpus(node.gpus, node.model)
            self._apply(
                commands.RegisterNode(f"node-{number}", "i1", "b1", capacity, "full", "", "", _NOW_MS, gpus=gpus)
            )

    def submit(self, task: Task) -> bool:
        """Submit a task and return whether its placement was committed."""
        name = f"task-{self._state.index}"
        self._apply(commands.SubmitJob(_job(name, task), "submit", -1, _NOW_MS))
        if placements := self._planner.plan(_NOW_MS).placements:
            self._apply(commands.Plan(placements, "n1", "", _NOW_MS))
        if self._state.store.jobs.by_id[f"default/{name}"].live:
            return True
        self._apply(commands.StopJob("default", name, "stop", _NOW_MS))
        return False

    def fragmented(self, tasks: list[Task]) -> float:
        """Return the idle GPU, in thousandths, that an average one of `tasks` cannot use. Models are ignored."""
        world = self._state.cluster_view()
        assert world.gpus is not None, "the node list has GPUs"
        counts = Counter((task.cpu_millicores, task.gpu_thousandths) for task in tasks)
        usual = FragmentationModel([(*kind, count) for kind, count in counts.items()], world.gpus.shape[1])
        return usage.fragmented(usual, world.capacity[0] - world.used[0], world.gpus)

    def _apply(self, command: commands.Command) -> None:
        result = self._state.apply(self._state.index + 1, 1, commands.encode(command, commands.RULES))
        if not result.ok:
            raise UsageError(
                f"The scheduler rejected the trace: {result.message}", hint="check the values in both lists"
            )


def _job(name: str, task: Task) -> ResolvedJob:
    """Build the job that a user would submit. A request of zero gets the job file's default."""
    requests: dict[str, str] = {}
    if task.cpu_millicores:
        requests["cpu"] = f"{task.cpu_millicores}m"
    if task.memory_mib:
        requests["memory"] = f"{task.memory_mib}Mi"
    if task.gpu_thousandths:
        requests["gpu"] = format_gpu(task.gpu_thousandths)
    job: dict[str, Any] = {"name": name, "command": ["/bin/true"], "resources": {"requests": requests}}
    if task.models:
        term = {"matchExpressions": [{"key": GPU_LABEL, "operator": "In", "values": list(task.models)}]}
        job["affinity"] = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term]}}}
    return resolve_object(job)
