"""Redirect agents to the replica that owns their node's shard.

This is only a preference: any replica can serve any node. A session is redirected after `REDIRECT_AFTER_S` if the owner
is reachable. An agent that comes back probably cannot reach its owner, so the delay doubles each time.

In a large cluster, moving every session would take minutes of CPU time. A replica there only sheds the sessions that
exceed its share. A replica without a shard, such as the leader of many replicas, sheds them all.

A replica that makes no progress could still renew its agents' leases, but would tell them of no new work. It ends their
sessions without naming an owner, because its own view of the owners is out of date.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Protocol

from cluster.constant_functions import always_zero
from scheduler.sessions.connection import CLOSES_PER_ITERATION

POLL_S = 1.0
REDIRECT_AFTER_S = 10.0
REDIRECT_AFTER_S_MAX = 640.0
REDIRECTS_MAX = 50
"""Maximum number of redirects per poll, so that a large shard moves gradually."""
REDIRECT_INTERVAL_S = POLL_S / REDIRECTS_MAX
"""Delay between two redirects. Each makes the owner send a node's full desired state."""
RECONNECT_S = 5.0
"""How long a redirected node still counts as connected. It includes a failed dial of the owner."""
LARGE_SHARE = 100
SHARE_TOLERANCE = 1.2
"""With more than `LARGE_SHARE` nodes per owner, a replica keeps its sessions unless it has this multiple of that."""


class Closable(Protocol):
    """An agent session on this replica."""

    async def end(self, reason: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close."""
        ...


async def end_sessions(sessions: Sequence[Closable], reason: str, *, timeout_s: float | None = None) -> None:
    """End sessions, a few in each event loop iteration. `timeout_s` applies to each, so none is left out."""

    async def end(session: Closable) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await session.end(reason)

    async with asyncio.TaskGroup() as group:
        for number, session in enumerate(sessions, 1):
            group.create_task(end(session))
            if number % CLOSES_PER_ITERATION == 0:
                await asyncio.sleep(0)


class RedirectPolicy:
    """Decide which sessions to redirect, with exponential backoff per node. Does no I/O."""

    def __init__(self) -> None:
        self._since: dict[str, tuple[object, float]] = {}
        """Node to (session, time first seen in seconds)."""
        self._redirected: dict[str, tuple[str, int]] = {}
        """Node to (owner it was redirected to, number of redirects)."""

    def due(
        self,
        sessions: Mapping[str, object],
        owner_of: Callable[[str], str | None],
        targets: Sequence[str],
        now_s: float,
    ) -> list[tuple[str, str]]:
        """Return up to `REDIRECTS_MAX` (node, owner) pairs that are due for a redirect.

        Args:
            sessions: This replica's sessions, by node.
            owner_of: Returns the owner of a node.
            targets: The peers that are reachable now.
        """
        self.drop_closed(sessions)
        redirects: list[tuple[str, str]] = []
        for node, session in sessions.items():
            known = self._since.get(node)
            if known is None or known[0] is not session:
                self._since[node] = known = (session, now_s)
            owner = owner_of(node)
            if owner is None or owner not in targets:
                continue
            before, times = self._redirected.get(node, ("", 0))
            times = times if before == owner else 0
            if now_s - known[1] >= min(REDIRECT_AFTER_S * 2.0 ** min(times, 16), REDIRECT_AFTER_S_MAX):
                self._redirected[node] = (owner, times + 1)
                redirects.append((node, owner))
                if len(redirects) >= REDIRECTS_MAX:
                    break
        return redirects

    def drop_closed(self, sessions: Mapping[str, object]) -> None:
        """Forget the nodes that are not in `sessions`."""
        self._since = {node: since for node, since in self._since.items() if node in sessions}


class Redirector:
    """Periodically redirect this replica's sessions to their owners.

    Args:
        sessions: Returns this replica's sessions, by node.
        owner_of: Returns the committed owner of a node.
        targets: Returns the peers with healthy links in both directions.
        now_s: Monotonic seconds.
        share: Returns this replica's number of sessions if they were spread evenly over the owners.
        address_of: Returns the link address of a replica, or "".
        is_left_behind: Returns whether this replica makes no progress while the cluster does.
        is_stuck: Returns whether it does not advance at all.
        disconnected: Returns the number of nodes that have no session with any replica, but are not lost yet.
    """

    def __init__(
        self,
        *,
        sessions: Callable[[], Mapping[str, Closable]],
        owner_of: Callable[[str], str | None],
        targets: Callable[[], Sequence[str]],
        now_s: Callable[[], float],
        share: Callable[[], float] = always_zero,
        address_of: Callable[[str], str] = lambda _: "",
        is_left_behind: Callable[[], bool] = lambda: False,
        is_stuck: Callable[[], bool] = lambda: False,
        disconnected: Callable[[], int] = always_zero,
    ) -> None:
        self._disconnected = disconnected
        self._is_left_behind = is_left_behind
        self._is_stuck = is_stuck
        self._address_of = address_of
        self._share = share
        self._sessions = sessions
        self._owner_of = owner_of
        self._targets = targets
        self._now_s = now_s
        self._policy = RedirectPolicy()
        self._reconnect_by_s: dict[str, float] = {}

    def reconnecting(self) -> tuple[str, ...]:
        """Return the nodes that were just redirected, and may not have their next session yet."""
        now_s = self._now_s()
        return tuple(node for node, by_s in self._reconnect_by_s.items() if now_s < by_s)

    async def run(self) -> None:
        """Redirect sessions until cancelled."""
        while True:
            await asyncio.sleep(POLL_S)
            self._reconnect_by_s = {node: self._reconnect_by_s[node] for node in self.reconnecting()}
            if self._is_left_behind():
                await self._shed_sessions()
                continue
            share = self._share()
            is_balanced = share > LARGE_SHARE and len(self._sessions()) <= SHARE_TOLERANCE * share
            # A redirected node would compete for a session with the nodes whose leases are running out.
            if is_balanced or self._disconnected() > REDIRECTS_MAX:
                self._policy.drop_closed(self._sessions())
                continue
            sessions = dict(self._sessions())
            async with asyncio.TaskGroup() as group:
                for node, owner in self._policy.due(sessions, self._owner_of, self._targets(), self._now_s()):
                    self._reconnect_by_s[node] = self._now_s() + RECONNECT_S
                    group.create_task(sessions[node].end(f"owner is {owner}", self._address_of(owner), owner))
                    await asyncio.sleep(REDIRECT_INTERVAL_S)

    async def _shed_sessions(self) -> None:
        """Make agents connect to another replica.

        A replica that still advances may only be overloaded. Its agents leave gradually, until it has caught up, or
        they would overload the next replica.
        """
        sessions = self._sessions()
        count = len(sessions) if self._is_stuck() else REDIRECTS_MAX
        await end_sessions(list(islice(sessions.values(), count)), "this replica makes no progress")
