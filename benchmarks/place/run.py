"""Measure placement throughput with the production worker, planner and state machine in one process.

Only consensus is left out: a plan is applied immediately. The timed part is the planning call, which blocks a replica's
event loop. Applying plans, submitting jobs and encoding commands are not timed.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import structlog

from benchmarks import machine
from benchmarks.place.workloads import NOW_MS, Load, cluster, crowded, gangs, mixed, on_gpus, one_class, ruled
from cluster.runtime.collector import tune_gc
from scheduler.controllers.worker import StateEngine, Worker
from scheduler.engine import place
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.commands import Placement, Plan
from scheduler.model.limits import largest_shares
from scheduler.model.types import Exit, ExitReason, ResolvedJob
from scheduler.planner.inflight import AttemptKey
from scheduler.planner.planner import ProposedPlan
from scheduler.replication.proposals import Applied
from scheduler.server.main import SWITCH_INTERVAL_S
from scheduler.state.views import request_for

WAVES: Final = 100
SCANS: Final = 100
"""Number of uncached placement decisions made for comparison."""
TIMEOUT_S: Final = 600.0
PROFILES: Final = {"binpack": 0, "balanced": 0, "fragmentation": 8}
"""Profiles that are compared with the default, and the GPUs per node for each."""


class Stopwatch:
    """Wrap the worker's engine and time its planning calls.

    Attributes:
        calls: (seconds, placements) of each call that placed something.
        evictions: (seconds, preempting placements) of each call that preempted.
    """

    def __init__(self, engine: StateEngine) -> None:
        self._engine = engine
        self.calls: list[tuple[float, int]] = []
        self.evictions: list[tuple[float, int]] = []

    def plan(
        self, *, limit: int, in_flight: Mapping[AttemptKey, Placement], skip: frozenset[AttemptKey]
    ) -> ProposedPlan:
        """Plan with the wrapped engine and record the CPU time."""
        began = time.thread_time()
        drafted = self._engine.plan(limit=limit, in_flight=in_flight, skip=skip)
        took_s = time.thread_time() - began
        if drafted.placements:
            self.calls.append((took_s, len(drafted.placements)))
            if evicting := sum(placement.victims is not None for placement in drafted.placements):
                self.evictions.append((took_s, evicting))
        return drafted

    def next_due_s(self) -> float | None:
        """Delegate to the wrapped engine."""
        return self._engine.next_due_s()

    def is_placed(self, key: AttemptKey) -> bool:
        """Delegate to the wrapped engine."""
        return self._engine.is_placed(key)


class Bench:
    """One state machine with its own planning engine."""

    def __init__(self, nodes: int, profile: str, gpus: int) -> None:
        self.state = FSM()
        self.watch = Stopwatch(
            StateEngine(
                "n1",
                self.state,
                absent=lambda: (),
                is_responsible=lambda _: True,
                ownership=lambda: None,
                fresh=lambda: True,
                wall_ms=lambda: NOW_MS,
            )
        )
        self._settled = asyncio.Event()
        self._wanted: dict[str, None] = {}
        shares = commands.SetNamespace("default", largest_shares(), (), 0, NOW_MS)
        for command in (*cluster(nodes, gpus), shares, commands.SetProfile("", profile, NOW_MS)):
            self.apply(command)

    def apply(self, command: commands.Command) -> Any:
        """Apply a command as if it had been committed."""
        return self.state.apply(self.state.index + 1, 1, commands.encode(command))

    async def fill(self, waves: Iterable[Sequence[ResolvedJob]]) -> None:
        """Submit each wave and wait until all of it is placed."""
        placer = Worker(
            node="n1", engine=self.watch, propose=self._commit, now_s=time.thread_time, wall_ms=lambda: NOW_MS,
            log=structlog.get_logger(),
        )  # fmt: skip
        loop = asyncio.create_task(placer.run())
        try:
            for number, wave in enumerate(waves):
                self._wanted = dict.fromkeys(f"default/{job.workload.job}" for job in wave)
                for job in wave:
                    self.apply(commands.SubmitJob(job, f"w{number}", -1, NOW_MS))
                self._settled.clear()
                placer.wake()
                async with asyncio.timeout(TIMEOUT_S):
                    await self._settled.wait()
        finally:
            loop.cancel()
            await asyncio.gather(loop, return_exceptions=True)

    async def _commit(self, plan: Plan, timeout_s: float) -> Applied:
        await asyncio.sleep(0)  # Let the worker compute the next plan while this one is in flight.
        result = self.apply(plan)
        for placement in plan.placements:
            for allocation, epoch in placement.victims or ():
                self._exit(placement.node, allocation, epoch)
        if not any(job in self.state.store.jobs.pending for job in self._wanted):
            self._settled.set()
        return Applied(self.state.index, 1, result)

    def _exit(self, node: str, allocation: str, epoch: int) -> None:
        """Report that a preempted allocation has exited."""
        end = Exit(code=None, signal=15, reason=ExitReason.STOPPED, status_known=True)
        status = commands.AllocationStatus(allocation, epoch, 1, "exited", 0, "", end)
        self.apply(commands.ReportStatus(node, "i1", (status,), NOW_MS))


def run_bench(*, nodes: int, allocations: int, classes: int, runs: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Fill a cluster `runs` times and return the environment, results and ratios.

    Args:
        nodes: Cluster size.
        allocations: Size of the main load. The other loads are smaller.
        classes: Number of distinct resource requests, drawn from a Zipf distribution.
        runs: Repetitions. The median is reported.
        say: Receives progress messages.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    found = []
    for number in range(runs):
        say(f"run {number + 1} of {runs}: {allocations} allocations of {classes} classes on {nodes} nodes")
        found.append(_measure(nodes, allocations, classes))
    ratio_names = ("uncached_scan", *PROFILES)
    return {
        "environment": {**machine.machine(), "nodes": nodes, "allocations": allocations, "classes": classes},
        "runs": runs,
        "results": {name: _spread([run[name] for run in found]) for name in found[0] if name not in ratio_names},
        "ratios": {name: _spread([run[name] for run in found]) for name in ratio_names},
    }


def _measure(nodes: int, allocations: int, classes: int) -> dict[str, float]:
    _reset_peak()
    bench = _filled(nodes, mixed(allocations, classes, WAVES))
    calls = bench.watch.calls
    rate = _rate(calls)
    found = {
        "placements_per_s": rate,
        "p50_ms": _quantile_ms(calls, 0.50),
        "p99_ms": _quantile_ms(calls, 0.99),
        "memory_mb": _peak_mb(),
        "flatness": _flatness(calls),
        "uncached_scan": rate / _scans_per_s(bench.state),
    }
    del bench
    some = max(100, allocations // 10)
    found["one_class_per_s"] = _rate(_filled(nodes, one_class(some)).watch.calls)
    for name in ("spread", "affinity", "anti_affinity"):
        found[f"{name}_per_s"] = _rate(_filled(nodes, ruled(name, max(200, some // 5), nodes)).watch.calls)
    found["gang_of_3_ms"] = 3e3 / _rate(_filled(nodes, gangs(max(20, some // 50))).watch.calls)
    found["preemptions_per_s"] = _rate(_filled(nodes, crowded(nodes, min(some // 10, nodes))).watch.evictions)
    for profile, gpus in PROFILES.items():
        rates = [
            _rate(
                _filled(
                    nodes, on_gpus(some) if gpus else mixed(some, classes, WAVES // 10), profile_name, gpus
                ).watch.calls
            )
            for profile_name in (profile, "spread")
        ]
        found[profile] = rates[0] / rates[1]
    return found


def _filled(nodes: int, load: Load, profile: str = "spread", gpus: int = 0) -> Bench:
    async def fill() -> Bench:
        bench = Bench(nodes, profile, gpus)
        tune_gc()  # as a replica does
        await bench.fill(load)
        return bench

    return asyncio.run(fill())


def _scans_per_s(state: FSM) -> float:
    """Measure decisions per second without caching, when every node is filtered and scored each time."""
    jobs = list(state.store.jobs)[:SCANS]
    world = state.cluster_view()
    began = time.thread_time()
    for number in range(SCANS):
        place(world, request_for(jobs[number % len(jobs)], world.resources))
    return SCANS / (time.thread_time() - began)


def _rate(calls: Sequence[tuple[float, int]]) -> float:
    return sum(count for _, count in calls) / sum(took_s for took_s, _ in calls)


def _flatness(calls: Sequence[tuple[float, int]]) -> float:
    """Return the rate of the last tenth of the placements divided by that of the first."""
    ends = np.cumsum([count for _, count in calls])
    first = int(np.searchsorted(ends, ends[-1] / 10)) + 1
    last = int(np.searchsorted(ends, ends[-1] * 9 / 10))
    return _rate(calls[last:]) / _rate(calls[:first])


def _quantile_ms(calls: Sequence[tuple[float, int]], quantile: float) -> float:
    return float(np.quantile([took_s for took_s, _ in calls], quantile)) * 1e3


def _spread(values: Sequence[float]) -> dict[str, float]:
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def _reset_peak() -> None:
    """Reset this process's peak memory counter (proc(5), clear_refs)."""
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")


def _peak_mb() -> float:
    """Return this process's peak resident memory in megabytes."""
    lines = Path("/proc/self/status").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) / 1000 for line in lines if line.startswith("VmHWM"))


_ROWS: Final = {
    "placements_per_s": "placements a second",
    "p50_ms": "one planning call, p50, ms",
    "p99_ms": "one planning call, p99, ms",
    "memory_mb": "memory of the whole process, MB",
    "flatness": "rate of the last tenth over the first",
    "one_class_per_s": "placements a second, one large job",
    "spread_per_s": "placements a second, spread over zones",
    "affinity_per_s": "placements a second, pod affinity",
    "anti_affinity_per_s": "placements a second, pod anti-affinity",
    "gang_of_3_ms": "a gang of three, ms",
    "preemptions_per_s": "preempting placements a second",
    "uncached_scan": "times as fast as scanning all nodes for each placement",
    "binpack": "times as fast by the profile binpack as by the default",
    "balanced": "… by balanced",
    "fragmentation": "… by fragmentation, work with GPUs",
}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result for `docs/component-benchmarks.md`."""
    rows = []
    for name, found in {**result["results"], **result["ratios"]}.items():
        median, low, high = (_shown(found[key]) for key in ("median", "min", "max"))
        spread = "" if low == high else f" ({low}–{high})"
        rows.append(f"| {_ROWS[name]} | {median}{spread} |")
    place_of = result["environment"]
    head = (
        f"{place_of['allocations']:,} allocations of {place_of['classes']} classes on {place_of['nodes']:,} nodes, "
        f"{result['runs']} runs."
    )
    return "\n".join(["| figure | median |", "| --- | ---: |", *rows, "", head])


def _shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
