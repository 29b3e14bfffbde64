"""Send one agent its desired state and the service catalog, in order and without blocking the caller."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain

from msgspec.structs import replace

from scheduler.model.agent_protocol import AgentHello, Desired, LogPosition
from scheduler.model.networking.catalog_stream import EVERYTHING, CatalogPage, CatalogSubscription
from scheduler.sessions.connection import SessionConnection
from scheduler.sessions.desired_state import DesiredStateTracker, split_frames
from scheduler.sessions.tasks import SessionTasks
from scheduler.state.catalog.feed import CatalogFeed, Cursor
from scheduler.state.catalog.views import View

Page = CatalogPage | Desired
"""A part of the ordered stream that tells an agent what to run."""


class DesiredStream:
    """The ordered stream of one session. A workload's network rules arrive before its assignment.

    Args:
        is_current: Returns whether the agent is still the node's registered incarnation.
        take_acknowledgement: See `StatusCommitter`.
        mark_dirty, subscribe, for_agent, position, is_halted: See `AgentSession`.
    """

    def __init__(
        self,
        *,
        connection: SessionConnection,
        tasks: SessionTasks,
        hello: AgentHello,
        generation: int,
        desired: DesiredStateTracker,
        catalog: CatalogFeed,
        is_current: Callable[[], bool],
        take_acknowledgement: Callable[[], int],
        mark_dirty: Callable[[], None],
        subscribe: Callable[[Iterable[str]], None],
        for_agent: Callable[[Desired], Desired],
        position: Callable[[], LogPosition | None],
        is_halted: Callable[[], bool],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._generation = generation
        self._desired = desired
        self._catalog = catalog
        self._is_current = is_current
        self._take_acknowledgement = take_acknowledgement
        self._mark_dirty = mark_dirty
        self._subscribe = subscribe
        self._for_agent = for_agent
        self._position = position
        self._is_halted = is_halted
        known_generation, known_index = hello.catalog or (0, 0)
        self._catalog_sent = Cursor(resume_index=known_index if known_generation == generation else 0)
        self._catalog_due = 0
        """The highest version that `push_catalog` was asked for."""
        self.can_subscribe = hello.catalog is not None and catalog.supports_subscriptions
        self._first_topics = hello.topics if self.can_subscribe else (EVERYTHING,)
        self._wants_everything = EVERYTHING in self._first_topics
        self._node = hello.node
        self._view: View | None = None
        """Takes the place of `_catalog_sent` while the agent gets a partial catalog."""
        self._network_digest = hello.network_digest if known_generation == generation else 0
        self._unconfirmed_subscription = 0
        self._is_behind = False
        """Whether a task is still sending pages. Nothing new is pushed until it has finished."""

    def start(self) -> None:
        """Ask for the session's first push."""
        self._subscribe(self._first_topics)
        self._mark_dirty()

    def request_push(self) -> None:
        """Ask for a push, because the catalog has become partial or whole."""
        self._mark_dirty()

    def try_subscribe(self, subscription: CatalogSubscription) -> bool:
        """Replace the agent's topics. Return False if its previous subscription is not confirmed yet."""
        if self._unconfirmed_subscription:  # this limits them to one per read barrier
            return False
        self._subscribe(subscription.topics)
        self._unconfirmed_subscription, self._wants_everything = subscription.number, EVERYTHING in subscription.topics
        self._mark_dirty()
        return True

    def needs_push(self) -> bool:
        """Return whether the agent lacks desired state or waits for the catalog, and can be sent them now."""
        return self._can_push() and (self._desired.has_changes() or self._awaits_catalog())

    def full_set_size(self) -> int:
        """See `DesiredStateTracker.full_set_size`."""
        return self._desired.full_set_size()

    def push(self) -> None:
        """Send the changes of the desired state, after the catalog that they need.

        Call this after a read barrier, and right after refreshing the catalog. It never waits or raises.
        """
        if self._can_push():
            self._send_pages(self._changes())

    def push_catalog(self, version: int) -> bool:
        """Send the changes up to a sealed version without waiting. Return False if the agent has them already.

        Deltas need no barrier: the session began with one, and all are committed.
        """
        if self._view is not None:
            return self._push_view(self._view)
        if version <= self._catalog_sent.version or self._is_halted():
            return False
        self._catalog_due = max(self._catalog_due, version)
        if self._catalog.needs_full(self._catalog_sent):
            self._mark_dirty()  # the `Fanout` brings the catalog up to date first, which may take many steps
        elif self._tasks.is_open and not self._is_behind:
            self._send_pages(self._catalog_pages(self._catalog_due))
        return True

    def _push_view(self, view: View) -> bool:
        if not view.is_outdated or self._is_halted():
            return False
        if not view.index:
            self._mark_dirty()
        elif self._catalog.is_stale:
            self._catalog.views.retry(view)  # a stale feed always has a round of the publisher ahead
        elif self._tasks.is_open and not self._is_behind:
            self._send_pages(self._catalog_pages())
        return True

    def _needs_view(self) -> bool:
        return self._catalog.is_partial and not self._wants_everything

    def _choose_catalog(self) -> None:
        """Change between the whole catalog and a view, if necessary. Either then starts afresh."""
        if not self._needs_view():
            self._catalog.views.close(self._node)
            self._view = None
        elif self._view is None:
            self._view = self._catalog.views.open(self._node, self._network_digest)
            self._catalog_sent = Cursor()
        self._network_digest = 0  # it describes the agent only until the first update

    def _awaits_catalog(self) -> bool:
        if self._unconfirmed_subscription or self._needs_view() != (self._view is not None):
            return True
        return self._catalog.needs_full(self._catalog_sent) if self._view is None else not self._view.index

    def _lacks_rules_for(self, desired: Desired | None) -> bool:
        """Return whether the agent would start a workload with outdated network policies or subnets."""
        if self._view is not None:  # a new assignment or stop record may bring its job's rules into the view
            if desired and desired.stops and self._catalog.has_stop_records(self._node):
                return True
            return self._view.is_outdated or bool(self._catalog.catalog.policies)
        for assignment in desired.assignments if desired else ():
            if self._catalog_sent.version < self._catalog.urgency.version_to_start(assignment.workload.namespace):
                return True
        return False

    def _catalog_pages(self, until: int | None = None, subscription: int = 0) -> Iterator[CatalogPage]:
        if self._view is not None:
            return self._catalog.view_batches(self._generation, self._view, subscription)
        if self.can_subscribe:
            return self._catalog.batches(self._generation, self._catalog_sent, until, subscription)
        return self._catalog.updates(self._generation, self._catalog_sent, until)

    def _can_push(self) -> bool:
        """If not, the session is marked dirty again when it starts, has caught up, or its node changes."""
        return self._tasks.is_open and not self._is_behind and self._is_current() and not self._is_halted()

    def _changes(self) -> Iterator[Page]:
        desired = self._desired.next()
        if desired is not None:
            desired = replace(desired, committed_status=self._take_acknowledgement(), position=self._position())
        frames = () if desired is None else split_frames(self._for_agent(desired))
        if self._wants_everything or self._awaits_catalog() or self._lacks_rules_for(desired):
            subscription, self._unconfirmed_subscription = self._unconfirmed_subscription, 0
            self._choose_catalog()
            yield from self._catalog_pages(subscription=subscription)
        yield from frames

    def _send_pages(self, pages: Iterator[Page]) -> None:
        """Send pages in order. From the first that is large or would have to wait, a task takes over."""
        try:
            for page in pages:
                if page.more or not self._connection.try_send(page):
                    self._is_behind = True
                    self._tasks.start(partial(self._send_remaining, chain([page], pages)))
                    return
        except Exception as error:  # the caller serves other sessions too
            self._tasks.fail(error)

    async def _send_remaining(self, pages: Iterable[Page]) -> None:
        for page in pages:
            await self._connection.send(page)
            if page.more:
                await asyncio.sleep(0)  # a send may not yield, and heartbeats must be confirmed in between
        self._is_behind = False
        self._mark_dirty()
        self.push_catalog(self._catalog_due)
