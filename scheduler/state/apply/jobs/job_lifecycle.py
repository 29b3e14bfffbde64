"""Apply job commands: submit, scale, restart, stop, quarantine and start periodic runs.

Changes to `replicas`, `priority`, the disruption budget or the update strategy take effect in place. A new schedule
creates a revision but stops nothing. Most other changes create a revision whose rollout replaces the live attempts
(`scheduler.state.apply.jobs.deployment`).

A periodic job executes one run at a time. With ``concurrencyPolicy: Allow``, a run that overlaps it is submitted as a
batch job of its own. Further ordinals in the same job would need no new name, but a job has only one count of failures,
one timeout and one range of indexes. The names are reused, which bounds both the active runs and the finished ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from itertools import chain
from typing import Final

import msgspec
import numpy as np
from msgspec.structs import replace

from scheduler.engine.usage import allocation_usage
from scheduler.model.applications import Member
from scheduler.model.commands import (
    QuarantineJob,
    RestartJob,
    Run,
    ScaleJob,
    StartRuns,
    StopJob,
    StopUnknown,
    SubmitJob,
)
from scheduler.model.lifecycle import BACKOFF_MAX_MS
from scheduler.model.proportions import scaled
from scheduler.model.resources import requests_of
from scheduler.model.types import (
    CONCURRENT_RUNS_MAX,
    JOB_LABEL,
    NO_CRON,
    Exit,
    ExitReason,
    ResolvedJob,
    RestartPolicy,
    job_id,
    run_names,
)
from scheduler.state.apply import services
from scheduler.state.apply.jobs import admission, deployment, gc, history, isolation, pinning, rollback, shrinking
from scheduler.state.apply.jobs.dependencies import check_cycle
from scheduler.state.apply.nodes.status_reports import stop_unknown
from scheduler.state.blame import WorkingOn
from scheduler.state.evaluations import due_ms
from scheduler.state.hooks import FollowUp
from scheduler.state.results import Change, JobResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import AcceptedRequest, JobRecord, initial_progress
from scheduler.state.tables.namespaces import format_amount

CLOCK_SKEW_MS: Final = 60_000
"""A schedule waits for a clock that is up to this far behind it. Beyond that, the schedule is rewound."""
RECENT_RUNS_KEPT: Final = 4
SET_ASIDE: Final = "set aside by `skerry recover`"


def submit(store: StateStore, index: int, command: SubmitJob) -> JobResult:
    """Create or replace a job; idempotent by (namespace, job, request id)."""
    workload = command.job.workload
    name = job_id(workload.namespace, workload.job)
    digest = request_digest("submit", [command.job.digest_fields(), command.expected_version])
    job = store.jobs.get(name)
    repeated = repeated_result(job, name, command.request_id, digest, index)
    if repeated is not None:
        return repeated
    rejected = check_replaces(job, name, command, index) or check_cycle(store, command.job, index)
    return rejected or put(store, job, index, replace(command, job=submitted_spec(store, job, command.job)), digest)


def submitted_spec(store: StateStore, job: JobRecord | None, spec: ResolvedJob) -> ResolvedJob:
    """Return the specification that a submission of `spec` stores, with its pins and its number of replicas.

    An autoscaled service keeps its count, within the new bounds.
    """
    spec = pinning.with_pins(store, job, isolation.narrowed(store, spec))
    if job is None or job.stopped or job.spec.workload.kind != "service":
        return spec
    if spec.autoscaling is not None:
        return scaled(spec, spec.autoscaling.bounded(job.desired))
    # As with `kubectl apply`, removing `replicas` from a manifest resets the count once.
    return scaled(spec, job.desired) if spec.keep_replicas and job.spec.keep_replicas else spec


def check_replaces(job: JobRecord | None, name: str, command: SubmitJob, index: int) -> JobResult | None:
    """Reject a submission that expects another version of the job."""
    return _version_conflict(job, name, command.expected_version, index)


def scale(store: StateStore, index: int, command: ScaleJob) -> JobResult:
    """Change the number of replicas in place, and recompute the limits that depend on it."""
    name = job_id(command.namespace, command.name)
    job, digest = store.jobs.get(name), request_digest("scale", [name, command.replicas])
    if job is None:
        return _no_such_job(name, index)
    done = repeated_result(job, name, command.request_id, digest, index) or _check_scale(job, index)
    if done is None and (policy := job.spec.autoscaling) and policy.bounded(command.replicas) != command.replicas:
        why = f"is autoscaled between {policy.min_replicas} and {policy.max_replicas} replicas"
        return _unsupported(job, index, why, "change minReplicas or maxReplicas in the job file")
    submission = SubmitJob(scaled(job.spec, command.replicas), command.request_id, -1, command.time_ms)
    return done or put(store, job, index, submission, digest, outcome="scaled")


def restart(store: StateStore, index: int, command: RestartJob) -> JobResult:
    """Roll out a new revision of the same job file, with new pins.

    A batch job runs again from the start. A periodic job uses the revision from its next run on.
    """
    name = job_id(command.namespace, command.name)
    job, digest = store.jobs.get(name), request_digest("restart", [name])
    if job is None:
        return _no_such_job(name, index)
    if (
        done := repeated_result(job, name, command.request_id, digest, index) or _check_not_stopped(job, index)
    ) is not None:
        return done
    submission = SubmitJob(pinning.with_current_pins(store, job.spec), command.request_id, -1, command.time_ms)
    return put(store, job, index, submission, digest, outcome="restarted")


def _no_such_job(name: str, index: int) -> JobResult:
    return JobResult(
        index=index, job=name, code="no-such-job", message=f"there is no job {name}", hint="see `skerry job ls`"
    )


def _unsupported(job: JobRecord, index: int, why: str, hint: str) -> JobResult:
    return JobResult(index=index, job=job.id, code="bad-job-change", message=f"{job.id} {why}", hint=hint)


def _check_not_stopped(job: JobRecord, index: int) -> JobResult | None:
    return _unsupported(job, index, "is stopped", "submit it again with `skerry run`") if job.stopped else None


def _check_scale(job: JobRecord, index: int) -> JobResult | None:
    if job.is_system:
        return _unsupported(job, index, "is a system job, with one copy per node", "change its nodeSelector instead")
    if job.progress.outcome and job.spec.cron == NO_CRON and not job.stopped:
        return _unsupported(job, index, f"has ended ({job.progress.outcome})", "run it again with `skerry job restart`")
    return _check_not_stopped(job, index)


def check_kind(store: StateStore, job: JobRecord | None, spec: ResolvedJob, index: int) -> JobResult | None:
    """Reject another kind of job under the name of one that is neither stopped nor finished.

    In Kubernetes a Deployment and a CronJob may share a name, so this is more likely a collision than an update. A
    change to or from kind system must also wait for all attempts to end, because ordinals change their meaning.
    """
    if job is None or job.spec.full_kind == spec.full_kind:
        return None
    if not job.stopped and job.number not in store.jobs.finished:
        why = f"is a {job.spec.full_kind} that is not stopped, so a {spec.full_kind} cannot replace it"
        return _unsupported(job, index, why, f"use another name, or run `skerry stop {job.id}` first")
    if job.live and job.is_system != (spec.workload.kind == "system"):
        why = f"cannot change from a {job.spec.full_kind} to a {spec.full_kind} while it has live allocations"
        return _unsupported(job, index, why, "wait for them to exit, or use another name")
    return None


def put(
    store: StateStore,
    job: JobRecord | None,
    index: int,
    command: SubmitJob,
    digest: bytes,
    outcome: str = "replaced",
    *,
    ready_in_fork: Sequence[int] = (),
) -> JobResult:
    """Create the job or its next version, within the limits of the cluster and the namespace.

    A merge passes `ready_in_fork`; see `shrinking.gaps_after`.
    """
    spec, restarts = command.job, outcome == "restarted"
    rejected = check_limits(store, job, index, spec, restarts=restarts)
    garbage = rejected or admission.find_room(store, index, [spec], restarts=restarts)
    if isinstance(garbage, JobResult):
        return garbage
    follow_ups = admit_by_features(store, job, index, command, restarts=restarts)
    if isinstance(follow_ups, JobResult):
        return follow_ups
    result = put_checked(store, job, index, command, digest, outcome, ready_in_fork=ready_in_fork)
    for follow_up in follow_ups:
        result = replace(result, changes=(*result.changes, *follow_up()))
    if garbage:
        result = replace(result, changes=(*gc.remove_jobs(store, index, garbage), *result.changes))
    return notify_accepted(store, index, result, command.time_ms)


def admit_by_features(
    store: StateStore, job: JobRecord | None, index: int, command: SubmitJob, *, restarts: bool = False
) -> JobResult | list[FollowUp]:
    """Return the first rejection by a feature, or else the steps to take once the job is stored."""
    follow_ups = []
    for feature in store.features:
        verdict = feature.admit_job(job, command.job, index, command.time_ms, restarts=restarts)
        if isinstance(verdict, JobResult):
            return verdict
        if verdict is not None:
            follow_ups.append(verdict)
    return follow_ups


def notify_accepted(store: StateStore, index: int, result: JobResult, now_ms: int) -> JobResult:
    """Call `job_accepted` for a submission that changed its job, and add the features' trace events to the result."""
    if result.outcome == "unchanged":
        return result
    changes = _job_accepted(store, index, store.jobs.by_id[result.job], now_ms)
    return replace(result, changes=(*result.changes, *changes)) if changes else result


def _job_accepted(store: StateStore, index: int, job: JobRecord, now_ms: int) -> list[Change]:
    return [change for feature in store.features for change in feature.job_accepted(job, index, now_ms)]


def check_limits(
    store: StateStore, job: JobRecord | None, index: int, spec: ResolvedJob, *, restarts: bool = False
) -> JobResult | None:
    """Reject a specification because of its kind, its isolation, its number of replicas, its quota or its ports."""
    if rejected := check_kind(store, job, spec, index) or isolation.check_job(store, spec, index):
        return rejected
    if job is not None and (objection := rollback.replicas_objection(spec)):
        why, hint = objection
        return _unsupported(job, index, f"cannot have {spec.replicas} replicas if it {why}", hint)
    if job is not None and (objection := shrinking.gaps_objection(job, spec)):
        return _unsupported(job, index, *objection)
    if job is not None and is_unchanged(job, spec) and not restarts:
        return None
    return _over_quota(store, job, spec, index) or services.check_job_ports(store, spec, index)


def is_unchanged(job: JobRecord, spec: ResolvedJob) -> bool:
    """Return whether making `spec` the job's specification would change nothing."""
    return not job.stopped and not job.quarantine and job.spec == spec


def put_checked(
    store: StateStore,
    job: JobRecord | None,
    index: int,
    command: SubmitJob,
    digest: bytes,
    outcome: str = "replaced",
    *,
    ready_in_fork: Sequence[int] = (),
) -> JobResult:
    """Create the job or its next version. The caller has checked every rule."""
    restarts = outcome == "restarted"
    if job is not None and is_unchanged(job, command.job) and not restarts:
        return _accept(store, job, index, command, digest, "unchanged")
    outcome = "created" if job is None else outcome
    created, job = job is None, job or store.jobs.create(command.job)
    if job.quarantine:
        store.jobs.set_quarantine(job, "")
        store.update_pending_many(job)
    rollout_events = [] if created else deployment.mark_stable(store, job, index, command.time_ms)
    if not created and command.job.replicas > job.spec.replicas:
        deployment.drop_unready_surge(store, job, index)
    former_gaps = job.gaps
    if not created:
        job.gaps = shrinking.gaps_after(store, job, command.job, command.time_ms, ready_in_fork)
    rollout_events += _put_version(store, job, command, index, created=created, restarts=restarts)
    if former_gaps:  # queue those that were filled
        store.update_pending_many(job, np.array(former_gaps, dtype=np.int64))
    rollout_events += services.assign_virtual_ip(store, job, index)
    return _accept(store, job, index, command, digest, outcome, rollout_events)


def stop(store: StateStore, index: int, command: StopJob) -> JobResult:
    """Stop a job and its overlapping runs, and order all their live attempts to stop."""
    name = job_id(command.namespace, command.name)
    digest = request_digest("stop", [name])
    job = store.jobs.get(name)
    repeated = repeated_result(job, name, command.request_id, digest, index)
    if repeated is not None:
        return repeated
    if job is None:
        return _no_such_job(name, index)
    run_events = _stop_overlapping_runs(store, job, index, command.request_id, command.time_ms)
    result = _stop(store, job, index, command, digest)
    return replace(result, changes=(*result.changes, *run_events))


def _stop_overlapping_runs(store: StateStore, job: JobRecord, index: int, request_id: str, now_ms: int) -> list[Change]:
    changes: list[Change] = []
    for run in store.jobs.overlapping_runs(job):
        with WorkingOn(run.id):
            changes += _stop(store, run, index, StopJob(run.namespace, run.name, request_id, now_ms), b"").changes
    return changes


def _stop(store: StateStore, job: JobRecord, index: int, command: StopJob, digest: bytes) -> JobResult:
    outcome = "unchanged" if job.stopped else "stopped"
    stable_events = deployment.mark_stable(store, job, index, command.time_ms)
    if job.quarantine:
        store.jobs.set_quarantine(job, "")
    if not job.stopped:
        job.stopped = True
        store.applications.leave(Member("job", job.namespace, job.name))
        store.release_capacity(job)
        job.end_rollout()  # otherwise the leader would propose rollout steps forever
        job.rollout = replace(job.rollout, surge=0)
        job.status = replace(job.status, awaited=())
        job.pending.clear()
        store.jobs.update_queue(job)
        store.order_stops(job, 0, index)
    return _accept(store, job, index, command, digest, outcome, stable_events)


def quarantine(store: StateStore, index: int, command: QuarantineJob) -> JobResult:
    """Take a job out of every queue until it is resubmitted or stopped. Its allocations keep running."""
    job = store.jobs.get(command.job)
    if job is None or job.version != command.version or not can_quarantine(store, job):
        return JobResult(index=index, job=command.job, outcome="unchanged")
    _quarantine(store, job, command.reason)
    change: Change = ("quarantine", {"index": index, "job": job.id, "version": job.version, "why": command.reason})
    return JobResult(index=index, job=job.id, version=job.version, outcome="quarantined", changes=(change,))


def _quarantine(store: StateStore, job: JobRecord, reason: str) -> None:
    store.jobs.set_quarantine(job, reason)
    store.release_capacity(job)
    job.pending.clear()
    store.jobs.update_queue(job)


def set_aside(store: StateStore, job: JobRecord, index: int, time_ms: int) -> None:
    """Quarantine a job, even a stopped or finished one, and give up its live attempts. Only recovery does this.

    A quarantine alone would still apply the reports that agents send again, among them the one that failed. Reports
    about an ended attempt change nothing, also after the job is resubmitted. Stop records end what still runs.
    """
    _quarantine(store, job, SET_ASIDE)
    end = Exit(code=None, signal=None, reason=ExitReason.LOST, status_known=False, detail=SET_ASIDE)
    for slot in sorted(job.per_node):
        rows = [row for row in store.nodes.rows[slot] if store.attempts.job[row] == job.number]
        keys = tuple((store.allocation_of(row), store.attempts.epoch[row]) for row in rows)
        store.order_stop_rows(np.array(rows, dtype=np.int64), index)  # so that they use up no retry
        for row in rows:
            store.end(row, end, index=index, time_ms=time_ms)
        stop_unknown(store, index, StopUnknown(store.nodes.names[slot], keys, time_ms))
    store.release_capacity(job)
    store.note_finished(job, time_ms)


def can_quarantine(store: StateStore, job: JobRecord) -> bool:
    """Return whether the job is still being scheduled."""
    return not (job.stopped or job.quarantine or job.number in store.jobs.finished)


def _put_version(
    store: StateStore, job: JobRecord, command: SubmitJob, index: int, *, created: bool, restarts: bool
) -> list[Change]:
    """Make the specification the job's next version, and return the trace events of its first rollout step.

    A change is made *in place* if running attempts are unaffected, as with a new replica count. Any other change makes
    a new revision, whose attempts replace the old ones. `restarts` forces that.
    """
    spec, before = command.job, None if created else job.spec
    in_place = not created and not job.stopped and job.spec.runtime_spec() == spec.runtime_spec()
    in_place = in_place and not restarts and not job.gang_failed  # any change restarts a failed gang as a whole
    run_is_pending = not created and _has_unstarted_run(job)
    was_waiting = bool(job.status.awaited)  # then all allocations need queueing, as for a new revision
    toggles_suspend = in_place and job.spec.cron.suspend != spec.cron.suspend
    if toggles_suspend and replace(job.spec, cron=replace(job.spec.cron, suspend=spec.cron.suspend)) == spec:
        # Only `suspend` changes, so the active run goes on. A newer `submitted_index` would make the job wait for its
        # next run (`JobRecord.awaits_first_run`), and the rest of this one would never be placed.
        run_is_pending = False
    else:
        job.submitted_index, job.submitted_ms, job.traceparent = index, command.time_ms, command.traceparent
    if in_place:
        _change_in_place(store, job, spec, index, command.time_ms)
    else:
        deployment.revise(store, job, spec, index, command.time_ms, restarts=restarts)
    # A run that could not be placed may need this very change, so it starts again with the new specification.
    starts_run = run_is_pending and spec.cron != NO_CRON
    if starts_run:
        job.runs = replace(job.runs, start_index=index)
        job.progress = initial_progress(spec)
    for feature in store.features:
        feature.job_changed(job, command.time_ms, continues=before if in_place else None, starts_run=starts_run)
    return deployment.reconcile(
        store, job, index, command.time_ms, before=before, in_place=in_place and not was_waiting
    )


def _has_unstarted_run(job: JobRecord) -> bool:
    """Return whether a periodic job's run is due, and all its admitted allocations are pending."""
    if job.spec.cron == NO_CRON or not len(job.pending) == job.admitted > 0:
        return False
    # With limited parallelism, the first allocations may have run already and be waiting for their retries.
    return job.admitted >= job.replicas or not job.progress.failures


def _change_in_place(store: StateStore, job: JobRecord, spec: ResolvedJob, index: int, time_ms: int) -> None:
    """Make `spec` the job's next version without replacing its attempts."""
    before = job.spec
    if job.spec.cron != spec.cron:
        history.archive_revision(store, job)
        if (job.spec.cron.schedule, job.spec.cron.zone) != (spec.cron.schedule, spec.cron.zone):
            cursor_ms = max(job.runs.cursor_ms, time_ms)  # earlier times of a new schedule were not missed
            job.runs = replace(job.runs, cursor_ms=cursor_ms)
        job.status = replace(job.status, time_ms=time_ms)
    if job.status.awaited:
        job.status = replace(job.status, awaited=deployment.still_awaited(job, spec))
    job.version += 1
    job.put(spec)
    deployment.change_strategy(store, job, before, time_ms)


def _accept(
    store: StateStore,
    job: JobRecord,
    index: int,
    command: SubmitJob | StopJob,
    digest: bytes,
    outcome: str,
    rollout_events: Sequence[Change] = (),
) -> JobResult:
    """Finish a successful submission or stop: save the job, remember the request for retries, and build the result.

    `digest` identifies the request's content. The autoscaler passes an empty one, so that its frequent decisions
    neither displace the request IDs of users nor win against a user's provisional edit in a merge.
    """
    now_us = store.jobs.history.now_us
    if digest:
        store.jobs.remember(job, command.request_id, AcceptedRequest(digest, index, job.version, outcome, now_us))
    store.jobs.save(job)
    if digest and outcome != "unchanged":
        store.merges.note_edit(job.id, index, available=job.spec.is_available)
    store.note_finished(job, command.time_ms)
    change: Change = (
        "job",
        {
            "do": "submit" if isinstance(command, SubmitJob) else "stop",
            "index": index,
            "job": job.id,
            "version": job.version,
            "request_id": command.request_id,
            "outcome": outcome,
            "timestamp_us": now_us,
            **({"revises": True} if outcome == "replaced" and job.revision_start == job.version else {}),
            "replicas": job.spec.replicas,
            **({"gaps": list(job.gaps)} if job.gaps else {}),
            **_traced_settings(job),
        },
    )
    return JobResult(
        index=index,
        job=job.id,
        version=job.version,
        outcome=outcome,
        changes=(change, *rollout_events),
        timestamp_us=now_us,
    )


def _traced_settings(job: JobRecord) -> dict[str, object]:
    """Return the job's settings that the trace checkers need. A setting that does not apply is left out."""
    spec, rules = job.spec, _traced_rules(job)
    policy, grace_s = spec.restart_policy, spec.workload.task.termination_grace_period_seconds
    return {
        **({"needed": spec.available_min} if spec.available_min and not job.stopped else {}),
        **({"together": job.replicas} if spec.gang and not job.stopped else {}),
        **({"stays_s": spec.shortest_toleration_s} if spec.shortest_toleration_s else {}),
        **({"grace_s": grace_s} if grace_s else {}),
        **({"overlap": spec.cron.overlap} if spec.cron != NO_CRON else {}),
        **({"rolls": deployment.rollout_limits(job)} if job.rollout.is_active and not job.is_system else {}),
        **({"available": True} if spec.is_available else {}),
        **({"priority": spec.priority} if spec.priority else {}),
        **({"estimate_ms": spec.estimate_ms} if spec.estimate_ms else {}),
        **({"rules": rules} if rules and not job.stopped else {}),
        **({"restart_policy": policy.value} if policy is not RestartPolicy.ALWAYS else {}),
        **({"backoff_limit": spec.backoff_limit} if spec.backoff_limit >= 0 else {}),
        **({"system": True} if job.is_system else {}),
        **({"surge": deployment.rollout_limits(job)} if spec.update.surge_max or job.rollout.on_trial else {}),
    }


def _traced_rules(job: JobRecord) -> dict[str, int]:
    """Return the rules for the job as a whole, for the trace."""
    spec, rules = job.spec, job.spec.batch
    if spec.workload.kind != "batch":
        recreated = 0 if job.rollout.is_active else job.revision_start  # a rollout traces its own stops
        return ({"ordered": 1} if spec.ordered else {}) | ({"recreates": recreated} if spec.recreates else {})
    return {
        "revision": job.revision_start,
        "backoff_limit": spec.backoff_limit,
        "parallelism": rules.parallelism or 0,
        "work_queue": int(rules.work_queue),
        "failure_policy": int(rules.pod_failure_policy is not None),
    }


def repeated_result(job: JobRecord | None, name: str, request_id: str, digest: bytes, index: int) -> JobResult | None:
    """Return the first result of a request ID that the job remembers, or an error if the request differs."""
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
    return JobResult(
        index=first.index,
        job=name,
        version=first.version,
        outcome=first.outcome,
        repeated=True,
        timestamp_us=first.timestamp_us,
    )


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
        hint="read the job again and repeat with its current version, or leave out the version check",
    )


def _over_quota(store: StateStore, job: JobRecord | None, spec: ResolvedJob, index: int) -> JobResult | None:
    """Reject a job that exceeds its quota on its own: a whole service or gang, or one allocation of a batch job.

    A job that requests no more than before may stay above a quota that was lowered.
    """
    namespace = spec.workload.namespace
    if not store.namespaces.has_quota(namespace):
        return None
    name = job_id(namespace, spec.workload.job)
    together = spec.replicas if spec.gang or spec.workload.kind == "service" else min(spec.replicas, 1)
    per_allocation = allocation_usage(requests_of(spec), spec.gpu_thousandths)
    for shortfall in store.namespaces.shortfalls(namespace, per_allocation, together, empty=True):
        if job is None or shortfall.need > job.usage.get(shortfall.resource, 0) * job.desired:
            need, limit = (
                format_amount(shortfall.resource, shortfall.need),
                format_amount(shortfall.resource, shortfall.quota),
            )
            return JobResult(
                index=index,
                job=name,
                code="over-quota",
                message=f"{name} needs {need} {shortfall.resource} at once, "
                f"the quota of namespace {namespace} is {limit}",
                hint=f"ask for less, or raise it: skerry namespace set {namespace} {shortfall.resource}={need}",
            )
    return None


def request_digest(kind: str, body: list[object]) -> bytes:
    """Return the digest by which a retry is told from another request with the same ID."""
    encoded = msgspec.msgpack.encode([kind, body], order="deterministic")
    return blake2b(encoded, digest_size=16).digest()


def must_rewind(cursor_ms: int, now_ms: int) -> bool:
    """Return whether a schedule is further ahead of the clock than skew between replicas explains."""
    return cursor_ms > now_ms + CLOCK_SKEW_MS


def start_runs(store: StateStore, index: int, command: StartRuns) -> Result:
    """Apply StartRuns: start the periodic runs that are still due. A repeated command changes nothing.

    A run executes all allocations of the job like a batch job. Attempts of earlier runs no longer count.
    """
    changes: list[Change] = []
    for run in command.runs:
        with WorkingOn(run.job):
            job = store.jobs.get(run.job)
            if job is None or not _is_due(job, run):
                continue
            job.runs = replace(job.runs, cursor_ms=run.due_ms)
            if run.rewind or run.due_ms in job.runs.recent_ms:
                store.jobs.save(job)
                changes.append(_run_event(job, run, index, "schedule-rewound" if run.rewind else "run-left-out"))
            else:
                changes += _start_run(store, job, run, index, command.time_ms)
                if job.runs.start_index == index:
                    changes += _job_accepted(store, index, job, command.time_ms)
    return Result(index=index, changes=tuple(changes))


def _is_due(job: JobRecord, run: Run) -> bool:
    cursor_ms = job.runs.cursor_ms
    moves = must_rewind(cursor_ms, run.due_ms) if run.rewind else run.due_ms > cursor_ms
    return job.is_scheduled and job.version == run.version and moves


def _has_pending(store: StateStore, job: JobRecord, now_ms: int) -> bool:
    """Return whether allocations are pending, ignoring retries that a wrong clock put off into the far future."""
    ordinals = chain(job.pending.ready(), job.pending.in_backoff())
    limit_ms = now_ms + BACKOFF_MAX_MS + CLOCK_SKEW_MS
    return any((due_ms(job, store.attempts, ordinal) or 0) <= limit_ms for ordinal in ordinals)


def _is_running(store: StateStore, job: JobRecord, now_ms: int) -> bool:
    return job.live > len(store.attempts.abandoned(job.newest)) or _has_pending(store, job, now_ms)


def _start_run(store: StateStore, job: JobRecord, run: Run, index: int, now_ms: int) -> list[Change]:
    job.runs = replace(job.runs, due_ms=run.due_ms, recent_ms=(*job.runs.recent_ms, run.due_ms)[-RECENT_RUNS_KEPT:])
    policy, is_running = job.spec.cron.overlap, _is_running(store, job, now_ms)
    if policy == "Allow" and is_running:
        return _start_overlapping_run(store, job, run, index, now_ms)
    others = store.jobs.overlapping_runs(job)  # they may have started before the policy was changed
    if policy == "Forbid" and (is_running or any(_is_running(store, other, now_ms) for other in others)):
        return [_skip_run(store, job, run, index, "the previous run was still active")]
    changes = _stop_overlapping_runs(store, job, index, f"run@{index}", now_ms) if policy == "Replace" else []
    job.runs = replace(job.runs, start_index=index)
    job.progress = initial_progress(job.spec)
    for feature in store.features:
        feature.job_changed(job, now_ms, continues=job.spec, starts_run=True)
    store.jobs.save(job)
    store.order_stops(job, 0, index)
    store.update_pending_many(job)
    return [*changes, _run_event(job, run, index, "run")]


def _start_overlapping_run(store: StateStore, job: JobRecord, run: Run, index: int, now_ms: int) -> list[Change]:
    """Submit a run under the first name that is unused, or whose last run has ended."""
    for name in run_names(job.name):
        last = store.jobs.get(job_id(job.namespace, name))
        if last is None or (last.spec.owner == job.name and not _is_running(store, last, now_ms)):
            break
    else:
        return [_skip_run(store, job, run, index, f"the limit of {CONCURRENT_RUNS_MAX} concurrent runs was reached")]
    # With this label, the network policies and services that select the job also select the run.
    labels = tuple(sorted((*job.spec.rules.labels, (JOB_LABEL, job.name))))
    workload, rules = replace(job.spec.workload, job=name), replace(job.spec.rules, labels=labels)
    spec = replace(job.spec, workload=workload, rules=rules, cron=NO_CRON, depends_on=(), depends_on_start=())
    result = put(store, last, index, SubmitJob(spec, f"run@{index}", -1, now_ms), b"", outcome="restarted")
    if result.code:
        return [_skip_run(store, job, run, index, result.message)]
    store.jobs.save(job)
    return [_run_event(job, run, index, "run-overlaps"), *result.changes]


def _skip_run(store: StateStore, job: JobRecord, run: Run, index: int, why: str) -> Change:
    job.runs = replace(job.runs, skipped_ms=run.due_ms, skipped_reason=why)
    store.jobs.save(job)
    kind, fields = _run_event(job, run, index, "run-left-out")
    return kind, fields | {"why": why}


def _run_event(job: JobRecord, run: Run, index: int, phase: str) -> Change:
    return "roll", {"index": index, "job": job.id, "version": job.version, "phase": phase, "due_ms": run.due_ms}
