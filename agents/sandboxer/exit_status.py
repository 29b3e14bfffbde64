from __future__ import annotations

import os
from typing import TYPE_CHECKING

from agents.sandboxer import events as ev

if TYPE_CHECKING:
    from agents.sandboxer.surroundings import Kernel


def adopted_wait_status(kernel: Kernel, pid: int, pidfd: int) -> int | None:
    """Return the wait status of an exited process that is not our child, or None if it is not available yet."""
    status = kernel.reaped_status(pidfd)
    return zombie_wait_status(kernel, pid, pidfd) if status is None else status


def zombie_wait_status(kernel: Kernel, pid: int, pidfd: int) -> int | None:
    """Read an unreaped process's wait status from /proc. Requires root."""
    stat = kernel.stat(pid)
    if stat is None or not stat.zombie or not kernel.can_read_zombie_status():
        return None
    return stat.wait_status if kernel.signal(pidfd, 0) else None  # still unreaped, so the PID was not reused


def decode_wait_status(status: int | None) -> ev.ExitStatus:
    """Decode a wait status. None becomes an unknown status."""
    if status is None:
        return ev.ExitStatus(None, None, "the exit status is no longer available from the kernel")
    code = os.waitstatus_to_exitcode(status)
    return ev.ExitStatus(code, None) if code >= 0 else ev.ExitStatus(None, -code)
