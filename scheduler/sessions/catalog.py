"""Keep a replica's service catalog current and send its changes to the agents, without holding up the event loop.

A change goes at once to the nodes for which it is urgent. All others get it in a *batch*, which is sent to one session
after another within a budget of messages. The next batch begins when all have had this one. More changes thus make the
batches larger, but not more frequent. A small or quiet cluster does not use up the budget, so its batches do not wait.

The size of the batches has a budget too. Above it there are none, and each node gets only the part of the catalog that
it uses: see `scheduler.state.catalog.views`. A small cluster is exempt.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from scheduler.sessions.session import AgentSession
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.catalog.parts import STEP_ENTRIES

DELAY_S: Final = 0.05
"""Changes are collected for this long."""
SESSIONS_PER_DELAY: Final = 100
"""How many sessions are sent urgent changes in each `DELAY_S`, and at most how many a batch."""
BURST_S: Final = 10.0
"""An unused budget accumulates for this long."""
BATCH_S_MAX: Final = 10.0
"""A batch reaches all sessions within this time, whatever the budget. A node is thus at most twice that behind."""
ENTRY_BYTES: Final = 32
"""What an entry counts against the byte budget. Compressing a batch only to measure it would stall the event loop."""
BYTES_BURST_S: Final = 60.0
"""An unused byte budget accumulates for this long."""
PARTIAL_S_MIN: Final = 600.0
"""Catalogs stay partial for at least this long, because going back sends every node the whole catalog."""
REVIEW_INTERVAL_S: Final = 1.0
FULL_NODE_ENTRIES: Final = 254
"""A node and the endpoints that fill a subnet of the default size."""


class ByteBudget:
    """Decides whether a replica can afford to keep the whole catalog on all of its nodes."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._burst_bytes = self._left_bytes = bytes_per_s * BYTES_BURST_S
        self._refilled_s = 0.0
        self._exceeded_s: float | None = None

    def exempts(self, nodes: int) -> bool:
        """Return whether a cluster is so small that one burst would serve it even if all nodes were full.

        Its nodes always get the whole catalog. Otherwise one tenant's churn could take away the services that a node
        needs when it is cut off. The traffic still has a bound: the changes times this small number of nodes.
        """
        return nodes * nodes * FULL_NODE_ENTRIES * ENTRY_BYTES < self._burst_bytes

    def try_spend(self, entries: int, now_s: float) -> bool:
        """Pay for sending this many entries. Return False if that exceeds the budget."""
        refill_bytes = (now_s - self._refilled_s) * self._bytes_per_s
        self._left_bytes, self._refilled_s = min(self._burst_bytes, self._left_bytes + refill_bytes), now_s
        if entries * ENTRY_BYTES > self._left_bytes:
            self._exceeded_s = now_s
            return False
        self._left_bytes -= entries * ENTRY_BYTES
        return True

    def is_exceeded(self, entries_for_all_nodes: int, now_s: float) -> bool:
        """Return whether catalogs must be partial. All nodes may connect at once, so one burst must serve them."""
        needed_bytes = entries_for_all_nodes * ENTRY_BYTES
        if needed_bytes >= self._burst_bytes:
            self._exceeded_s = now_s
        elif self._exceeded_s is not None and now_s >= self._exceeded_s + PARTIAL_S_MIN:
            self._exceeded_s = None
        return self._exceeded_s is not None


class CatalogPublisher:
    """Publishes the changes of a feed.

    Args:
        feed: The catalog.
        sessions: This replica's sessions, by node.
        messages_per_s: The budget for batches.
        bytes_per_s: The budget for their size, or None for no limit.
    """

    def __init__(
        self,
        feed: CatalogFeed,
        sessions: Mapping[str, AgentSession],
        messages_per_s: int = 0,
        bytes_per_s: int | None = None,
    ) -> None:
        self.feed = feed
        self._sessions = sessions
        self._bytes = None if bytes_per_s is None or not feed.supports_subscriptions else ByteBudget(bytes_per_s)
        self._next_review_s = self._next_listing_review_s = -math.inf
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
        self.feed.subscribe(node, topics)
        if self.feed.is_partial:  # the node then gets its new names even if no quorum confirms the subscription
            self._schedule()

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

    def review_budget(self) -> None:
        """Choose between whole and partial catalogs. Call it now and then, because an idle cluster has no rounds."""
        now_s = asyncio.get_running_loop().time()
        # A new store may be much larger than the last one.
        if self._bytes is not None and (now_s >= self._next_review_s or self.feed.has_new_store):
            self._next_review_s = now_s + REVIEW_INTERVAL_S
            entries = 0 if self._bytes.exempts(self.feed.node_count) else self.feed.entries_for_all_nodes()
            self._set_partial(self._bytes.is_exceeded(entries, now_s))
        # Listing all jobs again is expensive, so a node that keeps reconnecting must not cause it each time.
        if self.feed.is_partial and now_s >= self._next_listing_review_s:
            self._next_listing_review_s = now_s + PARTIAL_S_MIN
            self.feed.review_listing()

    def _set_partial(self, is_partial: bool) -> None:
        if is_partial != self.feed.is_partial:
            self.feed.set_partial(is_partial)
            for session in self._sessions.values():
                session.stream.request_push()
            self._schedule()

    def _catch_up(self) -> None:
        self.review_budget()
        if self._caught_up is None and not self.feed.advance(STEP_ENTRIES):
            self._caught_up = asyncio.Event()
            asyncio.get_running_loop().call_soon(self._step, self._caught_up, STEP_ENTRIES)

    def _step(self, done: asyncio.Event, entries: int) -> None:
        if self.feed.advance(entries):
            self.feed.seal()  # the next round may find the feed in the middle of another large change
            self._caught_up = None
            done.set()
            if self.feed.views.by_node:  # views can only be read from a current feed, which a round may never find
                self._push_urgent()
                self._schedule()
        else:  # the steps grow, so that they overtake a state that keeps changing
            asyncio.get_running_loop().call_soon(self._step, done, entries + entries // 256 + 1)

    def _publish(self) -> None:
        if not self._urgent or self.feed.views.by_node:  # a view is read from the current catalog
            self._catch_up()
        if self._caught_up is None or not self.feed.views.by_node:  # otherwise the last step does it
            self._push_urgent()
        self._continue_batch()
        self._is_due = False
        self._schedule()

    def _push_urgent(self) -> None:
        if not self._urgent:  # a change for many nodes makes the next delta larger, instead of queueing more
            self.feed.seal()
            self._urgent = deque(self._urgent_nodes())
        self._push(self._urgent, self.feed.sealed_version, SESSIONS_PER_DELAY)

    def _urgent_nodes(self) -> Iterable[str]:
        audience = self.feed.take_audience()
        nodes = audience.nodes | self.feed.views.take_outdated()
        for topic in audience.topics:
            nodes.update(self.feed.views.subscribers.get(topic, ()))
        return nodes | dict.fromkeys(self._nodes_without_view()) if audience.is_everyone else nodes

    def _nodes_without_view(self) -> list[str]:
        views = self.feed.views.by_node
        return [] if len(views) == len(self._sessions) else [node for node in self._sessions if node not in views]

    def _begin_batch(self, now_s: float) -> None:
        self._awaiting_batch = deque(self._nodes_without_view())
        entries = self.feed.begin_batch() * len(self._awaiting_batch)
        if self._bytes is None or self.feed.is_partial or self._bytes.exempts(self.feed.node_count):
            return
        if not self._bytes.try_spend(entries, now_s):
            self._set_partial(True)

    def _continue_batch(self) -> None:
        now_s = asyncio.get_running_loop().time()
        if not self._awaiting_batch and self.feed.batch_version != self.feed.sealed_version:
            self._begin_batch(now_s)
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
