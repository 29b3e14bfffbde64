"""Bounded waits. A `Wait` for the system under test remembers what it is waiting for."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.progress import Detail
from chaos.redaction import as_evidence
from chaos.system.connections import excerpt
from chaos.trace.members import member_name
from chaos.verdict.claims import Claim
from chaos.verdict.progress import ProgressReader
from chaos.verdict.stalls import Deadline, now_s

PROGRESS_S: Final = 10.0
REMINDER_BACKOFF: Final = 6


@contextlib.contextmanager
def announcing_wait(say: Callable[[str], None], what: str) -> Iterator[None]:
    """Tell the user what the block waits for, if it takes longer than `PROGRESS_S`."""
    timer = asyncio.get_running_loop().call_later(PROGRESS_S, say, f"waiting for {what}")
    try:
        yield
    finally:
        timer.cancel()


class Reminders:
    """Repeat what a wait is for, at most once in `interval_s`.

    Most of the lines are details. With an interval of 10 s, the others come after 10 s, 1 minute, 6 minutes and so on.
    """

    def __init__(self, say: Callable[[str], None], interval_s: float) -> None:
        self._say = say
        self._interval_s = interval_s
        self._began_s = now_s()
        self._next_line_s = self._next_notice_s = interval_s

    @property
    def waited_s(self) -> float:
        """The time since the wait began."""
        return now_s() - self._began_s

    def remind(self, line: str) -> None:
        """Say the line if one is due."""
        waited_s = self.waited_s
        if waited_s >= self._next_notice_s:
            self._next_notice_s = REMINDER_BACKOFF * waited_s
            self._say(line)
        elif waited_s >= self._next_line_s:
            self._say(Detail(line))
        else:
            return
        self._next_line_s = waited_s + self._interval_s


class Obstacle(Struct, frozen=True):
    """Why a wait goes on.

    Attributes:
        excuse: Why that may not be the system's fault.
        member: The name or allocation ID of the member that the wait is for, if any.
        response: What that member answered to a readiness check.
        is_misconfigured: The scenario or the job is wrong, so more time would not help.
    """

    text: str
    excuse: str = ""
    member: str = ""
    response: str = ""
    is_misconfigured: bool = False


class Wait:
    """One phase of an experiment.

    Args:
        routine: See `ProgressReader`.

    Attributes:
        obstacle: The latest one.
    """

    def __init__(self, deadline: Deadline, say: Callable[[str], None], routine: Iterable[str] = ()) -> None:
        self._progress = ProgressReader(map(as_evidence, routine))
        self.deadline = deadline
        self.obstacle = Obstacle("nothing has responded")
        self._reminders = Reminders(say, PROGRESS_S)

    def report(self, obstacle: Obstacle) -> None:
        """Record why the wait goes on, and tell the user from time to time."""
        self.obstacle = obstacle
        self.look_for_progress(obstacle.member, obstacle.response, is_response=True)
        self.remind()

    def remind(self) -> None:
        """Tell the user about the latest obstacle if that is due."""
        # A countdown would stand still or rise, because pulls, stalls and progress all move the deadline.
        limit = f"{self.deadline.setting} is {self.deadline.limit_s:g} s"
        if self.deadline.paused_s >= PROGRESS_S / 2:
            limit += ", and pulls and starts do not count"
        waited = f"{self._reminders.waited_s:.0f} s so far"
        self._reminders.remind(f"waiting for the system, {waited} ({limit}): {self.obstacle.text}")

    def look_for_progress(self, member: str, text: str, *, is_response: bool = False) -> None:
        """Tell the deadline if a member's log line or response shows progress."""
        if sign := self._progress.read(member, as_evidence(text), is_response=is_response):
            self.deadline.note_progress(sign, f"{member_name(member)}: {excerpt(text.encode())}")

    def claim(self, name: str, summary: str, *, is_met: bool) -> Claim:
        """Return the claim that the wait ended in time."""
        claim = self.deadline.claim(name, summary, is_met=is_met).excused(self.obstacle.excuse)
        return replace(claim, member=member_name(self.obstacle.member)) if claim.status == "violated" else claim


async def is_set_within(event: asyncio.Event, wait_s: float) -> bool:
    """Wait up to `wait_s` for the event and return whether it is set."""
    if wait_s > 0 and not event.is_set():
        try:
            async with asyncio.timeout(wait_s):
                await event.wait()
        except TimeoutError:
            return False
    return event.is_set()
