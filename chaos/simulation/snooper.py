"""A prestart hook that makes a simulated agent ask for secrets that it must not get, as a compromised node would."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

from agents.errors import SessionLost
from agents.prestart.hooks import Launch
from scheduler.model.agent_protocol import Key, ValuesReply, ValuesRequest
from scheduler.model.secrets import needs_of


class Snooper:
    """Replay, once each, the requests that any node has made.

    Args:
        overheard: The requests of all nodes. The cluster's snoopers share this list.
        fetch: Asks this node's replica.
    """

    def __init__(
        self, overheard: list[ValuesRequest], fetch: Callable[[ValuesRequest], Awaitable[ValuesReply]]
    ) -> None:
        self._overheard = overheard
        self._fetch = fetch
        self._replayed = 0

    async def prestart(self, launch: Launch) -> None:
        """Share the attempt's requests."""
        attempt = launch.assignment
        self._overheard += [
            ValuesRequest(attempt.allocation, attempt.epoch, *key) for key in needs_of(attempt.workload.task)
        ]

    async def collect(self, live: frozenset[Key]) -> None:
        """Replay the next request."""
        if self._replayed < len(self._overheard):
            self._replayed += 1
            with contextlib.suppress(SessionLost):
                await self._fetch(self._overheard[self._replayed - 1])
