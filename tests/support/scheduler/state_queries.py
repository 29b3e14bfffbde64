"""Queries on the replicated state that only tests need."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from scheduler.fsm import FSM
from scheduler.model.responses.jobs import JobDetail, JobSummary
from scheduler.model.responses.nodes import NodeResponse, NodeSummary
from scheduler.planner.planner import FAIR_SHARE
from scheduler.state import views
from scheduler.state.apply.nodes.node_lifecycle import unknown_attempts
from scheduler.state.evaluations import next_attempt
from scheduler.state.tables.jobs import JobRecord


class Pending(Struct, frozen=True):
    """One allocation that needs a placement; `attempt` is the number of the new attempt."""

    job: str
    allocation: str
    attempt: int


def pending(state: FSM, now_ms: int, *, limit: int = 1024) -> list[Pending]:
    """Return up to `limit` allocations that may be placed at `now_ms` (Unix milliseconds).

    Higher priorities come first. Jobs of equal priority take turns of `FAIR_SHARE` allocations, so that a huge job does
    not starve a small one.
    """
    jobs, taken = state.store.jobs, list[Pending]()
    jobs.promote(now_ms)
    for priority in jobs.queue.priorities():
        _round_robin(
            state, [job for name in jobs.queue if (job := jobs.by_id[name]).spec.priority == priority], taken, limit
        )
    return taken


def _round_robin(state: FSM, jobs: Sequence[JobRecord], taken: list[Pending], limit: int) -> None:
    queues = [(job, job.pending.ready()) for job in jobs]
    while queues and len(taken) < limit:
        unfinished = []
        for job, ready in queues:
            quantum = min(FAIR_SHARE, limit - len(taken))
            before = len(taken)
            for ordinal in ready:
                taken.append(Pending(job.id, job.allocation(ordinal), next_attempt(job, state.store.attempts, ordinal)))
                if len(taken) - before >= quantum:
                    unfinished.append((job, ready))
                    break
            if len(taken) >= limit:
                return
        queues = unfinished


def next_due_ms(state: FSM) -> int | None:
    """Return when the earliest backoff ends, in Unix milliseconds, or None if there is none."""
    return state.store.jobs.queue.next_due_ms()


def unknown_attempts_on(state: FSM, node: str) -> tuple[tuple[str, int], ...]:
    """Return (allocation, epoch) for the node's unknown attempts."""
    return unknown_attempts(state.store, state.store.nodes.slot_of[node])


def job_summaries(state: FSM) -> list[JobSummary]:
    """Return the summaries of all jobs, by name."""
    jobs = state.store.jobs.by_id
    return [views.job_summary(state.store, jobs[name]) for name in sorted(jobs)]


def job_detail(state: FSM, job: str) -> JobDetail | None:
    """Describe a job (``namespace/name``) with all its allocations, or return None."""
    head = state.job_head(job)
    if head is None:
        return None
    listing = state.listing(job)
    return replace(head, allocations=listing.part(0, len(listing)))


def node_summaries(state: FSM) -> list[NodeSummary]:
    """Return the summaries of all nodes, by ID."""
    return [views.node(state.store, slot) for _, slot in sorted(state.store.nodes.slot_of.items())]


def node_detail(state: FSM, node: str, now_ms: int = 0) -> NodeResponse | None:
    """Describe a node with its live attempts, or return None. Readiness is judged at `now_ms`."""
    store = state.store
    slot = store.nodes.slot_of.get(node)
    if slot is None:
        return None
    placed = [views.node_attempt(store, slot, key) for key in sorted(views.node_attempt_keys(store, slot))]
    return replace(views.node_head(store, slot, now_ms), allocations=list(filter(None, placed)))
