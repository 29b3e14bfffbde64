"""Keep a replica's service catalog current and send its changes to the agents, without holding up the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from scheduler.state.catalog import STEP_ENTRIES, CatalogFeed

DELAY_S: Final = 0.05
"""Changes are collected for this long, because each delta goes to every agent."""
SESSIONS_PER_DELAY: Final = 100
"""How many sessions are sent a delta in each `DELAY_S`. The next delta waits until all have had this one."""


class CatalogPublisher:
    """Publishes the changes of a feed in rounds. A round takes longer with more sessions, and carries more changes.

    Args:
        feed: The catalog.
        subscribers: Returns a function for each session, which makes it send the sealed deltas.
    """

    def __init__(self, feed: CatalogFeed, subscribers: Callable[[], list[Callable[[], None]]]) -> None:
        self.feed = feed
        self._subscribers = subscribers
        self._published = 0
        self._is_due = False
        self._caught_up: asyncio.Event | None = None
        """Exists while the feed is working through a large change."""
        self._applied = asyncio.Event()

    def applied(self) -> None:
        """Schedule a round if the catalog may have changed."""
        self._applied.set()
        if not self._is_due and (self.feed.is_stale or self.feed.version != self._published):
            self._is_due = True
            asyncio.get_running_loop().call_later(DELAY_S, self._begin_round)

    async def wait_for_change(self, version: int, timeout_s: float) -> None:
        """Wait until the feed may have changed since it had `version`, or `timeout_s` has passed."""
        if self.feed.is_stale or self.feed.version != version:
            return
        self._applied.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._applied.wait()

    async def refresh(self) -> None:
        """Like `CatalogFeed.refresh`, but yield to the event loop if there are many changes."""
        self._catch_up()
        if self._caught_up is not None:
            await self._caught_up.wait()
            self.feed.refresh()

    def _catch_up(self) -> None:
        if self._caught_up is None and not self.feed.advance(STEP_ENTRIES):
            self._caught_up = asyncio.Event()
            asyncio.get_running_loop().call_soon(self._step, self._caught_up, STEP_ENTRIES)

    def _step(self, done: asyncio.Event, entries: int) -> None:
        if self.feed.advance(entries):
            self._caught_up = None
            done.set()
        else:  # the steps grow, so that they overtake a state that keeps changing
            asyncio.get_running_loop().call_soon(self._step, done, entries + entries // 256 + 1)

    def _begin_round(self) -> None:
        self._catch_up()
        self.feed.seal()
        is_new, self._published = self.feed.sealed_version != self._published, self.feed.sealed_version
        self._notify(self._subscribers() if is_new else [])

    def _notify(self, subscribers: list[Callable[[], None]]) -> None:
        for notify in subscribers[:SESSIONS_PER_DELAY]:
            notify()
        if rest := subscribers[SESSIONS_PER_DELAY:]:
            asyncio.get_running_loop().call_later(DELAY_S, self._notify, rest)
        else:
            self._is_due = False
            self.applied()
