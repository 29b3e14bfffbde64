"""Let a system job go first among the waiting work of its priority.

Its allocation can run on only one node, and other work usually has a choice. The order of one planner's queue is not
enough, because another replica plans that work. So a pending allocation of a system job *claims* capacity on its node,
and apply rejects placements that would take it. It claims nothing if it would not fit even after the node's batch work
has ended, and it comes after the allocations that have a place or a nomination there.

A claim that does not fit yet idles capacity, and so has the limits of a reservation. It does not wait for batch work
that will not end soon (`Estimates.may_end`), and it does not keep a service down (`Precedence.binds`).

Claims are derived from the pending allocations, and not stored as holds. A job may wait on 10,000 nodes, and every
scheduling cycle reads all holds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.free import Claim, FreeCapacity
from scheduler.state.capacity.holds import HoldKind
from scheduler.state.capacity.precedence import Standing, Waiter, is_stalled_before
from scheduler.state.capacity.spare import reduced_claims
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

CLAIMANTS_MAX: Final = 64
"""How many system jobs claim capacity at once. The others rely on the planner's order, and on reservations."""


def claimants(store: StateStore) -> list[JobRecord]:
    """Return the system jobs whose pending allocations may claim capacity, highest priority first and then oldest.

    A job with a plugin's profile is left out, because apply cannot tell which nodes the plugin's filter rejects.
    """
    jobs = [store.jobs.by_number[number] for number in store.jobs.pending_system]
    jobs = [job for job in jobs if not store.uses_plugins(job)]
    return sorted(jobs, key=lambda job: (-job.spec.priority, job.number))[:CLAIMANTS_MAX]


def awaited_slots(job: JobRecord) -> list[int]:
    """Return the nodes of a system job's pending allocations. Their order differs between replicas."""
    return [job.system_slots[ordinal] for ordinal in (*job.pending.ready(), *job.pending.in_backoff())]


def binds(store: StateStore, system_job: JobRecord, job: JobRecord, *, fits_now: bool = True) -> bool:
    """Return whether a job must respect a system job's claims that fit now, or else those that do not yet."""
    return store.precedence.binds(Waiter(HoldKind.SYSTEM, system_job, fits_now=fits_now), job, 0)


def fits_now(store: StateStore, job: JobRecord, slot: int, claims: Mapping[JobRecord, Claim], now_ms: int) -> bool:
    """Return whether a system job with one of a node's `claims` fits already, and only has to be placed."""
    ordinal = job.ordinal_on[slot]
    with WorkingOn(job.id), store.placeholders.lent(job, (ordinal,), store.placeholders.lower(job, slot)):
        free = store.precedence.available_to(job, ordinal, slot, now_ms)
        free.take(claim for other, claim in claims.items() if binds(store, other, job))
        return free.check(job) is None


def respected_by(
    store: StateStore,
    job: JobRecord,
    slot: int,
    claims: Mapping[JobRecord, Claim],
    now_ms: int,
    standing: Standing = Standing.NONE,
) -> dict[JobRecord, Claim]:
    """Return the claims among `claims` whose capacity a job must not use."""
    waiters = (
        Waiter(HoldKind.SYSTEM, other, fits_now=fits_now(store, other, slot, claims, now_ms)) for other in claims
    )
    return {one.job: claims[one.job] for one in waiters if store.precedence.binds(one, job, now_ms, standing)}


def is_preceded_on(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether a system job that `binds` the job waits for a node. That is much faster than `claims_on`."""
    for number in store.jobs.pending_system:
        other = store.jobs.by_number[number]
        if other.ordinal_on.get(slot, NONE) in other.pending and binds(store, other, job):
            return True
    return False


def claims_on(
    store: StateStore, slot: int, now_ms: int, may_run: Callable[[JobRecord], bool]
) -> dict[JobRecord, Claim]:
    """Return the full claims on a node, by the records of their revisions.

    `may_run` tells whether only capacity keeps a system job off the node.
    """
    claims: dict[JobRecord, Claim] = {}
    for claimant in claimants(store):
        ordinal = claimant.ordinal_on.get(slot, NONE)
        if ordinal not in claimant.pending:
            continue
        with WorkingOn(claimant.id):
            job = store.revisions.record(claimant, ordinal)
            has_place = store.precedence.standing(job, ordinal, slot) in (Standing.NOMINATED, Standing.RETURNING)
            if has_place or not may_run(job):  # it must not count twice
                continue
            # Most allocations fit at once, and then the node's attempts need not be read.
            fits_at_once = _fits(store, job, slot, claims, [])
            if fits_at_once or _fits(store, job, slot, claims, _ending_soon(store, job, slot, now_ms)):
                claims[job] = store.precedence.claim_beyond_own(job, ordinal, slot)
    return claims


def _ending_soon(store: StateStore, job: JobRecord, slot: int, now_ms: int) -> list[int]:
    """Return the rows of the attempts on a node that are stopping, can be preempted, or should end soon."""
    last_row = job.newest_row(job.ordinal_on[slot])
    since_ms = max(job.status.time_ms, 0 if last_row == NONE else store.attempts.ended_ms[last_row])
    return [
        row
        for row in store.precedence.ending_for(job, slot)
        if store.attempts.stop_index[row]
        or store.precedence.may_preempt(job, store.job_of(row))
        or (
            store.estimates.may_end(row, since_ms, lambda time_ms: time_ms <= now_ms)
            and not is_stalled_before(store.job_of(row), job)
        )
    ]


def _fits(store: StateStore, job: JobRecord, slot: int, earlier: Mapping[JobRecord, Claim], leaving: list[int]) -> bool:
    with store.placeholders.lent(job, (job.ordinal_on[slot],)):
        return store.precedence.eventual_fit_count(job, slot, leaving, 1, earlier.values()) > 0


def without_spare(store: StateStore, slot: int, claims: Mapping[JobRecord, Claim]) -> dict[JobRecord, Claim]:
    """Reduce a node's claims by the capacity that ending attempts will free. See `scheduler.state.capacity.spare`.

    Only one job can count on those attempts: the one with a reservation on the node, or else the first system job that
    does not fit yet.
    """
    reduced, holds = dict(claims), store.holds
    if any(holds.on_node(slot, (HoldKind.RESERVATION,))):
        return reduced
    for job, claim in claims.items():
        with WorkingOn(job.id):
            if FreeCapacity(store.nodes, store.attempts, slot).check(job):
                (reduced[job],) = reduced_claims(
                    store.nodes, store.attempts, slot, [claim], store.precedence.ending_for(job, slot)
                )
                break
    return reduced
