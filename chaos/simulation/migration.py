"""The simulated side of a live migration: no TLS, and a buffer in place of the socket to the driver."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping
from typing import Any, cast

from cluster.net.interfaces import Channel, Client, Listening, Network

POLL_S = 0.01


class SimStream:
    """A `Stream` that both sides poll. It is its own descriptor, because the simulated socket encodes nothing."""

    def __init__(self) -> None:
        self.fd = cast(int, self)
        self.data = bytearray()
        self.ended = False

    async def read(self) -> bytes:
        """Return what the driver has written."""
        while not self.data and not self.ended:  # noqa: ASYNC110 - the writer is another simulated process
            await asyncio.sleep(POLL_S)
        data, self.data = bytes(self.data), bytearray()
        return data

    async def write(self, data: bytes) -> None:
        """Pass data to the driver."""
        self.data += data

    def end_reading(self) -> None:
        """Mark the end of the data."""
        self.ended = True

    end_writing = end_reading

    def close(self) -> None:
        """Do nothing."""


class SimEndpoint:
    """An `Endpoint` whose certificate names its machine, since simulated nodes share their addresses."""

    def __init__(self, machine: str, network: Network, token: bytes) -> None:
        self.certificate = f"{machine}/{token.hex()}".encode()
        self._machine = machine
        self._network = network

    def server_context(self, peer: bytes) -> None:
        """Return no context."""

    def network(self, peer: bytes) -> Network:
        """Return the machine's network, with every address leading to the peer."""
        return cast(Network, _Link(self._network, self._machine, peer.decode().partition("/")[0]))

    def stream(self) -> SimStream:
        """Return a new stream."""
        return SimStream()


class _Link:
    """The parts of `Network` and `Client` that a transfer uses."""

    def __init__(self, network: Network, own: str, peer: str) -> None:
        self._network, self._own, self._peer = network, own, peer
        self._client: Client

    async def listen(self, address: str, **options: Any) -> Listening:
        return await self._network.listen(f"{self._own}:0", **options)

    @contextlib.asynccontextmanager
    async def client(self) -> AsyncIterator[_Link]:
        async with self._network.client() as self._client:
            yield self

    async def dial(self, address: str, path: str, *, headers: Mapping[str, str], **limits: Any) -> Channel:
        return await self._client.dial(f"{self._peer}:{address.rpartition(':')[2]}", path, headers=headers, **limits)
