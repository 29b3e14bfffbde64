"""Apply Move: migrate a running allocation so that a pending GPU request fits on its node.

A move is a preemption whose victim is nominated to another node. One log entry stops the victim and nominates both
allocations. The planners place them once the exit is reported. Each move leaves one fewer allocation pending, so moves
terminate even between equal priorities.
"""

from __future__ import annotations

from typing import Final

from scheduler.commands import Move, Placement
from scheduler.engine.profiles import FRAGMENTATION, name_of
from scheduler.model import RestartPolicy
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.moves import Moved
from scheduler.state.nominations import Nomination
from scheduler.state.planning import check_job, check_node, check_quota
from scheduler.state.preempting import Fault, check_budgets, check_capacity, check_gpus, holding, nominate, standing_on
from scheduler.state.results import Result
from scheduler.state.ruling import check_constraints

MOVED_PERCENT_MAX: Final = 2
"""Percentage of the allocations on GPU nodes that may be migrated in an hour."""
MOVES_MIN: Final = 2
"""Moves allowed per hour, however small the cluster is."""


def move(books: Books, index: int, command: Move) -> Result:
    """Stop the victim and nominate both nodes, or change nothing."""
    if (found := limit_fault(books, command.time_ms) or fault(books, command)) is not None:
        return Result(index=index, code=found[0], message=found[1], hint="the leader retries automatically")
    helped, moved, slots = command.helped, command.moved, books.nodes.slot_of
    (job, ordinal), (mover, number) = books.locate(helped.allocation), books.locate(moved.allocation)
    assert job is not None, "a checked move names a pending job"
    assert mover is not None, "a checked move names a running job"
    epoch, target = books.attempts.epoch[mover.newest_row(number)], slots[moved.node]
    kind, fields = nominate(books, job, ordinal, helped, index)
    books.nominations.put(mover.number, Nomination(number, target, moved.node_generation, mover.version))
    books.moves.add(Moved(mover.number, number, epoch, slots[helped.node], target, helped.allocation, command.time_ms))
    return Result(index=index, changes=((kind, {**fields, "moved_to": moved.node, "why": FRAGMENTATION.name}),))


def may_ask(books: Books, job: JobRecord) -> bool:
    """Return whether other allocations may be migrated for this job."""
    return job.spec.gpu_thousandths > 0 and job.spec.preemption != "Never" and _takes_part(books, job)


def may_move(books: Books, mover: JobRecord, job: JobRecord) -> bool:
    """Return whether `victim_job` may be migrated for `job`. Batch jobs may not, since they would lose their
    progress.
    """
    restarts = mover.spec.workload.kind == "service" and mover.policy is not RestartPolicy.NEVER
    return restarts and mover.spec.priority <= job.spec.priority and _takes_part(books, mover)


def _takes_part(books: Books, job: JobRecord) -> bool:
    """Return whether the job takes part in moves. A nomination cannot guarantee a gang or pod affinity."""
    profile = name_of(books.profiles.chosen, job.spec.profile, job.namespace)
    if job.quarantine:
        return False
    return profile == FRAGMENTATION.name and not job.spec.gang and job.number not in books.jobs.ruled


def limit_fault(books: Books, time_ms: int) -> Fault | None:
    """Return why no move is allowed at `time_ms` (Unix milliseconds), or None."""
    if books.moves.leaving() is not None:
        return "move-under-way", "another move is under way"
    made, nodes = len(books.moves.recent(time_ms)), books.nodes
    if made < MOVES_MIN:
        return None
    if 100 * (made + 1) > MOVED_PERCENT_MAX * sum(len(nodes.rows[slot]) for slot in nodes.gpus.slots()):
        return "moves-used-up", f"{made} allocations were moved within the last hour, which is the limit"
    return None


def fault(books: Books, command: Move) -> Fault | None:
    """Return why this move is invalid, apart from the rate limits, or None."""
    helped, moved = command.helped, command.moved
    (job, ordinal), (mover, number) = books.locate(helped.allocation), books.locate(moved.allocation)
    if job is None or mover is None:
        return "no-such-job", "the job is gone"
    if not may_ask(books, job) or not may_move(books, mover, job):
        return "may-not-move", f"{mover.id} is not moved for {job.id}"
    return (
        check_job(books, job, ordinal, helped)
        or _attempt_fault(books, mover, number, command)
        or _place_fault(books, job, ordinal, helped)
        or _place_fault(books, mover, number, moved)
        or check_quota(books, job)
        or check_budgets(books, helped)
        or _mover_fault(books, mover, number, command.time_ms)
        or _helped_fault(books, job)
    )


def _attempt_fault(books: Books, mover: JobRecord, ordinal: int, command: Move) -> Fault | None:
    """Check that the attempt to stop belongs to the allocation that gets the new node."""
    helped, moved, row, attempts = command.helped, command.moved, mover.newest_row(ordinal), books.attempts
    if moved.job_version != mover.version or ordinal >= mover.replicas:
        return "job-changed", f"{mover.id} is at version {mover.version}"
    is_there = books.is_live(row) and attempts.node[row] == books.nodes.slot_of.get(helped.node)
    if not is_there or helped.victims != ((moved.allocation, attempts.epoch[row]),):
        return "no-such-victim", f"that attempt of {moved.allocation} is no longer on the node"
    if moved.node == helped.node or moved.victims:
        return "may-not-move", "a move needs free capacity on another node"
    return None


def _place_fault(books: Books, job: JobRecord, ordinal: int, placement: Placement) -> Fault | None:
    """Check that the placement is certain to succeed once the victim has exited."""
    found = (
        check_node(books, job, ordinal, placement, None)
        or check_gpus(books, job, ordinal, placement, 0)
        or check_capacity(books, job, ordinal, placement, 0)
        or check_constraints(books, job, placement.node)
    )
    if found is None and not is_calm(books, books.nodes.slot_of[placement.node]):
        return "node-busy", f"the free capacity of {placement.node} is about to change"
    return found


def is_calm(books: Books, slot: int) -> bool:
    """Return whether a node has no stopping attempts or nominations and is not overallocated."""
    stops = any(books.attempts.stop_index.few(list(books.nodes.rows[slot])))
    return not (stops or standing_on(books, slot) or books.nodes.overbooked(slot))


def _mover_fault(books: Books, mover: JobRecord, ordinal: int, time_ms: int) -> Fault | None:
    """Check that the victim's job can spare the allocation now and will get it back."""
    if mover.standing.rolls or books.budgets.standing(mover).available < mover.replicas:
        return "job-not-ready", f"not all of {mover.id} is running its current revision"
    row, ready_ms = mover.newest_row(ordinal), mover.spec.update.ready_ms
    if ready_ms and books.attempts.started_ms.gather(mover.newest[: mover.replicas]).max() + ready_ms > time_ms:
        return "job-not-ready", f"not all of {mover.id} is ready"
    if not mover.is_present(books.attempts.version[row], books.attempts.epoch[row]):
        return "job-not-ready", "it would come back as another revision"
    if books.namespaces.lacks(mover.namespace, mover.takes, 0):
        return "over-quota", f"namespace {mover.namespace} has more than its quota allows"
    if any((each.job, each.ordinal) == (mover.number, ordinal) for each in books.moves.recent(time_ms)):
        return "moved-lately", f"{mover.allocation(ordinal)} was moved within the last hour"
    return None


def _helped_fault(books: Books, job: JobRecord) -> Fault | None:
    is_nominated = any(holder is job for holder, _ in holding(books))
    return ("already-nominated", f"{job.id} is already nominated to a node") if is_nominated else None
