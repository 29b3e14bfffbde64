"""Apply job commands: submit, stop, quarantine and start periodic runs.

Changes to `replicas`, `priority`, the disruption budget or the update strategy take effect in place. A new schedule
creates a revision but stops nothing. Most other changes create a revision whose rollout replaces the live attempts
(`scheduler.state.apply.deployment`).
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

from scheduler.commands import QuarantineJob, StopJob, SubmitJob
from scheduler.dimensions import need_of
from scheduler.engine.shares import taken_by
from scheduler.model import AT_ONCE, DEFAULT_POOL, NO_RULES, ONCE, ResolvedJob, job_id
from scheduler.quotas import spelled
from scheduler.state import rolling
from scheduler.state.books import Books
from scheduler.state.jobs import ALLOCATIONS_MAX, JOBS_MAX, JobRecord, Request
from scheduler.state.results import Change, JobResult


def submit(books: Books, index: int, command: SubmitJob) -> JobResult:
    """Create or replace a job; idempotent by (namespace, job, request id)."""
    workload = command.job.workload
    name = job_id(workload.namespace, workload.job)
    digest = _digest("submit", [_body(command.job), command.expected_version])
    job = books.jobs.get(name)
    repeated = _repeated(job, name, command.request_id, digest, index)
    if repeated is not None:
        return repeated
    refused = _version_conflict(job, name, command.expected_version, index) or _too_many(books, job, command.job, index)
    if refused is not None:
        return refused
    if job is not None and not job.stopped and not job.quarantine and job.spec == command.job:
        return _granted(books, job, index, command, digest, "unchanged")
    refused = _over_quota(books, job, command.job, index)
    if refused is not None:
        return refused
    outcome = "created" if job is None else "replaced"
    created, job = job is None, job or books.jobs.create(command.job)
    if job.quarantine:
        books.jobs.set_quarantine(job, "")
        for ordinal in books.idle(job, 0, job.replicas):
            books.reconsider(job, ordinal)
    rolled = [] if created else rolling.mark_stable(books, job, index, command.time_ms)
    rolled += _put(books, job, command, index, created=created)
    return _granted(books, job, index, command, digest, outcome, rolled)


def stop(books: Books, index: int, command: StopJob) -> JobResult:
    """Stop a job and order all its live attempts to stop."""
    name = job_id(command.namespace, command.name)
    digest = _digest("stop", [name])
    job = books.jobs.get(name)
    repeated = _repeated(job, name, command.request_id, digest, index)
    if repeated is not None:
        return repeated
    if job is None:
        return JobResult(
            index=index, job=name, code="no-such-job", message=f"there is no job {name}", hint="see `skerry job ls`"
        )
    outcome = "unchanged" if job.stopped else "stopped"
    marked = rolling.mark_stable(books, job, index, command.time_ms)
    if not job.stopped:
        job.stopped = True
        if job.quarantine:
            books.jobs.set_quarantine(job, "")
        books.nominations.drop_all(job.number)
        job.standing = replace(job.standing, rolls=False)  # otherwise the leader would propose rollout steps forever
        job.waiting.clear()
        books.jobs.note_waiting(job)
        books.order_stops(job, 0, index)
    return _granted(books, job, index, command, digest, outcome, marked)


def quarantine(books: Books, index: int, command: QuarantineJob) -> JobResult:
    """Take a job out of every queue until it is resubmitted or stopped. Its allocations keep running."""
    job = books.jobs.get(command.job)
    if job is None or job.version != command.version or not can_quarantine(books, job):
        return JobResult(index=index, job=command.job, outcome="unchanged")
    books.jobs.set_quarantine(job, command.reason)
    books.nominations.drop_all(job.number)
    books.reservations.end(job)
    job.waiting.clear()
    books.jobs.note_waiting(job)
    change: Change = ("quarantine", {"index": index, "job": job.id, "version": job.version, "why": command.reason})
    return JobResult(index=index, job=job.id, version=job.version, outcome="quarantined", changes=(change,))


def can_quarantine(books: Books, job: JobRecord) -> bool:
    """Return whether the job is still being scheduled."""
    return not (job.stopped or job.quarantine or job.number in books.jobs.finished)


def _put(books: Books, job: JobRecord, command: SubmitJob, index: int, *, created: bool) -> list[Change]:
    """Make the specification the job's next version, and return the trace events of its first rollout step."""
    spec, before = command.job, None if created else job.spec
    same_shape = not created and not job.stopped and rolling.shape(job.spec) == rolling.shape(spec)
    same_shape = same_shape and not job.gang_failed  # any change restarts a failed gang as a whole
    run_waits = before is not None and before.cron != ONCE and len(job.waiting) == job.replicas > 0
    job.submitted_index, job.submitted_ms = index, command.time_ms
    books.jobs.replicas_total += spec.replicas - (0 if before is None else before.replicas)
    if same_shape:
        if job.spec.cron != spec.cron:
            rolling.keep(books, job, index)
            cursor_ms = max(job.standing.cursor_ms, command.time_ms)  # earlier times of a new schedule were not missed
            job.standing = replace(job.standing, time_ms=command.time_ms, cursor_ms=cursor_ms)
        job.version += 1
        job.put(spec)
    else:
        rolling.revise(books, job, spec, index, command.time_ms)
    # the pending run may need this very change, so restart it with the new specification
    if run_waits and spec.cron != ONCE:
        job.standing = replace(job.standing, run_index=index)
    return rolling.settle(books, job, index, command.time_ms, before=before, same_shape=same_shape)


def _granted(
    books: Books, job: JobRecord, index: int, command: SubmitJob | StopJob, digest: bytes, outcome: str,
    rolled: Sequence[Change] = (),
) -> JobResult:  # fmt: skip
    job.remember(command.request_id, Request(digest, index, job.version, outcome))
    books.jobs.save(job)
    books.note_finished(job, command.time_ms)
    change: Change = ("job", {
        "do": "submit" if isinstance(command, SubmitJob) else "stop", "index": index, "job": job.id,
        "version": job.version, "request_id": command.request_id, "outcome": outcome,
        **({"needed": job.spec.available_min} if job.spec.available_min and not job.stopped else {}),
        **({"together": job.replicas} if job.spec.gang and not job.stopped else {}),
        **({"stays_s": job.spec.stays_s} if job.spec.stays_s else {}),
        **({"grace_s": job.spec.workload.grace_s} if job.spec.workload.grace_s else {}),
        **({"overlap": job.spec.cron.overlap} if job.spec.cron != ONCE else {}),
        **({"rolls": rolling.terms(job)} if job.standing.rolls else {}),
    })  # fmt: skip
    return JobResult(index=index, job=job.id, version=job.version, outcome=outcome, changes=(change, *rolled))


def _repeated(job: JobRecord | None, name: str, request_id: str, digest: bytes, index: int) -> JobResult | None:
    first = None if job is None else job.requests.get(request_id)
    if first is None:
        return None
    if first.digest != digest:
        return JobResult(
            index=index,
            job=name,
            code="request-id-reused",
            message=f"request id {request_id} was used for another request on {name}, at index {first.index}",
            hint="use a new request id for a new request; repeat an old one with the same body only",
        )
    return JobResult(index=first.index, job=name, version=first.version, outcome=first.outcome, repeated=True)


def _version_conflict(job: JobRecord | None, name: str, expected: int, index: int) -> JobResult | None:
    version = 0 if job is None else job.version
    if expected < 0 or expected == version:
        return None
    return JobResult(
        index=index,
        job=name,
        version=version,
        code="version-conflict",
        message=f"{name} is at version {version}, not {expected}",
        hint="read the job again and repeat with its version, or leave expected_version out",
    )


def _too_many(books: Books, job: JobRecord | None, spec: ResolvedJob, index: int) -> JobResult | None:
    total = books.jobs.replicas_total - (0 if job is None else job.replicas) + spec.replicas
    if total <= ALLOCATIONS_MAX and (job is not None or len(books.jobs) < JOBS_MAX):
        return None
    return JobResult(
        index=index,
        job=job_id(spec.workload.namespace, spec.workload.job),
        code="too-many-allocations",
        message=f"that would be {total} allocations in {len(books.jobs)} jobs",
        hint=f"at most {ALLOCATIONS_MAX} allocations and {JOBS_MAX} jobs are kept; stop jobs that are not needed",
    )


def _over_quota(books: Books, job: JobRecord | None, spec: ResolvedJob, index: int) -> JobResult | None:
    """Reject a job that exceeds its quota on its own: a whole service or gang, or one allocation of a batch job.

    A job that requests no more than before may stay above a quota that was lowered.
    """
    namespace = spec.workload.namespace
    if namespace not in books.namespaces.named:
        return None
    name = job_id(namespace, spec.workload.job)
    together = spec.replicas if spec.gang or spec.workload.kind == "service" else min(spec.replicas, 1)
    each = taken_by(need_of(spec), spec.gpu_thousandths)
    for lack in books.namespaces.lacks(namespace, each, together, empty=True):
        if job is None or lack.need > job.takes.get(lack.resource, 0) * job.replicas:
            need, most = spelled(lack.resource, lack.need), spelled(lack.resource, lack.quota)
            return JobResult(
                index=index, job=name, code="over-quota",
                message=f"{name} needs {need} {lack.resource} at once, the quota of namespace {namespace} is {most}",
                hint=f"ask for less, or raise it: skerry namespace set {namespace} {lack.resource}={need}",
            )  # fmt: skip
    return None


_LATER_FIELDS: Final[tuple[object, ...]] = (
    *(0, "", DEFAULT_POOL, {}, 0, ONCE, False, "PreemptLowerPriority", 0, AT_ONCE, NO_RULES),
)
"""The defaults of the trailing fields of `ResolvedJob`, last field first."""
_LATER_OF_WORKLOAD: Final[tuple[object, ...]] = (0, ())


def _body(job: ResolvedJob) -> list[object]:
    """Return the fields to hash. Trailing defaults are omitted, so adding a field does not change old digests."""
    _, *fields = _said(job, _LATER_FIELDS)
    return [_said(job.workload, _LATER_OF_WORKLOAD), *fields]


def _said(of: Struct, later: tuple[object, ...]) -> list[object]:
    fields = list(astuple(of))
    for default in later:
        if fields[-1] != default:
            break
        fields.pop()
    return fields


def _digest(kind: str, body: list[object]) -> bytes:
    encoded = msgspec.msgpack.encode([kind, body], order="deterministic")
    return blake2b(encoded, digest_size=16).digest()
