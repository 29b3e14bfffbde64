"""Reclaim disk space from ended attempts, and taint the node while its disk is full.

A full disk evicts no running workload: it may be the one that frees space again.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from agents.logs import started_ns
from agents.node.disk_space import HEADROOM_PERCENT, is_full
from agents.sandboxer.output import TEMPORARY, VAR_TEMPORARY, WORK
from agents.sandboxer.protocol import OUTPUT_DIRECTORY, directory_name
from agents.storage.tools import run_tool
from cluster.runtime.trees import removal_command
from scheduler.model.agent_protocol import Key
from scheduler.model.provisional import is_provisional
from scheduler.model.types import DISK_PRESSURE, Taint, TaintEffect

log = structlog.get_logger(__name__)

DISK_PRESSURE_TAINT: Final = Taint(DISK_PRESSURE, "", TaintEffect.NO_SCHEDULE)
TAINT_HOLD_S: Final = 60.0
"""How long the taint outlasts a shortage. Workloads that fail on a full disk free space, and would otherwise be placed
here again immediately.
"""
COLLECT_TIMEOUT_S: Final = 30.0
"""Longest time that one collection may delay a start. The next one continues its work."""


class DiskPressure:
    """Track whether the node should carry the disk-pressure taint.

    Args:
        is_full: Checks the disk. Called on every `taints` call.
    """

    def __init__(self, is_full: Callable[[], bool]) -> None:
        self._is_full = is_full
        self._until_s = 0.0

    def taints(self, now_s: float) -> tuple[Taint, ...]:
        """Return the disk-pressure taint, if it applies at monotonic time `now_s`."""
        if self._is_full():
            self._until_s = now_s + TAINT_HOLD_S
        return (DISK_PRESSURE_TAINT,) if now_s < self._until_s else ()


class DiskCollector:
    """Delete the files of ended attempts, oldest first, while the disk is short of space.

    Working directories go first. Logs go only if the disk is still full, or too full for the attempt about to start.

    Args:
        directory: The agent's directory.
    """

    def __init__(self, directory: Path) -> None:
        self._attempts = directory.absolute() / OUTPUT_DIRECTORY
        self._lock = asyncio.Lock()
        self._visited: set[Path] = set()

    async def before_start(self, requests: Callable[[], dict[Key, int]], starting_bytes: int) -> None:
        """Run `collect`, unless the new attempt requests no storage and the disk has its headroom."""
        with suppress(OSError):
            if starting_bytes or self._is_short(0, HEADROOM_PERCENT):
                await self.collect(requests, starting_bytes)

    async def collect(self, requests: Callable[[], dict[Key, int]], starting_bytes: int = 0) -> None:
        """Free space if needed. Errors are logged, not raised.

        Args:
            requests: Returns the storage request, in bytes, of every attempt that has not ended.
            starting_bytes: The storage request of the attempt about to start, if any.
        """
        try:
            async with asyncio.timeout(COLLECT_TIMEOUT_S), self._lock:
                await self._collect(requests(), starting_bytes)
        except OSError as error:
            log.warning("disk garbage collection did not finish", why=repr(error))

    async def _collect(self, requests: dict[Key, int], starting_bytes: int) -> None:
        # Requests count in full: finding out how much of them is already written would mean walking live directories.
        requested_bytes = sum(requests.values())
        if not self._attempts.is_dir() or not self._is_short(requested_bytes, HEADROOM_PERCENT):
            return
        active = {directory_name(*key) for key in requests}
        names = [
            name for name in os.listdir(self._attempts) if _attempt(name) not in active and _epoch(name) is not None
        ]
        ended = [self._attempts / name for name in sorted(names, key=lambda name: (_epoch(name), name))]
        if ended and is_provisional(_epoch(ended[-1].name) or 0):
            ended.sort(key=started_ns)
        self._visited &= {*ended, *(path / WORK for path in ended)}
        for path in ended:
            if path / WORK not in self._visited and self._is_short(requested_bytes, HEADROOM_PERCENT):
                await self._empty(path / WORK)
        for path in ended:
            if not is_full(self._attempts) and not self._is_short(starting_bytes, 0):
                break
            if path not in self._visited:
                await self._empty(path)

    def _is_short(self, needed_bytes: int, headroom_percent: int) -> bool:
        disk = os.statvfs(self._attempts)
        spare_bytes = (disk.f_bavail - disk.f_blocks * headroom_percent // 100) * disk.f_frsize
        return spare_bytes < needed_bytes or disk.f_favail < disk.f_files * headroom_percent // 100

    async def _empty(self, path: Path) -> None:
        for name in (TEMPORARY, VAR_TEMPORARY):
            with suppress(OSError):
                (path / name).rmdir()
        if _has_entries(path):
            await run_tool(*removal_command(path, keep_top=True))
            log.info("deleted files of an ended attempt", path=str(path), complete=not _has_entries(path))
        self._visited.add(path)


def _attempt(name: str) -> str:
    """Return the directory name of the attempt that a directory, perhaps an init container's, belongs to."""
    allocation, _, epoch = name.partition("@")
    return f"{'_'.join(allocation.split('_')[:2])}@{epoch}"


def _epoch(name: str) -> int | None:
    epoch = name.partition("@")[2]
    return int(epoch) if epoch.isdecimal() else None


def _has_entries(path: Path) -> bool:
    try:
        with os.scandir(path) as entries:
            return not path.is_symlink() and any(entries)
    except OSError as error:
        return isinstance(error, PermissionError)
