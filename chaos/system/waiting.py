"""Bounded waits. A `Wait` for the system under test remembers what it is waiting for."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.redaction import as_evidence
from chaos.system.connections import excerpt
from chaos.trace.members import member_name
from chaos.verdict.claims import Claim
from chaos.verdict.progress import ProgressReader
from chaos.verdict.stalls import Deadline, now_s

FIRST_PROGRESS_S: Final = 3.0
PROGRESS_S: Final = 10.0


@contextlib.contextmanager
def announcing_wait(say: Callable[[str], None], what: str) -> Iterator[None]:
    """Tell the user what the block waits for, if it takes longer than `PROGRESS_S`."""
    timer = asyncio.get_running_loop().call_later(PROGRESS_S, say, f"waiting for {what}")
    try:
        yield
    finally:
        timer.cancel()


class Obstacle(Struct, frozen=True):
    """Why a wait goes on.

    Attributes:
        excuse: Why that may not be the system's fault.
        member: The name or allocation ID of the member that the wait is for, if any.
        response: What that member answered to a readiness check.
    """

    text: str
    excuse: str = ""
    member: str = ""
    response: str = ""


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
        self._say = say
        self._say_at_s = now_s() + FIRST_PROGRESS_S

    def report(self, obstacle: Obstacle) -> None:
        """Record why the wait goes on, and tell the user from time to time."""
        self.obstacle = obstacle
        self.look_for_progress(obstacle.member, obstacle.response, is_response=True)
        if now_s() >= self._say_at_s:
            self._say_at_s = now_s() + PROGRESS_S
            time_left = f"{self.deadline.remaining_s:.0f} s of {self.deadline.setting} left"
            self._say(f"waiting for the system, {time_left}: {obstacle.text}")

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
