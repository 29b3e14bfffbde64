"""Backends for cgroup v1 (one hierarchy per controller) and hybrid mode.

The ``pids`` hierarchy holds the cgroup names and identities, so it is created first and removed last. Swap is disabled.
v1 has no ``cgroup.kill``, so a cgroup is frozen while its members are killed, to stop forks from escaping.
"""

from __future__ import annotations

import contextlib
import os
import time
from typing import Final

from agents.sandboxer.cgroups import base, devices, kernel
from agents.sandboxer.cgroups.base import CgroupError, Limits
from agents.sandboxer.linux import stopping
from agents.sandboxer.linux.syscalls import write_kernel_file

CONTROLLERS: Final = ("pids", "memory", "cpu", "cpuacct", "freezer")
OPTIONAL: Final = {"cpuset": "cpuset", "io": "blkio", "devices": "devices"}
"""The v1 names of the controllers that only some cgroups use."""
IO_FILES: Final = ("read_bps_device", "write_bps_device", "read_iops_device", "write_iops_device")
MOVE_PASSES_MAX: Final = 16
FREEZE_NS_MAX: Final = 200_000_000
INITIAL_PID_NAMESPACE: Final = 0xEFFFFFFC
"""The inode of the PID namespace outside all containers (PROC_PID_INIT_INO in linux/proc_ns.h)."""
PAUSE_ATTRIBUTES: Final = ("trusted.skerry-pause", "user.skerry-pause")
"""Tells the next sandboxer of a pause by signals. It lists the processes that the workload itself had stopped."""
SHARES: Final = 1024
"""The kernel's default ``cpu.shares``, used here for a request of one CPU."""


class V1(kernel.KernelBackend):
    """The cgroup v1 backend. `mounts` maps each controller to its mount point."""

    kind = "cgroup-v1"

    def __init__(self, mounts: dict[str, str], tree: str) -> None:
        super().__init__()
        missing = [controller for controller in CONTROLLERS if controller not in mounts]
        if missing:
            raise CgroupError(f"no v1 hierarchy of {', '.join(missing)}")
        self._trees = {controller: os.path.join(mounts[controller], tree) for controller in CONTROLLERS}
        self._other_trees = sorted(set(self._trees.values()) - {self._trees["pids"]})
        self._optional = {name: os.path.join(mounts[v1], tree) for name, v1 in OPTIONAL.items() if v1 in mounts}

    def controllers(self) -> list[str]:
        """Return which of the optional controllers can be used."""
        return [name for name, tree in self._optional.items() if os.access(os.path.dirname(tree), os.W_OK)]

    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits."""
        with base.probing(self):
            for tree in (self._trees["pids"], *self._other_trees):
                base.make_tree(tree)
            base.lock_tree(self._trees["pids"])
            self._find_parents()
            base.limit_tree_memory(f"{self._trees['memory']}/memory.limit_in_bytes")
            self._sweep()
            if os.path.isdir(self._optional.get("cpuset", "")):
                self._restore_cpusets()

    def _create_parent(self, name: str, limits: Limits) -> None:
        for directory in self._directories(name):
            os.mkdir(directory)
        self._set_limits(name, limits)

    def _create(self, name: str, limits: Limits, identity: bytes) -> None:
        for directory in self._directories(name):
            os.mkdir(directory)
        base.set_identity(self._dir("pids", name), identity)
        self._set_limits(name, limits)
        self._set_optional_limits(name, limits)

    def _set_limits(self, name: str, limits: Limits) -> None:
        cpu, memory = self._dir("cpu", name), self._dir("memory", name)
        if limits.cpu_millicores and not limits.cpus:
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
            write_kernel_file(f"{self._dir('pids', name)}/pids.max", str(min(limits.pids, base.PIDS_MAX)))

    def _set_optional_limits(self, name: str, limits: Limits) -> None:
        self._assign_cpus(name, limits.cpus, limits.mems)
        if limits.io:
            self._require("io", "I/O limits")
            group = self._make_optional("io", name)
            for file, limit in zip(IO_FILES, limits.io, strict=True):
                if limit:
                    kernel.limit_disks(f"{group}/blkio.throttle.{file}", str(limit))
        if limits.denied_devices and "devices" in self.controllers():
            group = self._make_optional("devices", name)
            for major, minor in devices.numbers(limits.denied_devices):
                write_kernel_file(f"{group}/devices.deny", f"c {major}:{minor} rwm")

    def _make_optional(self, controller: str, name: str) -> str:
        """Create a cgroup in an optional hierarchy if it is missing, and return its directory."""
        tree = self._optional[controller]
        base.make_tree(tree)
        base.make_tree(f"{tree}/{name}")
        return f"{tree}/{name}"

    def _enable_cpusets(self) -> None:
        tree = self._optional["cpuset"]
        base.make_tree(tree)
        for kind in ("cpus", "mems"):  # a v1 cpuset starts empty
            write_kernel_file(f"{tree}/cpuset.{kind}", base.read(f"{tree}/../cpuset.effective_{kind}"))

    def _tree_limit_bytes(self) -> int:
        return base.read_number(f"{self._trees['memory']}/memory.limit_in_bytes")

    def _all_cpus(self) -> frozenset[int]:
        return kernel.parse_cpu_list(base.read(f"{self._optional['cpuset']}/cpuset.effective_cpus"))

    def _all_mems(self) -> frozenset[int]:
        return kernel.parse_cpu_list(base.read(f"{self._optional['cpuset']}/cpuset.effective_mems"))

    def _set_mems(self, name: str, mems: str) -> None:
        group = self._make_optional("cpuset", name)
        write_kernel_file(f"{group}/cpuset.memory_migrate", "1")  # as on v2, a joining process brings its pages
        write_kernel_file(f"{group}/cpuset.mems", mems)

    def _set_cpus(self, name: str, cpus: str) -> None:
        group = self._make_optional("cpuset", name)
        if not base.read(f"{group}/cpuset.mems").strip():  # bound memory must outlast changes of the CPUs
            write_kernel_file(f"{group}/cpuset.mems", base.read(f"{group}/../cpuset.mems"))
        write_kernel_file(f"{group}/cpuset.cpus", cpus)
        self.confine(name)

    def confine(self, name: str) -> None:
        """Move the processes that were started before the tree had cpusets into theirs."""
        for _ in range(MOVE_PASSES_MAX if self._has_cpusets else 0):  # a process may fork before it is moved
            group = f"{self._optional['cpuset']}/{name}"
            outside = set(base.processes(self.path(name))) - set(base.processes(group))
            if not outside:
                return
            for pid in outside:
                with contextlib.suppress(ProcessLookupError):
                    write_kernel_file(f"{group}/cgroup.procs", str(pid))

    def join_fds(self, name: str) -> list[int]:
        """Open the ``cgroup.procs`` files that a process writes "0" to in order to join. The caller closes them."""
        files = [f"{directory}/cgroup.procs" for directory in self._directories(name)]
        optional = [f"{tree}/{name}/cgroup.procs" for tree in self._optional.values()]
        return _open_all([*files, *filter(os.path.exists, optional)])

    def members(self, name: str) -> list[int]:
        """Return the members across all hierarchies, because a process may have joined only some."""
        found: set[int] = set()
        for directory in self._directories(name):
            found.update(base.processes(directory))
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

    def set_frozen(self, name: str, frozen: bool) -> None:
        """See `CgroupBackend.set_frozen`."""
        directory = self._dir("freezer", name)
        if os.stat("/proc/self/ns/pid").st_ino == INITIAL_PID_NAMESPACE:
            write_kernel_file(f"{directory}/freezer.state", "FROZEN" if frozen else "THAWED")
            return
        # SIGKILL does not end a frozen process. Killing a container would thus leave nobody to thaw the workload, and
        # the container could never exit or start again. Signals have no such problem.
        stay_stopped = base.get_attribute(directory, PAUSE_ATTRIBUTES)
        if frozen:
            if not stay_stopped:
                base.set_attribute(directory, PAUSE_ATTRIBUTES, stopping.list_stopped(self.members(name)))
            stopping.stop_all(lambda: self.members(name))
        elif stay_stopped:
            stopping.continue_all(self.members(name), stay_stopped)
            base.set_attribute(directory, PAUSE_ATTRIBUTES, b"")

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

    def anonymous_bytes(self, name: str) -> int:
        """See `CgroupBackend.anonymous_bytes`."""
        return base.read_number(f"{self._dir('memory', name)}/memory.stat", "total_rss")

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

    def _remove(self, name: str) -> bool:
        main, *others = self._directories(name)
        optional = [f"{tree}/{name}" for tree in self._optional.values()]
        removed = [base.remove_directories(directory) for directory in (*others, *optional)]
        return all(removed) and base.remove_directories(main)

    def remove_tree(self) -> bool:
        """Remove the node's tree. Return False if it still has cgroups."""
        self._sweep()
        if self.names():
            return False
        removed = [_rmdir(tree) for tree in (*self._other_trees, *self._optional.values(), self._trees["pids"])]
        return all(removed)

    def tree_path(self) -> str:
        """Return the tree's directory, which stores the node's lease."""
        return self._trees["pids"]

    def _dir(self, controller: str, name: str) -> str:
        return f"{self._trees[controller]}/{self._relative(name)}"

    def _directories(self, name: str) -> list[str]:
        """Return a cgroup's directories, the main one first. Those in the optional hierarchies never have a parent."""
        return [f"{tree}/{self._relative(name)}" for tree in (self._trees["pids"], *self._other_trees)]

    def _sweep(self) -> None:
        """Remove cgroups that a crash left in other hierarchies without a counterpart in ``pids``."""
        named = [*self.names(), *self._parents.values()]
        for tree in (*self._other_trees, *self._optional.values()):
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
        return not os.path.exists(path)  # an unused hierarchy may be read-only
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
            write_kernel_file(f"{self._unified}/{self._relative(name)}/cgroup.kill", "1")
        except FileNotFoundError:
            return
        if set(self.members(name)) - set(base.processes(f"{self._unified}/{self._relative(name)}")):
            super().kill(name)  # a process has joined v1 but not yet v2

    def set_frozen(self, name: str, frozen: bool) -> None:
        """Use the v2 freezer, whose processes can still be killed."""
        write_kernel_file(f"{self._unified}/{self._relative(name)}/cgroup.freeze", str(int(frozen)))

    def stalled_us(self, name: str = "") -> tuple[int, int, int]:
        """See `CgroupBackend.stalled_us`."""
        return kernel.read_stalled_us(f"{self._unified}/{self._relative(name)}")
