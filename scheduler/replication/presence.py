"""Track which nodes have a lease and a session with any replica, so that the others get no new allocations.

This knowledge is local and never committed. Replicas exchange their lists of sessions, so only one of each pair polls.
A list has thousands of nodes and rarely changes, so it has one timestamp, and is decoded only if its bytes differ.
A node gets a timestamp of its own when it leaves a list.

A list counts for a fixed time, and has only nodes whose leases last longer than that. So a node is absent before its
lease expires. Asking the leader would not achieve that: a new one does not know when the leases end.

Two replicas that cannot reach each other may both reach the leader, so one can renew a node's lease while the other
plans its work. A replica that gets no list from another one therefore asks the remaining replicas to relay their
copies. A copy carries its age, so that relaying never extends the time for which a list counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import filterfalse
from math import ceil, inf
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster.constant_functions import always_zero
from cluster.errors import SkerryError
from cluster.runtime.clock import Wakeup
from scheduler.replication.proposals import Peers, decode_rpc

PRESENCE_RPC = "presence"
"""Both the request and the response are the sender's connected nodes, as a MessagePack array."""
RELAY_RPC = "relay-presence"
"""The request is an array of replica IDs. The response maps those whose lists are known to a `RelayedList`."""
POLL_S = 2.0
POLL_TIMEOUT_S = 0.5
ABSENT_S = 6.0
"""A node is absent after this long without a session. It keeps its current allocations."""
FULL_WINDOW_LEASE_S = 10.0
"""With a shorter lease, `POLL_S`, `ABSENT_S` and the following times shrink in proportion."""
MARGIN_S = 0.5
"""Allows for the delays of a renewal, a list and a plan."""
AWAITED_S = 20.0
"""How long a node may take to reconnect. Its loss alone would be no limit: it may use a replica that is not linked."""
POLL_GAP_S = 0.2
"""The shortest time between two polls while absent nodes return."""
POLL_GAP_S_PER_NODE = 0.0002
"""A poll visits every node. In a large cluster, frequent polls would take the CPU from the nodes that reconnect."""


class RelayedList(Struct, frozen=True, array_like=True):
    """A replica's encoded list, and how long ago the relaying replica's copy began to count."""

    encoded: bytes
    age_ms: Annotated[int, Meta(ge=0)]


_decoder = msgspec.msgpack.Decoder(tuple[str, ...])
_relayed_decoder = msgspec.msgpack.Decoder(dict[str, RelayedList])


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
        others: Returns the IDs of the other replicas.
        linked: Returns the IDs of the connected peers.
        connected: Returns the nodes that have a session with this replica, and `lease_left_s_min` of their lease.
        registered: Returns the IDs of the registered nodes.
        now_s: Monotonic seconds.
        on_change: Called when `absent` or `awaited` changes.
        slack_s: Returns the time to add to a timeout for network latency.
        lease_s: The configured lease duration.
        age_s: Returns how long ago a node first registered.
    """

    def __init__(
        self,
        *,
        node: str,
        peers: Peers,
        others: Callable[[], Sequence[str]],
        linked: Callable[[], Sequence[str]],
        connected: Callable[[], Iterable[str]],
        registered: Callable[[], Collection[str]],
        now_s: Callable[[], float],
        on_change: Callable[[], None],
        slack_s: Callable[[], float] = always_zero,
        lease_s: float = FULL_WINDOW_LEASE_S,
        age_s: Callable[[str], float] = lambda node: 0.0,
    ) -> None:
        self._scale = min(1.0, lease_s / FULL_WINDOW_LEASE_S)
        self.lease_left_s_min = (ABSENT_S + MARGIN_S) * self._scale
        self._age_s = age_s
        self._absent: tuple[str, ...] = ()
        self._absent_set: frozenset[str] = frozenset()
        self.awaited: tuple[str, ...] = ()
        """The absent nodes that may still be reconnecting."""
        self._all_absent_s = -inf
        self._valid_until_s = -inf
        self._node_count = 0
        """`_absent` is valid until that time, and for this number of registered nodes."""
        self._has_news = False
        """Whether an absent node has returned, which all replicas should learn at once."""
        self._woken = Wakeup()
        self._node = node
        self._peers = peers
        self._others = others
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

    @property
    def absent(self) -> tuple[str, ...]:
        """The absent nodes, sorted. It does not wait for the next poll, which may come after a lease has expired."""
        if self._now_s() >= self._valid_until_s or len(self._registered()) != self._node_count:
            self._refresh()
        return self._absent

    def note_renewed(self, node: str) -> None:
        """Note that a node was granted a lease through this replica."""
        if node in self._absent_set or self._now_s() >= self._valid_until_s:
            self._has_news = True
            self._woken.set()

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            started_s = self._now_s()
            await self.poll()
            # A poll that waits for a broken link must not delay the next: a relayed list has to last for two intervals.
            polled_s = self._now_s() - started_s
            gap_s = min(max(POLL_GAP_S, self._node_count * POLL_GAP_S_PER_NODE), POLL_S)
            await asyncio.sleep(gap_s * self._scale)
            await self._woken.wait(max(0.0, (POLL_S - gap_s) * self._scale - polled_s))

    async def serve(self, sender: str, body: bytes) -> bytes:
        """Handle a `PRESENCE_RPC` request. Raises BadRpc."""
        self._record(sender, body, self._now_s())
        return self._own_list()

    async def serve_relay(self, sender: str, body: bytes) -> bytes:
        """Handle a `RELAY_RPC` request. Raises BadRpc."""
        wanted, now_s = decode_rpc(_decoder.decode, body), self._now_s()
        copies = {
            replica: RelayedList(listed.encoded, ceil((now_s - listed.reported_s) * 1000))
            for replica, listed in self._lists.items()
            if replica in wanted
        }
        return msgspec.msgpack.encode(copies)

    async def poll(self) -> None:
        """Query the replicas that have not reported recently, and update `absent`."""
        own, now_s = self._own_list(), self._now_s()
        self._record(self._node, own, now_s)
        recent_s = 0.0 if self._has_news else POLL_S * self._scale / 2
        self._has_news = False
        recent = [replica for replica, listed in self._lists.items() if now_s - listed.reported_s < recent_s]
        await asyncio.gather(*(self._exchange(peer, own) for peer in self._linked() if peer not in recent))
        heard = [replica for replica, listed in self._lists.items() if replica in recent or listed.reported_s >= now_s]
        if missing := [replica for replica in self._others() if replica not in heard]:
            await asyncio.gather(*(self._fetch_relayed(peer, missing) for peer in self._linked() if peer in heard))
        self._refresh()

    def _own_list(self) -> bytes:
        return msgspec.msgpack.encode(tuple(self._connected()))

    async def _exchange(self, peer: str, own: bytes) -> None:
        with suppress(SkerryError):  # its list is then missing
            encoded = await self._request(peer, PRESENCE_RPC, own)
            self._record(peer, encoded, self._now_s())

    async def _fetch_relayed(self, peer: str, missing: Sequence[str]) -> None:
        # Ages count back from the request. From the response, a list would gain the delay of every hop.
        asked_s = self._now_s()
        with suppress(SkerryError):  # the previous lists expire
            response = await self._request(peer, RELAY_RPC, msgspec.msgpack.encode(missing))
            for replica, copy in decode_rpc(_relayed_decoder.decode, response).items():
                reported_s = asked_s - copy.age_ms / 1000
                is_newer = replica not in self._lists or reported_s > self._lists[replica].reported_s
                if replica in missing and is_newer:
                    self._record(replica, copy.encoded, reported_s)

    async def _request(self, peer: str, method: str, body: bytes) -> bytes:
        return await self._peers.request(peer, method, body, timeout_s=POLL_TIMEOUT_S + self._slack_s())

    def _record(self, replica: str, encoded: bytes, reported_s: float) -> None:
        previous = self._lists.get(replica)
        if previous is not None and previous.encoded == encoded:
            nodes = previous.nodes
        else:
            nodes = decode_rpc(_decoder.decode, encoded)
            if previous is not None:
                self._retire(previous)
        self._lists[replica] = _SessionList(encoded, nodes, reported_s)
        if self._absent and (returned := self._absent_set.intersection(nodes)):
            self._note_returned(returned, reported_s)

    def _note_returned(self, returned: frozenset[str], reported_s: float) -> None:
        """Remove nodes from `absent` without examining all others. While thousands reconnect, every list has some."""
        if len(self._absent) == self._node_count:  # the first return after an outage makes all others awaited
            self._refresh()
            return
        self._absent = tuple(filterfalse(returned.__contains__, self._absent))
        self.awaited = tuple(filterfalse(returned.__contains__, self.awaited))
        self._absent_set -= returned
        self._valid_until_s = min(self._valid_until_s, reported_s + self._window_s())
        self._on_change()

    def _window_s(self) -> float:
        return ABSENT_S * self._scale + self._slack_s()

    def _retire(self, listed: _SessionList) -> None:
        for node in listed.nodes:
            if self._seen_s.get(node, -inf) < listed.reported_s:
                self._seen_s[node] = listed.reported_s

    def _refresh(self) -> None:
        now_s, unlisted = self._now_s(), set(self._registered())
        if len(self._absent) == self._node_count:  # after a start or an outage, the nodes return one by one
            self._all_absent_s = now_s
        self._node_count = len(unlisted)
        window_s = self._window_s()
        oldest_s = now_s
        for replica, listed in list(self._lists.items()):
            if now_s - listed.reported_s < window_s:
                unlisted.difference_update(listed.nodes)
                oldest_s = min(oldest_s, listed.reported_s)
            else:
                self._retire(self._lists.pop(replica))
        absent = []
        for node in sorted(unlisted):
            if node not in self._seen_s:  # a node that has just joined need not wait for a poll
                self._seen_s[node] = now_s - self._age_s(node)
            if now_s - self._seen_s[node] < window_s:
                oldest_s = min(oldest_s, self._seen_s[node])
            else:
                absent.append(node)
        self._valid_until_s = oldest_s + window_s
        since_s = now_s - AWAITED_S * self._scale
        awaited = tuple(node for node in absent if max(self._seen_s[node], self._all_absent_s) > since_s)
        if tuple(absent) != self._absent or awaited != self.awaited:
            self.awaited = awaited
            self._absent, self._absent_set = tuple(absent), frozenset(absent)
            self._on_change()
