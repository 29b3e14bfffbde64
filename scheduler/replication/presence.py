"""Track which nodes have a session with any replica, so that the others get no new allocations.

This knowledge is local and never committed. Replicas exchange their lists of sessions, so only one of each pair polls.
A list has thousands of nodes and rarely changes, so it has one timestamp, and is decoded only if its bytes differ.
A node gets a timestamp of its own when it leaves a list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from math import inf

import msgspec
from msgspec import Struct

from cluster.constant_functions import always_zero
from cluster.errors import SkerryError
from scheduler.replication.proposals import Peers, decode_rpc

PRESENCE_RPC = "presence"
"""Both the request and the response are the sender's connected nodes, as a MessagePack array."""
POLL_S = 2.0
POLL_TIMEOUT_S = 0.5
ABSENT_S = 6.0
"""A node is absent after this long without a session. It keeps its current allocations."""

_decoder = msgspec.msgpack.Decoder(tuple[str, ...])


class _SessionList(Struct, frozen=True):
    """The nodes that a replica last reported as connected."""

    encoded: bytes
    nodes: tuple[str, ...]
    reported_s: float


class NodePresence:
    """Find the absent nodes.

    Args:
        node: This replica's ID.
        peers: The transport to the other replicas.
        linked: Returns the IDs of the connected peers.
        connected: Returns the nodes that have a session with this replica.
        registered: Returns the IDs of the registered nodes.
        now_s: Monotonic seconds.
        on_change: Called when `absent` changes.
        slack_s: Returns the time to add to a timeout for network latency.

    Attributes:
        absent: The absent nodes, sorted.
    """

    def __init__(
        self,
        *,
        node: str,
        peers: Peers,
        linked: Callable[[], Sequence[str]],
        connected: Callable[[], Iterable[str]],
        registered: Callable[[], Collection[str]],
        now_s: Callable[[], float],
        on_change: Callable[[], None],
        slack_s: Callable[[], float] = always_zero,
    ) -> None:
        self.absent: tuple[str, ...] = ()
        self._node = node
        self._peers = peers
        self._linked = linked
        self._connected = connected
        self._registered = registered
        self._now_s = now_s
        self._on_change = on_change
        self._slack_s = slack_s
        self._lists: dict[str, _SessionList] = {}
        """By replica."""
        self._seen_s: dict[str, float] = {}
        """When each node was last in a list that has since been replaced or has expired."""

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self.poll()
            await asyncio.sleep(POLL_S)

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle a `PRESENCE_RPC` request. Raises BadRpc."""
        self._record(sender, body)
        return self._own_list()

    async def poll(self) -> None:
        """Query the replicas that have not reported recently, and update `absent`."""
        own, now_s = self._own_list(), self._now_s()
        recent = [replica for replica, listed in self._lists.items() if now_s - listed.reported_s < POLL_S / 2]
        await asyncio.gather(*(self._exchange(peer, own) for peer in self._linked() if peer not in recent))
        self._record(self._node, own)
        absent = self._find_absent()
        if absent != self.absent:
            self.absent = absent
            self._on_change()

    def _own_list(self) -> bytes:
        return msgspec.msgpack.encode(tuple(self._connected()))

    async def _exchange(self, peer: str, own: bytes) -> None:
        timeout_s = POLL_TIMEOUT_S + self._slack_s()
        with suppress(SkerryError):  # its previous list expires
            self._record(peer, await self._peers.request(peer, PRESENCE_RPC, own, timeout_s=timeout_s))

    def _record(self, replica: str, encoded: bytes) -> None:
        previous = self._lists.get(replica)
        if previous is not None and previous.encoded == encoded:
            nodes = previous.nodes
        else:
            nodes = decode_rpc(_decoder.decode, encoded)
            if previous is not None:
                self._retire(previous)
        self._lists[replica] = _SessionList(encoded, nodes, self._now_s())

    def _retire(self, listed: _SessionList) -> None:
        for node in listed.nodes:
            if self._seen_s.get(node, -inf) < listed.reported_s:
                self._seen_s[node] = listed.reported_s

    def _find_absent(self) -> tuple[str, ...]:
        now_s, unlisted = self._now_s(), set(self._registered())
        for replica, listed in list(self._lists.items()):
            if now_s - listed.reported_s < ABSENT_S:
                unlisted.difference_update(listed.nodes)
            else:
                self._retire(self._lists.pop(replica))
        # A node that is new to this replica gets the whole window.
        return tuple(node for node in sorted(unlisted) if now_s - self._seen_s.setdefault(node, now_s) >= ABSENT_S)
