"""The names and limits that a workload's spec may use, and how its epoch is fenced. `messages.Spec` is the spec."""

from __future__ import annotations

import re
from typing import Final

PROVISIONAL_BASE: Final = 1 << 52
"""Epochs from here up were assigned without a quorum. They are not ordered with any other epoch."""
ANY_ALLOCATION: Final = "*"
"""Has two floors, which apply to every allocation: one for committed epochs and one for provisional epochs."""
FENCES_KEPT: Final = 4096
FENCES_MAX: Final = 3 * FENCES_KEPT
"""Above this many floors, all but the highest `FENCES_KEPT` committed and provisional ones are merged."""
STOP: Final = "stop"
CPUS_MAX: Final = 4096
DEVICE_PATTERN: Final = re.compile(r"^/dev(/[A-Za-z0-9][A-Za-z0-9_.:-]{0,63}){1,4}\Z")
USER_ID_MAX: Final = 65_535
GROUPS_MAX: Final = 64
CAPABILITIES: Final = {
    "CHOWN": 0, "DAC_OVERRIDE": 1, "FOWNER": 3, "FSETID": 4, "KILL": 5, "SETGID": 6, "SETUID": 7, "SETPCAP": 8,
    "NET_BIND_SERVICE": 10, "NET_RAW": 13, "SYS_CHROOT": 18, "MKNOD": 27, "AUDIT_WRITE": 29, "SETFCAP": 31,
}  # fmt: skip
"""The capabilities that a workload may have in its user namespace, with their numbers. It is Docker's default set."""
RLIMITS: Final = {
    "cpu": 0, "fsize": 1, "data": 2, "stack": 3, "core": 4, "rss": 5, "nproc": 6, "nofile": 7, "memlock": 8, "as": 9,
    "locks": 10, "sigpending": 11, "msgqueue": 12,
}  # fmt: skip
"""The resource limits that a job may set, with their numbers. Those for scheduling priority are left out."""
PROCESS: Final = "process"
OCI: Final = "oci"
WASM: Final = "wasm"
TESTING: Final = "its smoke run has not finished"
SIGTERM: Final = 15

Key = tuple[str, int]
"""(allocation, epoch)"""


def fence_scope(allocation: str, epoch: int) -> str:
    """Name the epochs that are ordered with this one: all committed ones of its allocation, or only itself."""
    if epoch < PROVISIONAL_BASE:
        return allocation
    return f"{allocation}@" if allocation == ANY_ALLOCATION else f"{allocation}@{epoch}"


def merge_old_fences(floors: dict[str, int]) -> dict[str, int]:
    """Bound the floors by scope: merge all but the highest into those of `ANY_ALLOCATION`.

    Every fenced epoch stays fenced. So does an attempt that was placed before thousands of others on this node and has
    still not started. It is reported as lost, and replaced. Dropping old floors instead would let a stale start run.
    """
    if len(floors) <= FENCES_MAX:
        return floors
    merged: dict[str, int] = {}
    for is_provisional in (False, True):
        group = {scope: epoch for scope, epoch in floors.items() if (epoch >= PROVISIONAL_BASE) == is_provisional}
        # Compare epochs and not positions: the attempts of one plan share an epoch, and some may still have to start.
        lowest_kept = min(sorted(group.values())[-FENCES_KEPT:], default=0)
        merged |= {scope: epoch for scope, epoch in group.items() if epoch >= lowest_kept}
        if highest_old := max((epoch for epoch in group.values() if epoch < lowest_kept), default=0):
            shared = fence_scope(ANY_ALLOCATION, highest_old)
            merged[shared] = max(merged.get(shared, 0), highest_old)
    return merged
