"""Apply SubmitJobs: create or replace several jobs in one entry, or none of them.

Every check runs before the first change. The limits that jobs share are checked for the jobs together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from scheduler.engine.usage import allocation_usage
from scheduler.model.commands import SubmitJob, SubmitJobs
from scheduler.model.resources import requests_of
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.apply.jobs import admission, gc, job_lifecycle
from scheduler.state.apply.jobs.dependencies import check_cycle
from scheduler.state.blame import WorkingOn
from scheduler.state.results import AtomicResult, JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.namespaces import format_amount


def submit_all(store: StateStore, index: int, command: SubmitJobs) -> AtomicResult:
    """Submit all jobs or none; idempotent by request ID for as long as one of the jobs remembers it."""
    submissions = {
        job_id(spec.workload.namespace, spec.workload.job): SubmitJob(
            spec, command.request_id, version, command.time_ms
        )
        for spec, version in command.jobs
    }
    if len(submissions) < len(command.jobs):
        return AtomicResult(index=index, code="bad-job", message="a job is named twice", hint="name each job once")
    contents = [(spec.digest_fields(), version) for spec, version in command.jobs]
    digest = job_lifecycle.request_digest("submit-all", [contents])
    if repeated := _repeated_result(store, index, submissions, command.request_id, digest):
        return repeated
    for name, submission in submissions.items():
        with WorkingOn(name):
            spec = job_lifecycle.submitted_spec(store, store.jobs.get(name), submission.job)
        submissions[name] = replace(submission, job=spec)
    if rejection := first_rejection(store, index, submissions):
        return _rejected(rejection)
    # Finished jobs may have to be collected to keep the namespaces within their limits.
    garbage = admission.find_room(store, index, [submission.job for submission in submissions.values()])
    if isinstance(garbage, JobResult):
        return _rejected(garbage)
    # Every check has passed. The state changes only from here on, so nothing ever needs to be undone.
    results = []
    for name, submission in submissions.items():
        with WorkingOn(name):
            results.append(job_lifecycle.put_checked(store, store.jobs.get(name), index, submission, digest))
    for position, result in enumerate(results):
        with WorkingOn(result.job):
            results[position] = job_lifecycle.notify_accepted(store, index, result, command.time_ms)
    collected = gc.remove_jobs(store, index, garbage)
    return AtomicResult(
        index=index,
        jobs=tuple(replace(result, changes=()) for result in results),
        timestamp_us=store.jobs.history.now_us,
        changes=(*collected, *(change for result in results for change in result.changes)),
    )


def _repeated_result(
    store: StateStore, index: int, names: Iterable[str], request_id: str, digest: bytes
) -> AtomicResult | None:
    """Return the response to a retry of an applied request, or None if no job remembers the request ID.

    The request was atomic, so one job that remembers it proves that it was applied to all.
    """
    earlier = {}
    for name in names:
        with WorkingOn(name):
            earlier[name] = job_lifecycle.repeated_result(store.jobs.get(name), name, request_id, digest, index)
    remembered = [result for result in earlier.values() if result is not None]
    if not remembered:
        return None
    for result in remembered:
        if result.code:  # the ID was used for a different request
            return _rejected(result)
    first = remembered[0]
    jobs = tuple(result or replace(first, job=name, version=0, outcome="forgotten") for name, result in earlier.items())
    return AtomicResult(index=first.index, jobs=jobs, timestamp_us=first.timestamp_us)


def first_rejection(store: StateStore, index: int, submissions: Mapping[str, SubmitJob]) -> JobResult | None:
    """Return why one of the jobs cannot be submitted with the others, or None."""
    return next(filter(None, _checks(store, index, submissions)), None)


def _checks(store: StateStore, index: int, submissions: Mapping[str, SubmitJob]) -> Iterator[JobResult | None]:
    specs = {name: submission.job for name, submission in submissions.items()}
    for name, submission in submissions.items():
        job = store.jobs.get(name)
        with WorkingOn(name):
            yield job_lifecycle.check_replaces(job, name, submission, index)
            yield check_cycle(store, submission.job, index, specs)
            yield job_lifecycle.check_limits(store, job, index, submission.job)
            verdict = job_lifecycle.admit_by_features(store, job, index, submission)
        if isinstance(verdict, JobResult):
            yield verdict
    yield _over_quota(store, index, specs)


def _rejected(reason: JobResult) -> AtomicResult:
    message = f"no job was submitted: {reason.message}"
    return AtomicResult(index=reason.index, code=reason.code, message=message, hint=reason.hint)


def _over_quota(store: StateStore, index: int, specs: Mapping[str, ResolvedJob]) -> JobResult | None:
    """Reject services that could never all run within their quota, unless they request no more than before.

    Batch jobs can take turns, so they are checked only one by one.
    """
    before = _service_usage([job.spec for name in specs if (job := store.jobs.get(name)) is not None])
    for (namespace, resource), amount in _service_usage(list(specs.values())).items():
        quota = store.namespaces.get(namespace).quota.get(resource, amount)
        if amount > max(quota, before[namespace, resource]):
            need, limit = format_amount(resource, amount), format_amount(resource, quota)
            return JobResult(
                index=index,
                job="",
                code="over-quota",
                message=f"the services need {need} {resource} together, the quota of namespace {namespace} is {limit}",
                hint=f"ask for less, or raise it: skerry namespace set {namespace} {resource}={need}",
            )
    return None


def _service_usage(specs: list[ResolvedJob]) -> Counter[tuple[str, str]]:
    """Sum the requests of the services among `specs`, by (namespace, resource)."""
    total: Counter[tuple[str, str]] = Counter()
    for spec in specs:
        if spec.workload.kind == "service":
            with WorkingOn(job_id(spec.workload.namespace, spec.workload.job)):
                for resource, amount in allocation_usage(requests_of(spec), spec.gpu_thousandths).items():
                    total[spec.workload.namespace, resource] += amount * spec.replicas
    return total
