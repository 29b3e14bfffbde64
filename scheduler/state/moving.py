"""Applying Move: a running allocation goes to another node, so that a GPU request fits where it was.

Owns: who may be moved for whom, and how often.  Must not know: how a move is found (`scheduler.defragmenting`).

A move is a preemption whose victim has a node nominated too: one entry commits the stop and keeps room for both, and
the placers bind them once the exit is reported (DESIGN.md §4).  So each move leaves one allocation fewer waiting, and
moving comes to an end even between equals.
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
from scheduler.state.planning import job_fault, node_fault, quota_fault
from scheduler.state.preempting import Fault, budget_fault, gpu_fault, holding, nominate, room_fault, standing_on
from scheduler.state.results import Result
from scheduler.state.ruling import rule_fault

MOVED_PERCENT_MAX: Final = 2
"""Percentage of the allocations on GPU nodes that may be migrated in an hour."""
MOVES_MIN: Final = 2
"""Allowed in an hour, however small the cluster is."""


def move(books: Books, index: int, command: Move) -> Result:
    """Commit the stop and nominate both nodes, or change nothing."""
    if (found := limit_fault(books, command.time_ms) or fault(books, command)) is not None:
        return Result(index=index, code=found[0], message=found[1], hint="the leader looks again by itself")
    helped, moved, slots = command.helped, command.moved, books.nodes.slot_of
    (job, ordinal), (mover, number) = books.locate(helped.allocation), books.locate(moved.allocation)
    assert job is not None, "a checked move names a job that waits"
    assert mover is not None, "and one that runs"
    epoch, target = books.attempts.epoch[mover.newest_row(number)], slots[moved.node]
    kind, fields = nominate(books, job, ordinal, helped, index)
    books.nominations.put(mover.number, Nomination(number, target, moved.node_generation, mover.version))
    books.moves.add(Moved(mover.number, number, epoch, slots[helped.node], target, helped.allocation, command.time_ms))
    return Result(index=index, changes=((kind, {**fields, "moved_to": moved.node, "why": FRAGMENTATION.name}),))


def may_ask(books: Books, job: JobRecord) -> bool:
    """Whether others are moved for such a job."""
    return job.spec.gpu_thousandths > 0 and job.spec.preemption != "Never" and _takes_part(books, job)


def may_move(books: Books, mover: JobRecord, job: JobRecord) -> bool:
    """Whether allocations of `mover` are of a kind that is moved for `job`; a batch would lose what it has done."""
    restarts = mover.spec.workload.kind == "service" and mover.policy is not RestartPolicy.NEVER
    return restarts and mover.spec.priority <= job.spec.priority and _takes_part(books, mover)


def _takes_part(books: Books, job: JobRecord) -> bool:
    """A nomination keeps room but no neighbours: it promises nothing to a gang, or under rules between workloads."""
    profile = name_of(books.profiles.chosen, job.spec.profile, job.namespace)
    if job.quarantine:
        return False
    return profile == FRAGMENTATION.name and not job.spec.gang and job.number not in books.jobs.ruled


def limit_fault(books: Books, time_ms: int) -> Fault | None:
    """Why nothing at all is moved at `time_ms` (Unix milliseconds)."""
    if books.moves.leaving() is not None:
        return "move-under-way", "another move is under way"
    made, nodes = len(books.moves.recent(time_ms)), books.nodes
    if made < MOVES_MIN:
        return None
    if 100 * (made + 1) > MOVED_PERCENT_MAX * sum(len(nodes.rows[slot]) for slot in nodes.gpus.slots()):
        return "moves-used-up", f"{made} allocations were moved within the last hour, which is the limit"
    return None


def fault(books: Books, command: Move) -> Fault | None:
    """Why this move cannot be made, the limits aside."""
    helped, moved = command.helped, command.moved
    (job, ordinal), (mover, number) = books.locate(helped.allocation), books.locate(moved.allocation)
    if job is None or mover is None:
        return "no-such-job", "the job is gone"
    if not may_ask(books, job) or not may_move(books, mover, job):
        return "may-not-move", f"{mover.id} is not moved for {job.id}"
    return (
        job_fault(books, job, ordinal, helped)
        or _attempt_fault(books, mover, number, command)
        or _place_fault(books, job, ordinal, helped)
        or _place_fault(books, mover, number, moved)
        or quota_fault(books, job)
        or budget_fault(books, helped)
        or _mover_fault(books, mover, number, command.time_ms)
        or _helped_fault(books, job)
    )


def _attempt_fault(books: Books, mover: JobRecord, ordinal: int, command: Move) -> Fault | None:
    """Why what is to be stopped is not what would get the new place."""
    helped, moved, row, attempts = command.helped, command.moved, mover.newest_row(ordinal), books.attempts
    if moved.job_version != mover.version or ordinal >= mover.replicas:
        return "job-changed", f"{mover.id} is at version {mover.version}"
    is_there = books.is_live(row) and attempts.node[row] == books.nodes.slot_of.get(helped.node)
    if not is_there or helped.victims != ((moved.allocation, attempts.epoch[row]),):
        return "no-such-victim", f"that attempt of {moved.allocation} is no longer on the node"
    if moved.node == helped.node or moved.victims:
        return "may-not-move", "a move goes to free room on another node"
    return None


def _place_fault(books: Books, job: JobRecord, ordinal: int, placement: Placement) -> Fault | None:
    """Why an allocation could not be sure of its place, once the victim is gone."""
    found = (
        node_fault(books, job, ordinal, placement, None)
        or gpu_fault(books, job, ordinal, placement, 0)
        or room_fault(books, job, ordinal, placement, 0)
        or rule_fault(books, job, placement.node)
    )
    if found is None and not is_calm(books, books.nodes.slot_of[placement.node]):
        return "node-busy", f"the room on {placement.node} is about to change"
    return found


def is_calm(books: Books, slot: int) -> bool:
    """Whether nothing stops on a node, nobody waits for room there, and it is not overbooked."""
    stops = any(books.attempts.stop_index.few(list(books.nodes.rows[slot])))
    return not (stops or standing_on(books, slot) or books.nodes.overbooked(slot))


def _mover_fault(books: Books, mover: JobRecord, ordinal: int, time_ms: int) -> Fault | None:
    """Why the job cannot do without this allocation now, or would not get it back."""
    if mover.standing.rolls or books.budgets.standing(mover).available < mover.replicas:
        return "job-not-ready", f"not all of {mover.id} runs as it is meant to"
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
    return ("already-nominated", f"room is being made for {job.id} already") if is_nominated else None
