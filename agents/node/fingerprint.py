"""Detect the machine's capacity (CPU, memory, PIDs and disk) and its labels.

The agent's own cgroup limits count too, so an agent in a container offers only what the container may use.
Configuration can override each value, for example to let several agents share one machine.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Mapping, Sequence
from pathlib import Path

from agents.errors import BadAgentConfig
from agents.sandboxer.cgroups.base import MEMORY_RESERVED_SHARE
from agents.sandboxer.spec import TESTING
from scheduler.model.containers.drivers import (
    AVAILABLE,
    CRIU,
    DRIVERS,
    PROCESS,
    Measurement,
    driver_label,
    measurement_label,
)
from scheduler.model.types import Capacity

ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
"""The machine's architecture, as images and Kubernetes name it."""
PLATFORM_LABELS = {"kubernetes.io/arch": ARCHITECTURE, "kubernetes.io/os": "linux"}
PIDS_SHARE = 2
"""Workloads may use 1/N of the machine's PIDs."""
PIDS_RESERVED_SHARE = 4
"""Whatever is configured, 1/N of them is left for the agent and the system."""
STORAGE_RESERVED_SHARE = 10
"""1/N of the disk is reserved for the system, like kubelet's eviction threshold."""


def capacity(
    *,
    cpu_millicores: int = 0,
    memory_bytes: int = 0,
    pids: int = 0,
    storage_bytes: int = 0,
    extended: Mapping[str, int] | None = None,
    directory: Path = Path("/"),
    proc: Path = Path("/proc"),
    sys: Path = Path("/sys"),
) -> Capacity:
    """Return the node's allocatable capacity. A value of 0 is detected; any other value is used as given.

    Args:
        extended: Counts of extended resources. These are never detected.
        directory: Where workloads write. Its disk determines the storage capacity.

    Raises:
        BadAgentConfig: A value is negative.
    """
    overrides = {"cpu_millicores": cpu_millicores, "memory_bytes": memory_bytes, "pids": pids, "storage": storage_bytes}
    for name, value in overrides.items():
        if value < 0:
            raise BadAgentConfig(f"agent.{name} is {value}", hint="use 0 for the machine's own capacity")
    return Capacity(
        cpu_millicores or machine_cpu_millicores(sys),
        memory_bytes or machine_memory_bytes(proc, sys),
        pids or node_pids(proc=proc, sys=sys),
        storage_bytes or disk_bytes(directory),
        dict(extended or {}),
    )


def machine_cpu_millicores(sys: Path = Path("/sys")) -> int:
    """Return the CPUs available to this process, capped by its cgroup's CPU quota."""
    count = len(os.sched_getaffinity(0)) * 1000
    quota = _quota_millicores(sys / "fs/cgroup")
    return max(1, min(count, quota) if quota else count)


def machine_memory_bytes(proc: Path = Path("/proc"), sys: Path = Path("/sys")) -> int:
    """Return physical memory, capped by this process's cgroup limit, minus the system's reserve."""
    total = _meminfo_bytes(proc / "meminfo", "MemTotal")
    for limit in (sys / "fs/cgroup/memory.max", sys / "fs/cgroup/memory/memory.limit_in_bytes"):
        value = _read_int(limit)
        if value and value < total:
            total = value
    return total - total // MEMORY_RESERVED_SHARE


def node_pids(configured: int = 0, root: str = "", proc: Path = Path("/proc"), sys: Path = Path("/sys")) -> int:
    """Return how many PIDs all workloads together may use.

    Args:
        configured: The operator's number, or 0.
        root: The parent of the node's cgroups. Its own and its ancestors' limits count, such as a container's.
    """
    files = [proc / "sys/kernel/pid_max", proc / "sys/kernel/threads-max"]
    parent = Path(root.strip("/"))
    for hierarchy in (sys / "fs/cgroup", sys / "fs/cgroup/pids"):
        files += [hierarchy / group / "pids.max" for group in (parent, *parent.parents)]
    total = min(filter(None, map(_read_int, files)), default=32_768)
    return max(1, min(configured or total // PIDS_SHARE, total - total // PIDS_RESERVED_SHARE))


def disk_bytes(directory: Path) -> int:
    """Return the size of the disk that holds `directory`, minus root's and the system's reserves.

    The result ignores current usage and is rounded down to whole GiB. It must be stable across agent restarts, because
    a capacity change invalidates pending plans for the node.
    """
    disk = os.statvfs(directory)
    total = (disk.f_blocks - disk.f_bfree + disk.f_bavail) * disk.f_frsize
    offered = total - total // STORAGE_RESERVED_SHARE
    return offered >> 30 << 30 or offered


def _quota_millicores(cgroup: Path) -> int:
    """Return the cgroup's CPU quota in millicores, or 0 if it has none."""
    words = _read_text(cgroup / "cpu.max").split()
    if len(words) == 2 and words[0].isdigit() and int(words[1]) > 0:
        return int(words[0]) * 1000 // int(words[1])
    quota, period = _read_int(cgroup / "cpu/cpu.cfs_quota_us"), _read_int(cgroup / "cpu/cpu.cfs_period_us")
    return quota * 1000 // period if quota > 0 and period > 0 else 0


def _meminfo_bytes(path: Path, key: str) -> int:
    for line in path.read_text(encoding="ascii").splitlines():
        if line.startswith(f"{key}:"):
            return int(line.split()[1]) * 1024
    raise BadAgentConfig(f"{path} has no {key}", hint="set agent.memory_bytes")


def _read_int(path: Path) -> int:
    """Read one integer from a kernel file. Return 0 if the file is missing or holds "max", "-1" or other text."""
    text = _read_text(path)
    return int(text) if text.isdigit() else 0


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return ""


def driver_labels(
    reasons: Mapping[str, str],
    costs: Mapping[str, tuple[int, int]],
    image_packages: Sequence[str],
    driver_packages: Mapping[str, str],
) -> dict[str, str]:
    """Return the node's driver labels. See `drivers.driver_label`.

    Args:
        reasons: For each enabled driver, "" or why it is unavailable.
        costs: The start time in milliseconds and the memory in KiB of each driver that works.
        image_packages: The missing packages that pulling images needs.
        driver_packages: The package to install, for each driver that lacks one.
    """
    labels = {}
    for name, reason in reasons.items():
        if name == PROCESS or name not in (*DRIVERS, CRIU):
            continue
        packages = [driver_packages[name]] if name in driver_packages else []
        if reason and not packages:
            labels[driver_label(name)] = "testing" if reason == TESTING else "unavailable"
            continue
        packages += () if name == CRIU or "image" in DRIVERS[name].refuses else image_packages
        labels[driver_label(name)] = "install-" + "_".join(packages) if packages else AVAILABLE
        if name in costs and not packages:
            labels.update([measurement_label(name, Measurement(*costs[name]))])
    return labels
