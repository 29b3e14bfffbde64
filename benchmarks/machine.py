"""Describe the machine, measure its raw disk and loopback latency, and detect other load on it."""

from __future__ import annotations

import asyncio
import importlib.metadata
import os
import platform
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter, thread_time
from typing import Any

from cluster.runtime.disk import RealDisk

FRAME_BYTES = 200
_FILE_BYTES = 4 << 20
_ROUND_TRIPS = 2000
_SAMPLE_S = 0.5
_ECHO = """
import socket, sys
with socket.create_server(("127.0.0.1", 0)) as server:
    print(server.getsockname()[1], flush=True)
    peer = server.accept()[0]
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := peer.recv(65536):
        peer.sendall(data)
"""
PACKAGES = ("aiohttp", "uvloop", "msgspec", "google-crc32c", "numpy")


def environment() -> dict[str, Any]:
    """Describe the machine and the parameters of the Raft benchmark."""
    return {**machine(), "value_bytes": 100, "replicas": 3}


def machine() -> dict[str, Any]:
    """Describe the hardware, kernel, Python and package versions."""
    return {
        "cpus": os.cpu_count(),
        "cpu": _cpu_model(),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "packages": {name: importlib.metadata.version(name) for name in PACKAGES},
    }


def disk_floor(directory: Path, seconds: float) -> dict[str, float]:
    """Measure the latency of a small synced write into a preallocated file, in milliseconds."""
    disk = RealDisk(directory)
    file = disk.open("floor", create=True)
    try:
        file.write_at(0, bytes(_FILE_BYTES))
        file.sync()
        taken: list[float] = []
        end, offset, data = perf_counter() + seconds, 0, b"x" * FRAME_BYTES
        while (begun := perf_counter()) < end:
            file.write_at(offset, data)
            file.sync()
            taken.append(perf_counter() - begun)
            offset = (offset + FRAME_BYTES) % (_FILE_BYTES - FRAME_BYTES)
    finally:
        file.close()
        disk.remove("floor")
        disk.close()
    return _quantiles(taken)


def python_loop_ms() -> float:
    """Measure the machine's speed: the CPU time of ``sum(n * n for n in range(10**6))``, best of three."""

    def once_ms() -> float:
        began_s = thread_time()
        sum(number * number for number in range(10**6))
        return 1e3 * (thread_time() - began_s)

    return min(once_ms() for _ in range(3))


def loopback_floor() -> dict[str, float]:
    """Measure a plain TCP round trip to another process, in milliseconds."""
    with subprocess.Popen([sys.executable, "-c", _ECHO], stdout=subprocess.PIPE, text=True) as echo:  # noqa: S603  our own
        assert echo.stdout is not None, "its output is a pipe"
        with socket.create_connection(("127.0.0.1", int(echo.stdout.readline())), timeout=10) as peer:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            taken = [_round_trip(peer, b"x" * FRAME_BYTES) for _ in range(_ROUND_TRIPS)]
    return _quantiles(taken)


async def wait_until_quiet(share: float, timeout_s: float) -> None:
    """Wait up to `timeout_s` until other processes use less than `share` of the machine."""
    for _ in range(int(timeout_s / _SAMPLE_S)):
        foreign = OtherLoad(())
        await asyncio.sleep(_SAMPLE_S)
        if foreign.share() < share:
            return


def cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU time that these processes have used, in seconds."""
    return sum(_ticks(pid) for pid in pids) / os.sysconf("SC_CLK_TCK")


def memory_mib(pids: Sequence[int]) -> float:
    """Return the resident memory of the largest of these processes."""
    pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids]
    return max(pages) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)


class OtherLoad:
    """Measure CPU time used by processes other than `pids` and this one."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = (os.getpid(), *pids)
        self._began = self._read()

    def share(self) -> float:
        """Return their share of the machine's CPU time since construction, from 0 to 1."""
        busy, total, own = (now - then for now, then in zip(self._read(), self._began, strict=True))
        return max(0.0, busy - own) / max(1, total)

    def _read(self) -> tuple[int, int, int]:
        fields = [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
        total = sum(fields[:8])
        return total - fields[3] - fields[4], total, sum(_ticks(pid) for pid in self._pids)


def _round_trip(peer: socket.socket, data: bytes) -> float:
    begun = perf_counter()
    peer.sendall(data)
    left = len(data)
    while left:
        left -= len(peer.recv(left))
    return perf_counter() - begun


def _quantiles(taken: list[float]) -> dict[str, float]:
    taken.sort()
    return {"p50_ms": taken[len(taken) // 2] * 1e3, "p99_ms": taken[len(taken) * 99 // 100] * 1e3}


def _ticks(pid: int) -> int:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return 0
    fields = stat.rpartition(")")[2].split()
    return int(fields[11]) + int(fields[12])


def _cpu_model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()
