"""Keep gangs all-or-nothing, at placement and afterwards.

`check_gang` checks the placements of a gang together. `next_gang_action` and `apply_gang_action` release the capacity
of a gang that has lost a member and cannot replace it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Literal

from msgspec.structs import replace

from scheduler.model.commands import Placement
from scheduler.model.types import AllocationState
from scheduler.state.apply.placement import preemption
from scheduler.state.apply.placement.preemption import Rejection
from scheduler.state.capacity.holds import NOMINATED, HoldKind
from scheduler.state.evaluations import due_ms
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_STOPPABLE, NONE
from scheduler.state.tables.jobs import GangStatus, JobRecord

GangAction = Literal["start-timer", "clear-timer", "release-holds", "requeue", "fail"]

INCOMPLETE_MS_MIN: Final = 4_000
"""How long a gang stays incomplete if no capacity is expected: until the leader's next periodic pass."""
INCOMPLETE_MS_MAX: Final = 60_000
"""How long a gang stays incomplete while it waits for other work to finish."""


def check_gang(
    store: StateStore,
    job: JobRecord,
    members: Sequence[tuple[int, Placement]],
    check: Callable[[int, Placement, int | None], Rejection | None],
) -> Rejection | None:
    """Check a gang's placements together. Return why they cannot all be made, or None.

    While one member is checked, the earlier ones count for affinity, and all on the same node for capacity.

    Args:
        store: The state, which is left unchanged.
        job: The gang.
        members: (ordinal, placement) for each of its placements in the plan.
        check: Checks one member, given the number of other members on its node. None skips the capacity check.
    """
    ordinals = dict.fromkeys(ordinal for ordinal, _ in members)
    if not len(ordinals) == len(members) == len(job.pending):
        return "gang-incomplete", f"{len(job.pending)} allocations wait, and the plan places {len(ordinals)}"
    if store.has_stopping_member(job):
        return "gang-incomplete", "a member is still stopping and has to be placed with the others"
    placements = [placement for _, placement in members]
    if any((placement.victims is None) != (placements[0].victims is None) for placement in placements):
        return "gang-incomplete", "some members would be placed while others wait for preemption"
    if (rejection := preemption.check_budgets(store, *placements)) is not None:
        return rejection
    by_node: dict[str, list[Placement]] = {}
    for placement in placements:
        by_node.setdefault(placement.node, []).append(placement)
    counted: list[int] = []
    try:
        for ordinal, placement in members:
            if here := by_node.pop(placement.node, None):
                found = check(ordinal, _with_all_victims(here), len(here) - 1)
            else:
                found = check(ordinal, placement, None)
            if found is not None:
                why = f"{placement.allocation} cannot go to {placement.node}: {found[0]}, {found[1]}"
                return "gang-incomplete", why
            counted.append(store.nodes.slot_of[placement.node])
            store.jobs.workloads.add(job.planned_group, counted[-1])
    finally:
        for slot in counted:
            store.jobs.workloads.add(job.planned_group, slot, -1)
    return None


def _with_all_victims(placements: list[Placement]) -> Placement:
    """Return the first of a node's placements, with the victims of all of them."""
    if placements[0].victims is None:
        return placements[0]
    return replace(
        placements[0], victims=tuple(dict.fromkeys(victim for member in placements for victim in member.victims or ()))
    )


def next_gang_action(
    store: StateStore, job: JobRecord, now_ms: int, may_fit: Callable[[list[int]], bool]
) -> GangAction | None:
    """Decide what to do about a gang that may be incomplete. None means nothing.

    A gang is incomplete if some members take up capacity while others cannot be placed. That capacity does no useful
    work, and two such gangs could wait for each other forever. The actions are:

    - start-timer, clear-timer: record that the gang has become incomplete, or no longer is.
    - requeue: the timer has run out, so stop all members and place the gang again as a whole.
    - release-holds: instead of a requeue if members must not be stopped, free only the capacity held for missing ones.
    - fail: a member will never be retried, so stop the others.

    Args:
        store: The state.
        job: The gang.
        now_ms: Unix milliseconds.
        may_fit: Whether capacity is expected for these ordinals without stopping other members.
    """
    since_ms = job.gang_status.incomplete_ms
    reset_timer: GangAction | None = "clear-timer" if since_ms else None
    if job.stopped or job.quarantine or job.gang_failed or job.progress.outcome or not (job.live or len(job.pending)):
        return reset_timer
    rows = [row for row in job.newest[: job.replicas].tolist() if row != NONE]
    # A rollout and a budget promise to keep members available. They do not protect capacity that no member uses.
    is_protected = job.rollout.is_active or bool(store.budgets.violation(rows))
    if is_protected and not store.placeholders.has(job):
        return reset_timer
    if not is_protected and any(_failed_permanently(store, job, row) for row in rows):
        return "fail"
    pending = sorted([*job.pending.ready(), *job.pending.in_backoff()])
    if not _is_incomplete(store, job, rows, pending, now_ms):
        return reset_timer
    if not since_ms or since_ms > now_ms:  # a start in the future comes from a clock that was ahead
        return "start-timer"
    timeout_ms = INCOMPLETE_MS_MAX if may_fit(pending) else INCOMPLETE_MS_MIN
    if job.rollout.is_active and job.spec.update.auto_rollback:  # the rollback will need the held capacity
        timeout_ms += job.spec.update.deadline_ms
    if now_ms < store.blind_time.deadline_ms(since_ms, timeout_ms):
        return None
    return "release-holds" if is_protected else "requeue"


def _is_incomplete(store: StateStore, job: JobRecord, rows: list[int], pending: list[int], now_ms: int) -> bool:
    """Return whether a gang takes up capacity while its `pending` ordinals wait with no end in sight.

    `rows` are the newest attempts of its members.
    """
    if not pending or store.has_stopping_member(job):
        return False
    if not any(map(store.is_holding, rows)) and not store.placeholders.has(job):
        return False  # it takes up nothing
    # A service that is scaled up has lost no member. It keeps serving while the added members wait, as in an update.
    if rows and job.spec.workload.kind == "service" and all(job.newest_row(ordinal) == NONE for ordinal in pending):
        return False
    # A wait for victims or for a backoff ends by itself.
    if any(holder.stored is job for holder, _ in store.precedence.nominations()):
        return False
    due = (due_ms(store.revisions.record(job, ordinal), store.attempts, ordinal) for ordinal in pending)
    return all((time_ms or 0) <= now_ms for time_ms in due)


def _failed_permanently(store: StateStore, job: JobRecord, row: int) -> bool:
    """Return whether a member's newest attempt ended without success and will not be retried."""
    attempts = store.attempts
    if attempts.ordinal[row] in job.pending or not job.is_current(attempts.version[row], attempts.epoch[row]):
        return False
    if store.is_live(row):
        return attempts.lost_index[row] > 0 and job.spec.workload.on_disconnect != "keep"
    return attempts.state(row) is not AllocationState.COMPLETE


def apply_gang_action(store: StateStore, job: JobRecord, action: GangAction, index: int, now_ms: int) -> list[Change]:
    """Carry out the result of `next_gang_action` and return its trace events."""
    job.gang_status = GangStatus(
        incomplete_ms=now_ms if action == "start-timer" else 0,
        failed_index=index if action == "fail" else job.gang_status.failed_index,
    )
    store.jobs.save(job)
    if action == "release-holds":
        store.placeholders.release(job)
        return [("hold-released", {"index": index, "job": job.id})]
    if action in ("start-timer", "clear-timer"):
        return []
    rows = job.newest[job.newest != NONE]
    running = rows[IS_STOPPABLE[store.attempts.states(rows)]].tolist()
    live = [row for row in rows.tolist() if store.is_live(row)]
    cause = "a member of its gang failed permanently" if action == "fail" else "its gang was incomplete and requeued"
    store.attempts.note_cause(live, cause)
    store.order_stops(job, 0, index)
    store.holds.release(job, (*NOMINATED, HoldKind.RESERVATION))
    store.placeholders.release(job)
    for ordinal in range(job.replicas):
        store.update_pending(job, ordinal)
    store.note_finished(job, now_ms)
    victims = [store.allocation_of(row) for row in running]
    return [("preempt", {"index": index, "job": job.id, "gang": action, "victims": victims})]
