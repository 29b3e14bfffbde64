"""Keep a replica's service catalog current and send its changes to the agents, without holding up the event loop.

A change goes at once to the nodes for which it is urgent. All others get it in a *batch*, which is sent to one session
after another within a budget of messages. The next batch begins when all have had this one. More changes thus make the
batches larger, but not more frequent. A small or quiet cluster does not use up the budget, so its batches do not wait.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from scheduler.sessions.session import AgentSession
from scheduler.state.catalog import STEP_ENTRIES, CatalogFeed

DELAY_S: Final = 0.05
"""Changes are collected for this long."""
SESSIONS_PER_DELAY: Final = 100
"""How many sessions are sent urgent changes in each `DELAY_S`, and at most how many a batch."""
BURST_S: Final = 10.0
"""An unused budget accumulates for this long."""
BATCH_S_MAX: Final = 10.0
"""A batch reaches all sessions within this time, whatever the budget. A node is thus at most twice that behind."""


class CatalogPublisher:
    """Publishes the changes of a feed.

    Args:
        feed: The catalog.
        sessions: This replica's sessions, by node.
        messages_per_s: The budget for batches.
    """

    def __init__(self, feed: CatalogFeed, sessions: Mapping[str, AgentSession], messages_per_s: int = 0) -> None:
        self.feed = feed
        self._sessions = sessions
        self._topics_of: dict[str, dict[str, None]] = {}
        self._subscribers: dict[str, dict[str, None]] = {}
        """The nodes by topic."""
        self._urgent: deque[str] = deque()
        self._awaiting_batch: deque[str] = deque()
        self._messages_per_s = messages_per_s
        self._budget = messages_per_s * BURST_S
        self._refilled_s = 0.0
        self._is_due = False
        self._caught_up: asyncio.Event | None = None
        """Exists while the feed is working through a large change."""
        self._applied = asyncio.Event()

    def subscribe(self, node: str, topics: Iterable[str]) -> None:
        """Replace a node's topics."""
        for topic in self._topics_of.pop(node, ()):
            del self._subscribers[topic][node]
            if not self._subscribers[topic]:
                del self._subscribers[topic]
        for topic in topics:
            self._topics_of.setdefault(node, {})[topic] = None
            self._subscribers.setdefault(topic, {})[node] = None

    def applied(self) -> None:
        """Schedule a round if the catalog may have changed."""
        self._applied.set()
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_due and (self._urgent or self._awaiting_batch or self.feed.has_unpublished):
            self._is_due = True
            asyncio.get_running_loop().call_later(DELAY_S, self._publish)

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
            self.feed.seal()  # the next round may find the feed in the middle of another large change
            self._caught_up = None
            done.set()
        else:  # the steps grow, so that they overtake a state that keeps changing
            asyncio.get_running_loop().call_soon(self._step, done, entries + entries // 256 + 1)

    def _publish(self) -> None:
        if not self._urgent:  # a change for many nodes makes the next delta larger, instead of queueing more
            self._catch_up()
            self.feed.seal()
            self._urgent = deque(self._urgent_nodes())
        self._push(self._urgent, self.feed.sealed_version, SESSIONS_PER_DELAY)
        self._continue_batch()
        self._is_due = False
        self._schedule()

    def _urgent_nodes(self) -> Iterable[str]:
        audience = self.feed.take_audience()
        nodes = audience.nodes
        for topic in audience.topics:
            nodes.update(self._subscribers.get(topic, ()))
        return nodes | dict.fromkeys(self._sessions) if audience.is_everyone else nodes

    def _continue_batch(self) -> None:
        if not self._awaiting_batch and self.feed.batch_version != self.feed.sealed_version:
            self.feed.begin_batch()
            self._awaiting_batch = deque(self._sessions)
        now_s = asyncio.get_running_loop().time()
        rate_per_s = max(self._messages_per_s, len(self._sessions) / BATCH_S_MAX)
        burst = max(self._messages_per_s * BURST_S, 1 + rate_per_s)
        self._budget = min(burst, self._budget + (now_s - self._refilled_s) * rate_per_s)
        self._refilled_s = now_s
        messages_max = min(int(self._budget), SESSIONS_PER_DELAY)
        self._budget -= self._push(self._awaiting_batch, self.feed.batch_version, messages_max)
        if not self._awaiting_batch:
            self.feed.reuse_guard.end_batch()

    def _push(self, nodes: deque[str], version: int, messages_max: int) -> int:
        """Send a version to the first nodes of a queue, and return how many of them needed it."""
        messages = 0
        while nodes and (messages < messages_max or nodes[0] not in self._sessions):
            session = self._sessions.get(nodes.popleft())
            if session is not None and session.stream.push_catalog(version):
                messages += 1
        return messages
