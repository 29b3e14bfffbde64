"""Transports on ephemeral ports, and a TCP relay that can cut either direction, for link tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from cluster.identity.principal import Gate
from cluster.net.tcp import AiohttpNetwork, Listener, listen, make_handler
from cluster.runtime.clock import SystemClock
from cluster.runtime.rng import SeededRng
from cluster.telemetry.trace import Tracer, file_tracer
from raft.messages import Append, AppendReply, Entry, Message
from raft.transport.transport import LinkIdentity, PeerTransport
from testbed.polling import eventually
from tests.support.relay import Relay

TOKEN = "a-token-for-tests"
DEADLINE_S = 8.0


class Member:
    """One replica's transport, and the messages that it received."""

    def __init__(self, node: str, *, store_id: str = "", cluster: str = "bed") -> None:
        self.node = node
        self.store_id = store_id or f"{ord(node[-1]):032x}"
        self.cluster = cluster
        self.cluster_id = ""
        self.retired: tuple[str, ...] = ()
        self.token = TOKEN
        self.port = 0
        self.heard: list[tuple[str, Message]] = []
        self.gone: list[str] = []
        self.served: list[tuple[str, str, bytes]] = []
        self.hold: asyncio.Event | None = None
        self.serve_error: Exception | None = None
        self.trace_dir: Path | None = None
        self.heartbeat_sample = 1
        self.routine: tuple[str, ...] = ()
        self.lives = 0
        self.tracer: Tracer
        self.links: PeerTransport
        self.listener: Listener | None = None
        self._task: asyncio.Task[None] | None = None

    async def listen_first(self) -> None:
        """Bind a port before the peers' addresses are configured."""
        self.listener = await listen(self._handle, f"127.0.0.1:{self.port}", key="replica.listen_links")
        self.port = self.listener.port

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        return await make_handler(self.links.sockets())(request)

    def start(self, addresses: dict[str, str]) -> None:
        self.lives += 1
        self.tracer = file_tracer(
            self.node,
            self.trace_dir,
            SystemClock(),
            incarnation=f"{self.lives:02x}{ord(self.node[-1]):06x}",
            heartbeat_sample=self.heartbeat_sample,
        )
        self.links = PeerTransport(
            identity=LinkIdentity(
                self.node,
                self.store_id,
                self.cluster,
                lambda: self.cluster_id,
                retired=lambda: self.retired,
            ),
            peers=addresses,
            gate=Gate("", self.token),
            tracer=self.tracer,
            clock=SystemClock(),
            rng=SeededRng(self.lives),
            deliver=lambda sender, message, store: self.heard.append((sender, message)),
            serve=self._serve,
            network=AiohttpNetwork(),
            on_peer_down=lambda peer, is_refused: self.gone.append(peer) if is_refused else None,
            requests_max=4,
        )
        for method in self.routine:
            self.links.trace_by_sampling(method)
        self._task = asyncio.create_task(self.links.run())

    async def _serve(self, sender: str, method: str, body: bytes) -> bytes:
        self.served.append((sender, method, body))
        if self.hold is not None:
            await self.hold.wait()
        if self.serve_error is not None:
            raise self.serve_error
        return method.encode() + b":" + body

    async def stop(self) -> None:
        if self._task is not None:
            await self.links.close()
            await self._task
            self._task = None
        if self.listener is not None:
            await self.listener.close()
            self.listener = None
        self.tracer.close()

    def indexes(self, sender: str) -> list[int]:
        """Return the `prev_index` of every Append received from `sender`."""
        return [m.prev_index for s, m in self.heard if s == sender and isinstance(m, Append)]


def append(number: int, entries: int = 0) -> Append:
    return Append(1, number, 1, 0, 0, tuple(Entry(1, number + 1 + i, 1, b"x" * 100) for i in range(entries)))


def reply(number: int) -> AppendReply:
    return AppendReply(1, True, number, 0, 0, 0)


@asynccontextmanager
async def pair(*, relayed: bool = False, **overrides: Any) -> AsyncIterator[tuple[Member, Member, dict[str, Relay]]]:
    """Connect n1 and n2. With `relayed`, each dials the other through the relay ``n1~n2`` or ``n2~n1``."""
    one, two = Member("n1"), Member("n2")
    for name, value in overrides.items():
        setattr(one, name, value)
        setattr(two, name, value)
    relays: dict[str, Relay] = {}
    for member in (one, two):
        await member.listen_first()
    for source, target in ((one, two), (two, one)):
        relay = Relay(lambda target=target: target.port)  # type: ignore[misc]
        if relayed:
            await relay.start()
        relays[f"{source.node}~{target.node}"] = relay
    ports = {"n1~n2": two.port, "n2~n1": one.port}
    if relayed:
        ports = {name: relay.port for name, relay in relays.items()}
    one.start({"n1": "127.0.0.1:1", "n2": f"127.0.0.1:{ports['n1~n2']}"})
    two.start({"n2": "127.0.0.1:1", "n1": f"127.0.0.1:{ports['n2~n1']}"})
    try:
        yield one, two, relays
    finally:
        for member in (one, two):
            await member.stop()
        for relay in relays.values():
            await relay.stop()


def is_up(member: Member, peer: str) -> bool:
    link = member.links._links.get(peer)
    return peer in member.links._addresses and link is not None and link.connected


async def both_up(one: Member, two: Member) -> None:
    await eventually(lambda: is_up(one, two.node) and is_up(two, one.node), "both links are up")
