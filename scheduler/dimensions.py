"""Resource names, resource vectors and overcommit factors.

Placement, apply and quotas all take the resource names from here. Every node has the built-in `RESOURCES`. Extended
resources, such as ``example.com/fpga``, are advertised by agents and follow the built-in ones in a vector, in the order
in which the state first saw them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from scheduler.model import Capacity, ResolvedJob

STORAGE: Final = "ephemeral-storage"
RESOURCES: Final = ("cpu", "memory", "pids", STORAGE)
"""The order of vector elements. The units are millicores, bytes, count and bytes."""
EXTENDED_FROM: Final = len(RESOURCES)
GPU: Final = "gpu"
"""Measured in thousandths of a GPU. Not part of vectors, because GPUs are tracked per device."""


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
    """Return the resources that one allocation of a job requests, excluding GPUs and ports."""
    return Capacity(job.cpu_millicores, job.memory_bytes, job.pids, job.storage_bytes, job.extended)


def requests_by_name(job: ResolvedJob) -> dict[str, int]:
    """Return the non-zero requests of one allocation of a job, by resource name."""
    return amounts_by_name(requests_of(job), job.gpu_thousandths)


def amounts_by_name(need: Capacity, gpu_thousandths: int) -> dict[str, int]:
    """Return the non-zero amounts by resource name."""
    amounts = dict(zip(RESOURCES, vector(need), strict=True)) | need.extended | {GPU: gpu_thousandths}
    return {name: amount for name, amount in amounts.items() if amount}
