"""Keep the copy on a returning node if its replacement has not started.

The copy becomes the allocation's wanted attempt again, and the replacement is *cancelled*. Waiting for the
replacement's node to confirm that would be exact, but that node is often silent, and the reason for the delay.

So a cancelled replacement may turn out to have started. Its fencing token is higher, and a service that has seen it
rejects the copy's writes for good. The copy is then *outdated*, and is replaced after all.

Either of the two may finish its batch work before the stop order arrives. That success counts for the allocation.
"""

from __future__ import annotations

from collections import Counter

import numpy as np

from scheduler.engine.rules.taints import is_tolerated
from scheduler.model.containers.task import is_pod
from scheduler.model.lifecycle import AttemptEvent, exit_event
from scheduler.model.provisional import is_provisional
from scheduler.model.types import AllocationState, Exit, ExitReason, TaintEffect
from scheduler.state.apply.placement.surplus import defer_stop
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE


def keep_copies(store: StateStore, slot: int, index: int) -> list[Change]:
    """Keep the attempts on a returning node whose replacements have not started, and return the trace events.

    Call this before the node's attempts are reset.
    """
    changes = []
    for row in sorted(store.nodes.rows[slot]):
        with WorkingOn(store.job_of(row).id):
            replacements = _unstarted_replacements(store, row)
            if replacements and _is_wanted(store, row) and _may_stay(store, row) and _regains_quota(store, row):
                changes.append(_keep(store, row, replacements, index))
    return changes


def follow_cancelled(store: StateStore, row: int, end: Exit | None, index: int, now_ms: int) -> list[Change]:
    """Act on a report that a cancelled attempt has started. If it has an `end`, call this before `StateStore.end`."""
    if end is not None and exit_event(end) is AttemptEvent.SUCCEEDED and _is_success_needed(store, row):
        return [_accept_success(store, row, index)]
    return _stop_outdated_copy(store, row, index, now_ms)


def _is_success_needed(store: StateStore, row: int) -> bool:
    """Return whether a batch allocation still has to do the work that this attempt has finished."""
    attempts, job = store.attempts, store.job_of(row)
    if store.is_fork or job.spec.workload.kind != "batch" or not _is_wanted(store, row):
        return False
    newest = job.newest_row(attempts.ordinal[row])
    if not store.is_live(newest):
        return attempts.ordinal[row] in job.pending
    # A gang that has started again needs all its members.
    return not job.spec.gang or attempts.epoch[newest] < attempts.stop_index[row]


def _accept_success(store: StateStore, row: int, index: int) -> Change:
    """Make a cancelled attempt the wanted one, so that its exit completes the allocation."""
    attempts, job = store.attempts, store.job_of(row)
    ordinal = attempts.ordinal[row]
    chain = attempts.chain(job.newest_row(ordinal))
    wanted = [other for other in chain if store.is_live(other) and not attempts.stop_index[other]]
    _stop(store, wanted, "another attempt has finished its work", index)
    attempts.stop_index[row] = 0
    attempts.causes.pop(row, None)
    attempts.set_state(row, AllocationState.RUNNING)
    # `next_attempt` looks for the highest number only in the first two attempts of the chain.
    for promoted in (max(chain, key=lambda other: attempts.attempt[other]), row):
        if promoted != job.newest_row(ordinal):
            store.promote(promoted)
    store.holds.release(job, NOMINATED, ordinals=(ordinal,))
    store.retention.release(job, ordinal)
    return _event(store, "succeeded", row, wanted, index)


def _stop_outdated_copy(store: StateStore, cancelled: int, index: int, now_ms: int) -> list[Change]:
    """Stop the kept copy, because the attempt in the row `cancelled` has been reported as started."""
    attempts, job = store.attempts, store.job_of(cancelled)
    row = job.newest_row(attempts.ordinal[cancelled])
    is_older = attempts.attempt[row] < attempts.attempt[cancelled]  # a provisional epoch would not tell
    if store.is_fork or not is_older or not store.is_live(row) or attempts.stop_index[row]:
        return []
    _stop(store, [row], "its replacement had started with a higher fencing token", index)
    if attempts.previous(row) == cancelled:
        # As a surplus copy, it can serve until the next attempt is ready.
        store.promote(cancelled)
        defer_stop(store, row, now_ms)
    store.update_pending(job, attempts.ordinal[row])
    return [_event(store, "outdated", row, [row], index)]


def has_run(store: StateStore, row: int, end: Exit | None) -> bool:
    """Return whether an attempt that exited without being reported as running had started its program."""
    attempts = store.attempts
    if end is None or end.reason in (ExitReason.START_FAILED, ExitReason.NODE_FAULT):
        return False
    task = store.jobs.spec_of(store.job_of(row), attempts.version[row]).workload.task
    if not is_pod(task):
        return attempts.pid[row] > 0
    # A pod has a process as soon as its init containers run.
    sidecars = [container.name for container in task.init_containers]
    return any(status.last_exit for status in attempts.containers.get(row, ()) if status.name not in sidecars)


def _unstarted_replacements(store: StateStore, row: int) -> list[int]:
    """Return the later attempts of a copy, if none has started and only they have caused its stop order."""
    attempts, job = store.attempts, store.job_of(row)
    # The node may have received an order from before its loss.
    if attempts.stop_index[row] <= attempts.lost_index[row]:
        return []
    if attempts.fence[row] or not attempts.replaceable[row]:
        return []
    chain = attempts.chain(job.newest_row(attempts.ordinal[row]))
    # A copy without a report may have started just before its node was cut off. An allocation gets that benefit of the
    # doubt once: on a flapping node, a copy that cannot start would cancel one replacement after another.
    if not attempts.started_ms[row] and _has_kept_a_copy(store, chain):
        return []
    later = chain[: chain.index(row)]
    if not later or attempts.epoch[later[-1]] != attempts.stop_index[row]:
        return []
    if store.is_fork and not is_provisional(attempts.stop_index[row]):
        return []  # a merge cannot take back a committed stop order
    if _has_outdated_token(store, row, chain):
        return []
    placed_at = [attempts.epoch[attempt] for attempt in later]
    for attempt in later:
        if not attempts.replaceable[attempt]:  # after an update; it may have started, and must not run beside another
            return []
        if job.spec.gang and attempts.stop_index[attempt] not in (0, *placed_at):  # the other members were stopped too
            return []
    return later


def _has_kept_a_copy(store: StateStore, chain: list[int]) -> bool:
    """Return whether an allocation's attempts are out of order, which is what keeping an older one leaves behind."""
    numbers = [store.attempts.attempt[row] for row in chain]
    return numbers != sorted(numbers, reverse=True)


def _has_outdated_token(store: StateStore, row: int, chain: list[int]) -> bool:
    """Return whether an attempt with a higher fencing token is known to have started, even a cancelled one."""
    attempts = store.attempts
    newer = (other for other in chain if attempts.attempt[row] < attempts.attempt[other])
    return any(attempts.started_ms[other] or has_run(store, other, attempts.exits.get(other)) for other in newer)


def _is_wanted(store: StateStore, row: int) -> bool:
    """Return whether the job would still run this attempt if its node had never been lost."""
    attempts, job = store.attempts, store.job_of(row)
    ordinal, version = attempts.ordinal[row], attempts.version[row]
    if job.stopped or job.quarantine or job.gang_failed or job.progress.outcome or job.is_system:
        return False
    if not job.wants(ordinal) or ordinal >= max(job.admitted, job.progress.started):
        return False
    if attempts.placed_ms[row] < job.status.created_ms and version < job.revision_start:
        return False  # the job was stopped and submitted again
    if version >= job.revision_start:
        return job.is_current(version, attempts.epoch[row])
    if job.rollout.is_active:  # it may have advanced the allocation in the meantime
        return version >= store.revisions.of(job, ordinal)
    # `OnDelete` leaves an older revision alone.
    revisions = store.jobs.revisions.get(job.number) or ()
    is_retained = any(revision.version <= version <= revision.last_version for revision in revisions)
    return is_retained and job.is_current(version, attempts.epoch[row])


def _may_stay(store: StateStore, row: int) -> bool:
    """Return whether neither a drain nor a taint would stop the attempt at once."""
    slot = store.attempts.node[row]
    spec = store.jobs.spec_of(store.job_of(row), store.attempts.version[row])
    if slot in store.nodes.draining and spec.workload.kind == "service":
        return False
    taints = store.nodes.entries[slot].all_taints()
    return all(is_tolerated(spec.tolerations, taint) for taint in taints if taint.effect is TaintEffect.NO_EXECUTE)


def _regains_quota(store: StateStore, row: int) -> bool:
    """Return whether the quota covers a copy. Other work may have taken what its replacement no longer uses."""
    attempts, job = store.attempts, store.job_of(row)
    needed, newest = Counter(attempts.usage(row)), job.newest_row(attempts.ordinal[row])
    if store.is_live(newest):
        needed -= Counter(attempts.usage(newest))
    needed -= Counter(store.placeholders.place_of(job, attempts.ordinal[row], NONE))
    return row not in attempts.uncharged or not store.namespaces.shortfalls(job.namespace, needed)


def _keep(store: StateStore, row: int, replacements: list[int], index: int) -> Change:
    attempts, job = store.attempts, store.job_of(row)
    live = [replacement for replacement in replacements if store.is_live(replacement)]
    _stop(store, live, "the attempt that it was to replace still runs", index)
    for replacement in live:  # its node may never report the exit
        store.uncharge(replacement)
    attempts.stop_index[row] = 0
    store.promote(row)
    store.holds.release(job, NOMINATED, ordinals=(attempts.ordinal[row],))
    if attempts.priority[row] != job.spec.priority:
        store.update_priority(job)
    store.nodes.touch_stops(attempts.node[row], index)
    store.jobs.touch(job)
    return _event(store, "kept", row, replacements, index)


def _stop(store: StateStore, rows: list[int], cause: str, index: int) -> None:
    for row in rows:
        store.attempts.cancelled[row] = True
    store.attempts.note_cause(rows, cause)
    store.order_stop_rows(np.array(rows, dtype=np.int64), index)


def _event(store: StateStore, do: str, row: int, stopped: list[int], index: int) -> Change:
    attempts, job = store.attempts, store.job_of(row)
    return "keep", {
        "do": do,
        "index": index,
        "allocation": store.allocation_of(row),
        "job": job.id,
        "node": store.nodes.names[attempts.node[row]],
        "epoch": attempts.epoch[job.newest_row(attempts.ordinal[row])],
        "stopped": [attempts.epoch[attempt] for attempt in stopped],
    }
