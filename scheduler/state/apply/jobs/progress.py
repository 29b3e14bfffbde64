"""Apply the rules that concern a job as a whole: which allocations may start, and when a batch job has ended.

`evaluations` looks at one allocation at a time. These rules reach it through `JobRecord.admitted`: only the ordinals
below that number get attempts. `parallelism` raises it step by step, and `OrderedReady` keeps it just above the first
allocation that is not ready. It is 0 after the end of a run, and while `Recreate` waits for the old attempts. A plan
therefore needs no check of its own, because apply places only pending allocations.

`follow` runs after each command, once for each job that the command touched. It counts the allocations again with array
operations. Counters would be cheaper, but scaling, preemption and new runs would each have to keep them right. Only the
failures are a counter, because old attempts are not kept.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.model.batch import Outcome, SuccessRule
from scheduler.model.commands import RollOut, RolloutTarget
from scheduler.model.types import AllocationState, RestartPolicy
from scheduler.state.blame import WorkingOn
from scheduler.state.pages import Int64s
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_LIVE, NONE, STATE_CODE
from scheduler.state.tables.jobs import GangStatus, JobRecord, Progress, initial_progress

TIMERS_PER_COMMAND: Final = 16
Flags = NDArray[np.bool_]


def follow(store: StateStore, index: int, now_ms: int) -> list[Change]:
    """Bring the progress of the touched jobs up to date at a Unix time, and return the trace events."""
    changes: list[Change] = []
    for number in sorted(store.jobs.touched):
        job = store.jobs.by_number.get(number)
        if job is None or job.quarantine:
            continue
        with WorkingOn(job.id):
            if not (job.stopped or job.status.awaited):
                changes += _follow_job(store, job, index, now_ms)
            changes += _uncharge_surplus(store, job, index, now_ms)
    store.jobs.touched.clear()
    return changes


def _follow_job(store: StateStore, job: JobRecord, index: int, now_ms: int) -> list[Change]:
    if job.spec.workload.kind != "batch":
        _update(store, job, replace(job.progress, recreating=_is_recreating(store, job)), now_ms)
        if job.spec.ordered:
            _start_in_order(store, job, now_ms)
            _stop_in_order(store, job, index)
    elif not job.replicas:
        _update(store, job, initial_progress(job.spec), now_ms)
    elif job.progress.outcome is None:
        return _follow_batch(store, job, index, now_ms)
    return []


def _uncharge_surplus(store: StateStore, job: JobRecord, index: int, now_ms: int) -> list[Change]:
    """Stop charging quota for the abandoned attempts that must stop and have no successor.

    The job may keep that quota in a shared placeholder.
    """
    if store.nodes.lost.keys().isdisjoint(job.per_node.keys()):
        return []  # every submission gets here, and reading its attempts costs far more
    attempts = store.attempts
    continued = job.admitted if job.spec.workload.kind == "batch" else job.wanted
    changes: list[Change] = []
    rows = job.newest[job.newest != NONE]
    for row in rows[attempts.are_abandoned(rows)].tolist():
        if row in attempts.uncharged or not attempts.stop_index[row]:
            continue
        if job.stopped or attempts.ordinal[row] >= continued or job.is_surplus(attempts.ordinal[row]):
            store.uncharge(row)
            store.retention.keep_quota(job, row, now_ms)
            store.jobs.unblock_events += 1
            attempt = {"allocation": store.allocation_of(row), "job": job.id, "epoch": attempts.epoch[row]}
            changes.append(("uncharge", {"index": index, "node": store.nodes.names[attempts.node[row]], **attempt}))
    return changes


def timers_due(store: StateStore, now_ms: int) -> tuple[RollOut | None, int | None]:
    """Return the command that lets `follow` see expired timers, if any, and when the first timer expires."""
    # Blind time only delays a timer, so it matters only for those that would have expired without it.
    timers = {
        number: due_ms if due_ms > now_ms else _timer_ms(store, store.jobs.by_number[number])
        for number, due_ms in store.jobs.timers.items()
    }
    expired = (store.jobs.by_number[number] for number, due_ms in timers.items() if due_ms <= now_ms)
    targets = tuple(RolloutTarget(job.id, job.version) for job in islice(expired, TIMERS_PER_COMMAND))
    return RollOut(targets, now_ms) if targets else None, min(timers.values(), default=None)


def _timer_ms(store: StateStore, job: JobRecord) -> int:
    """Return `JobRecord.timer_ms`. If it is a timeout, blind time does not count."""
    if job.spec.ordered or not job.timer_ms:
        return job.timer_ms
    return store.blind_time.deadline_ms(job.progress.since_ms, job.timer_ms - job.progress.since_ms)


def _update(store: StateStore, job: JobRecord, progress: Progress, now_ms: int) -> None:
    """Store a job's progress, and queue or dequeue the allocations that it affects."""
    if progress == job.progress:
        return
    affects_all = progress.recreating != job.progress.recreating
    before, job.progress = job.admitted, progress
    store.jobs.save(job)
    first, last = sorted((before, job.admitted))
    store.update_pending_many(job, None if affects_all else np.arange(first, last))
    store.note_finished(job, now_ms)


def _is_recreating(store: StateStore, job: JobRecord) -> bool:
    """Return whether a `Recreate` update still waits for an attempt of an earlier revision."""
    if not job.spec.recreates:
        return False
    attempts = store.attempts
    rows = attempts.chains(job.newest)
    # The old copies go on until the new ones have places.
    if job.rollout.is_active:
        rows = rows[(attempts.stop_index.gather(rows) > 0) | attempts.unreported(rows)]
    return bool((attempts.awaited(rows) & (attempts.version.gather(rows) < job.revision_start)).any())


def _start_in_order(store: StateStore, job: JobRecord, now_ms: int) -> None:
    """Admit the allocations up to the first that has not been ready for `minReadySeconds`.

    If all have been, `Progress.admitted` is one more than the replicas.
    """
    rows, wait_ms = job.replica_rows, job.spec.update.ready_ms
    since_ms = np.zeros(job.replicas + 1, dtype=np.int64)
    (tried,) = (rows != NONE).nonzero()
    since_ms[tried] = store.attempts.ready_since_ms(rows[tried])
    available = (since_ms > 0) & (since_ms + wait_ms <= now_ms) if wait_ms else since_ms > 0
    first = int(available.argmin())
    started = min(max(job.progress.started, first + 1), job.replicas)
    progress = replace(job.progress, admitted=first + 1, since_ms=int(since_ms[first]), started=started)
    _update(store, job, progress, now_ms)


def remaining_surplus(store: StateStore, job: JobRecord) -> Int64s:
    """Return the rows that a scale-down still has to stop or wait for, by ascending ordinal."""
    rows = job.newest[job.replicas :]
    rows = rows[rows != NONE]
    remaining: Int64s = rows[store.attempts.awaited(rows)] if len(rows) else rows
    return remaining


def _stop_in_order(store: StateStore, job: JobRecord, index: int) -> None:
    """Stop the highest surplus allocation if all replicas are ready. Abandoned attempts are not waited for.

    As in the StatefulSet controller, one that is not ready also waits for the other surplus allocations to be ready.
    """
    rows, first = remaining_surplus(store, job), job.replicas
    if len(rows):
        ready = store.attempts.ready_since_ms(rows) > 0
        may_stop = job.progress.admitted > job.replicas and (ready[-1] or ready[:-1].all())
        first = store.attempts.ordinal[int(rows[-1])] + (0 if may_stop else 1)
    store.order_stops(job, first, index)


def _follow_batch(store: StateStore, job: JobRecord, index: int, now_ms: int) -> list[Change]:
    rules = job.spec.batch
    outcome = _exceeded_limit(store, job, now_ms)
    if outcome is None and job.counts_allocations and not job.awaits_first_run:
        succeeded, failed = _finished(store, job)
        outcome = _outcome_by_count(store, job, succeeded, failed)
        if outcome is None and rules.work_queue and succeeded.any():
            if not job.progress.closed:
                for slot in sorted(job.per_node):
                    store.nodes.touch_stops(slot, index)  # workers in their backoff get `Assignment.hand_back`
            _update(store, job, replace(job.progress, closed=True), now_ms)
        elif outcome is None and rules.parallelism:
            (unfinished,) = (~succeeded & ~failed).nonzero()
            admitted = int(unfinished[rules.parallelism]) if len(unfinished) > rules.parallelism else job.replicas
            _update(store, job, replace(job.progress, admitted=admitted), now_ms)
            store.order_stops(job, admitted, index)  # `parallelism` may have been lowered
    if outcome is not None:
        return [_end_run(store, job, outcome, index, now_ms)]
    is_timed = rules.job_timeout_seconds and (job.live or len(job.pending))
    _update(store, job, replace(job.progress, since_ms=job.progress.since_ms or now_ms if is_timed else 0), now_ms)
    return []


def _exceeded_limit(store: StateStore, job: JobRecord, now_ms: int) -> Outcome | None:
    """Return the limit that fails the job. As in Kubernetes, these take precedence over any success."""
    if job.progress.fatal:
        return Outcome.FAILURE_POLICY
    if 0 <= job.spec.backoff_limit < job.progress.failures:
        return Outcome.BACKOFF_LIMIT
    return Outcome.TIMEOUT if 0 < _timer_ms(store, job) <= now_ms else None


def _finished(store: StateStore, job: JobRecord) -> tuple[Flags, Flags]:
    """Return which allocations of the current run have succeeded, and which have failed and get no retry."""
    attempts = store.attempts
    succeeded, failed = np.zeros(job.replicas, dtype=bool), np.zeros(job.replicas, dtype=bool)
    (tried,) = (job.replica_rows != NONE).nonzero()
    if not len(tried):
        return succeeded, failed
    rows = job.newest[tried]
    states, failures = attempts.states(rows), attempts.failures.gather(rows)
    ended = ~IS_LIVE[states] & (attempts.stop_index.gather(rows) == 0)
    ended &= (attempts.version.gather(rows) >= job.revision_start) & (
        attempts.epoch.gather(rows) > job.runs.start_index
    )
    is_complete, is_failed = (
        states == STATE_CODE[state] for state in (AllocationState.COMPLETE, AllocationState.FAILED)
    )
    succeeded[tried] = ended & is_complete
    if job.policy is RestartPolicy.NEVER:  # a node fault is failed too, but is not counted, and is repeated
        failed[tried] = ended & ~is_complete & (~is_failed | (failures > 0))
    elif job.spec.retries_per_allocation >= 0:
        failed[tried] = ended & is_failed & (failures > job.spec.retries_per_allocation)
    return succeeded, failed


def _outcome_by_count(store: StateStore, job: JobRecord, succeeded: Flags, failed: Flags) -> Outcome | None:
    rules = job.spec.batch
    if rules.max_failed_indexes is not None and failed.sum() > rules.max_failed_indexes:
        return Outcome.FAILED_INDEXES
    if rules.success_policy is not None:
        below = np.concatenate([[0], succeeded.cumsum()])
        if any(_is_met(rule, below) for rule in rules.success_policy.rules):
            return Outcome.SUCCESS_POLICY
    if rules.work_queue and succeeded.any() and job.live == len(store.attempts.abandoned(job.newest)):
        return Outcome.QUEUE_DONE
    return None


def _is_met(rule: SuccessRule, below: NDArray[np.int64]) -> bool:
    """Return whether a success rule is met. `below[n]` is the number of successes among the indexes below n.

    The rule may name indexes that a scale-down has removed.
    """
    replicas = len(below) - 1
    ranges = rule.ranges(replicas)
    count = sum(int(below[min(span.stop, replicas)] - below[min(span.start, replicas)]) for span in ranges)
    return count >= (rule.succeeded_count or sum(map(len, ranges)))


def _end_run(store: StateStore, job: JobRecord, outcome: Outcome, index: int, now_ms: int) -> Change:
    """End the current run: stop its attempts, and start no more."""
    if job.spec.gang and not outcome.is_success:
        job.gang_status = GangStatus(failed_index=index)
    _update(store, job, replace(job.progress, outcome=outcome, since_ms=0), now_ms)
    store.order_stops(job, 0, index)
    store.release_capacity(job)
    phase = "run-complete" if outcome.is_success else "run-failed"
    return "roll", {"index": index, "job": job.id, "version": job.version, "phase": phase, "why": outcome.value}


def describe(store: StateStore, job: JobRecord) -> str:
    """Say which rule has ended the job's run or holds back its allocations, or return ""."""
    progress, rules = job.progress, job.spec.batch
    if job.stopped:
        return ""
    if progress.outcome is not None:
        why = {
            Outcome.FAILURE_POLICY: "an exit code matched a FailJob rule of podFailurePolicy",
            Outcome.BACKOFF_LIMIT: f"more attempts failed than its backoffLimit of {job.spec.backoff_limit}",
            Outcome.TIMEOUT: "it was active for longer than its job_timeout_seconds",
            Outcome.FAILED_INDEXES: f"more indexes failed than its maxFailedIndexes of {rules.max_failed_indexes}",
            Outcome.SUCCESS_POLICY: "a rule of its successPolicy was met",
            Outcome.QUEUE_DONE: "a worker succeeded, and the others have ended",
        }[progress.outcome]
        return f"the job {'is complete' if progress.outcome.is_success else 'failed'} ({progress.outcome}): {why}"
    if progress.closed:
        return "a worker has succeeded, so no more are started"
    if progress.recreating:
        return "new allocations wait until all old ones have exited (Recreate)"
    if job.spec.workload.kind != "batch":
        return _describe_order(store, job) or _describe_kept(store, job)
    held = job.wanted - job.admitted
    if not held or job.awaits_first_run:
        return ""
    return f"{held} of {job.wanted} allocations wait for parallelism: {rules.parallelism}"


def _describe_kept(store: StateStore, job: JobRecord) -> str:
    if not job.status.kept_from:
        return ""
    rows = job.replica_rows[job.replica_rows != NONE]
    old = np.count_nonzero(
        IS_LIVE[store.attempts.states(rows)] & (store.attempts.version.gather(rows) < job.revision_start)
    )
    return f"{old} of {job.desired} allocations keep an earlier revision until `skerry job restart`" if old else ""


def _describe_order(store: StateStore, job: JobRecord) -> str:
    if not job.spec.ordered:
        return ""
    later = range(job.admitted, job.replicas)
    held = sum(not store.is_live(job.newest_row(ordinal)) and ordinal not in job.pending for ordinal in later)
    if held:
        return f"{held} of {job.wanted} allocations wait for the earlier ones to be ready (OrderedReady)"
    if len(remaining_surplus(store, job)):
        return "each surplus allocation stops once the earlier ones are ready and the later ones exited (OrderedReady)"
    return ""
