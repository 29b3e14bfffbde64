"""Redirect agents to the replica that owns their node's shard.

This is only a preference: any replica can serve any node. A session is redirected after `REDIRECT_AFTER_S` if the owner
is reachable. The agent keeps the session until it has a connection to the owner, because a failed dial could cost its
lease. An agent that stays or comes back probably cannot reach its owner, so the delay doubles each time.

In a large cluster, moving every session would take minutes of CPU time. A replica there only sheds the sessions that
exceed its share, and sends them to the peer with the most room. A replica without a shard, such as the leader of many
replicas, sheds all its sessions.

Crashes can follow each other faster than that. If they piled the sessions up on one replica and it crashed too, its
agents might not all reconnect within a lease. So each agent is told its *fallback* in advance: the peer to dial first.
The fallbacks are chosen so that a crash leaves the peers with equally many sessions.

A replica that makes no progress could still renew its agents' leases, but would tell them of no new work. It ends their
sessions without naming an owner, because its own view of the owners is out of date.

A replica that is stopping *drains* its sessions first, if it has very many. It renews their leases until each is
redirected, so a rolling restart does not depend on how fast thousands of agents can reconnect at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import cycle, islice
from typing import Protocol

from cluster.constant_functions import always_empty, always_zero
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
SHARE_TOLERANCE = 1.1
"""With more than `LARGE_SHARE` nodes per owner, a replica keeps its sessions unless it has this multiple of that."""
UNDRAINED_MAX = 500
"""This many agents reconnect within seconds, so a stopping replica does not wait for them."""
DRAIN_S_MAX = 270.0
"""Enough for 10,000 sessions, and shorter than the stop timeout of the systemd unit."""
DRAIN_REFUSALS_MAX = 3
"""A drain gives up after this many polls in a row in which no peer admits agents, as when all replicas stop."""


class Closable(Protocol):
    """An agent session on this replica."""

    async def end(self, reason: str, address: str = "", owner: str = "") -> None:
        """Send `Goodbye` and close."""
        ...

    async def ask_to_move(self, reason: str, address: str, owner: str) -> None:
        """Send an optional `Goodbye`, and keep serving the session."""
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
        """Node to (session, time in seconds when it was first seen or last redirected)."""
        self._redirected: dict[str, tuple[str, int]] = {}
        """Node to (owner it was redirected to, number of redirects)."""

    def due(
        self,
        sessions: Mapping[str, object],
        owner_of: Callable[[str], str | None],
        targets: Sequence[str],
        now_s: float,
        limit: int = REDIRECTS_MAX,
    ) -> list[tuple[str, str]]:
        """Return up to `limit` (node, owner) pairs that are due for a redirect.

        Args:
            sessions: This replica's sessions, by node.
            owner_of: Returns the replica that should serve a node.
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
                self._since[node] = (session, now_s)
                redirects.append((node, owner))
                if len(redirects) >= limit:
                    break
        return redirects

    def drop_closed(self, sessions: Mapping[str, object]) -> None:
        """Forget the nodes that are not in `sessions`."""
        self._since = {node: since for node, since in self._since.items() if node in sessions}


async def _all_admit(peers: Sequence[str]) -> Mapping[str, int]:
    return dict.fromkeys(peers, REDIRECTS_MAX)


class Redirector:
    """Periodically redirect this replica's sessions to their owners.

    Args:
        sessions: Returns this replica's sessions, by node.
        owner_of: Returns the committed owner of a node.
        targets: Returns the peers with healthy links in both directions.
        now_s: Monotonic seconds.
        peers: Returns all other replicas.
        share: Returns this replica's number of sessions if they were spread evenly over the owners.
        address_of: Returns the link address of a replica, or "".
        is_left_behind: Returns whether this replica makes no progress while the cluster does.
        is_stuck: Returns whether it does not advance at all.
        disconnected: Returns the number of nodes that have no session with any replica, but are not lost yet.
        admitting: Asks peers whether they admit agents. Returns those that do, each with its *room*: its share minus
            its sessions.
    """

    def __init__(
        self,
        *,
        sessions: Callable[[], Mapping[str, Closable]],
        owner_of: Callable[[str], str | None],
        targets: Callable[[], Sequence[str]],
        now_s: Callable[[], float],
        peers: Callable[[], Sequence[str]] = always_empty,
        share: Callable[[], float] = always_zero,
        address_of: Callable[[str], str] = lambda _: "",
        is_left_behind: Callable[[], bool] = lambda: False,
        is_stuck: Callable[[], bool] = lambda: False,
        disconnected: Callable[[], int] = always_zero,
        admitting: Callable[[Sequence[str]], Awaitable[Mapping[str, int]]] = _all_admit,
    ) -> None:
        self._admitting = admitting
        self.is_draining = False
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
        self._moves: dict[str, tuple[str, float]] = {}
        """Node to (replica it was redirected to, time in seconds by which it should have a session again)."""
        self._peers = peers
        self._fallbacks: list[tuple[str, str]] = []
        """Each peer's ID and address, once for each percent of this replica's sessions that it should get."""

    def fallback_of(self, node: str) -> tuple[str, str] | None:
        """Return the ID and address of the peer that a node should dial if this replica fails, or None for any."""
        return self._fallbacks[zlib.crc32(node.encode()) % len(self._fallbacks)] if self._fallbacks else None

    def _plan_fallbacks(self, room: Mapping[str, int]) -> list[tuple[str, str]]:
        """Divide this replica's sessions among the peers, so that all would have the same room."""
        sessions = len(self._sessions())
        if not room or not sessions:
            return []
        if len(self._peers()) == 2:
            # A quorum without this replica needs both. So one that is down must return first, and is empty then.
            room = {peer: room.get(peer, round(self._share())) for peer in self._peers()}
        room_after = (sum(room.values()) - sessions) / len(room)
        gains = {peer: max(0, room[peer] - room_after) for peer in room}
        fallbacks = []
        for peer, gain in gains.items():
            fallbacks += [(peer, self._address_of(peer))] * round(100 * gain / sum(gains.values()))
        return fallbacks

    def reconnecting(self) -> tuple[str, ...]:
        """Return the nodes that were just redirected, and may not have their next session yet."""
        now_s = self._now_s()
        return tuple(node for node, (_, by_s) in self._moves.items() if now_s < by_s)

    async def run(self) -> None:
        """Redirect sessions until cancelled."""
        redirects: Sequence[tuple[str, str]] = ()
        while True:
            if len(redirects) < REDIRECTS_MAX:  # a full batch has taken as long as a poll
                await asyncio.sleep(POLL_S)
            self._moves = {node: self._moves[node] for node in self.reconnecting()}
            if self._is_left_behind():
                redirects = ()
                await self._shed_sessions()
                continue
            room = await self._admitting(self._targets()) if self._share() > LARGE_SHARE else {}
            self._fallbacks = self._plan_fallbacks(room)
            redirects = await self._due_redirects(room)
            await self._redirect(redirects)

    async def _due_redirects(self, room: Mapping[str, int]) -> list[tuple[str, str]]:
        """Return the (node, replica) pairs to redirect now."""
        share, sessions = self._share(), self._sessions()
        dialing = Counter(replica for node, (replica, _) in self._moves.items() if node in sessions)
        staying = len(sessions) - dialing.total()
        is_balanced = share > LARGE_SHARE and staying <= SHARE_TOLERANCE * share
        if is_balanced or self.is_draining:
            self._policy.drop_closed(sessions)
            return []
        targets = () if self._must_wait() else self._targets()
        if share > LARGE_SHARE:
            # A peer that the agents cannot reach remains the emptiest, and must not keep them from the others.
            room = {peer: room[peer] - dialing[peer] for peer in room if dialing[peer] < REDIRECTS_MAX}
            emptiest = max((peer for peer in room if room[peer] > 0), key=room.__getitem__, default=None)
            # Any more would overfill the peer or leave room here, and the sessions would come back.
            limit = min(REDIRECTS_MAX, max(room.values(), default=0), staying - round(share))
            return self._policy.due(self._sessions(), lambda _: emptiest, targets, self._now_s(), limit)
        if len(self._sessions()) > UNDRAINED_MAX:  # a draining owner must not get its agents back
            targets = list(await self._admitting(targets))
        return self._policy.due(self._sessions(), self._owner_of, targets, self._now_s())

    @property
    def needs_drain(self) -> bool:
        """Whether this replica has too many sessions to end them all at once."""
        return len(self._sessions()) > UNDRAINED_MAX

    async def drain(self) -> None:
        """Redirect all but `UNDRAINED_MAX` sessions to the peers, within `DRAIN_S_MAX`.

        The replica still admits agents. One that comes back may reach no other replica, so it stays until the end.
        """
        self.is_draining = True
        end_s, refusals = self._now_s() + DRAIN_S_MAX, 0
        redirected: dict[str, str] = {}
        while self._now_s() < end_s and refusals < DRAIN_REFUSALS_MAX:
            targets = await self._admitting(self._targets())
            refusals = 0 if targets else refusals + 1
            remaining = [node for node in self._sessions() if node not in redirected]
            if len(remaining) <= UNDRAINED_MAX:
                return
            # The disconnected nodes may be dead. Waiting for them must leave enough time for the remaining sessions.
            has_time = end_s - self._now_s() > 2 * len(remaining) * REDIRECT_INTERVAL_S
            if not targets or (has_time and self._must_wait()):
                await asyncio.sleep(POLL_S)
                continue
            redirects = list(zip(remaining[:REDIRECTS_MAX], cycle(targets)))
            redirected.update(redirects)
            await self._redirect(redirects)

    def _must_wait(self) -> bool:
        """Return whether a redirected node would compete for a session with nodes whose leases are running out."""
        return self._disconnected() > REDIRECTS_MAX

    async def _redirect(self, redirects: Sequence[tuple[str, str]]) -> None:
        """Send nodes to other replicas, one (node, replica) pair after another."""
        sessions = {node: self._sessions()[node] for node, _ in redirects}
        async with asyncio.TaskGroup() as group:
            for node, replica in redirects:
                self._moves[node] = replica, self._now_s() + RECONNECT_S
                redirect = sessions[node].end if self.is_draining else sessions[node].ask_to_move
                group.create_task(redirect(self._reason(node, replica), self._address_of(replica), replica))
                await asyncio.sleep(REDIRECT_INTERVAL_S)

    def _reason(self, node: str, replica: str) -> str:
        if self.is_draining:
            return "draining"
        return f"owner is {replica}" if replica == self._owner_of(node) else "rebalancing"

    async def _shed_sessions(self) -> None:
        """Make agents connect to another replica.

        A replica that still advances may only be overloaded. Its agents leave gradually, until it has caught up, or
        they would overload the next replica.
        """
        sessions = self._sessions()
        count = len(sessions) if self._is_stuck() else REDIRECTS_MAX
        await end_sessions(list(islice(sessions.values(), count)), "this replica makes no progress")
