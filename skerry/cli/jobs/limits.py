"""``skerry job show --limits``: compare a job's limits with the limits in its processes' cgroups."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import asdict, astuple

from scheduler.model.containers.task import is_pod
from scheduler.model.responses.jobs import JobDetail
from skerry.cli.output import print_table

UNLIMITED_V1 = 1 << 62
"""A cgroup v1 memory limit at or above this value means "no limit"."""


class KernelLimits(Struct, frozen=True):
    """A process's effective cgroup limits; None means unlimited or unreadable."""

    cgroup: str
    cpu_millicores: int | None
    memory_bytes: int | None
    pids: int | None


def kernel_limits(pid: int, proc: Path = Path("/proc"), root: Path = Path("/sys/fs/cgroup")) -> KernelLimits | None:
    """Read the cgroup v1 or v2 limits of `pid` (see cgroups(7)); None if there is no such process on this machine."""
    try:
        lines = (proc / str(pid) / "cgroup").read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    paths = {controller: path for line in lines for controller, path in _parse_cgroup_line(line)}
    if "memory" in paths:
        return KernelLimits(
            cgroup=paths["memory"],
            cpu_millicores=_quota_v1(root / "cpu" / paths.get("cpu", "/").lstrip("/")),
            memory_bytes=_read_limit(root / "memory" / paths["memory"].lstrip("/") / "memory.limit_in_bytes"),
            pids=_read_limit(root / "pids" / paths.get("pids", "/").lstrip("/") / "pids.max"),
        )
    unified = root / paths.get("", "/").lstrip("/")
    return KernelLimits(
        cgroup=paths.get("", "/"),
        cpu_millicores=_quota_v2(unified / "cpu.max"),
        memory_bytes=_read_limit(unified / "memory.max"),
        pids=_read_limit(unified / "pids.max"),
    )


def _parse_cgroup_line(line: str) -> list[tuple[str, str]]:
    """Parse a line of /proc/PID/cgroup into (controller, path) pairs. The v2 hierarchy has controller ""."""
    _, controllers, path = line.split(":", 2)
    return [(controller, path) for controller in controllers.split(",")]


def _read_limit(file: Path) -> int | None:
    try:
        text = file.read_text(encoding="utf-8").strip()
    except OSError:
        return None
    return None if text == "max" or int(text) >= UNLIMITED_V1 else int(text)


def _quota_v1(directory: Path) -> int | None:
    try:
        quota_us = int((directory / "cpu.cfs_quota_us").read_text(encoding="utf-8"))
        period_us = int((directory / "cpu.cfs_period_us").read_text(encoding="utf-8"))
    except OSError:
        return None
    return None if quota_us < 0 else quota_us * 1000 // period_us


def _quota_v2(file: Path) -> int | None:
    try:
        quota, period = file.read_text(encoding="utf-8").split()
    except (OSError, ValueError):
        return None
    return None if quota == "max" else int(quota) * 1000 // int(period)


class CheckedLimits(KernelLimits, frozen=True):
    """A process's cgroup limits, and whether they match the job's limits."""

    equals_spec: bool


def check_limits(job: JobDetail) -> dict[str, CheckedLimits]:
    """Return the cgroup limits of the job's local processes, by ``ALLOCATION`` or ``ALLOCATION/CONTAINER``."""
    checked = {}
    own_limits = job.container_limits or {}
    for allocation in job.allocations:
        if allocation.state != "running":
            continue
        processes = [
            (f"{allocation.id}/{container.name}", container.name, container.pid) for container in allocation.containers
        ]
        if not is_pod(job):  # a pod's own process only holds its namespaces, and has no limits
            processes = [(allocation.id, job.container_name, allocation.pid or 0)]
        for key, container, pid in processes:
            actual = kernel_limits(pid) if pid else None
            if actual is None:
                continue
            expected = asdict(own_limits.get(container, job.limits))
            if allocation.cpus:  # exclusive CPUs have no quota
                expected["cpu_millicores"] = 0
            matches = all(not limit or getattr(actual, name) == limit for name, limit in expected.items())
            checked[key] = CheckedLimits(**asdict(actual), equals_spec=matches)
    return checked


def print_limits(job: JobDetail, checked: Iterable[CheckedLimits]) -> None:
    """Print the job's limits and the cgroup limits that `check_limits` found."""
    names = job.limits.__struct_fields__
    written = {"the job file": job.limits}
    written |= {f"its container {name}": own for name, own in (job.container_limits or {}).items()}
    rows = [[owner, *(limit or "no limit" for limit in astuple(own)), ""] for owner, own in written.items()]
    for kernel in checked:
        limits = [getattr(kernel, name) for name in names]
        verdict = "matches the job" if kernel.equals_spec else "DIFFERS from the job"
        rows.append([kernel.cgroup, *("no limit" if limit is None else limit for limit in limits), verdict])
    print()
    print_table(("limits of", *names, ""), rows)
