"""Plan the replacements of a large job's update without evaluating all restart holds.

An ordinary cycle evaluates and assumes every restart hold, and then places about a dozen holders. A large update keeps
over a thousand holds for thousands of cycles. So its replacements get cycles of their own, which pick a node as if
there were no restart holds, and then read the holds of that node only.

That check errs on the safe side: it respects holds that apply might let the job ignore. Such a cycle therefore neither
preempts nor blocks the job. If it places nothing, an ordinary cycle follows at once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from operator import add
from typing import Final

from scheduler.engine.assume_cache import AssumeCache
from scheduler.engine.constraints import namespace_labels
from scheduler.engine.rules.pod_affinity import term_matches
from scheduler.planner.blocked import LONG_QUEUE_JOBS
from scheduler.planner.inflight import InFlightTracker
from scheduler.state.holds import NOMINATED, SHARED, HoldKind
from scheduler.state.restart_holds import needs_only_amounts
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

SMALL_JOB_MAX: Final = 256
"""A job with up to this many replicas is left to ordinary cycles."""
CYCLES_MAX: Final = 16
"""Other pending jobs wait for at most this many cycles in a row. Each is much shorter than an ordinary one."""


def next_job(store: StateStore, is_local: Callable[[str], bool] | None, cycles: int, turn: int) -> JobRecord | None:
    """Return the job that gets the next cycle to itself, if any.

    `cycles` such cycles have just run in a row. `turn` must vary, so that a stuck update does not hold up another.
    """
    has_large_holder = any(holder.replicas > SMALL_JOB_MAX for holder, _ in store.holds.restarting())
    if not has_large_holder or len(store.jobs.pending) > LONG_QUEUE_JOBS:
        return None
    pending = [store.jobs.by_id[name] for name in store.jobs.pending]
    if is_local is not None:  # an ordinary cycle also leaves free nodes to other replicas' nominated jobs
        pending = [job for job in pending if is_local(job.id) or store.holds.has(job, NOMINATED)]
    if len(pending) > 1 and cycles >= CYCLES_MAX:
        return None
    ready = [job for job in pending if job.pending.ready_count()]
    highest = max((job.spec.priority for job in ready), default=0)
    eligible = [job for job in ready if job.spec.priority == highest and _is_eligible(store, job)]
    return eligible[turn % len(eligible)] if eligible else None


def _is_eligible(store: StateStore, job: JobRecord) -> bool:
    """Return whether a job is large, has been updated, and its allocations are interchangeable."""
    if job.replicas <= SMALL_JOB_MAX or job.revision_start <= 1 or store.holds.has(job, NOMINATED):
        return False
    with store.jobs.guard(job, "planning"):
        if job.spec.gang or job.spec.ordered or job.is_pinned or not needs_only_amounts(job):
            return False
        return not _may_shut_out_holders(store, job) and store.restart_holds.is_quota_ample(job, len(job.pending))


def _may_shut_out_holders(store: StateStore, job: JobRecord) -> bool:
    """Return whether anti-affinity or spread could make a hold matter to the job beyond the held node."""
    rules = job.spec.rules
    for holder, _ in store.holds.restarting():
        for term in holder.spec.rules.pod_affinity.required_anti:
            if term_matches(term, holder.namespace, job.namespace, job.group.labels, namespace_labels):
                return True
        if rules.spread and holder.spec.rules.spread and holder is not job and holder.namespace == job.namespace:
            return True
    return bool(rules.pod_affinity.required_anti)


def replacements(store: StateStore, job: JobRecord) -> Iterator[int]:
    """Yield the ready allocations that replace an earlier revision, those with a hold of their own first."""
    for hold in store.holds.of(job.number, HoldKind.RESTART):
        if hold.ordinal != SHARED and job.pending.is_ready(hold.ordinal) and _is_replacement(store, job, hold.ordinal):
            yield hold.ordinal
    for ordinal in job.pending.ready():
        if not _is_replacement(store, job, ordinal):
            return  # it must compete with other jobs in an ordinary cycle, and many more may follow
        if store.holds.restart_of(job, ordinal) is None:
            yield ordinal


def _is_replacement(store: StateStore, job: JobRecord, ordinal: int) -> bool:
    row = job.newest_row(ordinal)
    if row == NONE or not store.attempts.version[row] < job.revision_start == store.revisions.of(job, ordinal):
        return False
    # Growth is not held, so it must take its turn by fair share if other jobs are pending.
    return len(store.jobs.pending) == 1 or Counter(job.usage) <= Counter(store.attempts.usage(row))


def fits_beside_holds(
    store: StateStore, cache: AssumeCache, tracker: InFlightTracker, job: JobRecord, ordinal: int, slot: int
) -> bool:
    """Return True if an allocation leaves room for the other holds on a node. `cache` must not have assumed them."""
    in_flight, count, has_other_holders = tracker.of(job.id), 1, False
    for number, holds in store.holds.on.get(slot, {}).items():
        for hold in holds:
            if hold.kind is not HoldKind.RESTART:
                return False
            if number != job.number or store.revisions.of(job, hold.ordinal) != job.revision_start:
                has_other_holders = True
            elif hold.ordinal not in (SHARED, ordinal) and hold.ordinal not in in_flight:
                count += 1  # where the job can run, none of its holds claims more than one allocation needs
    needed = [count * amount for amount in store.nodes.vector(job.need)]
    for other in store.restart_holds.on(slot) if has_other_holders else ():
        if other.job is not job:
            needed = list(map(add, needed, store.holds.claim_of(other.sized_as).amounts))
    if not cache.fits(slot, [(resource, amount) for resource, amount in enumerate(needed) if amount]):
        return False
    return store.restart_holds.is_network_ample(job, slot, tracker.on_node.get(slot, 0) + 1)
