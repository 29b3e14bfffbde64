"""Commit timestamps: stamp log entries, hold responses for commit wait, and make a timestamp safe to read at.

The leader stamps each entry, and apply raises the stamp above the previous entry's. Timestamps therefore increase along
the log unless the clock is set far back (`clock_steps`). Only commit wait
relies on the clock's error bound (Spanner, OSDI 2012, §4.1.2).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from cluster.config.settings import ClockSection
from cluster.errors import NoQuorum, OutcomeUnknown
from cluster.runtime.bounded_clock import BoundedClock, Interval
from cluster.serialization.decoding import DECODE_ERRORS
from raft.messages import COMMAND, Entry
from scheduler.errors import ClockUncertain, CommandTooNew, TimestampInFuture
from scheduler.model import commands
from scheduler.replication.proposals import Proposer
from scheduler.state import ClusterState
from scheduler.state.apply.clock_steps import step_ms

FUTURE_US_MAX: Final = 1_000_000
"""A read waits for a timestamp that is up to this far ahead of the leader's clock, because the client's may differ."""
SLEEP_S_MIN: Final = 0.001
"""uvloop rounds timers to whole milliseconds, so a shorter sleep would spin."""

_NEED_TIME: Final = (
    commands.AdvanceTime,
    commands.SubmitJob,
    commands.SubmitJobs,
    commands.ChangeMember,
    commands.StopJob,
    commands.ScaleJob,
    commands.RestartJob,
)
_HINT: Final = (
    "synchronise its clock, use `skerry member transfer` to choose another leader, or unset clock.commit_wait"
)


def last_stamp_us(entries: Sequence[Entry]) -> int:
    """Return the stamp of the last command that has one, in Unix microseconds, or 0."""
    for entry in reversed(entries):
        with suppress(CommandTooNew, *DECODE_ERRORS):  # apply reports these
            if entry.kind == COMMAND and (stamp_us := commands.decode_envelope(entry.data).stamp_us):
                return stamp_us
    return 0


class CommitClock:
    """Chooses the timestamps of this replica's entries while it leads, and waits until they have passed.

    Args:
        overruled: Returns `MajorityClock.problem`.
    """

    def __init__(
        self,
        node: str,
        clock: BoundedClock,
        settings: ClockSection,
        state: ClusterState,
        overruled: Callable[[], str] = lambda: "",
    ) -> None:
        self._overruled = overruled
        self._node = node
        self._clock = clock
        self._waits = settings.commit_wait
        self._error_us_max = settings.error_max_ms * 1000
        self._state = state

    @property
    def error_us(self) -> int | None:
        """The clock's error bound, or None if it is unknown."""
        now = self._clock.now()
        return None if now is None else now.error_us

    @property
    def alert(self) -> str:
        """Why this replica could not accept job writes as the leader, or ""."""
        problem = self._problem(self._clock.now()) if self._waits else ""
        return problem and f"{problem}; it rejects job writes when it leads"

    def stamp(self, command: commands.Command) -> int:
        """Return the lowest timestamp that the command may get, in Unix microseconds.

        Raises:
            ClockUncertain: Commit wait is on, the command needs an accurate timestamp, and the clock cannot give one.
        """
        if not self._waits:
            return self._clock.wall_us()
        now = self._clock.now()
        problem = self._problem(now)
        if problem and isinstance(command, _NEED_TIME):
            raise ClockUncertain(f"commit wait is on, but {problem}", hint=_HINT)
        # The stamp of a bad clock could be far ahead, and every later write would have to wait for it.
        return 0 if now is None or problem else now.latest_us

    async def wait_past(self, timestamp_us: int) -> None:
        """With commit wait, return once the timestamp is certainly in the past.

        The time since the stamp counts, so on the leader that chose it, the wait overlaps with replication.

        Raises:
            OutcomeUnknown: The clock has become uncertain. The write is committed, but cannot be acknowledged.
        """
        while self._waits:
            now = self._clock.now()
            if now is not None and now.earliest_us > timestamp_us:
                return
            if (problem := self._problem(now)) or now is None:
                raise OutcomeUnknown(f"commit wait cannot finish: {problem}", hint=_HINT)
            if step_ms(timestamp_us, now.latest_us) < 0:
                raise OutcomeUnknown("commit wait cannot finish: the clock was set back", hint="retry the request")
            await asyncio.sleep(max(SLEEP_S_MIN, (timestamp_us + 1 - now.earliest_us) / 1e6))

    def _problem(self, now: Interval | None) -> str:
        clock = f"the clock of replica {self._node}"
        if now is None:
            return f"{clock} is not synchronised, and clock.error_ms is not set"
        if now.error_us > self._error_us_max:
            return f"{clock} may be wrong by more than clock.error_max_ms ({self._error_us_max // 1000} ms)"
        if overruled := self._overruled():
            return f"{clock} {overruled}"
        log_us = self._state.store.jobs.history.now_us
        if log_us > now.latest_us + 2 * self._error_us_max and not step_ms(log_us, now.latest_us):
            return f"{clock} is behind the newest commit timestamp, so a clock has exceeded its error bound"
        return ""


class SafeTime:
    """Waits until no entry can get a timestamp at or below a given one (Spanner §4.1.3)."""

    def __init__(self, state: ClusterState, proposer: Proposer) -> None:
        self._state = state
        self._proposer = proposer
        self._advancing = asyncio.Lock()
        """Lets concurrent readers share an entry."""

    async def reach(self, at_us: int, *, timeout_s: float) -> None:
        """Return once this replica has applied an entry with a timestamp of at least `at_us`.

        If the log has none yet, this commits an empty one.

        Raises:
            TimestampInFuture: `at_us` is more than `FUTURE_US_MAX` ahead of the leader's clock.
            SkerryError: There is no quorum, or the leader cannot commit.
        """
        await self._proposer.barrier(timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s + FUTURE_US_MAX / 1e6):
                while (ahead_us := await self._advance(at_us, timeout_s)) > 0:
                    if ahead_us > FUTURE_US_MAX:
                        raise TimestampInFuture(
                            f"the timestamp is {ahead_us / 1e6:.1f} s in the future",
                            hint="use an earlier one, or compare the clocks with `skerry doctor`",
                        )
                    await asyncio.sleep(max(SLEEP_S_MIN, ahead_us / 1e6))
        except (TimeoutError, OutcomeUnknown):
            raise NoQuorum("the log did not reach the timestamp in time", hint="see `skerry status`") from None

    async def _advance(self, at_us: int, timeout_s: float) -> int:
        """Commit an empty entry if needed, and return how far `at_us` is still ahead of the log."""
        if self._ahead_us(at_us) > 0:
            async with self._advancing:
                if self._ahead_us(at_us) > 0:
                    await self._proposer.propose(commands.AdvanceTime(), timeout_s=timeout_s)
                    await self._proposer.barrier(timeout_s=timeout_s)  # a follower applies it later than the leader
        return self._ahead_us(at_us)

    def _ahead_us(self, at_us: int) -> int:
        return at_us - self._state.store.jobs.history.now_us
