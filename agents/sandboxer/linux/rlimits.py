"""Apply a job's ``ulimits``. See getrlimit(2).

A limit is never raised above the hard limit that the workload inherits, even where the sandboxer could do that. The
field therefore grants nothing that the program could not take itself. A higher value is lowered and reported instead
of refused, because many Compose files ask for unlimited locked memory that their programs do not need.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterable

from agents.sandboxer.messages import Ulimit
from agents.sandboxer.spec import RLIMITS


def granted(wanted: Ulimit) -> Ulimit:
    """Return `wanted`, lowered to this process's hard limit."""
    ceiling = resource.getrlimit(RLIMITS[wanted.name])[1]
    return Ulimit(wanted.name, min(wanted.soft, ceiling, key=unsigned), min(wanted.hard, ceiling, key=unsigned))


def unsigned(value: int) -> int:
    """Return a limit as the kernel stores it. Unlimited, which is -1, becomes the highest value."""
    return value % (1 << 64)


def apply(ulimits: Iterable[Ulimit]) -> None:
    """Set the limits of this process."""
    for limit in map(granted, ulimits):
        resource.setrlimit(RLIMITS[limit.name], (limit.soft, limit.hard))


def report_lowered(ulimits: Iterable[Ulimit], stderr: int) -> None:
    """Write a line to the workload's log for each limit that it does not get."""
    for wanted in ulimits:
        if (limit := granted(wanted)) != wanted:
            asked = "unlimited" if wanted.hard < 0 else wanted.hard
            line = f"skerry: ulimit {limit.name} is {limit.hard}, not {asked}; raise the hard limit of the node's agent"
            os.write(stderr, f"{line}\n".encode())
