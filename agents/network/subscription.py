"""Track the parts of the catalog that a node uses, so that its replica sends their changes at once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from typing import Final

from scheduler.model.networking.catalog_stream import (
    EVERYTHING,
    TOPIC_CHARS_MAX,
    TOPICS_MAX,
    CatalogSubscription,
    rules_topic,
)

KEPT_S: Final = 6 * 3600
"""How long a name or virtual IP stays subscribed after its last use. Programs cache addresses far beyond the TTL."""
CONFIRM_S: Final = 0.5
"""After waiting this long for the replica, the node makes do with the catalog that it has."""


class Subscription:
    """A node's topics, and whether its replica has confirmed them.

    Attributes:
        on_change: Called when `next_request` has something new.
        live_jobs: Returns the jobs with an attempt that runs on this node or may still start.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.live_jobs: Callable[[], Collection[str]] = tuple
        self._required: dict[str, None] = {}
        self._used_s: dict[str, float] = {}
        """When each topic was last used, least recently used first."""
        self._request = CatalogSubscription(1, ())
        self._sent = self._confirmed = 0
        self._is_responsive = False
        """Whether a confirmation is worth waiting for."""
        self._progress = asyncio.Event()

    @property
    def topics(self) -> tuple[str, ...]:
        """All current topics."""
        return self._request.topics

    @property
    def has_everything(self) -> bool:
        """Whether every change is urgent for this node."""
        return self._request.topics == (EVERYTHING,)

    @property
    def used(self) -> Collection[str]:
        """The names and virtual IPs that the node's workloads have used recently."""
        return self._used_s

    def follows(self, topics: Iterable[str]) -> bool:
        """Return whether the replica already sends the changes of these topics at once."""
        is_requested = self.has_everything or all(topic in self._used_s for topic in topics)
        return is_requested and self._confirmed == self._request.number

    def require(self, topics: Iterable[str]) -> None:
        """Replace the topics that do not expire."""
        required = dict.fromkeys(topics)
        if required != self._required:
            self._required = required
            self._update_request()

    def use(self, topics: Iterable[str]) -> None:
        """Subscribe to topics for `KEPT_S`, and forget the expired ones."""
        now_s, used_s, has_changed = asyncio.get_running_loop().time(), self._used_s, False
        for topic in topics:
            kept = topic if topic in used_s or len(used_s) < TOPICS_MAX else EVERYTHING
            has_changed |= used_s.pop(kept, None) is None
            used_s[kept] = now_s
        while used_s and next(iter(used_s.values())) < now_s - KEPT_S:
            del used_s[next(iter(used_s))]
            has_changed = True
        if has_changed:
            self._update_request()

    def keep_rules(self, jobs: Collection[str], confirming: int) -> list[str]:
        """Return the jobs whose withdrawn network rules the node must keep for now, and subscribe to those rules.

        A replica withdraws rules when the job no longer has any, but also when the attempt has ended in its state. The
        workload may then still start or run. Only a confirmed subscription excludes the second cause.

        Args:
            jobs: The jobs whose rules an update of a partial catalog would remove.
            confirming: The number of the request that this update confirms, or 0.
        """
        if not jobs:
            return []
        followed = self.topics if self._request.number in (self._confirmed, confirming) else ()
        live = self.live_jobs()
        kept = [job for job in jobs if job in live and rules_topic(job) not in followed]
        self.use(map(rules_topic, kept))
        return kept

    def _update_request(self) -> None:
        topics = tuple(sorted(self._required | self._used_s))
        if EVERYTHING in topics or len(topics) > TOPICS_MAX or any(len(topic) > TOPIC_CHARS_MAX for topic in topics):
            topics = (EVERYTHING,)
        if topics != self._request.topics:
            self._request = CatalogSubscription(self._request.number + 1, topics)
            self.on_change()

    def session_started(self, *, is_supported: bool) -> None:
        """Begin a session, with unconfirmed topics. A replica without subscriptions sends every change at once."""
        self._sent = self._confirmed = 0 if self._request.topics else self._request.number
        self._is_responsive = is_supported

    def session_lost(self) -> None:
        """Wait for no confirmation until the next session."""
        self._is_responsive = False

    def next_request(self) -> CatalogSubscription | None:
        """Return the message to send now, if any. Only one is unconfirmed at a time, which limits their rate."""
        if self._sent == self._request.number or self._confirmed < self._sent:
            return None
        self._sent = self._request.number
        return self._request

    def confirm(self, number: int) -> None:
        """Record that the catalog has every change from before the request with this number."""
        self._confirmed, self._is_responsive = number, True
        self._progress.set()
        self._progress = asyncio.Event()
        self.on_change()

    async def wait_until_confirmed(self) -> None:
        """Wait until the catalog is current for all topics so far. A node that is cut off waits at most once."""
        number = self._request.number
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CONFIRM_S):
                while self._is_responsive and self._confirmed < number:
                    await self._progress.wait()
        if self._confirmed < number:
            self._is_responsive = False
