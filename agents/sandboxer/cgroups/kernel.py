"""What the v1 and v2 backends share: exclusive CPUs, I/O limits, shared limits, pressure and the OOM kill order.

A cgroup's exclusive CPUs are stored on it as an extended attribute, and every other cgroup gets the remaining CPUs.
There is no state file that could disagree with the kernel after a crash. The ``cpuset``, ``io`` and ``devices``
controllers are not used until a workload needs them.

A pod gets a *parent* cgroup, which holds the limits, the pod's cgroup and those of its containers.
The pod's own cgroup cannot be the parent, because on v2 a cgroup with processes cannot limit its children.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
from abc import abstractmethod
from collections.abc import Iterable
from typing import Final

from agents.sandboxer.cgroups import base
from agents.sandboxer.cgroups.base import CgroupBackend, Limits
from agents.sandboxer.linux import syscalls
from agents.sandboxer.spec import CPUS_MAX

CPUS_ATTRIBUTES: Final = ("trusted.skerry-cpus", "user.skerry-cpus")
PARENT_SUFFIX: Final = ".pod"
"""No attempt's name has it, because those end with an epoch."""
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
OOM_RANK_STEP: Final = 256
"""The kill order is updated when a cgroup's usage has changed by 1/N of its limit."""


def parse_cpu_list(text: str) -> frozenset[int]:
    """Parse the list format of cpuset(7), such as ``0-3,8``. Raises ValueError."""
    cpus: set[int] = set()
    for part in text.split(",") if text.strip() else ():
        first, dash, last = part.partition("-")
        low, high = int(first), int(last if dash else first)
        if not 0 <= low <= high < CPUS_MAX:
            raise ValueError(f"{part} is not an ascending range of CPUs below {CPUS_MAX}")
        cpus.update(range(low, high + 1))
    return frozenset(cpus)


def format_cpu_list(cpus: Iterable[int]) -> str:
    """Inverse of `parse_cpu_list`."""
    ranges: list[list[int]] = []
    for cpu in sorted(cpus):
        if ranges and ranges[-1][1] == cpu - 1:
            ranges[-1][1] = cpu
        else:
            ranges.append([cpu, cpu])
    return ",".join(str(low) if low == high else f"{low}-{high}" for low, high in ranges)


def oom_rank(usage_bytes: int, limit_bytes: int, priority: int) -> int:
    """Return the rank of a workload for the OOM killer, from -1000 to 3000. The highest is killed first.

    It is 1000 · usage / limit, up to 2000, minus 100 for each power of ten in the priority.
    """
    protection = round(math.copysign(100 * math.log10(1 + abs(priority)), priority))
    return min(2000, 1000 * usage_bytes // limit_bytes) - protection


def oom_score_adj(rank: int, resident_bytes: int, total_bytes: int) -> int:
    """Return the ``oom_score_adj`` with which a process's score depends on `rank` alone.

    The kernel adds the size in thousandths of the exhausted limit (mm/oom_kill.c), so that is subtracted here.
    Ranks map to scores from 500 to 1000, which leaves room for a process of up to half the memory.
    """
    return min(1000, max(1, 500 + (rank + 1000) // 8 - 1000 * resident_bytes // total_bytes))


def limit_disks(path: str, limit: str) -> None:
    """Write ``MAJOR:MINOR limit`` to a control file for every disk. Raises OSError."""
    for disk in sorted(os.listdir("/sys/block")):
        if base.read_number(f"/sys/block/{disk}/size"):
            try:
                syscalls.write_kernel_file(path, f"{base.read(f'/sys/block/{disk}/dev')} {limit}")
            except OSError as error:
                if error.errno != errno.ENODEV and os.path.exists(f"/sys/block/{disk}/dev"):  # not hidden or removed
                    raise


def read_stalled_us(directory: str) -> tuple[int, int, int]:
    """Return for how long some process of a v2 cgroup has waited for (CPU, memory, I/O). Zeros without PSI."""
    totals = []
    for resource in ("cpu", "memory", "io"):
        try:
            totals.append(int(base.read(f"{directory}/{resource}.pressure").partition("total=")[2].split()[0]))
        except (OSError, ValueError, IndexError):
            totals.append(0)
    return totals[0], totals[1], totals[2]


class KernelBackend(CgroupBackend):
    """A backend whose cgroups are real."""

    def __init__(self) -> None:
        self._pids_max = 0
        self._has_cpusets = False
        self._ranked: dict[str, tuple[int, int]] = {}
        """The (step of usage, processes) for which each cgroup's kill order was last set."""
        self._parents: dict[str, str] = {}
        """The parent of each cgroup that has one."""

    def _find_parents(self) -> None:
        """Read `_parents` from the tree that a previous sandboxer has left."""
        for parent in base.subdirectories(self.tree_path()):
            if parent.endswith(PARENT_SUFFIX):
                self._parents |= dict.fromkeys(base.subdirectories(f"{self.tree_path()}/{parent}"), parent)

    def _relative(self, name: str) -> str:
        """Return a cgroup's path within the tree."""
        return f"{self._parents[name]}/{name}" if name in self._parents else name

    def path(self, name: str) -> str:
        """See `CgroupBackend.path`."""
        return f"{self.tree_path()}/{self._relative(name)}"

    def names(self) -> list[str]:
        """See `CgroupBackend.names`. A parent is listed only if a crash left it empty, so that recovery removes it."""
        in_use = self._parents.values()
        return sorted([*self._parents, *(name for name in super().names() if name not in in_use)])

    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity. On OSError, nothing is left behind."""
        if limits.pod in self._parents:
            self._parents[name] = self._parents[limits.pod]
        try:
            if limits.shared:
                self._parents[name] = name + PARENT_SUFFIX
                self._create_parent(self._parents[name], limits.shared)
            self._create(name, limits, identity)
        except OSError:
            self.remove(name)
            raise

    @abstractmethod
    def _create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup's directories, and write its limits and identity. Raises OSError."""

    @abstractmethod
    def _create_parent(self, name: str, limits: Limits) -> None:
        """Create a cgroup that limits its children. Raises OSError."""

    @abstractmethod
    def _enable_cpusets(self) -> None:
        """Start using the cpuset controller in the tree. Idempotent. Raises OSError."""

    @abstractmethod
    def _all_cpus(self) -> frozenset[int]:
        """Return the CPUs of the tree."""

    @abstractmethod
    def _all_mems(self) -> frozenset[int]:
        """Return the NUMA nodes whose memory the tree may use."""

    @abstractmethod
    def _set_mems(self, name: str, mems: str) -> None:
        """Confine a new cgroup's memory to a list of NUMA nodes. Raises OSError."""

    @abstractmethod
    def _set_cpus(self, name: str, cpus: str) -> None:
        """Confine a cgroup's processes to a CPU list. Raises OSError."""

    @abstractmethod
    def _tree_limit_bytes(self) -> int:
        """Return the memory limit of all workloads together, or 0."""

    def limit_pids(self, pids: int) -> None:
        """See `CgroupBackend.limit_pids`. On v1, the tree's main directory is the one of the ``pids`` hierarchy."""
        syscalls.write_kernel_file(f"{self.tree_path()}/pids.max", str(pids))
        self._pids_max = pids

    def verify(self) -> None:
        """See `CgroupBackend.verify`. Restores the tree if another program has removed it while it was empty."""
        try:
            base.create_probe(self)
        except FileNotFoundError:
            self._has_cpusets = False  # `prepare` finds them again if they are still there
            self.prepare()
            if self._pids_max:
                self.limit_pids(self._pids_max)

    def _require(self, controller: str, purpose: str) -> None:
        if controller not in self.controllers():
            raise OSError(errno.ENOTSUP, f"{purpose} need the {controller} cgroup controller, which this node lacks")

    def _exclusive(self) -> dict[str, frozenset[int]]:
        """Return the exclusive CPUs of every cgroup."""
        stored = {name: base.get_attribute(self.path(name), CPUS_ATTRIBUTES) for name in self.names()}
        return {name: parse_cpu_list((cpus or b"").decode()) for name, cpus in stored.items()}

    def _assign_cpus(self, name: str, cpus: tuple[int, ...], mems: tuple[int, ...]) -> None:
        """Give a new cgroup its exclusive CPUs and their memory, or the shared CPUs. Raises OSError."""
        if not cpus:
            self._update_cpusets(name)
            return
        self._require("cpuset", "exclusive CPUs")
        self._enable_cpusets()
        self._has_cpusets = True
        if missing := set(cpus) - self._all_cpus():
            raise OSError(errno.EINVAL, f"CPU {format_cpu_list(missing)} is offline or outside the node's cpuset")
        if mems:
            if missing := set(mems) - self._all_mems():  # v2 would silently use other memory
                reason = f"the memory of NUMA node {format_cpu_list(missing)} is offline or outside the node's cpuset"
                raise OSError(errno.EINVAL, reason)
            self._set_mems(name, format_cpu_list(mems))
        for other, held in self._exclusive().items():
            if not held.isdisjoint(cpus):  # the cluster no longer counts it: it has exited or is about to be stopped
                base.set_attribute(self.path(other), CPUS_ATTRIBUTES, b"")
        base.set_attribute(self.path(name), CPUS_ATTRIBUTES, format_cpu_list(cpus).encode())
        self._update_cpusets()

    def _update_cpusets(self, only: str = "") -> None:
        """Make the cpuset of every cgroup, or of `only` one, match the exclusive CPUs. Raises OSError."""
        if not self._has_cpusets:
            return
        exclusive = self._exclusive()
        shared = self._all_cpus().difference(*exclusive.values())
        if not shared:
            raise OSError(errno.EBUSY, "no shared CPU would be left; drain a node before changing its reserved CPUs")
        for name, cpus in exclusive.items():
            if only in ("", name):
                self._set_cpus(name, format_cpu_list(cpus or shared))

    def _restore_cpusets(self) -> None:
        """Finish whatever change a previous sandboxer was making."""
        self._has_cpusets = True
        with contextlib.suppress(OSError):
            self._enable_cpusets()
            self._update_cpusets()

    def remove(self, name: str) -> bool:
        """Remove the cgroup if it exists, and share its exclusive CPUs. Return False if it still has processes."""
        had_cpus = self._has_cpusets and base.get_attribute(self.path(name), CPUS_ATTRIBUTES)
        if not self._remove(name):
            return False
        parent = self._parents.get(name)
        if parent and not base.subdirectories(f"{self.tree_path()}/{parent}") and not self._remove(parent):
            return False
        self._parents.pop(name, None)
        self._ranked.pop(name, None)
        if had_cpus:
            with contextlib.suppress(OSError):
                self._update_cpusets()
        return True

    @abstractmethod
    def _remove(self, name: str) -> bool:
        """Remove the cgroup's directories. Return False if it still has processes."""

    def rank_for_oom(self, name: str, usage: tuple[int, int, int], limit_bytes: int, priority: int) -> None:
        """See `CgroupBackend.rank_for_oom`. Page cache does not count as usage, unless it is mapped."""
        _, charged_bytes, pids = usage
        state = (charged_bytes * OOM_RANK_STEP // limit_bytes, pids)
        if self._ranked.get(name) == state:
            return
        self._ranked[name] = state
        resident: dict[int, int] = {}
        for pid in base.processes(self.path(name)):
            with contextlib.suppress(OSError):
                resident[pid] = int(base.read(f"/proc/{pid}/statm").split()[1]) * PAGE_BYTES
        rank = oom_rank(min(charged_bytes, sum(resident.values())), limit_bytes, priority)
        machine = syscalls.memory_bytes()
        total = min(machine, self._tree_limit_bytes() or machine)
        for pid, size in resident.items():
            with contextlib.suppress(OSError):
                syscalls.write_kernel_file(f"/proc/{pid}/oom_score_adj", str(oom_score_adj(rank, size, total)))
