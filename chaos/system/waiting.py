"""Bounded waits. A `Wait` for the system under test remembers what it is waiting for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.trace.members import member_name
from chaos.verdict.claims import Claim
from chaos.verdict.stalls import Deadline, now_s

FIRST_PROGRESS_S: Final = 3.0
PROGRESS_S: Final = 10.0


class Obstacle(Struct, frozen=True):
    """Why a wait goes on.

    Attributes:
        excuse: Why that may not be the system's fault.
        member: The name or allocation ID of the member that the wait is for, if any.
    """

    text: str
    excuse: str = ""
    member: str = ""


class Wait:
    """One phase of an experiment.

    Attributes:
        obstacle: The latest one.
    """

    def __init__(self, deadline: Deadline, say: Callable[[str], None]) -> None:
        self.deadline = deadline
        self.obstacle = Obstacle("nothing has responded")
        self._say = say
        self._say_at_s = now_s() + FIRST_PROGRESS_S

    def report(self, obstacle: Obstacle) -> None:
        """Record why the wait goes on, and tell the user from time to time."""
        self.obstacle = obstacle
        if now_s() >= self._say_at_s:
            self._say_at_s = now_s() + PROGRESS_S
            self._say(
                f"waiting for the system, {self.deadline.remaining_s:.0f} s of system.timeout left: {obstacle.text}"
            )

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
