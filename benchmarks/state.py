"""Measure snapshotting and restoring a large replicated state, and how long each blocks the event loop.

The benchmark runs in one process, without consensus.
"""

from __future__ import annotations

import statistics
import sys
import threading
import time
from typing import Any

from cluster.runtime.collector import tune_gc
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.containers.task import Task
from scheduler.model.limits import largest_shares
from scheduler.model.types import Capacity, Limits, ResolvedJob, RestartPolicy, Workload
from scheduler.server.main import SWITCH_INTERVAL_S
from scheduler.state.pages import Objects

NOW_MS = 1_000_000
PLAN = 256


def run_bench(*, allocations: int, nodes: int, jobs: int, runs: int) -> dict[str, Any]:
    """Build one state of the given size and return the medians of `runs` measurements."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    state = build(allocations, nodes, jobs)
    tune_gc()  # as a replica does
    found = [measure(state) for _ in range(runs)]
    medians = {key: statistics.median(one[key] for one in found) for key in found[0]}
    worst = {f"{key}_max": max(one[key] for one in found) for key in ("freeze_ms", "apply_beside_ms")}
    return {"allocations": allocations, "nodes": nodes, "jobs": jobs, "runs": runs, **medians, **worst}


def build(allocations: int, nodes: int, jobs: int) -> FSM:
    """Build a state with `allocations` running allocations, distributed round robin over the nodes."""
    state = FSM()
    _apply(state, commands.SetNamespace("default", largest_shares(), (), 0, NOW_MS))
    for number in range(nodes):
        capacity = Capacity(1 << 30, 1 << 50, 1 << 30)
        _apply(state, commands.RegisterNode(f"n{number}", "i1", "b1", capacity, "full", "", f"10.0.0.{number}", NOW_MS))
    per_job = allocations // jobs
    names: list[str] = []
    for number in range(jobs):
        spec = ResolvedJob(_workload(number), per_job, 100, 64 << 20, 10, RestartPolicy.ALWAYS, -1)
        _apply(state, commands.SubmitJob(spec, f"r{number}", -1, NOW_MS))
        names.extend(f"default/job-{number}.{ordinal}" for ordinal in range(per_job))
    for turn, first in enumerate(range(0, len(names), PLAN)):
        _run(state, names[first : first + PLAN], f"n{turn % nodes}")
    return state


def _run(state: FSM, names: list[str], node: str) -> None:
    placements = tuple(commands.Placement(name, 1, 1, node, 1) for name in names)
    _apply(state, commands.Plan(placements, "n1", "bench", NOW_MS))
    epoch = state.index
    reports = tuple(
        commands.AllocationStatus(name, epoch, 1, "running", 4242, f"/skerry-dev-{node}/{name}@{epoch}", None)
        for name in names
    )
    _apply(state, commands.ReportStatus(node, "i1", reports, NOW_MS))


def measure(state: FSM) -> dict[str, float]:
    """Run one measurement. Figures are in milliseconds unless their name says otherwise."""
    _touch_everything(state)
    started = time.perf_counter()
    frozen = state.freeze()
    freeze_s = time.perf_counter() - started
    chunks: list[bytes] = []
    writer = threading.Thread(target=lambda: chunks.extend(frozen.chunks()))
    began = time.perf_counter()
    writer.start()
    holds = _apply_beside(state, writer)
    writer.join()
    write_s = time.perf_counter() - began
    again = FSM()
    began = time.perf_counter()
    again.restore(frozen.index, frozen.term, chunks)
    restore_s = time.perf_counter() - began
    began = time.perf_counter()
    state.digest()
    return {
        "freeze_ms": freeze_s * 1e3,
        "write_ms": write_s * 1e3,
        "size_mib": sum(map(len, chunks)) / (1 << 20),
        "apply_beside_ms": max(holds) * 1e3,
        "apply_beside_p50_ms": statistics.median(holds) * 1e3,
        "restore_ms": restore_s * 1e3,
        "digest_after_changes_ms": (time.perf_counter() - began) * 1e3,
    }


def _apply_beside(state: FSM, writer: threading.Thread) -> list[float]:
    """Cordon and uncordon nodes while the snapshot is written. Return each command's latency, including GIL waits."""
    holds = [0.0]
    count = len(state.store.nodes)
    while writer.is_alive():
        number = len(holds)
        word = "cordoned" if (number // count) % 2 == 0 else "ready"
        started = time.perf_counter()
        _apply(state, commands.SetNodeState(f"n{number % count}", word, NOW_MS))
        holds.append(time.perf_counter() - started)
        time.sleep(0.001)
    return holds


def _touch_everything(state: FSM) -> None:
    """Write to every page, so that none is cached from an earlier snapshot."""
    for table in (state.store.attempts.table, state.store.nodes.table):
        for column in table.columns.values():
            for row in range(0, table.rows, 4096):
                column[row] = column[row]
    sides: tuple[Objects[Any], ...] = (state.store.attempts.cgroups, state.store.jobs.rows, state.store.nodes.entries)
    for objects in sides:
        for number in [number for number, _ in objects.items()][::256]:
            objects[number] = objects[number]


def _workload(number: int) -> Workload:
    task = Task(command=("/bin/sleep", "3600"), env={"LEVEL": "3"})
    return Workload(f"job-{number}", "default", "service", task, Limits(200, 128 << 20, 512), (), "keep")


def _apply(state: FSM, command: commands.Command) -> None:
    state.apply(state.index + 1, 1, commands.encode(command))


def markdown_table(results: list[dict[str, Any]]) -> str:
    """The table for `docs/component-benchmarks.md`."""
    names = {
        "freeze_ms": "freeze: event loop blocked, ms (worst)",
        "apply_beside_ms": "longest command during the write, ms (worst)",
        "write_ms": "write, ms",
        "size_mib": "size, MiB",
        "restore_ms": "read back, ms",
        "digest_after_changes_ms": "digest after few changes, ms",
    }
    head = [f"{r['allocations']:,} in {r['jobs']:,} jobs on {r['nodes']:,} nodes" for r in results]
    lines = ["| figure | " + " | ".join(head) + " |", "| --- |" + " ---: |" * len(results)]
    for key, name in names.items():
        cells = []
        for result in results:
            worst = f" ({result[f'{key}_max']:.1f})" if f"{key}_max" in result else ""
            cells.append(f"{result[key]:.1f}{worst}")
        lines.append(f"| {name} | " + " | ".join(cells) + " |")
    return "\n".join(lines)
