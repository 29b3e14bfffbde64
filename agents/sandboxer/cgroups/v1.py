"""Backends for cgroup v1 (one hierarchy per controller) and hybrid mode.

The ``pids`` hierarchy holds the cgroup names and identities, so it is created first and removed last. Swap is disabled.
v1 has no ``cgroup.kill``, so a cgroup is frozen while its members are killed, to stop forks from escaping.
"""

from __future__ import annotations

import contextlib
import os
import time
from typing import Final

from agents.sandboxer.cgroups import base
from agents.sandboxer.cgroups.base import CgroupBackend, CgroupError, Limits
from agents.sandboxer.linux.syscalls import write_kernel_file

CONTROLLERS: Final = ("pids", "memory", "cpu", "cpuacct", "freezer")
FREEZE_NS_MAX: Final = 200_000_000
SHARES: Final = 1024
"""The kernel's default ``cpu.shares``, used here for a request of one CPU."""


class V1(CgroupBackend):
    """The cgroup v1 backend. `mounts` maps each controller to its mount point."""

    kind = "cgroup-v1"

    def __init__(self, mounts: dict[str, str], tree: str) -> None:
        missing = [controller for controller in CONTROLLERS if controller not in mounts]
        if missing:
            raise CgroupError(f"no v1 hierarchy of {', '.join(missing)}")
        self._trees = {controller: os.path.join(mounts[controller], tree) for controller in CONTROLLERS}
        self._other_trees = sorted(set(self._trees.values()) - {self._trees["pids"]})

    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits."""
        with base.probing(self):
            for tree in (self._trees["pids"], *self._other_trees):
                base.make_tree(tree)
            base.lock_tree(self._trees["pids"])
            base.limit_tree_memory(f"{self._trees['memory']}/memory.limit_in_bytes")
            self._sweep()

    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity. On OSError, nothing is left behind."""
        try:
            for tree in (self._trees["pids"], *self._other_trees):
                os.mkdir(f"{tree}/{name}")
            base.set_identity(self._dir("pids", name), identity)
            self._set_limits(name, limits)
        except OSError:
            self.remove(name)
            raise

    def _set_limits(self, name: str, limits: Limits) -> None:
        cpu, memory = self._dir("cpu", name), self._dir("memory", name)
        if limits.cpu_millicores:
            write_kernel_file(f"{cpu}/cpu.cfs_period_us", str(base.PERIOD_US))
            write_kernel_file(f"{cpu}/cpu.cfs_quota_us", str(limits.quota_us))
        if limits.cpu_request_millicores:
            write_kernel_file(f"{cpu}/cpu.shares", str(limits.weight * SHARES // 100))
        if limits.memory_bytes:
            write_kernel_file(f"{memory}/memory.limit_in_bytes", str(limits.memory_bytes))
            with contextlib.suppress(FileNotFoundError):  # a kernel without swap accounting
                write_kernel_file(f"{memory}/memory.memsw.limit_in_bytes", str(limits.memory_bytes))
        with contextlib.suppress(OSError):
            write_kernel_file(f"{memory}/memory.swappiness", "0")
        if limits.pids:
            write_kernel_file(f"{self._dir('pids', name)}/pids.max", str(limits.pids))

    def join_fds(self, name: str) -> list[int]:
        """Open the ``cgroup.procs`` files that a process writes "0" to in order to join. The caller closes them."""
        files = [f"{tree}/{name}/cgroup.procs" for tree in (self._trees["pids"], *self._other_trees)]
        return _open_all(files)

    def members(self, name: str) -> list[int]:
        """Return the members across all hierarchies, because a process may have joined only some."""
        found: set[int] = set()
        for tree in (self._trees["pids"], *self._other_trees):
            found.update(base.processes(f"{tree}/{name}"))
        return sorted(found)

    def kill(self, name: str) -> None:
        """SIGKILL every process in the cgroup and its descendants, even if they are forking."""
        if not self.members(name):
            return
        freezer = f"{self._dir('freezer', name)}/freezer.state"
        try:
            self._freeze(freezer)
            base.kill_members(self, name)
        finally:
            with contextlib.suppress(FileNotFoundError):
                write_kernel_file(freezer, "THAWED")  # a frozen process handles even SIGKILL only after thawing

    def _freeze(self, freezer: str) -> None:
        deadline = time.monotonic_ns() + FREEZE_NS_MAX
        with contextlib.suppress(OSError):
            write_kernel_file(freezer, "FROZEN")
            while base.read(freezer) != "FROZEN" and time.monotonic_ns() < deadline:
                write_kernel_file(freezer, "FROZEN")

    def usage(self, name: str) -> tuple[int, int, int]:
        """Return (cumulative cpu_ns, memory_bytes, pids)."""
        return (
            base.read_number(f"{self._dir('cpuacct', name)}/cpuacct.usage"),
            base.read_number(f"{self._dir('memory', name)}/memory.usage_in_bytes"),
            base.read_number(f"{self._dir('pids', name)}/pids.current"),
        )

    def throttling(self, name: str) -> tuple[int, int]:
        """Return the cumulative (periods, throttled periods) of the CPU limit."""
        stat = f"{self._dir('cpu', name)}/cpu.stat"
        return base.read_number(stat, "nr_periods"), base.read_number(stat, "nr_throttled")

    def oom_kills(self, name: str) -> int:
        """Return how many of the cgroup's processes the OOM killer has killed."""
        return base.read_number(f"{self._dir('memory', name)}/memory.oom_control", "oom_kill")

    def watch_oom(self, name: str) -> int:
        """Return an eventfd that is signalled when the cgroup runs out of memory."""
        memory = self._dir("memory", name)
        event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        try:
            control = os.open(f"{memory}/memory.oom_control", os.O_RDONLY | os.O_CLOEXEC)
            try:
                write_kernel_file(f"{memory}/cgroup.event_control", f"{event} {control}")
            finally:
                os.close(control)
        except OSError:
            os.close(event)
            return -1
        return event

    def remove(self, name: str) -> bool:
        """Remove the cgroup if it exists. Return False if it still has processes."""
        removed = [base.remove_directories(f"{tree}/{name}") for tree in self._other_trees]
        return all(removed) and base.remove_directories(self._dir("pids", name))

    def remove_tree(self) -> bool:
        """Remove the node's tree. Return False if it still has cgroups."""
        self._sweep()
        if self.names():
            return False
        removed = [_rmdir(tree) for tree in (*self._other_trees, self._trees["pids"])]
        return all(removed)

    def tree_path(self) -> str:
        """Return the tree's directory, which stores the node's lease."""
        return self._trees["pids"]

    def _dir(self, controller: str, name: str) -> str:
        return f"{self._trees[controller]}/{name}"

    def _sweep(self) -> None:
        """Remove cgroups that a crash left in other hierarchies without a counterpart in ``pids``."""
        named = self.names()
        for tree in self._other_trees:
            for name in base.subdirectories(tree):
                if name not in named:
                    base.remove_directories(f"{tree}/{name}")


def _open_all(files: list[str]) -> list[int]:
    opened: list[int] = []
    try:
        for file in files:
            opened.append(os.open(file, os.O_WRONLY | os.O_CLOEXEC))
    except OSError:
        for fd in opened:
            os.close(fd)
        raise
    return opened


def _rmdir(path: str) -> bool:
    try:
        os.rmdir(path)
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return True


class Hybrid(V1):
    """The v1 backend plus ``cgroup.kill`` from the controller-less v2 hierarchy, which kills atomically."""

    kind = "cgroup-hybrid"

    def __init__(self, mounts: dict[str, str], unified: str, tree: str) -> None:
        super().__init__(mounts, tree)
        self._unified = os.path.join(unified, tree)
        self._other_trees = [*self._other_trees, self._unified]

    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits."""
        super().prepare()
        probe = f"{self._unified}/{base.PROBE}"
        os.mkdir(probe)
        try:
            if not os.path.exists(f"{probe}/cgroup.kill"):
                raise CgroupError("the v2 hierarchy has no cgroup.kill (Linux < 5.14)")
        finally:
            os.rmdir(probe)

    def kill(self, name: str) -> None:
        """SIGKILL every process in the cgroup and its descendants, even if they are forking."""
        try:
            write_kernel_file(f"{self._unified}/{name}/cgroup.kill", "1")
        except FileNotFoundError:
            return
        if set(self.members(name)) - set(base.processes(f"{self._unified}/{name}")):
            super().kill(name)  # a process has joined v1 but not yet v2
