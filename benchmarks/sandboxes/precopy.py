"""Compare the downtime of a microVM's pre-copy migration with stop-and-copy, on a real sandboxer.

One guest holds a ballast in memory and prints a line every 10 ms. It is migrated again and again through a relay with
a fixed bandwidth. For stop-and-copy, the benchmark pauses the guest through QMP, and then migrates it in the same way.
The cluster's commit, which both would wait for, is not included.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import statistics
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from agents.prestart.hooks import Launch
from agents.sandboxer.drivers.microvm import disk
from agents.sandboxer.drivers.microvm.precopy import Qmp
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.output import WORK
from skerry.errors import UsageError
from testbed.polling import eventually
from testbed.sandboxer.rig import Rig, assignment

METHODS = ("pre-copy", "stop-and-copy")
TIMEOUT_S = 600
CHUNK_BYTES = 256 << 10
SCRIPT = """
yes | head -c 1048576 >/dev/shm/block
for number in $(seq 2 {mib}); do cat /dev/shm/block; done >/dev/shm/ballast
mkfifo /dev/shm/never
while :; do echo $((count += 1)); read -t 0.01 <>/dev/shm/never; done
"""


async def _start(rig: Rig, number: int, ballast_mib: int) -> WorkloadRecord:
    script = SCRIPT.format(mib=ballast_mib)
    assigned = assignment(f"bench/vm.{number}", "sh", "-c", script, memory=(ballast_mib + 32) << 20)
    launch = Launch.of(assigned)
    launch.driver, launch.spec = rig.driver, {"rootfs": str(rig.directory / "image"), "incoming": number > 0}
    return await rig.client.start(assigned, launch=launch)


def _output(record: WorkloadRecord) -> os.stat_result:
    return Path(record.output, "stdout").stat()


def _relay(source: socket.socket, destination: socket.socket, bytes_per_s: float) -> int:
    """Copy until the end of the stream, at a limited rate. Return the number of bytes."""
    total, due = 0, 0.0
    with source, destination:
        while data := source.recv(CHUNK_BYTES):
            due = max(due, time.monotonic() - 0.005) + len(data) / bytes_per_s
            time.sleep(max(0.0, due - time.monotonic()))
            destination.sendall(data)
            total += len(data)
    return total


async def _migrate(
    rig: Rig, source: WorkloadRecord, destination: WorkloadRecord, method: str, gbit_per_s: float
) -> dict[str, float]:
    (sent, taken), (given, received) = socket.socketpair(), socket.socketpair()
    relay = asyncio.create_task(asyncio.to_thread(_relay, taken, given, gbit_per_s * 1e9 / 8))
    with Qmp.connect(f"{destination.output}/{WORK}"):  # QEMU has started
        began = paused_at = time.time()
    if method == "stop-and-copy":
        with Qmp.connect(f"{source.output}/{WORK}") as qmp:
            qmp.call("stop")
    with sent, received:
        receiving = asyncio.create_task(rig.client.migrate(destination.allocation, 1, "receive", received.fileno()))
        paused_ms = await rig.client.migrate(source.allocation, 1, "send", sent.fileno())
        if method == "pre-copy":
            paused_at = time.time() - paused_ms / 1000
        await receiving
    await rig.client.migrate(destination.allocation, 1, "resume")
    resumed_at = time.time()
    await eventually(lambda: _output(destination).st_size, "the guest continues", TIMEOUT_S)
    silent_s = time.time() - _output(source).st_mtime
    await rig.client.stop(source.allocation, 1, 0)
    await rig.exited(source.allocation)
    return {
        "paused_ms": 1000 * (resumed_at - paused_at),
        "silent_ms": 1000 * silent_s,
        "total_ms": 1000 * (resumed_at - began),
        "sent_mib": await relay / (1 << 20),
    }


async def run_bench(runs: int, ballast_mib: int, gbit_per_s: float) -> dict[str, Any]:
    """Migrate `runs` times with each method, alternately, and return the medians. Raises UsageError."""
    results: dict[str, list[dict[str, float]]] = {method: [] for method in METHODS}
    with TemporaryDirectory(prefix="skerry-bench-") as directory:
        rig = Rig(Path(directory), f"bench{os.getpid()}", driver="microvm")
        try:
            await rig.connect()
            if reason := rig.client.hello.drivers[rig.driver]:
                raise UsageError(f"the microvm driver is unavailable: {reason}", hint="see docs/guides/runtimes.md")
            programs = rig.directory / "image/bin"
            programs.mkdir(parents=True)
            shutil.copy(str(shutil.which("busybox")), programs)
            for name in ("sh", "yes", "head", "seq", "cat", "mkfifo"):
                (programs / name).symlink_to("busybox")
            disk.build(str(programs.parent), 0)
            source = await _start(rig, 0, ballast_mib)
            await eventually(lambda: _output(source).st_size, "the guest counts", TIMEOUT_S)
            for number, method in enumerate(METHODS * runs, 1):
                destination = await _start(rig, number, ballast_mib)
                results[method].append(await _migrate(rig, source, destination, method, gbit_per_s))
                source = destination
        finally:
            await rig.end()
    medians = {
        method: {key: statistics.median(row[key] for row in rows) for key in rows[0]}
        for method, rows in results.items()
    }
    settings = {"runs": runs, "ballast_mib": ballast_mib, "gbit_per_s": gbit_per_s}
    return {"v": 1, **settings, "load_average": os.getloadavg()[0], "methods": medians}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    lines = ["| Method | Paused | Gap in its output | Whole transfer | Sent |", "| --- | --- | --- | --- | --- |"]
    for method, row in result["methods"].items():
        times = " | ".join(f"{row[key]:.0f} ms" for key in ("paused_ms", "silent_ms", "total_ms"))
        lines.append(f"| {method} | {times} | {row['sent_mib']:.0f} MiB |")
    ours, theirs = (result["methods"][method] for method in METHODS)
    ratios = " | ".join(f"{ours[key] / theirs[key]:.2f}" for key in ("paused_ms", "silent_ms"))
    lines.append(f"| Ratio | {ratios} | | |")
    conditions = f"{result['ballast_mib']} MiB of data and {result['gbit_per_s']:g} Gbit/s"
    return "\n".join(
        [
            *lines,
            "",
            f"Medians of {result['runs']}, with {conditions}, at a load average of {result['load_average']:.1f}.",
        ]
    )
