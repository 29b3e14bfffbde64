"""Check capacity and victims at apply, commit preemptions and decide which nominations are still valid.

A victim's capacity is free only once its exit is reported. Until then the nominated allocation waits, and only a higher
priority may take that capacity.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import add, sub

import numpy as np

from scheduler.commands import Placement
from scheduler.dimensions import RESOURCES, vector
from scheduler.engine import gpus
from scheduler.engine.ports import shown
from scheduler.engine.room import Room
from scheduler.model import AllocationState
from scheduler.state.allocations import NONE
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.nominations import Nomination
from scheduler.state.results import Change
from scheduler.units import format_gpu

Fault = tuple[str, str]
"""(code, reason)."""


def holding(books: Books) -> Iterator[tuple[JobRecord, Nomination]]:
    """Yield every valid nomination with its job."""
    for slot in books.nominations.slots():
        yield from standing_on(books, slot)


def standing_on(books: Books, slot: int) -> list[tuple[JobRecord, Nomination]]:
    """Return the valid nominations on a node.

    Once nothing is stopping there, only those that fit stay valid, highest priority first. A higher-priority allocation
    may have taken the capacity in the meantime.
    """
    entry, attempts, found = books.nodes.entries[slot], books.attempts, []
    for number, nomination in books.nominations.on(slot):
        job = books.jobs.by_number.get(number)
        if job is None or job.version != nomination.version:
            continue
        waits = nomination.ordinal in job.waiting and books.namespaces.room(job.namespace, job.takes) != 0
        if not waits and books.moves.leaving() != (job, nomination.ordinal):
            continue
        if entry.takes_work and entry.generation == nomination.generation:
            found.append((job, nomination))
    if not found or any(attempts.stop_index[row] for row in books.nodes.rows[slot]):
        return found
    nodes = books.nodes
    left = list(map(sub, nodes.room.sizes[slot], nodes.room.taken[slot]))
    devices = np.array(nodes.gpus.free_of(slot))
    stands = []
    for job, nomination in sorted(found, key=lambda pair: (-pair[0].spec.priority, pair[0].number)):
        need, gpu = nodes.vector(job.need), job.spec.gpu_thousandths
        open_ = not any(slot in nodes.port_holders.get(port, ()) for port in job.ports)
        open_ = open_ and (not gpu or gpus.has(devices, gpu))
        if open_ and all(want <= max(0, have) for want, have in zip(need, left, strict=True)):
            left = list(map(sub, left, need))
            devices = gpus.left_after(devices, gpu) if gpu else devices
            stands.append((job, nomination))
    return stands


def check_capacity(books: Books, job: JobRecord, ordinal: int, placement: Placement, others: int) -> Fault | None:
    """Check capacity and ports for one allocation and `others` more of its gang, with the victims removed."""
    nodes, victims = books.nodes, victims_of(books, placement) if placement.victims else ()
    slot = nodes.slot_of[placement.node]
    need, taken = nodes.vector(job.need), nodes.room.taken[slot]
    for row in victims:
        taken = list(map(sub, taken, nodes.vector(books.attempts.need(row))))
    is_nominated = False
    for other, nomination in standing_on(books, slot) if slot in books.nominations.nodes else ():
        if _is_own(job, ordinal, other, nomination):
            is_nominated = True
        elif other.spec.priority >= job.spec.priority:
            taken = list(map(add, taken, nodes.vector(other.need)))
            if kept := [port for port in job.ports if port in other.ports]:
                return "port-taken", f"port {shown(kept[0])} is reserved for {other.id}"
    # A reservation does not block an allocation that was nominated earlier.
    if not is_nominated and (reserved := books.reservations.kept_from(job, slot)) is not None:
        taken = list(map(add, taken, reserved[1]))
    if others:
        taken = [amount + others * each for amount, each in zip(taken, need, strict=True)]
    unknown = job.need.extended and job.need.extended.keys() - nodes.room.resources
    if (unknown or not nodes.room.fits(slot, need, taken)) and (lack := _lack(nodes.room, slot, job, taken)):
        return lack
    for port in job.ports:
        if others or books.nodes.port_holders.get(port, {}).get(slot, NONE) not in (NONE, *victims):
            return "port-taken", f"port {shown(port)} is taken on the node"
    return None


def check_gpus(books: Books, job: JobRecord, ordinal: int, placement: Placement, others: int) -> Fault | None:
    """Check GPUs for one allocation and `others` more of its gang, with the victims removed."""
    asked = job.spec.gpu_thousandths
    if not asked:
        return None
    slot = books.nodes.slot_of[placement.node]
    left = np.array(books.nodes.gpus.free_of(slot))
    for row in victims_of(books, placement):
        if (held := books.attempts.gpus.get(row)) is not None:
            left[list(held.devices)] += held.thousandths
    for other, nomination in standing_on(books, slot) if slot in books.nominations.nodes else ():
        gpu = 0 if _is_own(job, ordinal, other, nomination) else other.spec.gpu_thousandths
        if gpu and other.spec.priority >= job.spec.priority:
            left = gpus.left_after(left, gpu)
    if gpus.times(left, asked, others + 1) > others:
        return None
    return "no-gpu", f"needs {format_gpu(asked)} GPU, {gpus.spelled_free(left.tolist())} free"


def _is_own(job: JobRecord, ordinal: int, other: JobRecord, nomination: Nomination) -> bool:
    """Return whether the nomination is for this allocation, or for any member of its gang."""
    return other is job and (job.spec.gang or nomination.ordinal == ordinal)


def _lack(room: Room, slot: int, job: JobRecord, taken: Sequence[int]) -> Fault | None:
    """Return the rejection for the first resource that the node lacks, or None."""
    asked = zip(RESOURCES, vector(job.need), room.sizes[slot], taken, room.largest[slot], strict=False)
    for name, want, whole, used, largest in asked:
        if want > (free := max(0, min(whole - used, largest))):
            return f"no-{name}", f"needs {want} {name}, {free} of {whole} are free"
    # Replicas may order named resources differently, but must give the same reason.
    for name, want in sorted(job.need.extended.items()):
        position = room.resources.index(name) if name in room.resources else None
        whole, used = (0, 0) if position is None else (room.sizes[slot][position], taken[position])
        if want > (free := max(0, whole - used)):
            return "no-resource", f"needs {want} {name}, {free} of {whole} are free"
    return None


def check_victims(books: Books, job: JobRecord, placement: Placement) -> Fault | None:
    """Check that the job may preempt the placement's victims."""
    if placement.victims is None:
        return None
    if job.spec.preemption == "Never":
        return "may-not-preempt", "the job's preemptionPolicy is Never"
    slot, attempts = books.nodes.slot_of[placement.node], books.attempts
    for (allocation, epoch), row in zip(placement.victims, victims_of(books, placement), strict=True):
        if not books.is_live(row) or attempts.node[row] != slot:
            return "no-such-victim", f"{allocation} of epoch {epoch} is no longer on the node"
        ends = attempts.standing(row) is AllocationState.STOPPING
        if not ends and attempts.priority[row] >= job.spec.priority:
            return "victim-too-important", f"{allocation} does not have a lower priority than the job"
    return check_budgets(books, placement)


def check_budgets(books: Books, *placements: Placement) -> Fault | None:
    """Check disruption budgets, which other plans may have used up in the meantime."""
    broken = books.budgets.broken_by(dict.fromkeys(row for each in placements for row in victims_of(books, each)))
    return ("budget-used-up", broken) if broken else None


def nominate(books: Books, job: JobRecord, ordinal: int, placement: Placement, index: int) -> Change:
    """Stop the victims and nominate the node. The caller has checked every rule."""
    rows = victims_of(books, placement)
    # the others are stopping already
    names = [books.allocation_of(row) for row in rows if not books.attempts.stop_index[row]]
    books.attempts.note_cause(rows, f"it was preempted by {placement.allocation} (priority {job.spec.priority})")
    books.order_stop_rows(np.array(rows, dtype=np.int64), index)
    slot = books.nodes.slot_of[placement.node]
    books.nominations.put(job.number, Nomination(ordinal, slot, placement.node_generation, job.version))
    books.reservations.end(job)
    return "preempt", {
        "index": index, "job": job.id, "allocation": placement.allocation, "node": placement.node, "victims": names
    }  # fmt: skip


def victims_of(books: Books, placement: Placement) -> list[int]:
    """Return the rows of the placement's victims."""
    return [books.find(allocation, epoch) for allocation, epoch in placement.victims or ()]
