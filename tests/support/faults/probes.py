"""Probe traffic on every link of a cluster's network, to measure what a backend really does to it.

The probes connect as a cluster does. Every node dials every replica. A replica sends to another only on the connection
that it dialled, and an agent's connection carries both directions.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Awaitable, Callable, Iterable
from itertools import count, permutations
from random import Random
from typing import Any

from chaos.backends.protocols import ApiResponse, Backend
from chaos.cluster_status import StatusReader
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault
from chaos.scenario.schema import fault_schedule, parse_scenario
from cluster.faults.effects import Pair
from scheduler.model.responses.status import ReadinessResponse, StatusResponse
from testbed.polling import eventually
from tests.support.fakes.responses import document_of
from tests.support.traces.emits import validate

REPLICAS = ("n1", "n2", "n3", "n4", "n5")
AGENT = "a1"
NODES = (*REPLICAS, AGENT)
LINKS = frozenset(permutations(NODES, 2))
DIALLED = tuple(sorted(pair for pair in LINKS if pair[1] != AGENT))
PORT = 7100
TIMEOUT_S = 60.0
"""How long to wait for something that must happen. Only a failing test waits this long."""
HEADER = struct.Struct("!III")
"""A message's size, its number, and the number of its connection."""


def scheduled(step: str, id: str = "f1") -> ScheduledFault:
    """Parse a step as a scenario file would contain it, with ``;`` for line breaks."""
    lines = [
        'name = "measure"',
        'duration = "60s"',
        "[[at]]",
        't = "0s"',
        'for = "60s"',
        f'id = "{id}"',
        *step.split(";"),
    ]
    return fault_schedule(parse_scenario("\n".join(lines), "measure.toml"))[0]


class Events:
    """Collects trace events."""

    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []

    def emit(self, kind: str, /, **fields: Any) -> None:
        validate(kind, fields)
        self.events.append((kind, fields))


class FixedRoles:
    """The API of a cluster whose leader is always n1."""

    replicas = REPLICAS

    async def request(self, replica: str, path: str, *, body: Any = None, timeout_s: float) -> ApiResponse:
        rows = [{"id": name, "role": "leader" if name == "n1" else "follower"} for name in REPLICAS]
        status = {"available": True, "leader": "n1", "term": 1, "replicas": rows, "nodes": [{"id": AGENT}]}
        return ApiResponse(200, document_of(ReadinessResponse if path == "/readyz" else StatusResponse, **status))


class _End(asyncio.Protocol):
    """One end of a probe connection."""

    def __init__(self, network: ProbedNetwork, *, accepted: bool) -> None:
        self._network = network
        self._accepted = accepted
        self._buffer = b""
        self.transport: Any = None
        self.closed = False
        network.ends.append(self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        while len(self._buffer) >= HEADER.size:
            size, message, connection = HEADER.unpack_from(self._buffer)
            if len(self._buffer) < size:
                return
            self._buffer = self._buffer[size:]
            self._network.arrived_s[message] = self._network.now_s()
            self._network.arrival.set()
            if self._accepted:
                self._network.accepted[connection] = self


class ProbedNetwork:
    """The nodes of one backend, with a probe on each link. Subclasses place the sockets.

    Attributes:
        slack_s: How much longer than its faults explain a message may take.
    """

    slack_s = TIMEOUT_S

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.engine = Engine(backend, StatusReader(backend.api), Random(1), "run")
        self.ends: list[_End] = []
        self.accepted: dict[int, _End] = {}
        self.arrived_s: dict[int, float] = {}
        self.arrival = asyncio.Event()
        self._sent_s: dict[int, float] = {}
        self._dialled: dict[Pair, tuple[int, _End]] = {}
        self._numbers = count()
        self._servers: list[Any] = []

    def now_s(self) -> float:
        """Read a clock that all nodes share."""
        return asyncio.get_running_loop().time()

    async def on(self, node: str, action: Callable[[], Awaitable[Any]]) -> Any:
        """Run `action`, which creates a socket, on a node."""
        return await action()

    def listen_address(self, replica: str) -> tuple[str, int]:
        raise NotImplementedError

    def dial_address(self, pair: Pair) -> tuple[str, int]:
        return self.listen_address(pair[1])

    async def loss_rate(self, pair: Pair, packets: int) -> float:
        """Send single packets, and return the share that was lost."""
        raise NotImplementedError

    async def listen(self) -> dict[str, int]:
        """Start the replicas' listeners, and return their ports."""
        loop, ports = asyncio.get_running_loop(), {}
        for replica in REPLICAS:
            address = self.listen_address(replica)
            server = await self.on(replica, lambda a=address: loop.create_server(lambda: _End(self, accepted=True), *a))
            self._servers.append(server)
            ports[replica] = server.sockets[0].getsockname()[1]
        return ports

    async def connect(self) -> None:
        """Open a new connection for every link, and check that each link delivers."""
        for pair in DIALLED:
            self._dialled[pair] = await self._dial(pair)
        await self.delays(DIALLED)  # tells the listeners which connection is which
        await self.delays(LINKS)

    async def accepts_new_connection(self, pair: Pair, within_s: float, *, keep: bool = False) -> bool:
        """Return whether a new connection delivers a message in time. With `keep`, it replaces the old one."""
        try:
            async with asyncio.timeout(within_s):
                connection, end = await self._dial(pair)
                message = self._write(end, connection, HEADER.size)
                await eventually(lambda: message in self.arrived_s or end.closed, "a message on a new connection")
        except (TimeoutError, ConnectionError):
            return False
        if keep:
            self._dialled[pair] = connection, end
        else:
            end.transport.close()
        return message in self.arrived_s

    def send(self, links: Iterable[Pair], size: int = HEADER.size) -> dict[Pair, int]:
        """Send a message on each link, and return the messages' numbers."""
        sent = {}
        for link in sorted(links):
            connection, end = self._dialled.get(link) or self._dialled[link[::-1]]
            sent[link] = self._write(end if link in self._dialled else self.accepted[connection], connection, size)
        return sent

    async def delays(self, links: Iterable[Pair], size: int = HEADER.size) -> dict[Pair, float]:
        """Send a message on each link, and return how many seconds each took."""
        sent = self.send(links, size)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                while not all(message in self.arrived_s for message in sent.values()):
                    self.arrival.clear()
                    await self.arrival.wait()
        assert [link for link, message in sent.items() if message not in self.arrived_s] == [], "did not deliver"
        return {link: self.arrived_s[message] - self._sent_s[message] for link, message in sent.items()}

    def broken(self) -> set[Pair]:
        """Return the (dialler, listener) pairs whose connection was closed."""
        return {pair for pair, (_, end) in self._dialled.items() if end.closed}

    async def close(self) -> None:
        await self.engine.heal_all()
        for server in self._servers:
            server.close()
        await asyncio.sleep(0.01)  # lets connections that are being accepted get their transport
        for end in self.ends:
            if end.transport is not None:
                end.transport.abort()
        await asyncio.sleep(0)

    async def _dial(self, pair: Pair) -> tuple[int, _End]:
        loop, address = asyncio.get_running_loop(), self.dial_address(pair)
        _, end = await self.on(pair[0], lambda: loop.create_connection(lambda: _End(self, accepted=False), *address))
        return next(self._numbers), end

    def _write(self, end: _End, connection: int, size: int) -> int:
        message = next(self._numbers)
        self._sent_s[message] = self.now_s()
        if not end.closed:
            end.transport.write(HEADER.pack(size, message, connection).ljust(size, b"\0"))
        return message
