"""Check that attempts were restarted as `restartPolicy`, `backoffLimit` and the restart backoff require.

The rules are recomputed from each allocation's attempt history, independently of the scheduler's counters.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from msgspec import Struct

from scheduler.lifecycle import LIVE
from scheduler.model import AllocationState, RestartPolicy
from scheduler.state import State
from scheduler.state.jobs import JobRecord

FIRST_MS: Final = 1_000
LONGEST_MS: Final = 30_000
LONG_RUN_MS: Final = 60_000
"""An attempt that ran this long resets the backoff."""


class Try(Struct, frozen=True):
    """One entry in an allocation's attempt history."""

    epoch: int
    state: AllocationState
    stopped_index: int
    """The log index of the decision to stop it, or 0 if it exited on its own."""
    placed_ms: int
    started_ms: int
    ended_ms: int


class Count(Struct, frozen=True):
    """An allocation's restart counters after a sequence of attempts."""

    failures: int = 0
    short_runs: int = 0

    @property
    def pause_ms(self) -> int:
        """The backoff before the next attempt, which doubles after each short run."""
        return min(FIRST_MS * 2 ** (self.short_runs - 1), LONGEST_MS) if self.short_runs else 0


def mistried(state: State, *, wall_is_even: bool = True) -> str:
    """Return the first violation of the restart rules, or "".

    Args:
        state: A state in which all exits have been reported.
        check_backoff: Whether to check delays. Pass False if a replica's wall clock was stepped.
    """
    for record in state.books.jobs:
        if record.stopped or record.awaits_its_time or record.gang_failed:
            continue
        for ordinal in range(record.replicas):
            tries, whole = _tried(state, record, ordinal)
            if tries and (wrong := _wrong(record, ordinal, tries, whole=whole, wall_is_even=wall_is_even)):
                return f"{record.allocation(ordinal)} {wrong}"
    return ""


def _tried(state: State, record: JobRecord, ordinal: int) -> tuple[list[Try], bool]:
    """Return an allocation's attempts in the current revision and run, oldest first, and whether the list is
    complete.
    """
    attempts = state.books.attempts
    chain = attempts.chain(record.newest_row(ordinal))
    rows = [row for row in chain if record.is_present(attempts.version[row], attempts.epoch[row])]
    tries = [
        Try(
            attempts.epoch[row], attempts.state(row), attempts.stop_index[row],
            attempts.placed_ms[row], attempts.started_ms[row], attempts.ended_ms[row],
        )
        for row in reversed(rows)
    ]  # fmt: skip
    return tries, len(rows) < len(chain) or (len(chain) > 0 and attempts.attempt[chain[-1]] == 1)


def _wrong(record: JobRecord, ordinal: int, tries: list[Try], *, whole: bool, wall_is_even: bool) -> str:
    count, policy, limit = Count(), record.policy, record.spec.backoff_limit
    for before, after in pairwise(tries):
        if before.stopped_index == after.epoch:  # replaced because its node was lost
            continue
        if before.stopped_index:
            count = Count()
            continue
        count = _after(count, before)
        if not _goes_on(policy, before.state, count.failures, limit):
            return f"was restarted after {count.failures} failures (limit {limit}, last state {before.state.value})"
        # A negative delay is valid: the replacement was planned for a lost node, which then came back.
        early_ms = after.placed_ms - before.ended_ms
        if wall_is_even and before.state is AllocationState.FAILED and 0 <= early_ms < count.pause_ms:
            return f"was restarted after {early_ms} ms, before its backoff of {count.pause_ms} ms"
    last, waits = tries[-1], ordinal in record.waiting
    if last.state in LIVE:
        return ""
    count = _after(count, last)
    wanted = last.stopped_index > 0 or _goes_on(policy, last.state, count.failures, limit)
    if waits == wanted or not whole:
        return ""
    verdict = "is pending a restart" if waits else "was not restarted"
    return f"{verdict} after {count.failures} failures (limit {limit}, last state {last.state.value})"


def _after(count: Count, ended: Try) -> Count:
    failed = ended.state is AllocationState.FAILED
    long_run = ended.started_ms > 0 and ended.ended_ms - ended.started_ms >= LONG_RUN_MS
    return Count(count.failures + failed, 1 if long_run else count.short_runs + 1)


def _goes_on(policy: RestartPolicy, ended: AllocationState, failures: int, limit: int) -> bool:
    if policy is RestartPolicy.NEVER or ended is AllocationState.COMPLETE:
        return policy is RestartPolicy.ALWAYS
    return ended is not AllocationState.FAILED or limit < 0 or failures <= limit
