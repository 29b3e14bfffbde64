"""Apply Plan: check every placement again before committing it.

The planner saw an older state, so it is these checks that keep nodes from being overallocated. Each `check_*` function
returns a `Rejection` or None.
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
from scheduler.state.ganging import check_gang
from scheduler.state.jobs import JobRecord
from scheduler.state.nodes import Registration
from scheduler.state.preempting import Fault, check_capacity, check_gpus, check_victims, nominate, victims_of
from scheduler.state.results import Change, PlanResult, Refusal
from scheduler.state.ruling import check_constraints, without
from scheduler.taints import spelled

_NOTHING: Final[Mapping[str, Any]] = {"requests": {}, "ports": []}
"""The trace fields for the resources of a rejected placement."""


def apply_plan(books: Books, index: int, plan: Plan) -> PlanResult:
    """Commit the placements that are still valid, and reject each of the others with a reason."""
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
    """Yield (job, ordinal, placement or its fallback, rejection). Apply each before requesting the next.

    A gang's members are yielded consecutively, so that no other placement can invalidate their joint check.
    """
    located = [(*books.locate(placement.allocation), placement) for placement in plan.placements]
    gangs = _gangs(located)
    for job, ordinal, placement in located:
        if job is None:
            yield None, 0, placement, ("no-such-job", "the job is gone")
        elif job.id not in gangs:
            with without(books, victims_of(books, placement)):
                fault = _fault(books, job, ordinal, placement, plan.ring_epoch)
            spare = None if fault is None else find_fallback(books, job, ordinal, placement, plan.ring_epoch)
            yield (job, ordinal, placement, fault) if spare is None else (job, ordinal, spare, None)
        elif members := gangs[job.id]:

            def one(ordinal: int, placement: Placement, others: int | None, gang: JobRecord = job) -> Fault | None:
                return _fault(books, gang, ordinal, placement, plan.ring_epoch, others)

            with without(books, [row for _, member in members for row in victims_of(books, member)]):
                fault = check_gang(books, job, members, one)
            books.nominations.drop_unless_held(job.number)  # a stale plan must not cost a member its capacity
            if fault is None and books.nominations.of(job.number):
                books.nominations.drop_all(job.number)
                books.jobs.eased += 1  # members may have moved away from the held capacity
            for member in members:
                yield job, *member, fault
            members.clear()


def _gangs(located: Sequence[tuple[JobRecord | None, int, Placement]]) -> dict[str, list[tuple[int, Placement]]]:
    """Group the (ordinal, placement) pairs of gangs by job id."""
    gangs: dict[str, list[tuple[int, Placement]]] = {}
    for job, ordinal, placement in located:
        if job is not None and job.spec.gang:
            gangs.setdefault(job.id, []).append((ordinal, placement))
    return gangs


def find_fallback(
    books: Books, job: JobRecord, ordinal: int, placement: Placement, ring_epoch: int
) -> Placement | None:
    """Return the placement on its first fallback node that passes every check, or None."""
    for node, generation in placement.spares:
        other = replace(placement, node=node, node_generation=generation, spares=())
        if _fault(books, job, ordinal, other, ring_epoch) is None:
            return other
    return None


def _event(
    books: Books, plan: Plan, placement: Placement, index: int, do: str, why: str, taken: Mapping[str, Any] = _NOTHING
) -> Change:
    """Return the `place` trace event for a committed or rejected placement.

    It includes the shard epoch and the node's owner, both at planning time and now.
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
    """Run all checks. `others` is the number of other gang members on the node. None skips the capacity check."""
    return (
        check_job(books, job, ordinal, placement)
        or check_quota(books, job)
        or check_node(books, job, ordinal, placement, others)
        or check_constraints(books, job, placement.node)
        or _check_shard_owner(books, placement, ring_epoch)
    )


def _check_shard_owner(books: Books, placement: Placement, ring_epoch: int) -> Fault | None:
    shards = books.shards
    if shards.moved_since(placement.node, ring_epoch):
        owner = shards.owner(placement.node)
        return "node-moved", f"{owner} owns the node at epoch {shards.epoch}, the plan was made at {ring_epoch}"
    return None


def check_job(books: Books, job: JobRecord, ordinal: int, placement: Placement) -> Fault | None:
    """Check that the job still wants this attempt."""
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


def check_quota(books: Books, job: JobRecord) -> Fault | None:
    """Check that the namespace's quota allows one more allocation of the job."""
    lacks = books.namespaces.lacks(job.namespace, job.takes)
    return ("over-quota", f"the quota of namespace {job.namespace}: {lacks[0]}") if lacks else None


def _selects(books: Books, job: JobRecord, slot: int) -> bool:
    labels = books.nodes.marks.labels
    return all(slot in labels.get(label, ()) for label in job.spec.node_selector)


def _idle(node: Registration) -> Fault:
    """Return why a node is unschedulable."""
    if node.lost_index:
        return "node-lost", "the node was declared lost"
    if not node.settled:
        return "node-not-settled", "the lease of the node's previous sandboxer may still be valid"
    return "node-not-ready", f"the node is {node.state}"


def check_node(books: Books, job: JobRecord, ordinal: int, placement: Placement, others: int | None) -> Fault | None:
    """Check that the node can take the placement and `others` more gang members. None skips the capacity check."""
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
        check_victims(books, job, placement)
        or check_gpus(books, job, ordinal, placement, others)
        or check_capacity(books, job, ordinal, placement, others)
    )
