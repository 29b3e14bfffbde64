"""Find cgroups on the host, whichever cgroup version it has."""

from __future__ import annotations

import os
from pathlib import Path

from agents.sandboxer.cgroups import detect


def usable_kinds(mounts: detect.Mounts) -> tuple[str, ...]:
    """Return the values of ``agent.cgroups`` that enforce limits with these mounts. ``auto`` chooses the first.

    A controller belongs to only one hierarchy, so the v2 backend is unusable once v1 has the memory controller.
    """
    if "memory" not in mounts.v1:
        return ("v2",)
    return ("hybrid", "v1") if mounts.v2 else ("v1",)


HOST_KINDS = usable_kinds(detect.read_mounts())
IS_V2 = HOST_KINDS == ("v2",)
MEMORY_LIMIT = "memory.max" if IS_V2 else "memory.limit_in_bytes"


def controller_root(controller: str) -> Path:
    """Return the mount point of the hierarchy that has a controller. `controller` is its name in cgroup v1."""
    mounts = detect.read_mounts()
    return Path(mounts.v2 if IS_V2 else mounts.v1[controller])


def find_cgroups(pattern: str) -> list[Path]:
    """Return the cgroups of all hierarchies whose path ends with a match of the glob `pattern`.

    `Path.glob` would raise FileNotFoundError if any cgroup were removed during the search.
    """
    cgroups = (Path(path) for path, _, _ in os.walk("/sys/fs/cgroup"))
    return [path for path in cgroups if path.match(pattern)]
