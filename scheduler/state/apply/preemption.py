"""Check capacity and victims at apply, commit preemptions and decide which nominations are still valid.

A victim's capacity is free only once its exit is reported. Until then the nominated allocation waits, and only a higher
priority may take that capacity.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import add, sub

import numpy as np

from scheduler.engine.capacity import NodeCapacities
from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.resources import format_port
from scheduler.model.commands import Placement
from scheduler.model.resources import RESOURCES, vector
from scheduler.model.types import AllocationState
from scheduler.model.units import format_gpu
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.reservations import Nomination

Rejection = tuple[str, str]
"""(code, reason)."""


def valid_nominations(store: StateStore) -> Iterator[tuple[JobRecord, Nomination]]:
    """Yield every valid nomination with its job."""
    for slot in store.nominations.slots():
        yield from valid_nominations_on(store, slot)


def valid_nominations_on(store: StateStore, slot: int) -> list[tuple[JobRecord, Nomination]]:
    """Return the valid nominations on a node.

    Once nothing is stopping there or moving away, only those that fit stay valid, highest priority first. A
    higher-priority allocation may have taken the capacity in the meantime.
    """
    entry, attempts, found = store.nodes.entries[slot], store.attempts, []
    for number, nomination in store.nominations.on(slot):
        job = store.jobs.by_number.get(number)
        if job is None or job.version != nomination.version:
            continue
        if nomination.ordinal not in job.pending or store.namespaces.quota_left(job.namespace, job.usage) == 0:
            continue
        if entry.is_schedulable and entry.generation == nomination.generation:
            found.append((job, nomination))
    if not found or any(attempts.stop_index[row] for row in store.nodes.rows[slot]) or _is_vacated(store, slot):
        return found
    nodes = store.nodes
    left = list(map(sub, nodes.capacities.allocatable[slot], nodes.capacities.allocated[slot]))
    devices, cpus = np.array(nodes.gpus.free_of(slot)), nodes.cpus.pools.get(slot)
    valid = []
    for job, nomination in sorted(found, key=_precedence):
        need, gpu = nodes.vector(job.need), job.spec.gpu_thousandths
        is_free = not any(slot in nodes.port_holders.get(port, ()) for port in job.ports)
        is_free = (
            is_free and (not gpu or gpus.fits_node(devices, gpu)) and (cpus is None or cpus.fits(job.exclusive_cpus))
        )
        if is_free and all(want <= max(0, have) for want, have in zip(need, left, strict=True)):
            left = list(map(sub, left, need))
            devices = gpus.left_after(devices, gpu) if gpu else devices
            cpus = cpus and cpus.after(job.exclusive_cpus)
            valid.append((job, nomination))
    return valid


def _precedence(nominated: tuple[JobRecord, Nomination]) -> tuple[int, int]:
    return -nominated[0].spec.priority, nominated[0].number


def _is_vacated(store: StateStore, slot: int) -> bool:
    """Return whether allocations are still being moved off a node to make room for a pending one."""
    batch = store.moves.vacating(store.nodes.names[slot])
    return batch is not None and store.moves.is_moving(batch)


def check_capacity(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, others: int
) -> Rejection | None:
    """Check capacity, ports and exclusive CPUs for one allocation and `others` more of its gang, without victims."""
    nodes, victims = store.nodes, victims_of(store, placement) if placement.victims else ()
    slot = nodes.slot_of[placement.node]
    need, in_use = nodes.vector(job.need), nodes.capacities.allocated[slot]
    for row in victims:
        in_use = list(map(sub, in_use, nodes.vector(store.attempts.need(row))))
    is_nominated = False
    for other, nomination in valid_nominations_on(store, slot) if slot in store.nominations.nodes else ():
        if _is_own(job, ordinal, other, nomination):
            is_nominated = True
        elif other.spec.priority >= job.spec.priority:
            in_use = list(map(add, in_use, nodes.vector(other.need)))
            if kept := [port for port in job.ports if port in other.ports]:
                return "port-taken", f"port {format_port(kept[0])} is reserved for {other.id}"
    # A reservation does not block an allocation that was nominated earlier.
    reserved, now_ms = None if is_nominated else store.reservations.withheld_from(job, slot), store.command_time_ms
    if reserved is not None and not store.reservations.admits(job, now_ms):
        in_use = list(map(add, in_use, reserved[1]))
    if slot in store.holds.on and not is_nominated:
        booked = store.holds.withheld_from(job, slot, now_ms, store.holds.outranking(job))
        in_use = list(map(add, in_use, booked)) or in_use
    if others:
        in_use = [amount + others * each for amount, each in zip(in_use, need, strict=True)]
    unknown = job.need.extended and job.need.extended.keys() - nodes.capacities.resources
    if (unknown or not nodes.capacities.fits(slot, need, in_use)) and (
        rejection := _check_amounts(nodes.capacities, slot, job, in_use)
    ):
        return rejection
    for port in job.ports:
        if others or store.nodes.port_holders.get(port, {}).get(slot, NONE) not in (NONE, *victims):
            return "port-taken", f"port {format_port(port)} is taken on the node"
    return check_cpus(store, job, ordinal, placement, others) if job.exclusive_cpus else None


def free_cpus(store: StateStore, job: JobRecord, ordinal: int, placement: Placement) -> CpuPool | None:
    """Return the CPUs that a placement may take, or None if it gets no exclusive CPUs on that node.

    Its victims' CPUs count as free. Nominations of at least its priority take theirs first. A placement that fulfils a
    nomination yields only to those before it, since that is the order in which they were found to fit.
    """
    slot = store.nodes.slot_of[placement.node]
    pool = store.nodes.cpus.pools.get(slot)
    if pool is None or not job.exclusive_cpus:
        return None
    for row in victims_of(store, placement):
        pool = pool.released(store.attempts.cpus.get(row, ()))
    nominated = valid_nominations_on(store, slot) if slot in store.nominations.nodes else []
    for other, nomination in sorted(nominated, key=_precedence):
        if _is_own(job, ordinal, other, nomination):
            if placement.victims is None:
                break
        elif other.spec.priority >= job.spec.priority:
            pool = pool.after(other.exclusive_cpus)
    return pool


def check_cpus(store: StateStore, job: JobRecord, ordinal: int, placement: Placement, others: int) -> Rejection | None:
    """Check exclusive CPUs for one allocation and `others` more of its gang."""
    pool = free_cpus(store, job, ordinal, placement)
    if pool is None or pool.fit_count(job.exclusive_cpus, others + 1) > others:
        return None
    return "no-exclusive-cpus", "needs {}, {}".format(*pool.need_and_have(job.exclusive_cpus))


def check_gpus(store: StateStore, job: JobRecord, ordinal: int, placement: Placement, others: int) -> Rejection | None:
    """Check GPUs for one allocation and `others` more of its gang, with the victims removed."""
    requested = job.spec.gpu_thousandths
    if not requested:
        return None
    slot = store.nodes.slot_of[placement.node]
    left = np.array(store.nodes.gpus.free_of(slot))
    for row in victims_of(store, placement):
        if (held := store.attempts.gpus.get(row)) is not None:
            left[list(held.devices)] += held.thousandths
    for other, nomination in valid_nominations_on(store, slot) if slot in store.nominations.nodes else ():
        gpu = 0 if _is_own(job, ordinal, other, nomination) else other.spec.gpu_thousandths
        if gpu and other.spec.priority >= job.spec.priority:
            left = gpus.left_after(left, gpu)
    if gpus.fit_count(left, requested, others + 1) > others:
        return None
    return "no-gpu", f"needs {format_gpu(requested)} GPU, {gpus.format_free(left.tolist())} free"


def _is_own(job: JobRecord, ordinal: int, other: JobRecord, nomination: Nomination) -> bool:
    """Return whether the nomination is for this allocation, or for any member of its gang."""
    return other is job and (job.spec.gang or nomination.ordinal == ordinal)


def _check_amounts(capacities: NodeCapacities, slot: int, job: JobRecord, in_use: Sequence[int]) -> Rejection | None:
    """Return the rejection for the first resource that the node lacks, or None."""
    requested = zip(
        RESOURCES, vector(job.need), capacities.allocatable[slot], in_use, capacities.largest[slot], strict=False
    )
    for name, want, total, used, largest in requested:
        if want > (free := max(0, min(total - used, largest))):
            return f"no-{name}", f"needs {want} {name}, {free} of {total} are free"
    # Replicas may order extended resources differently, but must give the same reason.
    for name, want in sorted(job.need.extended.items()):
        position = capacities.resources.index(name) if name in capacities.resources else None
        total, used = (0, 0) if position is None else (capacities.allocatable[slot][position], in_use[position])
        if want > (free := max(0, total - used)):
            return "no-resource", f"needs {want} {name}, {free} of {total} are free"
    return None


def check_victims(store: StateStore, job: JobRecord, placement: Placement) -> Rejection | None:
    """Check that the job may preempt the placement's victims."""
    if placement.victims is None:
        return None
    if job.spec.preemption == "Never":
        return "may-not-preempt", "the job's preemptionPolicy is Never"
    slot, attempts = store.nodes.slot_of[placement.node], store.attempts
    for (allocation, epoch), row in zip(placement.victims, victims_of(store, placement), strict=True):
        if not store.is_live(row) or attempts.node[row] != slot:
            return "no-such-victim", f"{allocation} of epoch {epoch} is no longer on the node"
        ends = attempts.effective_state(row) is AllocationState.STOPPING
        if not ends and attempts.priority[row] >= job.spec.priority:
            return "victim-too-important", f"{allocation} does not have a lower priority than the job"
    return check_budgets(store, placement)


def check_budgets(store: StateStore, *placements: Placement) -> Rejection | None:
    """Check disruption budgets, which other plans may have used up in the meantime."""
    violation = store.budgets.violation(dict.fromkeys(row for each in placements for row in victims_of(store, each)))
    return ("budget-used-up", violation) if violation else None


def nominate(store: StateStore, job: JobRecord, ordinal: int, placement: Placement, index: int) -> Change:
    """Stop the victims and nominate the node. The caller has checked every rule."""
    rows = victims_of(store, placement)
    # the others are stopping already
    names = [store.allocation_of(row) for row in rows if not store.attempts.stop_index[row]]
    store.attempts.note_cause(rows, f"it was preempted by {placement.allocation} (priority {job.spec.priority})")
    store.order_stop_rows(np.array(rows, dtype=np.int64), index)
    slot = store.nodes.slot_of[placement.node]
    store.nominations.put(job.number, Nomination(ordinal, slot, placement.node_generation, job.version))
    store.reservations.end(job)
    return "preempt", {
        "index": index,
        "job": job.id,
        "allocation": placement.allocation,
        "node": placement.node,
        "victims": names,
    }


def victims_of(store: StateStore, placement: Placement) -> list[int]:
    """Return the rows of the placement's victims."""
    return [store.find(allocation, epoch) for allocation, epoch in placement.victims or ()]
