"""Let the agents of one machine download an image only once.

``images.shared_dir`` has a lock file for each image, which lists the directories of the last download. The next agent
takes hard links from there, so the shared directory holds no layers and needs no eviction.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

POLL_S: Final = 0.1


class SharedDownload:
    """One agent's turn to download an image. Sharing only saves time, so no method raises OSError."""

    def __init__(self, directory: str, name: str) -> None:
        self._fd: int | None = None
        self._is_locked = False
        if directory:
            with suppress(OSError):
                Path(directory).mkdir(0o700, exist_ok=True)
                self._fd = os.open(Path(directory, name), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)

    async def wait_for_turn(self, stall_s: float) -> None:
        """Wait while another agent's download makes progress. A fault may have paused that agent."""
        touched_ns, deadline_s = 0, time.monotonic() + stall_s
        with suppress(OSError):
            while self._fd is not None and time.monotonic() < deadline_s:
                with suppress(BlockingIOError):
                    fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    self._is_locked = True
                    return
                previous_ns, touched_ns = touched_ns, os.fstat(self._fd).st_mtime_ns
                if touched_ns != previous_ns:
                    deadline_s = time.monotonic() + stall_s
                await asyncio.sleep(POLL_S)

    def link(self, blobs: Sequence[str], target: Path) -> None:
        """Link the blobs that the last download still has into the directory `target`."""
        if self._fd is None:
            return
        with suppress(OSError):
            for source in filter(None, os.pread(self._fd, 1 << 14, 0).split(b"\0")):
                for blob in blobs:
                    with suppress(OSError):
                        os.link(Path(os.fsdecode(source), blob), target / blob)

    def report_progress(self) -> None:
        """Keep the other agents waiting."""
        if self._fd is not None and self._is_locked:
            with suppress(OSError):
                os.utime(self._fd)

    def finish(self, directories: Iterable[Path]) -> None:
        """End the turn, and name the directories in which the blobs are now and will be later."""
        if self._fd is not None and self._is_locked:
            with suppress(OSError):
                length = os.pwrite(self._fd, b"\0".join(map(os.fsencode, directories)), 0)
                os.ftruncate(self._fd, length)
        self.close()

    def close(self) -> None:
        """End the turn, unless it has ended."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
