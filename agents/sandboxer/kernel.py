from __future__ import annotations

import contextlib
import os
import signal
import time
from typing import Final

from agents.sandboxer import linux
from agents.sandboxer.events import ExitStatus


class LinuxKernel:
    """The real implementation of the `Kernel` interface, which the simulator replaces."""

    def boot_id(self) -> str:
        """Random id of this boot."""
        return linux.boot_id()

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, for display only."""
        return time.time_ns() // 1_000_000

    def stat(self, pid: int) -> linux.ProcessStat | None:
        """Return the process that currently has `pid`, or None."""
        return linux.process_stat(pid)

    def open_process(self, pid: int) -> int:
        """Open a pidfd for the process that currently has `pid`. Raises OSError if there is none."""
        return os.pidfd_open(pid)

    def signal(self, pidfd: int, number: int) -> bool:
        """Send a signal (0 only probes). Return False if the process was already reaped."""
        try:
            signal.pidfd_send_signal(pidfd, number)
        except ProcessLookupError:
            return False
        return True

    def wait(self, pidfd: int) -> ExitStatus | None:
        """Reap a child, or return None if it is still running. Raises ChildProcessError if it is not our child."""
        result = os.waitid(os.P_PIDFD, pidfd, os.WEXITED | os.WNOHANG)
        if result is None:
            return None
        code = result.si_status if result.si_code == os.CLD_EXITED else None
        return ExitStatus(code, None if code is not None else result.si_status)

    def reaped_status(self, pidfd: int) -> int | None:
        """Return the wait status of any reaped process, or None if it is unreaped or the kernel is too old."""
        return linux.exit_status_of_pidfd(pidfd)

    def can_read_zombie_status(self) -> bool:
        """Return whether /proc shows this process the wait status of other processes' zombies."""
        return os.geteuid() == 0

    def read(self, fd: int, size: int) -> bytes:
        """Read from a non-blocking pipe. Return b"" at EOF. Raises BlockingIOError if it is empty."""
        return os.read(fd, size)

    def drain_eventfd(self, fd: int) -> None:
        """Reset an eventfd's counter."""
        with contextlib.suppress(OSError):
            os.eventfd_read(fd)

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        os.close(fd)

    def children(self) -> list[int]:
        """Return the PIDs of our children, including zombies. Raises OSError if /proc lacks the list."""
        with open(f"/proc/self/task/{os.getpid()}/children", encoding="ascii") as file:
            return [int(pid) for pid in file.read().split()]

    def reap(self, pid: int) -> None:
        """Reap a child if it has exited."""
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


LINUX: Final = LinuxKernel()
