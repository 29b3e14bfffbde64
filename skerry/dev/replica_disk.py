"""The data directory of a replica in a temporary cluster, which faults may damage."""

from __future__ import annotations

import asyncio
import os
import secrets
import threading
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from agents.sandboxer.linux import syscalls
from cluster.faults.effects import NodeAction, NodeEvidence
from cluster.faults.loop_disk import STAMP_INTERVAL_S, LoopDisk, LoopDiskFailed
from cluster.runtime.trees import remove_tree
from raft.storage.segments import SEGMENT_HEADER_BYTES, segment_number
from skerry.errors import DevError

T = TypeVar("T")

SIZE_BYTES: Final = 8 << 30
"""The image is sparse, so it takes only the space that the replica writes."""
ROT_BYTES_MIN: Final = 4_096
"""Smaller logs are not corrupted: damage to their only frame would look like a torn write."""
FILES_NAMED_MAX: Final = 16
_CHUNK_BYTES: Final = 1 << 20
_MS_SLAVE: Final = 0x8_0000


class ReplicaDisk:
    """A new data directory that can be wiped or corrupted. On a loop disk it can also lose power.

    The loop disk is mounted in a namespace that only the replica and one thread of the supervisor use. So the kernel
    frees it when those two end, even after SIGKILL. A namespace for the whole cluster would be held by any sandboxer.

    Args:
        directory: The data directory. With a loop disk it is a symbolic link, which dangles outside the namespace.
        is_loop: Use a loop disk, which needs root.

    Attributes:
        launcher: After `create`, the prefix of the replica's command.
    """

    def __init__(self, directory: Path, *, is_loop: bool) -> None:
        self.launcher: tuple[str, ...] = ()
        self.is_loop = is_loop
        self._directory = directory
        self._loop_disk = LoopDisk(directory.with_suffix(".ext4"), directory.with_suffix(".mount"))
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._calls = 0
        self._clean_ns = 0
        """The Unix time of the last power cut or wipe. No earlier write can be lost."""
        self._has_image = False
        self._stamping: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether the replica must not start yet."""
        return self._calls > 0

    async def create(self) -> None:
        """Create the directory. Raises DevError, also if it exists: faults must never reach earlier data."""
        await self._call(self._create)
        if self.is_loop:
            self._stamping = asyncio.create_task(self._keep_stamping())

    async def _keep_stamping(self) -> None:
        while True:
            await asyncio.get_running_loop().run_in_executor(self._thread, self._loop_disk.stamp)
            await asyncio.sleep(STAMP_INTERVAL_S)

    async def power_off(self, action: NodeAction) -> NodeEvidence:
        """After the replica has exited, carry out the action or else discard its unsynced writes. Raises DevError."""
        return await self._call(lambda: self._power_off(action))

    async def close(self) -> None:
        """Remove the loop disk of a replica that has exited. Raises DevError."""
        if self._stamping is not None:
            self._stamping.cancel()
        try:
            if self._has_image:
                await self._call(self._loop_disk.remove)
        finally:
            self._thread.shutdown(wait=False)

    async def _call(self, function: Callable[[], T]) -> T:
        self._calls += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, function)
        except (OSError, LoopDiskFailed) as error:
            raise DevError(f"cannot change the disk of {self._directory.name}: {error}") from None
        finally:
            self._calls -= 1

    def _create(self) -> None:
        if not self.is_loop:
            self._directory.mkdir(mode=0o700)
            return
        self._directory.symlink_to(self._loop_disk.data)
        syscalls.unshare(syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", None, syscalls.MS_REC | _MS_SLAVE)  # the host's unmounts still arrive
        self._loop_disk.create(SIZE_BYTES)
        self._has_image = True
        namespace = f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/mnt"
        # A paused replica would not act on the SIGTERM of ``--die-with``, and would hold the loop device for ever.
        self.launcher = ("nsenter", f"--mount={namespace}", "--wd=.", "--", "setpriv", "--pdeathsig=KILL", "--")

    def _power_off(self, action: NodeAction) -> NodeEvidence:
        if action.wipe:
            erased_files = self._wipe()
            return NodeEvidence(erased_files=erased_files, undamaged=not erased_files)
        if action.flip_bit:
            flipped_bit = _flip_log_bit(self._directory)
            return NodeEvidence(flipped_bit=flipped_bit, undamaged=not flipped_bit)
        if not self.is_loop:
            raise DevError(f"cannot cut the power of {self._directory.name}: it has no loop disk")
        before = _checksums(self._directory)
        segments = (path for path in _files(self._directory) if segment_number(path.name) is not None)
        written_ns = max((path.stat().st_ctime_ns for path in segments), default=0)
        is_idle = written_ns <= self._clean_ns
        writeback_ns = self._loop_disk.cut_power(self._clean_ns)
        self._mark_clean()
        changed = sorted({name for name, _ in before ^ _checksums(self._directory)})
        return NodeEvidence(
            unsynced_files=tuple(changed[-FILES_NAMED_MAX:]),
            written_back=not is_idle and written_ns <= writeback_ns,
            is_idle=is_idle,
        )

    def _mark_clean(self) -> None:
        self._clean_ns = time.time_ns()
        self._loop_disk.stamp()

    def _wipe(self) -> int:
        count = len(_files(self._directory))
        target = self._loop_disk.data if self.is_loop else self._directory
        remove_tree(target)
        target.mkdir(mode=0o700)
        if self.is_loop:
            self._loop_disk.sync()  # or the next power cut would bring the files back
            self._mark_clean()
        return count


def _flip_log_bit(directory: Path) -> str:
    """Durably flip a bit in the first quarter of the oldest log segment. Return its place, or "" for a short log.

    This avoids the last frame, because recovery treats a damaged last frame as a torn write.
    """
    for segment in sorted(path for path in directory.iterdir() if segment_number(path.name) is not None):
        with segment.open("r+b") as file:
            content = file.read(_CHUNK_BYTES).rstrip(b"\0")
            if len(content) < ROT_BYTES_MIN:
                continue
            offset = secrets.choice(range(SEGMENT_HEADER_BYTES, len(content) // 4))
            bit = secrets.randbelow(8)
            os.pwrite(file.fileno(), bytes([content[offset] ^ (1 << bit)]), offset)
            os.fsync(file.fileno())
        return f"bit {bit} of byte {offset} in {segment.name}"
    return ""


def _files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


def _checksums(directory: Path) -> set[tuple[str, int]]:
    """Return the relative path and the CRC-32 of each file."""
    checksums = set()
    for path in _files(directory):
        checksum = 0
        with path.open("rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                checksum = zlib.crc32(chunk, checksum)
        checksums.add((str(path.relative_to(directory)), checksum))
    return checksums
