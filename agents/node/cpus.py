"""Read the CPU and memory topology from sysfs, for the static CPU policy."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

import msgspec

from agents.sandboxer.cgroups.base import MEMORY_RESERVED_SHARE
from agents.sandboxer.cgroups.kernel import format_cpu_list, parse_cpu_list
from scheduler.model.types import Cpus


def discover(
    usable: Collection[int], reserved: str, policy: str, sys: Path = Path("/sys"), proc: Path = Path("/proc")
) -> Cpus:
    """Return the CPUs that the node can assign exclusively, and the memory that a topology policy can bind.

    Args:
        usable: The CPUs on which the agent may run.
        reserved: A CPU list such as ``0-1``. These stay shared, so that the shared pool is never empty. Empty reserves
            the first usable CPU.
        policy: The topology policy.
        sys: Where sysfs is mounted.
        proc: Where procfs is mounted.

    Raises:
        ValueError: `reserved` is malformed, names an unusable CPU or leaves none.
    """
    kept = parse_cpu_list(reserved) or {min(usable)}
    if unknown := [cpu for cpu in kept if cpu not in usable]:
        raise ValueError(f"CPU {format_cpu_list(unknown)} is not among this node's CPUs, {format_cpu_list(usable)}")
    cores: dict[tuple[int, int], list[int]] = {}
    for cpu in sorted(cpu for cpu in usable if cpu not in kept):
        directory = sys / f"devices/system/cpu/cpu{cpu}"
        numa = next((int(link.name.removeprefix("node")) for link in directory.glob("node[0-9]*")), 0)
        siblings = directory / "topology/thread_siblings_list"
        first = min(parse_cpu_list(siblings.read_text())) if siblings.exists() else cpu
        cores.setdefault((numa, first), []).append(cpu)
    if not cores:
        raise ValueError(f"all of this node's CPUs, {format_cpu_list(usable)}, are reserved")
    memory_bytes = [] if policy == "none" else _memory_by_numa_node(sys, proc)
    listed = [(numa, threads) for (numa, _), threads in sorted(cores.items())]
    return msgspec.convert((listed, policy, memory_bytes), Cpus)


def _memory_by_numa_node(sys: Path, proc: Path) -> list[int]:
    """Return each NUMA node's bytes, less the system's reserve. It is empty on a kernel without NUMA support."""
    allowed = re.search(r"^Mems_allowed_list:(.*)$", (proc / "self/status").read_text(), re.MULTILINE)
    sizes = {}
    for numa in parse_cpu_list(allowed[1]) if allowed else ():  # a container may be confined to some of them
        meminfo = sys / f"devices/system/node/node{numa}/meminfo"
        total = re.search(r"MemTotal: +(\d+) kB", meminfo.read_text()) if meminfo.exists() else None
        if total:
            total_mib = int(total[1]) >> 10
            sizes[numa] = (total_mib - total_mib // MEMORY_RESERVED_SHARE) << 20
    return [sizes.get(numa, 0) for numa in range(max(sizes, default=-1) + 1)]
