"""Track the parts of the catalog that a node uses, so that its replica sends their changes at once.

Workloads choose the topics, so their number and their rate of change are limited. Each topic has an *owner*, which is
a namespace or the node itself. If there are too many, the owners get equal shares, and lose their oldest topics.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from itertools import chain, islice, zip_longest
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
PARTIAL_CONFIRM_S: Final = 2.0
"""`CONFIRM_S` for a partial catalog, where giving up fails the lookup. DNS clients wait 5 s by default."""
CHANGE_INTERVAL_S: Final = 1.0
CHANGES_BURST: Final = 256
"""After this many changes, an owner's new topics are requested only once per `CHANGE_INTERVAL_S`."""
REQUIRED_MAX: Final = TOPICS_MAX // 2
"""A node whose network rules need more topics subscribes to `EVERYTHING`."""
NODE: Final = ""
"""The owner of the topics that belong to no namespace."""
_KEPT_RULES: Final = ":rules"
"""The owner of the topics of `keep_rules`, which no traffic may displace."""


class Subscription:
    """A node's topics, and whether its replica has confirmed them.

    Attributes:
        on_change: Called when `next_request` has something new.
        live_jobs: Returns the jobs with an attempt that runs on this node or may still start.
        is_listed: Returns whether the catalog has a job or service with this ID.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.live_jobs: Callable[[], Collection[str]] = tuple
        self.is_listed: Callable[[str], bool] = lambda _: False
        self._required: dict[str, None] = {}
        self._used_s: dict[str, dict[str, float]] = {}
        """By owner, when each topic was last used, least recently used first."""
        self._next_change_s: dict[str, float] = {}
        """By owner, when it may next change the request. A time in the past is saved-up credit."""
        self._changed_owners: dict[str, None] = {}
        self._requested_in: dict[str, int] = {}
        """For each current topic, the number of the request that added it."""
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
        return {topic: None for topic in chain(*self._used_s.values()) if self.has(topic)}

    @property
    def is_confirmed(self) -> bool:
        """Whether the replica has confirmed all current topics."""
        return self._confirmed == self._request.number

    def has(self, topic: str) -> bool:
        """Return whether a topic is requested."""
        return self.has_everything or topic in self._requested_in

    def follows(self, topic: str) -> bool:
        """Return whether the replica already sends the changes of a topic at once."""
        number = self._requested_in.get(EVERYTHING if self.has_everything else topic)
        return number is not None and number <= self._confirmed

    def require(self, topics: Iterable[str]) -> None:
        """Replace the topics that neither expire nor make room for others."""
        required = dict.fromkeys(topics)
        if required != self._required:
            self._required = required
            self._update_request()

    def use(self, topics: Iterable[str], owner: str = NODE) -> None:
        """Subscribe to topics for `KEPT_S`. Every call also forgets expired topics, and requests deferred ones."""
        now_s, used_s = asyncio.get_running_loop().time(), self._used_s.setdefault(owner, {})
        for topic in topics:
            used_s.pop(topic, None)
            used_s[topic] = now_s
            if not self.has(topic):
                self._changed_owners[owner] = None
        if len(used_s) > 2 * TOPICS_MAX:
            kept = _share(self._by_kind(used_s))
            self._used_s[owner] = {topic: at_s for topic, at_s in used_s.items() if topic in kept}
        has_expired = self._expire(now_s)
        if self._take_change(now_s) or has_expired:
            self._update_request()

    def renew(self, topics: Collection[str]) -> None:
        """Like `use`, for topics whose user is unknown. They count for the node, and for the owners that have them."""
        for owner, used_s in list(self._used_s.items()):
            if owner != NODE and (owned := [topic for topic in topics if topic in used_s]):
                self.use(owned, owner)
        self.use(topics)

    def _expire(self, now_s: float) -> bool:
        has_expired = False
        for owner, used_s in list(self._used_s.items()):
            while used_s and next(iter(used_s.values())) < now_s - KEPT_S:
                del used_s[next(iter(used_s))]
                has_expired = True
            if not used_s:
                del self._used_s[owner]
                self._next_change_s.pop(owner, None)
        return has_expired

    def _take_change(self, now_s: float) -> bool:
        """Return whether an owner with new topics may change the request now, and charge it for that."""
        earliest_s = now_s - CHANGES_BURST * CHANGE_INTERVAL_S
        for owner in self._changed_owners:
            next_s = max(earliest_s, self._next_change_s.get(owner, earliest_s))
            if next_s <= now_s:
                self._next_change_s[owner] = next_s + CHANGE_INTERVAL_S
                return True
        return False

    def _by_kind(self, used_s: dict[str, float]) -> list[list[str]]:
        """Split an owner's topics, newest first, so that external domains displace no services or virtual IPs."""
        kinds: dict[tuple[bool, bool], list[str]] = {}
        for topic in reversed(used_s):
            is_name = "/" in topic
            kinds.setdefault((is_name, self.is_listed(topic)), []).append(topic)
        return list(kinds.values())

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
        self.use(map(rules_topic, kept), _KEPT_RULES)
        return kept

    def _update_request(self) -> None:
        self._changed_owners = {}
        topics = self._wanted_topics()
        if topics != self._request.topics:
            number = self._request.number + 1
            self._request = CatalogSubscription(number, topics)
            self._requested_in = {topic: self._requested_in.get(topic, number) for topic in topics}
            self.on_change()

    def _wanted_topics(self) -> tuple[str, ...]:
        required = self._required
        groups = list(chain(*map(self._by_kind, self._used_s.values())))
        # Without one of its topics, a network rule would drop connections that it allows.
        do_required_fit = len(required) <= REQUIRED_MAX and all(len(topic) <= TOPIC_CHARS_MAX for topic in required)
        if not do_required_fit or EVERYTHING in chain(required, *groups):
            return (EVERYTHING,)
        return tuple(sorted(islice(required | _share(groups), TOPICS_MAX)))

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

    async def wait_until_confirmed(self, timeout_s: float = CONFIRM_S) -> None:
        """Wait until the catalog is current for all topics so far. A node that is cut off waits at most once."""
        number = self._request.number
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._is_responsive and self._confirmed < number:
                    await self._progress.wait()
        if self._confirmed < number:
            self._is_responsive = False


def _share(groups: Iterable[Iterable[str]]) -> dict[str, None]:
    """Take topics from each group in turn, until a request is full."""
    in_turn = chain.from_iterable(zip_longest(*groups, fillvalue=""))
    valid = {topic: None for topic in in_turn if 0 < len(topic) <= TOPIC_CHARS_MAX}
    return dict.fromkeys(islice(valid, TOPICS_MAX))
