"""Whether a node suits a job and has room for it, restated from the documented rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import combinations

from msgspec import UNSET

from scheduler.model.resources import capacity_fields
from scheduler.model.types import Taint, Toleration
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration


def suits(job: JobRecord, node: Registration, *, permanently: bool) -> bool:
    """Return whether a job's pool, node selector and tolerations admit a node.

    With `permanently`, tolerations that have a time limit do not count.
    """
    if job.spec.pool not in (node.pool, "all"):
        return False
    labels = node.all_labels()
    if any(labels.get(key) != value for key, value in job.spec.node_selector):
        return False
    tolerations = [toleration for toleration in job.spec.tolerations if not permanently or toleration.seconds is UNSET]
    hard_taints = (taint for taint in node.all_taints() if taint.effect != "PreferNoSchedule")
    return all(any(_tolerates(toleration, taint) for toleration in tolerations) for taint in hard_taints)


def _tolerates(toleration: Toleration, taint: Taint) -> bool:
    value_matches = toleration.operator == "Exists" or toleration.value == taint.value
    return toleration.key in ("", taint.key) and value_matches and toleration.effect in ("", taint.effect)


def has_room(store: StateStore, job: JobRecord, slot: int, staying: Collection[int]) -> bool:
    """Return whether one allocation of a job fits on the node in `slot`, beside the attempts in the rows `staying`."""
    attempts, node = store.attempts, store.nodes.entries[slot]
    used, thousandths_by_gpu = Counter[str](), Counter[int]()
    for row in staying:
        if not set(job.ports).isdisjoint(attempts.ports.get(row, ())):
            return False
        used.update(capacity_fields(attempts.need(row)))
        if (gpus := attempts.gpus.get(row)) is not None:
            thousandths_by_gpu.update(dict.fromkeys(gpus.devices, gpus.thousandths))

    # A job asks either for a share of one GPU or for whole GPUs.
    per_gpu = min(job.spec.gpu_thousandths, 1000)
    usable_gpus = [gpu for gpu in range(node.gpus.count) if thousandths_by_gpu[gpu] + per_gpu <= 1000]
    if 1000 * len(usable_gpus) < job.spec.gpu_thousandths:
        return False
    taken = {cpu for row in staying for cpu in attempts.cpus.get(row, ())}
    free_cpus = [cpu for _, threads in node.cpus.cores for cpu in threads if cpu not in taken]
    allowed = _allowed_sets(node, job.exclusive_cpus, free_cpus, -(-job.spec.gpu_thousandths // 1000), usable_gpus)
    if job.exclusive_cpus and _must_bind_memory(node):
        allowed = [subset for subset in allowed if _free_memory(store, node, subset, staying) >= job.need.memory_bytes]
    if not allowed:
        return False

    # Overcommit raises what a node offers in total, but each allocation must still fit the real machine.
    physical = capacity_fields(node.capacity)
    offered = physical | capacity_fields(store.nodes.offered(node))
    return all(
        need <= physical.get(name, 0) and used[name] + need <= offered.get(name, 0)
        for name, need in capacity_fields(job.need).items()
    )


def _must_bind_memory(node: Registration) -> bool:
    return bool(node.cpus.cores and node.cpus.memory_bytes) and node.cpus.policy in ("restricted", "single-numa-node")


def _free_memory(store: StateStore, node: Registration, subset: tuple[int, ...], staying: Collection[int]) -> int:
    """Return the bytes that can be bound to a set of NUMA nodes. It has none if it overlaps another set in use."""
    sharing = [row for row in staying if set(subset) & set(store.attempts.mems(row))]
    if any(store.attempts.mems(row) != subset for row in sharing):
        return 0
    size_bytes = sum(size for numa, size in enumerate(node.cpus.memory_bytes) if numa in subset)
    return size_bytes - sum(store.attempts.need(row).memory_bytes for row in sharing)


def check_alignment(store: StateStore) -> str:
    """Describe a live attempt whose GPUs, exclusive CPUs or memory violate its node's topology policy, or return ""."""
    for name, slot in store.nodes.slot_of.items():
        for row in store.nodes.rows[slot]:
            cpus, share = store.attempts.cpus.get(row, ()), store.attempts.gpus.get(row)
            gpus = () if share is None else share.devices
            node, mems = store.nodes.entries[slot], store.attempts.mems(row)
            allowed = _allowed_sets(node, len(cpus), cpus, len(gpus), gpus)
            if not allowed:
                return f"{store.allocation_of(row)} spans too many NUMA nodes of {name}: CPUs {cpus}, GPUs {gpus}"
            if (mems or (cpus and _must_bind_memory(node))) and mems not in allowed:
                return f"{store.allocation_of(row)} has CPUs {cpus} and GPUs {gpus} of {name}, but the memory of {mems}"
    return ""


def _allowed_sets(
    node: Registration, cpu_count: int, cpus: Collection[int], gpu_count: int, gpus: Collection[int]
) -> list[tuple[int, ...]]:
    """Return the sets of NUMA nodes that the policy allows, and that have enough of these CPUs and of these GPUs."""
    numa_of_cpu = {cpu: numa for numa, threads in node.cpus.cores for cpu in threads}
    numa_of_gpu = {gpu: numa for gpu, (numa, _) in enumerate(node.gpus.places)}
    numa_nodes = sorted({*numa_of_cpu.values(), *numa_of_gpu.values(), *range(len(node.cpus.memory_bytes))})
    sets = [subset for width in range(len(numa_nodes) + 1) for subset in combinations(numa_nodes, width)]
    allowed = sets
    for numa_of, count, free in ((numa_of_cpu, cpu_count, cpus), (numa_of_gpu, gpu_count, gpus)):
        if not count or not numa_of:
            continue
        # `restricted` allows as many NUMA nodes as the job would need on an empty machine.
        widths = [len(subset) for subset in sets if sum(numa in subset for numa in numa_of.values()) >= count]
        widest = {"single-numa-node": 1, "restricted": min(widths, default=0)}.get(node.cpus.policy, len(numa_nodes))
        allowed = [subset for subset in allowed if len(subset) <= widest]
        allowed = [subset for subset in allowed if sum(numa_of[unit] in subset for unit in free) >= count]
    return allowed
