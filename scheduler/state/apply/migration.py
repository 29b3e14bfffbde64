"""Apply Move: migrate a running allocation so that a pending GPU request fits on its node.

A move is a preemption whose victim is nominated to another node. One log entry stops the victim and nominates both
allocations. The planners place them once the exit is reported. Each move leaves one fewer allocation pending, so moves
terminate even between equal priorities.
"""

from __future__ import annotations

from typing import Final

from scheduler.engine.profiles import FRAGMENTATION, profile_name
from scheduler.model.commands import Move, Placement
from scheduler.model.types import RestartPolicy
from scheduler.state.apply.plan_apply import check_constraints, check_job, check_node, check_quota
from scheduler.state.apply.preemption import (
    Rejection,
    check_budgets,
    check_capacity,
    check_gpus,
    nominate,
    valid_nominations,
    valid_nominations_on,
)
from scheduler.state.results import Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.reservations import Migration, Nomination

MOVED_PERCENT_MAX: Final = 2
"""Percentage of the allocations on GPU nodes that may be migrated in an hour."""
MOVES_MIN: Final = 2
"""Moves allowed per hour, however small the cluster is."""


def move(store: StateStore, index: int, command: Move) -> Result:
    """Stop the victim and nominate both nodes, or change nothing."""
    if (found := check_rate_limit(store, command.time_ms) or check_move(store, command)) is not None:
        return Result(index=index, code=found[0], message=found[1], hint="the leader retries automatically")
    beneficiary, moved, slots = command.beneficiary, command.moved, store.nodes.slot_of
    (job, ordinal), (victim_job, number) = store.locate(beneficiary.allocation), store.locate(moved.allocation)
    assert job is not None, "a checked move names a pending job"
    assert victim_job is not None, "a checked move names a running job"
    epoch, target = store.attempts.epoch[victim_job.newest_row(number)], slots[moved.node]
    kind, fields = nominate(store, job, ordinal, beneficiary, index)
    store.nominations.put(victim_job.number, Nomination(number, target, moved.node_generation, victim_job.version))
    store.moves.add(
        Migration(
            victim_job.number, number, epoch, slots[beneficiary.node], target, beneficiary.allocation, command.time_ms
        )
    )
    return Result(index=index, changes=((kind, {**fields, "moved_to": moved.node, "why": FRAGMENTATION.name}),))


def may_trigger_move(store: StateStore, job: JobRecord) -> bool:
    """Return whether other allocations may be migrated for this job."""
    return job.spec.gpu_thousandths > 0 and job.spec.preemption != "Never" and _takes_part(store, job)


def may_move(store: StateStore, victim_job: JobRecord, job: JobRecord) -> bool:
    """Return whether `victim_job` may be migrated for `job`. Batch jobs may not: they would lose their progress."""
    restarts = victim_job.spec.workload.kind == "service" and victim_job.policy is not RestartPolicy.NEVER
    return restarts and victim_job.spec.priority <= job.spec.priority and _takes_part(store, victim_job)


def _takes_part(store: StateStore, job: JobRecord) -> bool:
    """Return whether the job takes part in moves. A nomination cannot guarantee a gang, pod affinity or volumes."""
    profile = profile_name(store.profiles.selected, job.spec.profile, job.namespace)
    if job.quarantine or job.is_pinned:
        return False
    return profile == FRAGMENTATION.name and not job.spec.gang and job.number not in store.jobs.with_workload_rules


def check_rate_limit(store: StateStore, time_ms: int) -> Rejection | None:
    """Return why no move is allowed at `time_ms` (Unix milliseconds), or None."""
    if store.moves.in_progress() is not None:
        return "move-under-way", "another move is under way"
    made, nodes = len(store.moves.recent(time_ms)), store.nodes
    if made < MOVES_MIN:
        return None
    if 100 * (made + 1) > MOVED_PERCENT_MAX * sum(len(nodes.rows[slot]) for slot in nodes.gpus.slots()):
        return "moves-used-up", f"{made} allocations were moved within the last hour, which is the limit"
    return None


def check_move(store: StateStore, command: Move) -> Rejection | None:
    """Return why this move is invalid, apart from the rate limits, or None."""
    beneficiary, moved = command.beneficiary, command.moved
    (job, ordinal), (victim_job, number) = store.locate(beneficiary.allocation), store.locate(moved.allocation)
    if job is None or victim_job is None:
        return "no-such-job", "the job is gone"
    if not may_trigger_move(store, job) or not may_move(store, victim_job, job):
        return "may-not-move", f"{victim_job.id} is not moved for {job.id}"
    return (
        check_job(store, job, ordinal, beneficiary)
        or _check_victim_attempt(store, victim_job, number, command)
        or _check_destination(store, job, ordinal, beneficiary)
        or _check_destination(store, victim_job, number, moved)
        or check_quota(store, job)
        or check_budgets(store, beneficiary)
        or _check_victim_job(store, victim_job, number, command.time_ms)
        or _check_beneficiary(store, job)
    )


def _check_victim_attempt(store: StateStore, victim_job: JobRecord, ordinal: int, command: Move) -> Rejection | None:
    """Check that the attempt to stop belongs to the allocation that gets the new node."""
    beneficiary, moved, row, attempts = (
        command.beneficiary,
        command.moved,
        victim_job.newest_row(ordinal),
        store.attempts,
    )
    if moved.job_version != victim_job.version or ordinal >= victim_job.replicas:
        return "job-changed", f"{victim_job.id} is at version {victim_job.version}"
    is_there = store.is_live(row) and attempts.node[row] == store.nodes.slot_of.get(beneficiary.node)
    if not is_there or beneficiary.victims != ((moved.allocation, attempts.epoch[row]),):
        return "no-such-victim", f"that attempt of {moved.allocation} is no longer on the node"
    if moved.node == beneficiary.node or moved.victims:
        return "may-not-move", "a move needs free capacity on another node"
    return None


def _check_destination(store: StateStore, job: JobRecord, ordinal: int, placement: Placement) -> Rejection | None:
    """Check that the placement is certain to succeed once the victim has exited."""
    found = (
        check_node(store, job, ordinal, placement, None)
        or check_gpus(store, job, ordinal, placement, 0)
        or check_capacity(store, job, ordinal, placement, 0)
        or check_constraints(store, job, placement.node)
    )
    if found is None and not is_stable(store, store.nodes.slot_of[placement.node]):
        return "node-busy", f"the free capacity of {placement.node} is about to change"
    return found


def is_stable(store: StateStore, slot: int) -> bool:
    """Return whether a node has no stopping attempts or nominations and is not overallocated."""
    stops = any(store.attempts.stop_index.values_at(list(store.nodes.rows[slot])))
    return not (stops or valid_nominations_on(store, slot) or store.nodes.overallocated(slot))


def _check_victim_job(store: StateStore, victim_job: JobRecord, ordinal: int, time_ms: int) -> Rejection | None:
    """Check that the victim's job can spare the allocation now and will get it back."""
    if victim_job.status.rolling_out or store.budgets.status(victim_job).available < victim_job.replicas:
        return "job-not-ready", f"not all of {victim_job.id} is running its current revision"
    row, ready_ms = victim_job.newest_row(ordinal), victim_job.spec.update.ready_ms
    if ready_ms and store.attempts.ready_since_ms(victim_job.newest[: victim_job.replicas]).max() + ready_ms > time_ms:
        return "job-not-ready", f"not all of {victim_job.id} is ready"
    if not victim_job.is_current(store.attempts.version[row], store.attempts.epoch[row]):
        return "job-not-ready", "it would come back as another revision"
    if store.namespaces.shortfalls(victim_job.namespace, victim_job.usage, 0):
        return "over-quota", f"namespace {victim_job.namespace} has more than its quota allows"
    if any((each.job, each.ordinal) == (victim_job.number, ordinal) for each in store.moves.recent(time_ms)):
        return "moved-lately", f"{victim_job.allocation(ordinal)} was moved within the last hour"
    return None


def _check_beneficiary(store: StateStore, job: JobRecord) -> Rejection | None:
    is_nominated = any(holder is job for holder, _ in valid_nominations(store))
    return ("already-nominated", f"{job.id} is already nominated to a node") if is_nominated else None
