"""Let a system job go first among the waiting work of its priority.

Its allocation can run on only one node, and other work usually has a choice. The order of one planner's queue is not
enough, because another replica plans that work. So a pending allocation of a system job *claims* capacity on its node,
and apply rejects placements that would take it. It claims nothing if it would not fit even after the node's batch work
has ended, and it comes after the allocations that have a hold there.

A claim that does not fit yet idles capacity, and so has the limits of a reservation. It does not wait for batch work
that will not end soon (`Estimates.may_end`), and it does not keep a service down (`admits_replacements`).

Claims are derived from the pending allocations, and not stored as holds. A job may wait on 10,000 nodes, and every
scheduling cycle reads all holds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from scheduler.engine.profiles import BUILT_IN, profile_name
from scheduler.state.blame import WorkingOn
from scheduler.state.claims import Claim, FreeCapacity
from scheduler.state.holds import SHARED, HoldKind, is_stalled_before
from scheduler.state.spare import reduced_claims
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
    jobs = [job for job in jobs if profile_name(store.profiles.selected, job.spec.profile, job.namespace) in BUILT_IN]
    return sorted(jobs, key=lambda job: (-job.spec.priority, job.number))[:CLAIMANTS_MAX]


def awaited_slots(job: JobRecord) -> list[int]:
    """Return the nodes of a system job's pending allocations. Their order differs between replicas."""
    return [job.system_slots[ordinal] for ordinal in (*job.pending.ready(), *job.pending.in_backoff())]


def precedes(system_job: JobRecord, job: JobRecord) -> bool:
    """Return whether a job must respect the claims of a system job."""
    return (system_job.spec.priority, True) > (job.spec.priority, job.is_system)


def admits_replacements(store: StateStore, system_job: JobRecord, job: JobRecord) -> bool:
    """Return whether a job may use the capacity that a system job is still collecting.

    A service may while one of its pending allocations is a replacement or a surge allocation. At a lower priority,
    the system job must be able to take the capacity back.
    """
    if job.spec.workload.kind != "service":
        return False
    if job.spec.priority < system_job.spec.priority and not store.holds.may_preempt(system_job, job):
        return False
    never_placed = int((job.replica_rows[: job.admitted] == NONE).sum())
    return len(job.pending) > never_placed


def fits_now(store: StateStore, job: JobRecord, slot: int, claims: Mapping[JobRecord, Claim], now_ms: int) -> bool:
    """Return whether a system job with one of a node's `claims` waits for nothing but its planner."""
    with WorkingOn(job.id):
        free = store.holds.available_to(job, job.ordinal_on[slot], slot, now_ms)
        free.take(claim for other, claim in claims.items() if precedes(other, job))
        return free.check(job) is None


def respected_by(
    store: StateStore, job: JobRecord, slot: int, claims: Mapping[JobRecord, Claim], now_ms: int
) -> dict[JobRecord, Claim]:
    """Return those of a node's claims that a job must leave alone."""
    preceding = (other for other in claims if precedes(other, job))
    return {
        other: claims[other]
        for other in preceding
        if not admits_replacements(store, other, job) or fits_now(store, other, slot, claims, now_ms)
    }


def is_preceded_on(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Return whether a system job that `precedes` the job waits for a node. That is much faster than `claims_on`."""
    for number in store.jobs.pending_system:
        other = store.jobs.by_number[number]
        if other.ordinal_on.get(slot, NONE) in other.pending and precedes(other, job):
            return True
    return False


def is_exempt(store: StateStore, job: JobRecord, ordinal: int, slot: int) -> bool:
    """Return whether capacity on the node was freed for an allocation, freed by it or its job, or booked for it."""
    holds = (hold for hold in store.holds.on.get(slot, {}).get(job.number, ()) if hold.kind is not HoldKind.RESERVATION)
    return any(job.spec.gang or hold.ordinal in (ordinal, NONE, SHARED) for hold in holds)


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
            claim = _unheld_claim(store, job, slot)
            if claim is None or not may_run(job):
                continue
            # Most allocations fit at once, and then the node's attempts need not be read.
            fits_at_once = _fits(store, job, slot, claims, [])
            if fits_at_once or _fits(store, job, slot, claims, _ending_soon(store, job, slot, now_ms)):
                claims[job] = claim
    return claims


def _ending_soon(store: StateStore, job: JobRecord, slot: int, now_ms: int) -> list[int]:
    """Return the rows of the attempts on a node that are worth a system job's wait."""
    last_row = job.newest_row(job.ordinal_on[slot])
    since_ms = max(job.status.time_ms, 0 if last_row == NONE else store.attempts.ended_ms[last_row])
    return [
        row
        for row in store.holds.ending_for(job, slot)
        if store.attempts.stop_index[row]
        or store.holds.may_preempt(job, store.job_of(row))
        or (
            store.estimates.may_end(row, since_ms, lambda time_ms: time_ms <= now_ms)
            and not is_stalled_before(store.job_of(row), job)
        )
    ]


def _fits(store: StateStore, job: JobRecord, slot: int, earlier: Mapping[JobRecord, Claim], leaving: list[int]) -> bool:
    free = store.holds.eventually_available_to(job, slot, leaving)
    free.take(earlier.values())
    return free.check(job) is None


def _unheld_claim(store: StateStore, job: JobRecord, slot: int) -> Claim | None:
    """Return what the allocation needs beyond its own hold, which must not count twice. None means nothing."""
    claim = store.holds.claim_of(job)
    if job.number not in store.holds.on.get(slot, ()):
        return claim
    if any(holder is job for holder, _ in store.holds.nominations_on(slot)):
        return None
    restart = next((hold for hold in store.restart_holds.on(slot) if hold.job is job), None)
    if restart is None:
        return claim
    held = store.holds.claim_of(restart.sized_as)
    growth = tuple([max(0, want - have) for want, have in zip(claim.amounts, held.amounts, strict=True)])
    return Claim(job.id, growth, ports=job.ports) if restart.grows else None


def without_spare(store: StateStore, slot: int, claims: Mapping[JobRecord, Claim]) -> dict[JobRecord, Claim]:
    """Reduce a node's claims by what the work in their way will supply. See `scheduler.state.spare`.

    Only one job can count on that work: the holder of a reservation, or else the first that does not fit yet.
    """
    reduced, holds = dict(claims), store.holds
    if any(holds.on_node(slot, (HoldKind.RESERVATION,))):
        return reduced
    for job, claim in claims.items():
        with WorkingOn(job.id):
            if FreeCapacity(store.nodes, store.attempts, slot).check(job):
                (reduced[job],) = reduced_claims(
                    store.nodes, store.attempts, slot, [claim], holds.ending_for(job, slot)
                )
                break
    return reduced
