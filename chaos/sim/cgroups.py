from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from agents.sandboxer.cgroups.base import CgroupBackend, Limits

if TYPE_CHECKING:
    from chaos.sim.kernel import Kernel

CGROUP_ROOT: Final = "/sim"
CPU_SHARE: Final = 10
"""A simulated workload uses 1/CPU_SHARE of a CPU."""


class Supervisor(Protocol):
    """The part of a sandboxer's system call layer that the cgroup tree uses."""

    def sync_from_kernel(self) -> None:
        """Order the kernel's past trace events before the sandboxer's future ones."""
        ...

    def sync_to_kernel(self) -> None:
        """Order the sandboxer's past trace events before the kernel's future ones."""
        ...

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1."""
        ...


@dataclass(slots=True)
class Cgroup:
    """One cgroup."""

    limits: Limits
    identity: bytes
    created_ns: int
    oom_kills: int = 0
    watchers: list[Callable[[], None]] = field(default_factory=list)
    """Callbacks for OOM kills."""


class SimCgroups(CgroupBackend):
    """The cgroup tree of one boot. Implements the sandboxer's cgroup backend and survives sandboxer restarts."""

    kind = "cgroup-sim"

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._groups: dict[str, Cgroup] = {}
        self._lease: bytes | None = None
        self.supervisor: Supervisor | None = None
        """The sandboxer that currently manages these cgroups."""

    def group(self, name: str) -> Cgroup | None:
        """Return the cgroup with this name, if any."""
        return self._groups.get(name)

    def count_oom(self, name: str) -> None:
        """Record an OOM kill in a cgroup and notify its watchers."""
        group = self._groups.get(name)
        if group is not None:
            group.oom_kills += 1
            for watcher in list(group.watchers):
                watcher()

    def prepare(self) -> None:
        """Do nothing: the tree needs no setup."""

    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity attribute."""
        if name in self._groups:
            raise FileExistsError(17, "the group exists", name)
        self._groups[name] = Cgroup(limits, identity, self._kernel.timers.now_ns())

    def join_fds(self, name: str) -> list[int]:
        """Return no descriptors: the simulated spawner derives the cgroup from the launch plan."""
        return []

    def identity(self, name: str) -> bytes | None:
        """Return the identity attribute of a cgroup."""
        group = self._groups.get(name)
        return None if group is None else group.identity

    def write_identity(self, name: str, identity: bytes) -> None:
        """Replace the identity attribute of a cgroup."""
        self._groups[name].identity = identity

    def names(self) -> list[str]:
        """Return all cgroup names, sorted."""
        return sorted(self._groups)

    def members(self, name: str) -> list[int]:
        """Return the PIDs in a cgroup."""
        if self.supervisor is not None:
            self.supervisor.sync_from_kernel()
        return [process.pid for process in self._kernel.members(name)] if name in self._groups else []

    def kill(self, name: str) -> None:
        """Kill every process in a cgroup."""
        if self.supervisor is not None:
            self.supervisor.sync_to_kernel()
        self._kernel.kill_group(name)

    def usage(self, name: str) -> tuple[int, int, int]:
        """Return made-up usage: (CPU nanoseconds, memory bytes, process count)."""
        group = self._groups.get(name)
        if group is None:
            return 0, 0, 0
        age_ns = self._kernel.timers.now_ns() - group.created_ns
        return age_ns // CPU_SHARE, group.limits.memory_bytes // 2, len(self.members(name))

    def oom_kills(self, name: str) -> int:
        """Return the number of OOM kills in a cgroup."""
        group = self._groups.get(name)
        return 0 if group is None else group.oom_kills

    def watch_oom(self, name: str) -> int:
        """Return a descriptor that becomes readable on an OOM kill, or -1."""
        return -1 if self.supervisor is None else self.supervisor.watch_oom(name)

    def remove(self, name: str) -> bool:
        """Remove a cgroup. Return False if it still has processes."""
        if self.members(name):
            return False
        self._groups.pop(name, None)
        return True

    def remove_tree(self) -> bool:
        """Remove the whole tree. Return False if it still has cgroups."""
        if self._groups:
            return False
        self._lease = None
        return True

    def path(self, name: str) -> str:
        """Return the path of a cgroup."""
        return f"{CGROUP_ROOT}/{name}"

    def tree_path(self) -> str:
        """Return the path of the tree's root."""
        return CGROUP_ROOT

    def save_lease(self, lease: bytes) -> None:
        """Store the node's lease on the tree."""
        self._lease = lease

    def load_lease(self) -> bytes | None:
        """Return the stored lease, if any."""
        return self._lease
