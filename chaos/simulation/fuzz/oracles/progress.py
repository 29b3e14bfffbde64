"""Check that the rules for whole jobs neither hold back work that may start, nor leave work running that must stop."""

from __future__ import annotations

from typing import Final

from scheduler.fsm import FSM
from scheduler.model.types import AllocationState
from scheduler.state.tables.jobs import JobRecord

LATE_MS: Final = 2_000
"""Allowed lateness of a timer: the leader's clock may be 500 ms behind, and commits take time."""


def check_progress(state: FSM, now_ms: int, recovered_ms: int = 0) -> str:
    """Return the first job that is stuck or has outlived its run at the true Unix time `now_ms`, or "".

    No fault can explain blind time after `recovered_ms`, so timeouts run from then on, whatever the state records.
    """
    for record in state.store.jobs:
        if record.stopped or record.quarantine or record.status.awaited or record.awaits_first_run:
            continue
        if record.progress.recreating:
            attempts = state.store.attempts
            rows = attempts.chains(record.newest).tolist()
            if not any(attempts.is_live(row) and not attempts.is_abandoned(row) for row in rows):
                return f"{record.id} waits for old attempts, although none is left"
            continue
        if record.spec.ordered:
            problem = _check_order(state, record, now_ms)
        else:
            problem = _check_batch(state, record, now_ms, recovered_ms)
        if problem:
            return f"{record.id} {problem}"
    return ""


def _current_rows(state: FSM, record: JobRecord) -> list[int]:
    attempts = state.store.attempts
    rows = [row for row in record.newest[: record.replicas].tolist() if row >= 0]
    return [row for row in rows if record.is_current(attempts.version[row], attempts.epoch[row])]


def _check_batch(state: FSM, record: JobRecord, now_ms: int, recovered_ms: int) -> str:
    """Describe a batch job that runs on after its end or timeout, or uses too little parallelism. Else return ""."""
    if record.spec.workload.kind != "batch":
        return ""
    attempts, rules, rows = state.store.attempts, record.spec.batch, _current_rows(state, record)
    unstopped = [row for row in rows if attempts.is_live(row) and not attempts.stop_index[row]]
    if record.progress.outcome is not None:
        return f"still has work after {record.progress.outcome}" if unstopped or len(record.pending) else ""
    if rules.job_timeout_seconds and unstopped:
        first_ms = min(attempts.placed_ms[row] for row in rows)
        allowed_ms = 1_000 * rules.job_timeout_seconds + LATE_MS
        latest_ms = max(first_ms, recovered_ms) + allowed_ms
        # The recorded blind time can only make the check stricter.
        if now_ms > min(latest_ms, state.store.blind_time.deadline_ms(first_ms, allowed_ms)):
            return f"has been active for {now_ms - first_ms} ms, beyond its timeout"
    # One success means that a work queue is empty. The other workers may finish, but no new one starts.
    if rules.work_queue and any(attempts.state(row) is AllocationState.COMPLETE for row in rows):
        return "" if record.live else "has not ended"
    # A pending allocation counts towards the parallelism, even during its backoff.
    active = {attempts.ordinal[row] for row in rows if attempts.is_live(row)}
    active |= {*record.pending.ready(), *record.pending.in_backoff()}
    untried = set(range(record.replicas)) - {attempts.ordinal[row] for row in rows} - active
    if untried and len(active) < (rules.parallelism or 0):
        return f"has {len(active)} active allocations, although its parallelism allows more"
    return ""


def _check_order(state: FSM, record: JobRecord, now_ms: int) -> str:
    attempts = state.store.attempts
    for ordinal in range(record.replicas):
        row = record.newest_row(ordinal)
        if (row < 0 or (attempts.stop_index[row] and not attempts.is_live(row))) and ordinal not in record.pending:
            return f"does not start allocation {ordinal}, although the earlier ones are ready"
        if (
            row < 0
            or not attempts.is_ready(row)
            or attempts.ready_ms[row] + record.spec.update.ready_ms + LATE_MS > now_ms
        ):
            return ""
    surplus = [row for row in record.newest[record.replicas :].tolist() if state.store.is_live(row)]
    if surplus and all(map(attempts.is_ready, surplus)):
        return "does not scale down, although all allocations are ready"
    return ""
