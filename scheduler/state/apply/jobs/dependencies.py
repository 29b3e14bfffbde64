"""Hold back a job until the jobs in its `depends_on` are ready or complete.

Dependencies gate only the start of a job that is new or was stopped. `JobStatus.awaited` lists the jobs that it still
waits for, and stays empty from then on. A completed batch job leaves the list at once, because it may be garbage
collected before the others are ready. So does a job in `depends_on_start` that has started.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Final

from msgspec.structs import replace

from scheduler.model.types import ResolvedJob, job_id
from scheduler.state import views
from scheduler.state.blame import WorkingOn, blame
from scheduler.state.results import JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

SEARCHED_MAX: Final = 64
"""How many jobs `failed_dependency` examines for one read."""


def check_cycle(
    store: StateStore, spec: ResolvedJob, index: int, together: Mapping[str, ResolvedJob] | None = None
) -> JobResult | None:
    """Reject a job that would depend on itself. Stopped jobs do not count: they are checked when they return.

    `together` holds the jobs that the same command submits, by ID.
    """
    name = job_id(spec.workload.namespace, spec.workload.job)
    needed_by, queue = dict.fromkeys(spec.depends_on, name), deque(spec.depends_on)
    while queue and name not in needed_by:
        job = store.jobs.get(other := queue.popleft())
        if found := (together or {}).get(other) or (job and not job.stopped and job.spec):
            new = [dependency for dependency in found.depends_on if dependency not in needed_by]
            needed_by |= dict.fromkeys(new, other)
            queue += new
    if name not in needed_by:
        return None
    cycle = [name, needed_by[name]]
    while cycle[-1] != name:
        cycle.append(needed_by[cycle[-1]])
    return JobResult(
        index=index,
        job=name,
        code="dependency-cycle",
        message=f"dependency cycle: {' -> '.join(reversed(cycle))}",
        hint="remove one of these jobs from another's depends_on",
    )


def release_dependents(store: StateStore, changed: Iterable[str], time_ms: int) -> None:
    """Start the waiting jobs that are among the `changed` jobs or wait for one of them, if they may start now."""
    # Many jobs can wait for the same large one, so each dependency is examined once.
    complete: dict[str, bool] = {}
    is_ready = cache(lambda name: _evaluate(_is_ready, store, name))
    has_started = cache(lambda name: _evaluate(_has_started, store, name))

    def is_complete(name: str) -> bool:
        if name not in complete:
            complete[name] = _evaluate(_is_complete, store, name)
        return complete[name]

    def is_over(job: JobRecord, name: str) -> bool:
        return is_complete(name) or (name in job.spec.depends_on_start and has_started(name))

    queue = deque(sorted(dict.fromkeys(changed)))
    while queue:
        name = queue.popleft()
        dependents = store.jobs.awaited_by.get(name, ())
        is_met = bool(dependents) and (is_complete(name) or is_ready(name) or has_started(name))
        for waiting in (name, *sorted(dependents if is_met else ())):
            job = store.jobs.get(waiting)
            if job is not None and job.status.awaited and _release(store, job, time_ms, is_over, is_ready):
                queue.append(job.id)
                complete.pop(job.id, None)  # a batch job without replicas is complete at once


def _evaluate(condition: Callable[[StateStore, JobRecord | None], bool], store: StateStore, name: str) -> bool:
    with WorkingOn(name):
        return condition(store, store.jobs.get(name))


def _release(
    store: StateStore,
    job: JobRecord,
    time_ms: int,
    is_over: Callable[[JobRecord, str], bool],
    is_ready: Callable[[str], bool],
) -> bool:
    try:
        awaited = tuple(name for name in job.status.awaited if not is_over(job, name))
        if all(map(is_ready, awaited)):
            awaited = ()
        if awaited != job.status.awaited:
            job.status = replace(job.status, awaited=awaited)
            store.jobs.save(job)
        if awaited:
            return False
        store.update_pending_many(job)
        store.note_finished(job, time_ms)
        return True
    except Exception as error:  # cheaper than `WorkingOn`, for a report that many jobs wait for
        blame(error, job.id)
        raise


def _is_complete(store: StateStore, job: JobRecord | None) -> bool:
    """Return whether the job is a batch job whose latest run has succeeded."""
    if job is None or job.spec.workload.kind != "batch" or job.stopped or job.status.awaited or len(job.pending):
        return False
    if job.awaits_first_run:
        return False
    if outcome := job.progress.outcome:
        return outcome.is_success and not views.counts(store, job).stopping
    return views.counts(store, job).complete == job.desired


def _has_started(store: StateStore, job: JobRecord | None) -> bool:
    """Return whether the job has allocations, and the newest attempt of each runs or has exited."""
    if job is None or job.stopped or job.status.awaited:
        return False
    counts = views.counts(store, job)
    return 0 < job.desired <= counts.running + counts.complete + counts.failed


def _is_ready(store: StateStore, job: JobRecord | None) -> bool:
    """Return whether the job is a service or system job with at least one allocation, and all are ready."""
    if job is None or job.spec.workload.kind == "batch" or not 0 < job.desired <= job.live:
        return False
    return store.budgets.status(job).available >= job.desired


def failed_dependency(store: StateStore, job: JobRecord) -> str | None:
    """Return a job that keeps `job` waiting, directly or not, and is not expected to become ready or complete.

    The search stays in the job's namespace after the first step, because the caller may have no access to others.
    """
    awaited = list(job.status.awaited)
    for name in awaited:
        if (other := store.jobs.get(name)) is None:
            continue
        state = views.state_of(store, other, views.counts(store, other))
        may_recover = state == "crash-looping" and other.spec.update.auto_rollback
        is_down = other.spec.workload.kind != "batch" and state in ("complete", "crash-looping") and not may_recover
        if state == "failed" or is_down:
            return name
        if other.namespace == job.namespace:
            further = [dependency for dependency in other.status.awaited if dependency.startswith(f"{job.namespace}/")]
            awaited += [dependency for dependency in further if dependency not in awaited][
                : max(0, SEARCHED_MAX - len(awaited))
            ]
    return None


def describe_awaited(store: StateStore, job: JobRecord) -> str:
    """Describe the dependencies that keep a job from starting, or return ""."""
    unmet = [name for name in job.status.awaited if not _is_ready(store, store.jobs.get(name))]
    return f"waiting for dependencies: {'; '.join(_describe(store, name) for name in unmet)}" if unmet else ""


def _describe(store: StateStore, name: str) -> str:
    job = store.jobs.get(name)
    if job is None:
        return f"{name} does not exist (submit it)"
    counts = views.counts(store, job)
    state = views.state_of(store, job, counts)
    if job.stopped:
        return f"{name} was stopped (submit it again)"
    if state == "failed":
        return f"{name} failed (see `skerry logs {name}`, then `skerry job restart {name}`)"
    if job.status.awaited:
        return f"{name} is waiting for its own dependencies"
    goal, count = ("complete", counts.complete) if job.spec.workload.kind == "batch" else ("ready", counts.ready)
    return f"{name} is {state}, {count} of {job.desired} {goal}"
