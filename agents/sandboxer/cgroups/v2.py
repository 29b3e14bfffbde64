"""Backend for cgroup v2 (the unified hierarchy).

A controller must be enabled in ``cgroup.subtree_control`` of every ancestor. Enabling it there is the only write
outside the node's tree. ``memory.oom.group`` makes an OOM kill the whole attempt. Swap is disabled.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

from agents.sandboxer.cgroups import base, devices, kernel
from agents.sandboxer.cgroups.base import CgroupError, Limits
from agents.sandboxer.linux.syscalls import write_kernel_file

CONTROLLERS: Final = ("cpu", "memory", "pids")
IO_KEYS: Final = ("rbps", "wbps", "riops", "wiops")


class V2(kernel.KernelBackend):
    """The cgroup v2 backend. `mount` is the cgroup2 mount point."""

    kind = "cgroup-v2"

    def __init__(self, mount: str, tree: str) -> None:
        super().__init__()
        self._mount = mount
        self._tree = os.path.join(mount, tree)

    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits."""
        available = _words(f"{self._mount}/cgroup.controllers")
        missing = [controller for controller in CONTROLLERS if controller not in available]
        if missing:
            raise CgroupError(f"the v2 hierarchy lacks {', '.join(missing)}")
        with base.probing(self):
            self._delegate(CONTROLLERS)
            base.make_tree(self._tree)
            base.lock_tree(self._tree)
            self._find_parents()
            base.limit_tree_memory(f"{self._tree}/memory.max")
            _enable(self._tree, CONTROLLERS)
            if "cpuset" in _words(f"{self._tree}/cgroup.subtree_control"):
                self._restore_cpusets()

    def controllers(self) -> list[str]:
        """Return which of the optional controllers can be used. Without root, they must have been delegated."""
        is_root = os.geteuid() == 0
        available = _words(f"{self._mount if is_root else self._tree}/cgroup.controllers")
        return [name for name in ("cpuset", "io") if name in available] + (["devices"] if is_root else [])

    def _enable_optional(self, controller: str) -> None:
        try:
            self._delegate((controller,))
        except CgroupError as error:
            raise OSError(str(error)) from error
        for directory in ("", *dict.fromkeys(self._parents.values())):
            _enable(f"{self._tree}/{directory}", (controller,))

    def _enable_cpusets(self) -> None:
        self._enable_optional("cpuset")

    def _tree_limit_bytes(self) -> int:
        return base.read_number(f"{self._tree}/memory.max")

    def _all_cpus(self) -> frozenset[int]:
        return kernel.parse_cpu_list(base.read(f"{self._tree}/cpuset.cpus.effective"))

    def _all_mems(self) -> frozenset[int]:
        return kernel.parse_cpu_list(base.read(f"{self._tree}/cpuset.mems.effective"))

    def _set_mems(self, name: str, mems: str) -> None:
        write_kernel_file(f"{self.path(name)}/cpuset.mems", mems)

    def _set_cpus(self, name: str, cpus: str) -> None:
        write_kernel_file(f"{self.path(name)}/cpuset.cpus", cpus)

    def _delegate(self, controllers: tuple[str, ...]) -> None:
        """Enable the controllers from the mount point down to the tree's parent."""
        path = self._mount
        for part in ("", *os.path.relpath(os.path.dirname(self._tree), self._mount).split("/")):
            path = os.path.normpath(os.path.join(path, part))
            try:
                _enable(path, controllers)
            except OSError as error:
                raise CgroupError(
                    f"controllers cannot be enabled in {path}: {error.strerror}"
                    " (a non-root cgroup that contains processes cannot delegate controllers)"
                ) from error

    def _create_parent(self, name: str, limits: Limits) -> None:
        group = self.path(name)
        os.mkdir(group)
        _set_limits(group, limits)  # without memory.oom.group, so that an OOM kill ends only one container
        _enable(group, (*CONTROLLERS, *(("cpuset",) if self._has_cpusets else ())))

    def _create(self, name: str, limits: Limits, identity: bytes) -> None:
        group = self.path(name)
        os.mkdir(group)
        base.set_identity(group, identity)
        _set_limits(group, limits)
        write_kernel_file(f"{group}/memory.oom.group", "1")
        self._assign_cpus(name, limits.cpus, limits.mems)
        if limits.io:
            self._require("io", "I/O limits")
            self._enable_optional("io")
            rates = [f"{key}={limit or 'max'}" for key, limit in zip(IO_KEYS, limits.io, strict=True)]
            kernel.limit_disks(f"{group}/io.max", " ".join(rates))
        if limits.denied_devices and "devices" in self.controllers():
            devices.deny(group, devices.numbers(limits.denied_devices))

    def join_fds(self, name: str) -> list[int]:
        """Open the ``cgroup.procs`` files that a process writes "0" to in order to join. The caller closes them."""
        return [os.open(f"{self.path(name)}/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)]

    def members(self, name: str) -> list[int]:
        """Return the PIDs in the cgroup and its descendants, or [] if it does not exist."""
        return sorted(base.processes(self.path(name)))

    def kill(self, name: str) -> None:
        """SIGKILL every process in the cgroup and its descendants, even if they are forking."""
        try:
            write_kernel_file(f"{self.path(name)}/cgroup.kill", "1")
        except FileNotFoundError:
            if os.path.isdir(self.path(name)):
                self._kill_frozen(name)  # Linux < 5.14

    def set_frozen(self, name: str, frozen: bool) -> None:
        """See `CgroupBackend.set_frozen`."""
        write_kernel_file(f"{self.path(name)}/cgroup.freeze", str(int(frozen)))

    def _kill_frozen(self, name: str) -> None:
        with contextlib.suppress(OSError):
            self.set_frozen(name, True)
        base.kill_members(self, name)
        with contextlib.suppress(OSError):
            self.set_frozen(name, False)

    def usage(self, name: str) -> tuple[int, int, int]:
        """Return (cumulative cpu_ns, memory_bytes, pids)."""
        group = self.path(name)
        return (
            base.read_number(f"{group}/cpu.stat", "usage_usec") * 1000,
            base.read_number(f"{group}/memory.current"),
            base.read_number(f"{group}/pids.current"),
        )

    def anonymous_bytes(self, name: str) -> int:
        """See `CgroupBackend.anonymous_bytes`."""
        return base.read_number(f"{self.path(name)}/memory.stat", "anon")

    def throttling(self, name: str) -> tuple[int, int]:
        """Return the cumulative (periods, throttled periods) of the CPU limit."""
        stat = f"{self.path(name)}/cpu.stat"
        return base.read_number(stat, "nr_periods"), base.read_number(stat, "nr_throttled")

    def oom_kills(self, name: str) -> int:
        """Return how many of the cgroup's processes the OOM killer has killed."""
        return base.read_number(f"{self.path(name)}/memory.events", "oom_kill")

    def stalled_us(self, name: str = "") -> tuple[int, int, int]:
        """See `CgroupBackend.stalled_us`."""
        return kernel.read_stalled_us(self.path(name))

    def _remove(self, name: str) -> bool:
        return base.remove_directories(self.path(name))

    def remove_tree(self) -> bool:
        """Remove the node's tree. Return False if it still has cgroups."""
        if self.names():
            return False
        return base.remove_directories(self._tree)

    def tree_path(self) -> str:
        """Return the tree's directory, which stores the node's lease."""
        return self._tree


def _set_limits(group: str, limits: Limits) -> None:
    if limits.cpu_millicores and not limits.cpus:
        write_kernel_file(f"{group}/cpu.max", f"{limits.quota_us} {base.PERIOD_US}")
    if limits.cpu_request_millicores:
        write_kernel_file(f"{group}/cpu.weight", str(limits.weight))
    if limits.memory_bytes:
        write_kernel_file(f"{group}/memory.max", str(limits.memory_bytes))
    with contextlib.suppress(FileNotFoundError):  # a kernel without swap
        write_kernel_file(f"{group}/memory.swap.max", "0")
    if limits.pids:
        write_kernel_file(f"{group}/pids.max", str(min(limits.pids, base.PIDS_MAX)))


def _words(path: str) -> list[str]:
    try:
        return base.read(path).split()
    except OSError as error:
        raise CgroupError(f"{path}: {error.strerror}") from error


def _enable(path: str, controllers: tuple[str, ...]) -> None:
    control = f"{path}/cgroup.subtree_control"
    enabled = base.read(control).split()
    wanted = [f"+{controller}" for controller in controllers if controller not in enabled]
    if wanted:
        write_kernel_file(control, " ".join(wanted))
