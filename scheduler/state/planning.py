"""Applying Plan: every placement is checked again, one by one.

Owns: the hard rules.  Must not know: scores.  The decider looked at an older state, so this
check, not the decider, is what keeps nodes from being overfilled (DESIGN.md §4).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from cluster.shards import ring_of
from scheduler.commands import Placement, Plan
from scheduler.engine.marks import untolerated
from scheduler.model import ALL_POOLS
from scheduler.state.allocations import NONE
from scheduler.state.books import Books
from scheduler.state.ganging import gang_fault
from scheduler.state.jobs import JobRecord
from scheduler.state.nodes import Registration
from scheduler.state.preempting import gpu_fault, nominate, room_fault, victims_fault, victims_of
from scheduler.state.results import Change, PlanResult, Refusal
from scheduler.state.ruling import rule_fault, without
from scheduler.taints import spelled

Fault = tuple[str, str]
"""(code, reason)."""
_NOTHING: Final[Mapping[str, Any]] = {"requests": {}, "ports": []}
"""What a placement got that was refused."""


def apply_plan(books: Books, index: int, plan: Plan) -> PlanResult:
    """Book what still fits; refuse the rest with a reason each."""
    placed: list[tuple[str, int, int]] = []
    refused: list[Refusal] = []
    changes: list[Change] = []
    for job, ordinal, placement, fault in _judged(books, plan):
        if fault is not None:
            if job is not None and not job.spec.gang:  # it loses its nomination and is planned again
                books.nominations.drop(job.number, ordinal)
            refused.append(Refusal(placement.allocation, placement.attempt, placement.node, *fault))
            changes.append(_event(books, plan, placement, index, "refuse", f"{fault[0]}: {fault[1]}"))
            continue
        assert job is not None, "a checked placement names a job"
        if placement.victims is not None:
            changes.append(nominate(books, job, ordinal, placement, index))
            continue
        slot = books.nodes.slot_of[placement.node]
        row = books.place(job, ordinal, slot, index=index, time_ms=plan.time_ms)
        placed.append((placement.allocation, placement.attempt, index))
        taken = job.takes_shown | books.gpus_shown(row) if job.spec.gpu_thousandths else job.takes_shown
        changes.append(_event(books, plan, placement, index, "bind", plan.why, taken))
    return PlanResult(index=index, placed=tuple(placed), refused=tuple(refused), changes=tuple(changes))


def _judged(books: Books, plan: Plan) -> Iterator[tuple[JobRecord | None, int, Placement, Fault | None]]:
    """(job, ordinal, placement or its spare, why it is not made): to be booked before the next one is asked for.

    Those of a gang come one after the other: what came between their check and them could leave half of it out.
    """
    located = [(*books.locate(placement.allocation), placement) for placement in plan.placements]
    gangs = _gangs(located)
    for job, ordinal, placement in located:
        if job is None:
            yield None, 0, placement, ("no-such-job", "the job is gone")
        elif job.id not in gangs:
            with without(books, victims_of(books, placement)):
                fault = _fault(books, job, ordinal, placement, plan.ring_epoch)
            spare = None if fault is None else spare_for(books, job, ordinal, placement, plan.ring_epoch)
            yield (job, ordinal, placement, fault) if spare is None else (job, ordinal, spare, None)
        elif members := gangs[job.id]:

            def one(ordinal: int, placement: Placement, others: int | None, gang: JobRecord = job) -> Fault | None:
                return _fault(books, gang, ordinal, placement, plan.ring_epoch, others)

            with without(books, [row for _, member in members for row in victims_of(books, member)]):
                fault = gang_fault(books, job, members, one)
            books.nominations.drop_unless_held(job.number)  # a stale plan must not cost a member its capacity
            if fault is None and books.nominations.of(job.number):
                books.nominations.drop_all(job.number)
                books.jobs.eased += 1  # members may have moved away from the held capacity
            for member in members:
                yield job, *member, fault
            members.clear()


def _gangs(located: Sequence[tuple[JobRecord | None, int, Placement]]) -> dict[str, list[tuple[int, Placement]]]:
    """(ordinal, placement) of all members of each gang, by job."""
    gangs: dict[str, list[tuple[int, Placement]]] = {}
    for job, ordinal, placement in located:
        if job is not None and job.spec.gang:
            gangs.setdefault(job.id, []).append((ordinal, placement))
    return gangs


def spare_for(books: Books, job: JobRecord, ordinal: int, placement: Placement, ring_epoch: int) -> Placement | None:
    """The placement on the first of its spares that passes every check; None when there is none."""
    for node, generation in placement.spares:
        other = replace(placement, node=node, node_generation=generation, spares=())
        if _fault(books, job, ordinal, other, ring_epoch) is None:
            return other
    return None


def _event(
    books: Books, plan: Plan, placement: Placement, index: int, do: str, why: str, taken: Mapping[str, Any] = _NOTHING
) -> Change:
    """The trace's `place` event of a placement that was booked or refused; `taken` is what it got.

    It tells the epoch that the plan was made in and the one in force, and whose the node is in both.
    """
    shards = books.shards
    fields = {
        "do": do,
        "index": index,
        "allocation": placement.allocation,
        "attempt": placement.attempt,
        "job": placement.allocation.rpartition(".")[0],
        "node": placement.node,
        "epoch": index,
        **taken,
        "by": plan.decided_by,
        "why": why,
        "ring": plan.ring_epoch,
        "ring_now": shards.epoch,
        "owner": shards.owner(placement.node),
    }
    if plan.ring_epoch != shards.epoch and (then := shards.owners_at(plan.ring_epoch)) is not None:
        fields["owner_then"] = ring_of(then).owner(placement.node)
    return "place", fields


def _fault(
    books: Books, job: JobRecord, ordinal: int, placement: Placement, ring_epoch: int, others: int | None = 0
) -> Fault | None:
    """Why it cannot be made; so many `others` of a gang go to its node, and None: there is room for it."""
    return (
        job_fault(books, job, ordinal, placement)
        or quota_fault(books, job)
        or node_fault(books, job, ordinal, placement, others)
        or rule_fault(books, job, placement.node)
        or _owner_fault(books, placement, ring_epoch)
    )


def _owner_fault(books: Books, placement: Placement, ring_epoch: int) -> Fault | None:
    shards = books.shards
    if shards.moved_since(placement.node, ring_epoch):
        owner = shards.owner(placement.node)
        return "node-moved", f"{owner} owns the node at epoch {shards.epoch}, the plan was made at {ring_epoch}"
    return None


def job_fault(books: Books, job: JobRecord, ordinal: int, placement: Placement) -> Fault | None:
    """Why the job does not want this attempt."""
    if job.stopped:
        return "job-stopped", "the job was stopped"
    if placement.job_version != job.version:
        return "job-changed", f"the job is at version {job.version}, the plan was made for {placement.job_version}"
    row = job.newest_row(ordinal)
    if books.is_holding(row):
        return "already-placed", f"epoch {books.attempts.epoch[row]} of it is still live"
    if ordinal not in job.waiting:
        return "not-wanted", "the allocation needs no attempt"
    expected = 1 if row == NONE else books.attempts.attempt[row] + 1
    if placement.attempt != expected:
        return "already-placed", f"the next attempt is {expected}, not {placement.attempt}"
    return None


def quota_fault(books: Books, job: JobRecord) -> Fault | None:
    """Why the namespace may not have one more of the job's allocations."""
    lacks = books.namespaces.lacks(job.namespace, job.takes)
    return ("over-quota", f"the quota of namespace {job.namespace}: {lacks[0]}") if lacks else None


def _selects(books: Books, job: JobRecord, slot: int) -> bool:
    labels = books.nodes.marks.labels
    return all(slot in labels.get(label, ()) for label in job.spec.node_selector)


def _idle(node: Registration) -> Fault:
    """Why a node takes no work."""
    if node.lost_index:
        return "node-lost", "the node was declared lost"
    if not node.settled:
        return "node-not-settled", "the lease of the node's former sandboxer may still last"
    return "node-not-ready", f"the node is {node.state}"


def node_fault(books: Books, job: JobRecord, ordinal: int, placement: Placement, others: int | None) -> Fault | None:
    """Why the node does not take it beside so many `others` of its gang; None of them: room is not asked about."""
    nodes = books.nodes
    slot = nodes.slot_of.get(placement.node)
    if slot is None:
        return "no-such-node", "the node is not registered"
    entry = nodes.entries[slot]
    if not nodes.room.ready[slot]:
        return _idle(entry)
    if entry.generation != placement.node_generation:
        return "node-changed", f"the node is at generation {entry.generation}, not {placement.node_generation}"
    if job.spec.pool not in (entry.pool, ALL_POOLS):
        return "other-pool", f"the node is in pool {entry.pool}, the job goes to {job.spec.pool}"
    if job.spec.node_selector and not _selects(books, job, slot):
        return "node-not-selected", "the node lacks a label of the job's nodeSelector"
    if (
        nodes.marks.taints
        and (taints := entry.all_taints())
        and (repelling := untolerated(job.spec.tolerations, taints))
    ):
        return "node-tainted", f"the job does not tolerate {spelled(repelling[0])}"
    if others is None:
        return None
    return (
        victims_fault(books, job, placement)
        or gpu_fault(books, job, ordinal, placement, others)
        or room_fault(books, job, ordinal, placement, others)
    )
