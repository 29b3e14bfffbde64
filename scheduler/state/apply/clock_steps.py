"""Keep the state consistent when the time in the log jumps.

The leader stamps every entry, and commits one at least every `TICK_MS`. Two consecutive stamps that differ by more than
`STEP_MS` are therefore a *step*: the cluster's clock was set, or it had no leader for that long. The step is applied
before the entry's command, so no command ever sees a timer from before it.

- Backwards, every timer that now begins in the future moves back by the step, and so keeps its remaining time.
- Forwards, the gap is `BlindTime`, and does not count towards retention periods either. An outage looks the same as a
  wrong clock.

Times that only describe the past, such as when a job was created, stay as they were recorded: the clock may be wrong
now rather than before. A time that never goes back would need none of this, but would stay wrong for as long as the
clock was ahead. A new field that holds the start or end of a timer must be added here, or to a feature's
`clock_set_back`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from scheduler.model import commands
from scheduler.model.commands import ApiToken, Command, JoinToken
from scheduler.state.blame import WorkingOn
from scheduler.state.pages import NamedRows
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord

STEP_MS: Final = 300_000
TICK_MS: Final = 60_000
RERUN_AFTER_MS: Final = 3 * 3_600_000
"""After a larger step back, scheduled times that ran early run again when they are really due, as in Vixie cron."""
HLC_COUNTER_BITS: Final = 16

Token = TypeVar("Token", ApiToken, JoinToken)


def step_ms(log_us: int, stamp_us: int) -> int:
    """Return the signed size of the step from the log's time to a stamp, or 0 if there is none or either is unset."""
    log_ms, stamp_ms = log_us // 1000, stamp_us // 1000
    return stamp_ms - log_ms if stamp_ms and log_ms > STEP_MS and abs(stamp_ms - log_ms) > STEP_MS else 0


def with_leader_time(command: Command, stamp_us: int) -> Command:
    """Return the command with the leader's time if its proposer's clock was far from that."""
    if isinstance(command, commands.Once | commands.ChangeMember):
        inner = with_leader_time(command.command, stamp_us)  # type: ignore[arg-type]
        return command if inner is command.command else replace(command, command=inner)
    time_ms = getattr(command, "time_ms", 0)
    if stamp_us and time_ms and abs(time_ms - stamp_us // 1000) > STEP_MS:
        return replace(command, time_ms=stamp_us // 1000)
    return command


def plausible_hlc(hlc: int, now_ms: int) -> int:
    """Return a hybrid logical time, or the one of `now_ms` if it is far ahead of that."""
    return hlc if hlc >> HLC_COUNTER_BITS <= now_ms + STEP_MS else now_ms << HLC_COUNTER_BITS


def follow(store: StateStore, stamp_us: int) -> int:
    """Apply the step to this stamp, if there is one, and return its size like `step_ms`."""
    by_ms, now_ms = step_ms(store.jobs.history.now_us, stamp_us), stamp_us // 1000
    if not by_ms:
        return 0
    if by_ms > 0:
        _skip_gap(store, by_ms, now_ms)
    else:
        _set_back(store, by_ms, now_ms)
        _restart_timestamps(store, stamp_us)
    _move_tokens(store.identities.api_tokens, by_ms, now_ms)
    _move_tokens(store.identities.tokens, by_ms, now_ms)
    store.jobs.unblock_events += 1
    return by_ms


def note_blind_time(store: StateStore, period: commands.Period) -> None:
    """Record `Envelope.blind`. Call it before the log's time advances to the entry's stamp."""
    since_ms, until_ms = period
    since_ms = since_ms or store.jobs.history.now_us // 1000
    if since_ms > STEP_MS:  # otherwise no entry has had a stamp yet
        store.blind_time.add(since_ms, until_ms)


def _skip_gap(store: StateStore, by_ms: int, now_ms: int) -> None:
    store.blind_time.add(now_ms - by_ms, now_ms)
    finished = store.jobs.finished
    store.jobs.finished = {number: min(since_ms + by_ms, now_ms) for number, since_ms in finished.items()}


def _move_expiring(store: StateStore, move: Callable[[int], int]) -> None:
    """Move the starts of retention periods, of the jobs' timers, of deferred stops and of tolerations."""
    for row, since_ms in list(store.attempts.deferred_ms.items()):
        store.attempts.deferred_ms[row] = move(since_ms)
    for number in sorted(store.jobs.timers):
        job = store.jobs.by_number[number]
        with WorkingOn(job.id):
            job.progress = replace(job.progress, since_ms=move(job.progress.since_ms))
            store.jobs.save(job)
    store.jobs.finished = {number: move(since_ms) for number, since_ms in store.jobs.finished.items()}
    for slot in store.nodes.slot_of.values():
        entry = store.nodes.entries[slot]
        if entry.tainted_ms is not UNSET:
            tainted_ms = {taint: move(since_ms) for taint, since_ms in entry.tainted_ms.items()}
            store.nodes.put(slot, replace(entry, tainted_ms=tainted_ms))


def _set_back(store: StateStore, by_ms: int, now_ms: int) -> None:
    def move(time_ms: int) -> int:
        return time_ms if time_ms <= now_ms else max(1, min(time_ms + by_ms, now_ms))

    _move_expiring(store, move)
    store.blind_time.clock_set_back(move)
    store.readiness.clock_set_back(move)
    attempts = store.attempts
    rows = attempts.used_rows()
    for column in (attempts.placed_ms, attempts.ready_ms, attempts.ended_ms):
        for row in rows[column.gather(rows) > now_ms].tolist():
            column[row] = move(column[row])
    for feature in store.features:  # before the jobs are requeued, because a feature may end their delays
        feature.clock_set_back(move)
    for job in store.jobs:
        with WorkingOn(job.id):
            _set_job_back(store, job, move, forget_after_ms=now_ms if -by_ms > RERUN_AFTER_MS else None)
    for migration in store.migrations.active:
        with WorkingOn(allocation=migration.allocation):
            moved_ms = move(migration.began_ms) - migration.began_ms
            began_ms, deadline_ms = migration.began_ms + moved_ms, migration.deadline_ms + moved_ms
            store.migrations.put(replace(migration, began_ms=began_ms, deadline_ms=deadline_ms))
    store.placeholders.clock_set_back(move)
    store.holds.end_reservations()  # the controller chooses them again
    store.holds.cooldowns = {}
    for number, _ in list(store.holds.expiry_ms.items()):
        store.holds.expiry_ms.discard(number)
    for vector in list(store.merges.vectors):
        if (hlc := plausible_hlc(vector.winner.hlc, now_ms)) != vector.winner.hlc:
            store.merges.vectors.put(replace(vector, winner=replace(vector.winner, hlc=hlc)))


def _set_job_back(store: StateStore, job: JobRecord, move: Callable[[int], int], forget_after_ms: int | None) -> None:
    """Move a job's timers. The periodic controller rewinds `cursor_ms` itself, and a gang restarts its own timer."""
    recent_ms = tuple(at_ms for at_ms in job.runs.recent_ms if forget_after_ms is None or at_ms <= forget_after_ms)
    status = replace(job.status, time_ms=move(job.status.time_ms))
    rollout = replace(job.rollout, resumed_ms=move(job.rollout.resumed_ms), failing_ms=move(job.rollout.failing_ms))
    runs = replace(job.runs, due_ms=move(job.runs.due_ms), recent_ms=recent_ms)
    if (status, rollout, runs) != (job.status, job.rollout, job.runs):
        job.status, job.rollout, job.runs = status, rollout, runs
        store.jobs.save(job)
    if len(job.pending):
        store.update_pending_many(job)


def _restart_timestamps(store: StateStore, stamp_us: int) -> None:
    """Continue the commit timestamps from this stamp. Reads at earlier ones see only jobs that have not changed."""
    jobs, last_us = store.jobs, stamp_us - 1
    jobs.history.restart(last_us)
    for job in jobs:
        row = jobs.rows[job.number]
        if max([row.timestamp_us, *(request.timestamp_us for request in job.requests.values())]) > last_us:
            with WorkingOn(job.id):
                for request_id, request in job.requests.items():
                    job.requests[request_id] = replace(request, timestamp_us=min(request.timestamp_us, last_us))
                timestamp_us = min(row.timestamp_us, last_us)
                jobs.rows[job.number] = replace(row, timestamp_us=timestamp_us, requests=tuple(job.requests.items()))


def _move_tokens(tokens: NamedRows[Token], by_ms: int, now_ms: int) -> None:
    """Keep the lifetime of tokens that were created in the future. A step forwards undoes that, and no more."""
    for token in list(tokens):
        moved_ms = min(by_ms, token.set_back_ms) if by_ms > 0 or token.created_ms > now_ms else 0
        if moved_ms and token.expires_ms is not None:
            created_ms, expires_ms = max(0, token.created_ms + moved_ms), max(0, token.expires_ms + moved_ms)
            set_back_ms = token.set_back_ms - moved_ms
            tokens.put(replace(token, created_ms=created_ms, expires_ms=expires_ms, set_back_ms=set_back_ms))
