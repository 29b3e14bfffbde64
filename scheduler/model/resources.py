"""Resource names, resource vectors and overcommit factors.

Placement, apply and quotas all take the resource names from here. Every node has the built-in `RESOURCES`. Extended
resources, such as ``example.com/fpga``, are advertised by agents and follow the built-in ones in a vector, in the order
in which the state first saw them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.config.quantities import UnitError
from scheduler.model.containers.drivers import MICROVM, microvm_overhead_bytes
from scheduler.model.types import Capacity, ResolvedJob

CPU_PERCENT_MAX: Final = 1000
MEMORY_PERCENT_MAX: Final = 200
"""Beyond twice the physical memory, workloads that use only half of their request would be OOM-killed."""
CpuPercent = Annotated[int, Meta(ge=100, le=CPU_PERCENT_MAX)]
MemoryPercent = Annotated[int, Meta(ge=100, le=MEMORY_PERCENT_MAX)]

_PERCENT_MAX: Final = {"cpu": CPU_PERCENT_MAX, "memory": MEMORY_PERCENT_MAX}
_FACTOR: Final = re.compile(r"([0-9]{1,4})(?:\.([0-9]{1,2}))?", re.A)
_OFFERED_MAX: Final = 1 << 60
"""Upper bound per node and resource, so that the sum of two fits in int64."""

STORAGE: Final = "ephemeral-storage"
RESOURCES: Final = ("cpu", "memory", "pids", STORAGE)
"""The order of vector elements. The units are millicores, bytes, count and bytes."""
EXTENDED_FROM: Final = len(RESOURCES)
GPU: Final = "gpu"
"""Measured in thousandths of a GPU. Not part of vectors, because GPUs are tracked per device."""


class Overcommit(Struct, frozen=True, array_like=True):
    """A pool's overcommit factors, in whole percent so that every replica computes the same result.

    Only CPU and memory can be overcommitted, because workloads rarely use all they request of them.
    """

    cpu_percent: CpuPercent = 100
    memory_percent: MemoryPercent = 100

    def offered(self, capacity: Capacity) -> Capacity:
        """Return the allocatable capacity of a node with this physical capacity, rounded down."""
        cpu, memory = self.scale(capacity.cpu_millicores, capacity.memory_bytes)
        return replace(capacity, cpu_millicores=cpu, memory_bytes=memory)

    def scale(self, cpu_millicores: int, memory_bytes: int) -> tuple[int, int]:
        """Apply the factors to a CPU amount and a memory amount."""
        return _scale(cpu_millicores, self.cpu_percent), _scale(memory_bytes, self.memory_percent)

    def formatted(self) -> dict[str, str]:
        """Return the factors in the form that `parse_factor` reads."""
        return {"cpu": format_factor(self.cpu_percent), "memory": format_factor(self.memory_percent)}


NO_OVERCOMMIT: Final = Overcommit()


def parse_factor(resource: str, text: str) -> int:
    """Parse a ``cpu`` or ``memory`` factor into percent: ``1.5`` → 150.

    Raises:
        UnitError: The text is not a number with at most two decimals, or is out of range.
    """
    maximum = _PERCENT_MAX[resource]
    hint = f"write a factor from 1 (no overcommit) to {format_factor(maximum)}, such as 1.5"
    match = _FACTOR.fullmatch(text)
    if match is None:
        raise UnitError(f"{text[:32]!r} is not a factor with at most two decimals", hint)
    whole, decimals = match.groups(default="")
    percent = int(whole) * 100 + int(decimals.ljust(2, "0") or 0)
    if not 100 <= percent <= maximum:
        raise UnitError(f"{resource} cannot be overcommitted by a factor of {text}", hint)
    return percent


def format_factor(percent: int) -> str:
    """Format a factor: 150 → ``1.5``, 100 → ``1``."""
    return f"{percent / 100:g}"


def _scale(amount: int, percent: int) -> int:
    return max(amount, min(amount * percent // 100, _OFFERED_MAX))


def vector(amounts: Capacity, resources: Sequence[str] = RESOURCES) -> tuple[int, ...]:
    """Return the amounts in the order of `resources`, which must start with `RESOURCES`. Others are dropped."""
    built_in = (amounts.cpu_millicores, amounts.memory_bytes, amounts.pids, amounts.storage_bytes)
    if len(resources) == EXTENDED_FROM:
        return built_in
    extended = amounts.extended
    return (*built_in, *[extended.get(name, 0) for name in resources[EXTENDED_FROM:]])


def amounts_of(vector: Sequence[int], resources: Sequence[str]) -> Capacity:
    """Inverse of `vector`."""
    extended = {
        name: amount for name, amount in zip(resources[EXTENDED_FROM:], vector[EXTENDED_FROM:], strict=True) if amount
    }
    cpu, memory, pids, storage = vector[:EXTENDED_FROM]
    return Capacity(cpu, memory, pids, storage, dict(sorted(extended.items())))


def capacity_fields(amounts: Capacity) -> dict[str, int]:
    """Return the amounts as shown in the API and the trace, with units in the keys."""
    return {
        "cpu_millicores": amounts.cpu_millicores,
        "memory_bytes": amounts.memory_bytes,
        "pids": amounts.pids,
        "storage_bytes": amounts.storage_bytes,
        **amounts.extended,
    }


def requests_of(job: ResolvedJob) -> Capacity:
    """Return the resources that one allocation of a job requests, excluding GPUs and ports.

    A job that can only run in a microVM also requests the machine's memory, like Kubernetes' RuntimeClass overhead.
    """
    workload, memory_bytes = job.workload, job.memory_bytes
    if workload.task.runtime_class_name == MICROVM or job.rules.allowed_drivers() == (MICROVM,):
        memory_bytes += microvm_overhead_bytes(workload.limits.memory_bytes)
    return Capacity(job.cpu_millicores, memory_bytes, job.pids, job.storage_bytes, job.extended)


def amounts_by_name(need: Capacity, gpu_thousandths: int) -> dict[str, int]:
    """Return the non-zero amounts by resource name."""
    amounts = dict(zip(RESOURCES, vector(need), strict=True)) | need.extended | {GPU: gpu_thousandths}
    return {name: amount for name, amount in amounts.items() if amount}
