"""How fast the placer places, on one replicated state in one process.

Owns: the loads, the stopwatch around the placer's own call to its engine, and the table of results.
Must not know: how a node is chosen, or the command line.

The placer is the one of a replica (`scheduler.placer`), and so are its engine and the state.  Only consensus is left
out: a plan is applied at once.  What counts is the time within `Engine.draft`, for which a replica's event loop
stands still; applying plans, submitting jobs and encoding commands are outside of the clock.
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

from cluster.host import tame_collector
from scheduler import commands
from scheduler.commands import Placement, Plan
from scheduler.engine import place
from scheduler.engine.flights import request_for
from scheduler.model import Exit, ExitReason, ResolvedJob
from scheduler.placer import Drafted, Key, Placer
from scheduler.placing import StateEngine
from scheduler.proposals import Applied
from scheduler.replica import SWITCH_INTERVAL_S
from scheduler.state import State
from skerry import bench_machine
from skerry.bench_place_world import NOW_MS, Load, cluster, crowded, gangs, mixed, on_gpus, one_class, ruled

WAVES: Final = 100
SCANS: Final = 100
"""Decisions made without any table, for the ratio."""
PATIENCE_S: Final = 600.0
PROFILES: Final = {"binpack": 0, "balanced": 0, "fragmentation": 8}
"""Those that are held against the default, and the GPUs of each node for it."""


class Stopwatch:
    """The placer's engine, timed.

    Attributes:
        calls: (seconds, placements) of each call that placed something.
        evictions: the same of calls that made room, which count such placements alone.
    """

    def __init__(self, engine: StateEngine) -> None:
        self._engine = engine
        self.calls: list[tuple[float, int]] = []
        self.evictions: list[tuple[float, int]] = []

    def draft(self, *, limit: int, in_flight: Mapping[Key, Placement], skip: frozenset[Key]) -> Drafted:
        """See `scheduler.placer.Engine`."""
        began = time.thread_time()
        drafted = self._engine.draft(limit=limit, in_flight=in_flight, skip=skip)
        took_s = time.thread_time() - began
        if drafted.placements:
            self.calls.append((took_s, len(drafted.placements)))
            if evicting := sum(placement.victims is not None for placement in drafted.placements):
                self.evictions.append((took_s, evicting))
        return drafted

    def next_due_s(self) -> float | None:
        """See `scheduler.placer.Engine`."""
        return self._engine.next_due_s()

    def is_placed(self, key: Key) -> bool:
        """See `scheduler.placer.Engine`."""
        return self._engine.is_placed(key)


class Bench:
    """One state with a placer of its own."""

    def __init__(self, nodes: int, profile: str, gpus: int) -> None:
        self.state = State()
        self.watch = Stopwatch(
            StateEngine(
                "n1",
                self.state,
                absent=lambda: (),
                takes=lambda _: True,
                regime=lambda: None,
                fresh=lambda: True,
                wall_ms=lambda: NOW_MS,
            )
        )
        self._settled = asyncio.Event()
        self._wanted: dict[str, None] = {}
        for command in (*cluster(nodes, gpus), commands.SetProfile("", profile, NOW_MS)):
            self.apply(command)

    def apply(self, command: commands.Command) -> Any:
        """One committed command."""
        return self.state.apply(self.state.index + 1, 1, commands.encode(command, commands.RULES))

    async def fill(self, waves: Iterable[Sequence[ResolvedJob]]) -> None:
        """Submit each wave and wait until all of it is placed."""
        placer = Placer(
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
                async with asyncio.timeout(PATIENCE_S):
                    await self._settled.wait()
        finally:
            loop.cancel()
            await asyncio.gather(loop, return_exceptions=True)

    async def _commit(self, plan: Plan, timeout_s: float) -> Applied:
        await asyncio.sleep(0)  # the next plan is drafted while this one is in flight
        result = self.apply(plan)
        for placement in plan.placements:
            for allocation, epoch in placement.victims or ():
                self._exit(placement.node, allocation, epoch)
        if not any(job in self.state.books.jobs.waiting for job in self._wanted):
            self._settled.set()
        return Applied(self.state.index, 1, result)

    def _exit(self, node: str, allocation: str, epoch: int) -> None:
        """The node says that a victim is over."""
        end = Exit(code=None, signal=15, reason=ExitReason.STOPPED, status_known=True)
        status = commands.AllocationStatus(allocation, epoch, 1, "exited", 0, "", end)
        self.apply(commands.ReportStatus(node, "i1", (status,), NOW_MS))


def run_bench(*, nodes: int, allocations: int, classes: int, runs: int, say: Callable[[str], None]) -> dict[str, Any]:
    """Fill a cluster `runs` times; the keys are those of DESIGN.md §13.

    Args:
        nodes: how many.
        allocations: placed in the main load; the others are smaller.
        classes: distinct requests, drawn by Zipf's law.
        runs: rounds; the median counts.
        say: is told how far it is.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    found = []
    for number in range(runs):
        say(f"run {number + 1} of {runs}: {allocations} allocations of {classes} classes on {nodes} nodes")
        found.append(_measure(nodes, allocations, classes))
    ratio_names = ("uncached_scan", *PROFILES)
    return {
        "environment": {**bench_machine.machine(), "nodes": nodes, "allocations": allocations, "classes": classes},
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
            _rate(_filled(nodes, on_gpus(some) if gpus else mixed(some, classes, WAVES // 10), each, gpus).watch.calls)
            for each in (profile, "spread")
        ]
        found[profile] = rates[0] / rates[1]
    return found


def _filled(nodes: int, load: Load, profile: str = "spread", gpus: int = 0) -> Bench:
    async def fill() -> Bench:
        bench = Bench(nodes, profile, gpus)
        tame_collector()  # as a replica does
        await bench.fill(load)
        return bench

    return asyncio.run(fill())


def _scans_per_s(state: State) -> float:
    """Decisions a second when every node is filtered and scored anew for each, by the same functions."""
    jobs = list(state.books.jobs)[:SCANS]
    world = state.world()
    began = time.thread_time()
    for number in range(SCANS):
        place(world, request_for(jobs[number % len(jobs)], world.resources))
    return SCANS / (time.thread_time() - began)


def _rate(calls: Sequence[tuple[float, int]]) -> float:
    return sum(count for _, count in calls) / sum(took_s for took_s, _ in calls)


def _flatness(calls: Sequence[tuple[float, int]]) -> float:
    """The rate of the last tenth of all placements over that of the first."""
    ends = np.cumsum([count for _, count in calls])
    first = int(np.searchsorted(ends, ends[-1] / 10)) + 1
    last = int(np.searchsorted(ends, ends[-1] * 9 / 10))
    return _rate(calls[last:]) / _rate(calls[:first])


def _quantile_ms(calls: Sequence[tuple[float, int]], quantile: float) -> float:
    return float(np.quantile([took_s for took_s, _ in calls], quantile)) * 1e3


def _spread(values: Sequence[float]) -> dict[str, float]:
    return {"median": statistics.median(values), "min": min(values), "max": max(values)}


def _reset_peak() -> None:
    """Begin to count this process's largest memory anew (proc(5), clear_refs)."""
    gc.collect()
    Path("/proc/self/clear_refs").write_text("5", encoding="ascii")


def _peak_mb() -> float:
    """The most memory that this process had resident, in megabytes."""
    lines = Path("/proc/self/status").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) / 1000 for line in lines if line.startswith("VmHWM"))


_ROWS: Final = {
    "placements_per_s": "placements a second",
    "p50_ms": "one call of the placer, p50, ms",
    "p99_ms": "one call of the placer, p99, ms",
    "memory_mb": "memory of the whole process, MB",
    "flatness": "rate of the last tenth over the first",
    "one_class_per_s": "placements a second, one large job",
    "spread_per_s": "placements a second, spread over zones",
    "affinity_per_s": "placements a second, near others",
    "anti_affinity_per_s": "placements a second, apart from their like",
    "gang_of_3_ms": "a gang of three, ms",
    "preemptions_per_s": "allocations a second for which others have to go",
    "uncached_scan": "times as fast as scanning all nodes for each placement",
    "binpack": "times as fast by the profile binpack as by the default",
    "balanced": "… by balanced",
    "fragmentation": "… by fragmentation, work with GPUs",
}


def markdown_table(result: dict[str, Any]) -> str:
    """The result for `docs/benchmarks.md`."""
    rows = []
    for name, found in {**result["results"], **result["ratios"]}.items():
        median, low, high = (_shown(found[key]) for key in ("median", "min", "max"))
        rows.append(f"| {_ROWS[name]} | {median} | {low}–{high} |")
    place_of = result["environment"]
    head = (
        f"{place_of['allocations']:,} allocations of {place_of['classes']} classes on {place_of['nodes']:,} nodes, "
        f"{result['runs']} runs ({place_of['cpu']}, Python {place_of['python']})."
    )
    return "\n".join(["| figure | median | range |", "| --- | ---: | ---: |", *rows, "", head])


def _shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
