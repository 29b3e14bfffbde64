"""Run the leader's reservation controller every few seconds, skipping the passes that cannot change a placement."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from scheduler.controllers.reservation import POLL_S
from scheduler.features.deadlines.table import DeadlineTable
from scheduler.model.commands import Reserve
from scheduler.state.apply.placement.reservation import ReservationPass
from scheduler.state.estimates import NEVER
from scheduler.state.store import StateStore

POLL_MS: Final = round(1000 * POLL_S)


def pass_after(time_ms: int) -> int:
    """Return the time of the leader's first pass after a Unix time."""
    return (time_ms // POLL_MS + 1) * POLL_MS


def next_reserve(store: StateStore, now_ms: int, until_ms: int, delay_ms: int) -> Reserve | None:
    """Return the first command that a leader would propose after `now_ms`, up to `until_ms`, in this state."""
    if not store.jobs.pending and not len(store.feature(DeadlineTable).bookings):
        return None
    time_ms = pass_after(now_ms)
    while time_ms <= until_ms:
        # After a full rotation without a command, there is none until one of the times that the passes read has come.
        quiet_until_ms, turns, done = min(_forecast_times_ms(store, time_ms), default=NEVER), 1, 0
        while done < turns and time_ms <= until_ms:
            one_pass = ReservationPass(store, time_ms, delay_ms)
            if (command := one_pass.command()) is not None:
                return command
            quiet_until_ms, turns = min(quiet_until_ms, one_pass.next_ms), max(turns, one_pass.turns)
            time_ms, done = time_ms + POLL_MS, done + 1
        time_ms = max(time_ms, pass_after(quiet_until_ms - 1))
    return None


def _forecast_times_ms(store: StateStore, now_ms: int) -> Iterator[int]:
    """Yield the times from which the forecast for deadlines may differ from that at `now_ms`."""
    table = store.feature(DeadlineTable)
    if not len(table.bookings):
        return
    for job in table.booked_jobs():
        yield from (node.start_ms for node in store.holds.booked(job.number))
        last_start_ms = table.deadline_ms(job) - job.spec.estimate_ms
        times_ms = (job.delay.until_ms, last_start_ms, table.deadline_ms(job))
        yield from (time_ms for time_ms in times_ms if time_ms >= now_ms)
    for rows in store.nodes.rows:
        yield from (store.estimates.expected_end_ms(row, now_ms) for row in rows)
