"""Apply RollOut and PromoteJob, and keep each job's revision history.

A revision is a job's specification apart from its replicas, priority and disruption budget. A running attempt is
described by the revision that it was placed with, so attempts are stopped when their revision leaves the history.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from scheduler.commands import PromoteJob, RollOut, Rollout
from scheduler.differences import differences
from scheduler.errors import JobError
from scheduler.jobspec import READY_S
from scheduler.model import AT_ONCE, ONCE, ResolvedJob, job_id
from scheduler.rollout import NOTHING, Fleet, Phase, Step, next_step
from scheduler.state.allocations import IS_STOPPABLE, NONE, RUNNING_CODE, UNKNOWN_CODE
from scheduler.state.books import Books
from scheduler.state.columns import Int64s
from scheduler.state.jobs import JobRecord, Revision, Standing
from scheduler.state.results import Change, JobResult, Result

REVISIONS_KEPT: Final = 10


def roll_out(books: Books, index: int, command: RollOut) -> Result:
    """Advance the rollout of each named job as far as the command's time allows."""
    changes: list[Change] = []
    for named in command.jobs:
        job = books.jobs.get(named.job)
        if job is not None and job.version == named.version and not job.stopped:
            changes += advance(books, job, index, command.time_ms)
    return Result(index=index, changes=tuple(changes))


def promote(books: Books, index: int, command: PromoteJob) -> JobResult:
    """Let a rollout continue past its canaries."""
    name = job_id(command.namespace, command.name)
    job = books.jobs.get(name)
    if job is None:
        return JobResult(
            index=index, job=name, code="no-such-job", message=f"there is no job {name}", hint="see `skerry job ls`"
        )
    if job.version != command.version:
        return JobResult(
            index=index, job=name, version=job.version, code="version-conflict",
            message=f"{name} is at version {job.version}, not {command.version}",
            hint="read the job again, and retry with its version",
        )  # fmt: skip
    if not job.standing.rolls or job.standing.promoted:
        return JobResult(index=index, job=name, version=job.version, outcome="unchanged")
    job.standing = replace(job.standing, promoted=True)
    books.jobs.save(job)
    told: Change = ("roll", {"index": index, "job": job.id, "version": job.version, "phase": "promoted"})
    changes = (told, *advance(books, job, index, command.time_ms))
    return JobResult(index=index, job=name, version=job.version, outcome="promoted", changes=changes)


def terms(job: JobRecord) -> dict[str, int]:
    """Return the limits of the job's rollout, for the trace."""
    update = job.spec.update
    return {
        "replicas": job.replicas,
        "unavailable_max": update.unavailable_max,
        "ready_ms": update.ready_ms,
        "canary": update.canary,
    }


def shown(books: Books, job: JobRecord, now_ms: int) -> dict[str, Any]:
    """Describe the progress of the job's rollout. A drain does not count as a rollout."""
    step = step_of(books, job, now_ms)
    rolls = job.standing.rolls and min(step.updated, step.ready) < job.replicas
    phase = step.phase if rolls else Phase.DONE
    revision = _with_present(books, job)[-1].version
    return {"phase": phase.value, "revision": revision, "updated": step.updated, "ready": step.ready}


def history(books: Books, job: JobRecord) -> list[dict[str, Any]]:
    """Describe the retained revisions, newest first."""
    revisions = _with_present(books, job)
    return [_told(*pair) for pair in zip(reversed(revisions), [*reversed(revisions[:-1]), None], strict=True)]


def _with_present(books: Books, job: JobRecord) -> tuple[Revision, ...]:
    """Return the retained revisions, oldest first, followed by the current one."""
    before, standing = books.jobs.revisions.get(job.number) or (), job.standing
    first = max(job.revision_start, before[-1].last_version + 1 if before else 0)
    return *before, Revision(first, job.version, job.spec, standing.time_ms, standing.origin, standing.stable)


def keep(books: Books, job: JobRecord, index: int) -> None:
    """Add the current revision to the history, and stop the attempts of revisions that drop out of it.

    The newest stable revision never drops out.
    """
    kept = list(_with_present(books, job))
    if len(kept) > REVISIONS_KEPT:
        pinned = kept[0].stable and not any(revision.stable for revision in kept[1:])
        dropped = kept.pop(1 if pinned else 0)
        books.order_stop_rows(_rows_of(books, job, dropped), index)
    books.jobs.revisions[job.number] = tuple(kept)


def _rows_of(books: Books, job: JobRecord, revision: Revision) -> Int64s:
    """Return the newest attempts of a job that belong to a revision."""
    rows = job.newest[job.newest != NONE]
    versions = books.attempts.version.gather(rows)
    selected: Int64s = rows[(revision.version <= versions) & (versions <= revision.last_version)]
    return selected


def mark_stable(books: Books, job: JobRecord, index: int, time_ms: int) -> list[Change]:
    """Mark a service's current revision as stable if all its allocations are ready. The caller saves the job.

    Called when a rollout ends, and before a job is changed or stopped: a first revision has no rollout.
    """
    if job.standing.stable or job.stopped or job.spec.workload.kind != "service" or not 0 < job.replicas <= job.live:
        return []
    fleet, update = _fleet(books, job), job.spec.update
    ready_ms = update.ready_ms if update.unavailable_max else READY_S * 1000
    if fleet.old.any() or not fleet.since_ms.all() or int(fleet.since_ms.max()) + ready_ms > time_ms:
        return []
    job.standing = replace(job.standing, stable=True)
    return [("roll", {"index": index, "job": job.id, "version": job.version, "phase": "stable"})]


def _told(revision: Revision, before: Revision | None) -> dict[str, Any]:
    return {
        "version": revision.version,
        "time_ms": revision.time_ms,
        "stable": revision.stable,
        "rolled_back_from": revision.origin or None,
        "changes": [] if before is None else differences(before.spec, revision.spec),
    }


def step_of(books: Books, job: JobRecord, now_ms: int) -> Step:
    """Return the next step of the job's rollout, or of drains that affect it, at `now_ms`."""
    if job.stopped or not job.replicas:
        return NOTHING
    began_ms = max(1, job.standing.time_ms) if job.standing.rolls else 0
    with books.jobs.guard(job, "reconciling its deployment"):
        return next_step(
            job.spec.update, _fleet(books, job), began_ms=began_ms, promoted=job.standing.promoted, now_ms=now_ms,
            needed=job.spec.available_min,
        )  # fmt: skip


def due(books: Books, now_ms: int, numbers: Iterable[int] | None = None) -> tuple[RollOut | None, int | None]:
    """Return the RollOut command to propose at `now_ms` (Unix milliseconds), if any, and when to check again.

    `numbers` selects the jobs, some of which may be gone. None means all `candidates`.
    """
    found: list[Rollout] = []
    times = []
    for number in candidates(books) if numbers is None else numbers:
        job = books.jobs.by_number.get(number)
        if job is None or job.quarantine:
            continue
        step = step_of(books, job, now_ms)
        if step.stop and (started_ms := int(_fleet(books, job).since_ms.max(initial=0))) > now_ms:
            now_ms = started_ms  # this clock is behind the one that recorded the start
            step = step_of(books, job, now_ms)
        ends = step.phase is Phase.DONE and job.standing.rolls
        if step.stop or ends or (step.phase is Phase.STALLED and _may_go_back(books, job)):
            found.append(Rollout(job.id, job.version))
        if step.due_ms is not None:
            times.append(step.due_ms)
    command = RollOut(tuple(found), now_ms) if found else None
    return command, min(times, default=None)


def candidates(books: Books) -> list[int]:
    """Return the jobs that have a rollout in progress or an allocation on a draining node."""
    found = dict.fromkeys(books.jobs.rolling)
    for slot in books.nodes.draining:
        found.update(dict.fromkeys(books.attempts.job[row] for row in sorted(books.nodes.rows[slot])))
    return list(found)


def advance(books: Books, job: JobRecord, index: int, time_ms: int) -> list[Change]:
    """Carry out the job's next rollout step, and return its trace events."""
    if job.quarantine:
        return []
    try:
        step = step_of(books, job, time_ms)
    except JobError:  # nothing has changed yet; the leader's controller hits the same error and quarantines the job
        return []
    if step.phase is Phase.STALLED and _may_go_back(books, job):
        return _go_back(books, job, index, time_ms)
    marked: list[Change] = []
    if step.stop:
        books.attempts.note_cause(map(job.newest_row, step.moved), "its node was drained")
        replace_allocations(books, job, step.stop, index)
    elif step.phase is Phase.DONE and job.standing.rolls:
        job.standing = replace(job.standing, rolls=False)
        marked = mark_stable(books, job, index, time_ms)
        books.jobs.save(job)
    else:
        return []
    return [_event(job, index, step.phase, step), *marked]


def replace_allocations(books: Books, job: JobRecord, ordinals: tuple[int, ...], index: int) -> None:
    """Stop the attempts of these allocations so that they are replaced."""
    books.order_stop_rows(job.newest[list(ordinals)], index)
    for ordinal in ordinals:
        books.reconsider(job, ordinal)  # an unknown attempt on a lost node may be replaced at once


def settle(
    books: Books, job: JobRecord, index: int, time_ms: int, *, before: ResolvedJob | None, same_shape: bool
) -> list[Change]:
    """Reconcile a job with its new version: stop surplus allocations, replace outdated ones and queue missing ones.

    Args:
        store: The state.
        job: The job, with its new specification.
        index: The command's log index.
        time_ms: The command's time in Unix milliseconds.
        before: The previous specification, or None for a new job.
        in_place: Whether the running attempts already match the new specification.
    """
    changes: list[Change] = []
    old_replicas = 0 if before is None else before.replicas
    served = before is not None and before.workload.kind == "service"
    timed = job.spec.cron != ONCE or (before is not None and before.cron != ONCE)
    books.order_stops(job, job.replicas, index)
    if before is not None and before.priority != job.spec.priority:
        books.rank(job)
    if not same_shape:
        if job.standing.rolls:
            changes = advance(books, job, index, time_ms)
        elif job.spec.cron == ONCE or served:  # otherwise the next periodic run uses the new specification
            books.order_stops(job, 0, index)
    for ordinal in books.idle(job, job.replicas, len(job.newest)):
        books.forget(job, ordinal)
        job.waiting.discard(ordinal)
    if old_replicas == 0 and job.live == 0 and not job.awaits_its_time:
        job.waiting.clear()
        job.waiting.add_range(0, job.replicas)
    else:
        for ordinal in books.idle(job, old_replicas if same_shape and not timed else 0, job.replicas):
            books.reconsider(job, ordinal)
    books.jobs.note_waiting(job)
    return changes


def shape(spec: ResolvedJob) -> ResolvedJob:
    """Return the specification without the fields that can change without restarting attempts."""
    return replace(
        spec,
        replicas=0,
        priority=0,
        update=AT_ONCE,
        preemption="PreemptLowerPriority",
        cron=ONCE,
        profile="",
        available_min=0,
    )


def revise(books: Books, job: JobRecord, spec: ResolvedJob, index: int, time_ms: int, *, origin: int = 0) -> None:
    """Make `spec` the job's next version and current revision. The caller saves and reconciles the job.

    The previous revision is archived, unless the job only restarts with the same specification.
    """
    rolls = job.version > 0 and not job.stopped and bool(spec.update.unavailable_max)
    changed = job.version > 0 and (shape(job.spec) != shape(spec) or job.spec.cron != spec.cron)
    if changed:
        keep(books, job, index)
    job.version += 1
    books.nominations.drop_all(job.number)
    job.put(spec)
    job.revision_start = job.version
    before = job.standing
    job.standing = Standing(
        time_ms,
        origin,
        rolls,
        promoted=origin > 0,  # nobody is there to promote the canaries of an automatic rollback
        run_ms=before.run_ms,
        cursor_ms=0 if spec.cron == ONCE else max(before.cursor_ms, time_ms),
        recent_runs_ms=before.recent_runs_ms,
        stable=before.stable and not changed,
    )
    job.stopped = False
    _adopt(books, job)


def _adopt(books: Books, job: JobRecord) -> None:
    """Assign attempts of an identical earlier revision to the current one, so that a rollback does not restart them."""
    revisions = books.jobs.revisions.get(job.number)
    if not revisions:
        return
    rows = job.newest[job.newest != NONE]
    rows = rows[IS_STOPPABLE[books.attempts.states(rows)]] if len(rows) else rows
    versions = books.attempts.version.gather(rows)
    for revision in revisions:
        if shape(revision.spec) == shape(job.spec):
            same = (revision.version <= versions) & (versions <= revision.last_version)
            books.attempts.version.scatter(rows[same], job.version)


def _fleet(books: Books, job: JobRecord) -> Fleet:
    rows = job.newest[: job.replicas]
    (tried,) = (rows != NONE).nonzero()
    rows = rows[tried]
    attempts = books.attempts
    codes = attempts.states(rows)
    wanted, unknown = IS_STOPPABLE[codes], codes == UNKNOWN_CODE
    if np.count_nonzero(unknown):  # an unreported attempt probably runs, so do not replace it as if it were down
        wanted |= unknown & (attempts.stop_index.gather(rows) == 0) & ~attempts.untold(rows)
    old, leaving = np.zeros(job.replicas, dtype=bool), np.zeros(job.replicas, dtype=bool)
    since_ms = np.zeros(job.replicas, dtype=np.int64)
    old[tried] = wanted & (attempts.version.gather(rows) < job.revision_start)
    since_ms[tried] = np.where(codes == RUNNING_CODE, np.maximum(attempts.started_ms.gather(rows), 1), 0)
    if books.nodes.draining and job.spec.workload.kind == "service":
        drained = np.zeros(len(books.nodes), dtype=bool)
        drained[list(books.nodes.draining)] = True
        leaving[tried] = wanted & drained[attempts.node.gather(rows)]
    return Fleet(old, leaving, since_ms)


def _may_go_back(books: Books, job: JobRecord) -> bool:
    """Return whether to roll back automatically. An automatic rollback is never rolled back in turn."""
    return job.spec.update.auto_rollback and not job.standing.origin and rollback_target(books, job) is not None


def rollback_target(books: Books, job: JobRecord) -> Revision | None:
    """Return the newest stable revision that differs from the current one.

    If no revision ever became stable, return the newest that still runs: it has outlasted the stalled rollout.
    """
    revisions = books.jobs.revisions.get(job.number) or ()
    usable = [each for each in revisions if each.stable] or [
        each
        for each in revisions
        if each.spec.workload.kind == "service" and RUNNING_CODE in books.attempts.states(_rows_of(books, job, each))
    ]
    return next((each for each in reversed(usable) if shape(each.spec) != shape(job.spec)), None)


def earlier(books: Books, job: JobRecord, version: int | None) -> ResolvedJob | None:
    """Return an earlier revision (by default the last) with the job's current replicas, priority and budget."""
    for revision in reversed(books.jobs.revisions.get(job.number) or ()):
        if version is None or revision.version <= version <= revision.last_version:
            now = job.spec
            return replace(revision.spec, replicas=job.replicas, priority=now.priority, available_min=now.available_min)
    return None


def again(books: Books, job: JobRecord, version: int | None) -> ResolvedJob | None:
    """Like `earlier_spec`, but keep the current update strategy, which was computed for the current replicas."""
    spec, now = earlier(books, job, version), job.spec
    return spec if spec is None or spec.workload.kind != now.workload.kind else replace(spec, update=now.update)


def _go_back(books: Books, job: JobRecord, index: int, time_ms: int) -> list[Change]:
    """Submit the `rollback_target` as the job's next version."""
    failed, stalled, before = job.version, job.spec, rollback_target(books, job)
    assert before is not None, "the caller checked for a target"
    spec = again(books, job, before.version)
    assert spec is not None, "a revision that is kept can be found"
    revise(books, job, spec, index, time_ms, origin=failed)
    books.jobs.save(job)
    told = _event(job, index, Phase.STALLED, NOTHING, back_to=before.version)
    return [told, *settle(books, job, index, time_ms, before=stalled, same_shape=False)]


def _event(job: JobRecord, index: int, phase: Phase, step: Step, back_to: int = 0) -> Change:
    fields: dict[str, Any] = {"index": index, "job": job.id, "version": job.version, "phase": phase.value}
    if step.stop:
        fields["replaced"] = list(step.stop)
    if step.moved:
        fields["moved"] = list(step.moved)
    if back_to:
        fields["back_to"] = back_to
    return "roll", fields
