"""Whether a node suits a job and has room for it, restated from the documented rules."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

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
    usable_gpus = sum(thousandths_by_gpu[gpu] + per_gpu <= 1000 for gpu in range(node.gpus.count))
    if 1000 * usable_gpus < job.spec.gpu_thousandths or not _has_exclusive_cpus(store, job, slot, staying):
        return False

    # Overcommit raises what a node offers in total, but each allocation must still fit the real machine.
    physical = capacity_fields(node.capacity)
    offered = physical | capacity_fields(store.nodes.offered(node))
    return all(
        need <= physical.get(name, 0) and used[name] + need <= offered.get(name, 0)
        for name, need in capacity_fields(job.need).items()
    )


def _has_exclusive_cpus(store: StateStore, job: JobRecord, slot: int, staying: Collection[int]) -> bool:
    """Return whether some set of NUMA nodes that the node's policy allows has the job's exclusive CPUs."""
    cpus, count = store.nodes.entries[slot].cpus, job.spec.exclusive_cpus
    if not cpus.cores or not count:
        return True
    taken = {cpu for row in staying for cpu in store.attempts.cpus.get(row, ())}
    sizes = Counter(numa for numa, threads in cpus.cores for _ in threads)
    free = Counter(numa for numa, threads in cpus.cores for cpu in threads if cpu not in taken)
    # `restricted` allows as many NUMA nodes as the job would need on an empty machine. None means all of them.
    fewest = next((n for n in range(1, len(sizes)) if sum(size for _, size in sizes.most_common(n)) >= count), None)
    span = {"single-numa-node": 1, "restricted": fewest}.get(cpus.policy)
    return sum(left for _, left in free.most_common(span)) >= count
