"""How often what ended was tried again, and how soon, by the rules of the job file.

Owns: the arithmetic of `restartPolicy`, `backoffLimit` and the back-off, worked out here anew from what is remembered
of each allocation's attempts.  Must not know: the counters by which the scheduler decides.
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
"""Whoever ran for so long begins anew."""


class Try(Struct, frozen=True):
    """One attempt, as it is remembered."""

    epoch: int
    state: AllocationState
    stopped_index: int
    """Of the decision that ended it; 0 = none did."""
    placed_ms: int
    started_ms: int
    ended_ms: int


class Count(Struct, frozen=True):
    """Where an allocation stands after some tries; `pause_ms`: before the next one."""

    failures: int = 0
    short_runs: int = 0

    @property
    def pause_ms(self) -> int:
        """Twice as long after each short run."""
        return min(FIRST_MS * 2 ** (self.short_runs - 1), LONGEST_MS) if self.short_runs else 0


def mistried(state: State, *, wall_is_even: bool = True) -> str:
    """Whatever ended is tried again as often, and as late, as its job says; "" if all is.

    Args:
        state: with everything reported.
        wall_is_even: no replica's wall clock jumped, by which pauses count.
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
    """An allocation's tries in the job's present revision and run, oldest first, and whether none is forgotten."""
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
        if before.stopped_index == after.epoch:  # given up with its node, by the very placement of the next
            continue
        if before.stopped_index:
            count = Count()
            continue
        count = _after(count, before)
        if not _goes_on(policy, before.state, count.failures, limit):
            return f"was tried again after {count.failures} failures of {limit}, the last try {before.state.value}"
        # A plan may be older than the end: it was made for the loss of a node that then came back.
        early_ms = after.placed_ms - before.ended_ms
        if wall_is_even and before.state is AllocationState.FAILED and 0 <= early_ms < count.pause_ms:
            return f"was tried again {early_ms} ms after its end, not {count.pause_ms}"
    last, waits = tries[-1], ordinal in record.waiting
    if last.state in LIVE:
        return ""
    count = _after(count, last)
    wanted = last.stopped_index > 0 or _goes_on(policy, last.state, count.failures, limit)
    if waits == wanted or not whole:
        return ""
    again = "waits" if waits else "is not tried"
    return f"{again} again: {count.failures} failures of {limit}, {last.state.value} last"


def _after(count: Count, ended: Try) -> Count:
    failed = ended.state is AllocationState.FAILED
    long_run = ended.started_ms > 0 and ended.ended_ms - ended.started_ms >= LONG_RUN_MS
    return Count(count.failures + failed, 1 if long_run else count.short_runs + 1)


def _goes_on(policy: RestartPolicy, ended: AllocationState, failures: int, limit: int) -> bool:
    if policy is RestartPolicy.NEVER or ended is AllocationState.COMPLETE:
        return policy is RestartPolicy.ALWAYS
    return ended is not AllocationState.FAILED or limit < 0 or failures <= limit
