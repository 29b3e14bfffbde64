"""Read the CPU topology from sysfs, for the static CPU policy."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import msgspec

from agents.sandboxer.cgroups.kernel import format_cpu_list, parse_cpu_list
from scheduler.model.types import Cpus


def discover(usable: Collection[int], reserved: str, policy: str, sys: Path = Path("/sys")) -> Cpus:
    """Return the CPUs that the node can assign exclusively.

    Args:
        usable: The CPUs on which the agent may run.
        reserved: A CPU list such as ``0-1``. These stay shared, so that the shared pool is never empty. Empty reserves
            the first usable CPU.
        policy: The topology policy.
        sys: Where sysfs is mounted.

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
    return msgspec.convert(([(numa, threads) for (numa, _), threads in sorted(cores.items())], policy), Cpus)
