"""Find the placeholders that will never be used. The periodic `Reserve` command releases them.

`retention` follows every change of a job or a node. These rules depend on time or on other workloads instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Final

from scheduler.state.apply.placement.checks import check_constraints
from scheduler.state.capacity.placeholders import Placeholder
from scheduler.state.capacity.places import SHARED
from scheduler.state.evaluations import due_ms
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

RULES_WAIT_MS: Final = 300_000
"""How long a placeholder waits for affinity and spread to admit it. The workloads it needs may be restarting too."""


def unused(
    store: StateStore, now_ms: int, excluded_nodes: Callable[[StateStore, JobRecord], list[int]]
) -> Iterator[tuple[JobRecord, list[Placeholder]]]:
    """Yield each job with its placeholders to release at a Unix time.

    `excluded_nodes` returns the nodes that a job must avoid.
    """
    excluded = cache(partial(excluded_nodes, store))
    for number in sorted(store.placeholders.by_job):
        job = store.jobs.by_number[number]
        has_failures = store.failures.has(job)
        found = (one for one in store.placeholders.of_job(job) if has_failures or _is_old(one, now_ms))
        with store.jobs.guard(job, "checking its placeholders"):
            useless = [one for one in found if _is_useless(store, job, one, excluded, now_ms)]
        if useless and not (job.number in store.placeholders.sharing and store.has_stopping_member(job)):
            yield job, useless


def _is_old(placeholder: Placeholder, now_ms: int) -> bool:
    return now_ms >= placeholder.since_ms + RULES_WAIT_MS


def _is_useless(
    store: StateStore, job: JobRecord, placeholder: Placeholder, excluded: Callable[[JobRecord], list[int]], now_ms: int
) -> bool:
    ordinal, slot = placeholder.ordinal, placeholder.slot
    after_ms = partial(store.blind_time.deadline_ms, placeholder.since_ms)
    # Two jobs that have outgrown their nodes may each need the other's place. So a placeholder that does not suffice
    # ends, but only after the rollout has stalled and there was time to roll it back.
    is_overdue = now_ms >= after_ms(job.spec.update.deadline_ms + RULES_WAIT_MS)
    if ordinal == SHARED:
        return is_overdue
    job, home = store.revisions.record(job, ordinal), store.placeholders.slot_of(job, ordinal)
    if not _is_due(store, job, ordinal, now_ms) or _waits_for_its_node(store, job, ordinal, home):
        return False
    is_sufficient = store.retention.is_sufficient
    waits_for_its_turn = job.spec.ordered and not job.is_pinned and ordinal not in job.pending
    if is_overdue and (waits_for_its_turn or store.uses_plugins(job) or not is_sufficient(job, ordinal, home)):
        return True
    if slot == NONE:
        return False
    if slot in excluded(job) and store.failures.penalties(job, ordinal).get(slot, 0) >= 0:
        return True  # the job keeps failing there, and waits for another node
    with store.placeholders.lent(job, (ordinal,)):
        return now_ms >= after_ms(RULES_WAIT_MS) and check_constraints(store, job, store.nodes.names[slot]) is not None


def _is_due(store: StateStore, job: JobRecord, ordinal: int, now_ms: int) -> bool:
    """Return whether an allocation could have been placed: its last attempt has ended, and so has its backoff."""
    row = job.newest_row(ordinal)
    return not store.is_holding(row) and (due_ms(job, store.attempts, ordinal) or 0) <= now_ms


def _waits_for_its_node(store: StateStore, job: JobRecord, ordinal: int, home: int) -> bool:
    """Return whether an allocation that can run nowhere else waits for its node to be available, however long."""
    if not job.is_pinned or home == NONE or not store.retention.matches(job, home):
        return False
    return not (store.placeholders.of(job, ordinal)[home].is_charged and store.nodes.capacities.ready[home])
