"""Measure each driver's start time and memory on a real sandboxer, with the conformance suite's idle workload.

The start time runs from the start request to the workload's first line of output. The memory is the proportional set
size of the workload and its runtime, while it is the only workload. Images are already unpacked.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from agents.sandboxer.drivers.probing import tree_memory_kib
from testbed.sandboxer.drivers import DRIVERS, output, processes, request_start
from testbed.sandboxer.rig import Rig

START_TIMEOUT_S = 120
POLL_S = 0.001


async def _measure(rig: Rig, runs: int) -> dict[str, Any]:
    await rig.connect()
    if reason := rig.client.hello.drivers[rig.driver]:
        return {"driver": rig.driver, "unavailable": reason}
    start_ms, memory_kib = [], []
    for number in range(runs + 1):
        name, began = f"bench/idle.{number}", time.perf_counter()
        async with asyncio.timeout(START_TIMEOUT_S):
            record = await request_start(rig, name, "wait")
            while not output(record):  # noqa: ASYNC110 - a file has no notification
                await asyncio.sleep(POLL_S)
        start_ms.append(1000 * (time.perf_counter() - began))
        await asyncio.sleep(0.2)
        memory_kib.append(tree_memory_kib(*processes(record)))
        await rig.client.stop(name, 1, 0)
        await rig.exited(name)
    return {
        "driver": rig.driver,
        "first_start_ms": start_ms[0],
        "start_ms": statistics.median(start_ms[1:]),
        "slowest_start_ms": max(start_ms[1:]),
        "memory_kib": statistics.median(memory_kib[1:]),
    }


async def run_bench(runs: int, drivers: Sequence[str]) -> dict[str, Any]:
    """Measure `drivers`, or all if it is empty. The first start of each fills caches, and is reported separately."""
    rows = []
    for driver in (name for name in DRIVERS if name in drivers or not drivers):
        with TemporaryDirectory(prefix="skerry-bench-") as directory:
            rig = Rig(Path(directory), f"bench{os.getpid()}", driver=driver)
            try:
                rows.append(await _measure(rig, runs))
            finally:
                await rig.end()
    return {"v": 1, "runs": runs, "load_average": os.getloadavg()[0], "drivers": rows}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    lines = ["| Driver | First start | Median start | Slowest start | Memory |", "| --- | --- | --- | --- | --- |"]
    for row in result["drivers"]:
        if "unavailable" in row:
            cells = [row["unavailable"], "", "", ""]
        else:
            cells = [f"{row[key]:.0f} ms" for key in ("first_start_ms", "start_ms", "slowest_start_ms")]
            cells.append(f"{row['memory_kib'] / 1024:.1f} MiB")
        lines.append(f"| `{row['driver']}` | {' | '.join(cells)} |")
    return "\n".join([*lines, "", f"{result['runs']} starts each, at a load average of {result['load_average']:.1f}."])
