from __future__ import annotations

import os

from agents.sandboxer.cgroups import base
from agents.sandboxer.cgroups.base import CgroupError
from agents.sandboxer.cgroups.v1 import V1


class Hybrid(V1):
    """The v1 backend plus ``cgroup.kill`` from the controller-less v2 hierarchy, which kills atomically."""

    kind = "cgroup-hybrid"

    def __init__(self, mounts: dict[str, str], unified: str, tree: str) -> None:
        super().__init__(mounts, tree)
        self._unified = os.path.join(unified, tree)
        self._other_trees = [*self._other_trees, self._unified]

    def prepare(self) -> None:
        """See `Backend.prepare`."""
        super().prepare()
        probe = f"{self._unified}/probe@0"
        os.mkdir(probe)
        try:
            if not os.path.exists(f"{probe}/cgroup.kill"):
                raise CgroupError("the v2 hierarchy has no cgroup.kill (Linux < 5.14)")
        finally:
            os.rmdir(probe)

    def kill(self, name: str) -> None:
        """See `Backend.kill`."""
        try:
            base.write(f"{self._unified}/{name}/cgroup.kill", "1")
        except FileNotFoundError:
            return
        if set(self.members(name)) - set(base.processes(f"{self._unified}/{name}")):
            super().kill(name)  # a process has joined v1 but not yet v2
