from __future__ import annotations

import os
from typing import TYPE_CHECKING

from agents.sandboxer import events as ev

if TYPE_CHECKING:
    from agents.sandboxer.surroundings import Kernel


def of_stranger(kernel: Kernel, pid: int, pidfd: int) -> int | None:
    """Return the wait status of an exited process that is not our child, or None if it is not available yet."""
    status = kernel.told(pidfd)
    return of_zombie(kernel, pid, pidfd) if status is None else status


def of_zombie(kernel: Kernel, pid: int, pidfd: int) -> int | None:
    """Read an unreaped process's wait status from /proc. Requires root."""
    stat = kernel.stat(pid)
    if stat is None or not stat.zombie or not kernel.sees_zombies():
        return None
    return stat.wait_status if kernel.signal(pidfd, 0) else None  # still unreaped, so the PID was not reused


def decoded(status: int | None) -> ev.Status:
    """Decode a wait status. None becomes an unknown status."""
    if status is None:
        return ev.Status(None, None, "the exit status is no longer available from the kernel")
    code = os.waitstatus_to_exitcode(status)
    return ev.Status(code, None) if code >= 0 else ev.Status(None, -code)
