"""The direct transport: a fast replacement for aiohttp that passes whole messages and never parses HTTP.

It implements the cluster's network interface over simulated TCP connections and mimics aiohttp's behaviour. A WebSocket
upgrade takes one round trip, a close waits for the peer's close, and a stopping server gives its handlers one second to
finish.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from chaos.sim.channels import HEAD_BYTES, OPENED, Asked, Begun, DirectChannel, lowered
from chaos.sim.direct_server import DirectListening
from chaos.sim.messages import MessageEnd, dial
from chaos.sim.net import Network
from cluster.errors import PortInUse
from cluster.network import Answer, Application, DialFailed, DialRefused, ListenLimits, OnKnock
from cluster.sockets import split_address


class DirectClient:
    """The outgoing connections of one process. Implements the `Client` protocol."""

    def __init__(self, network: Network) -> None:
        self._network = network

    async def dial(
        self, address: str, path: str, *, headers: Mapping[str, str], frame_bytes_max: int, close_s: float
    ) -> DirectChannel:
        """Open a WebSocket; raises DialRefused or DialFailed."""
        end = await self._connect(address)
        try:
            end.send(Asked("GET", path, lowered(headers), upgrade=True), HEAD_BYTES)
            answer: Answer = await end.receive()
        except EOFError:
            raise DialFailed("ServerDisconnectedError") from None
        except TimeoutError:
            raise
        except OSError as error:
            raise DialFailed(_words(error)) from None
        except asyncio.CancelledError:
            end.abort()
            raise
        if answer is not OPENED:
            end.close()
            raise DialRefused(answer.status, answer.headers)
        return DirectChannel(end, frame_bytes_max, close_s)

    async def call(
        self, address: str, method: str, target: str, *, headers: Mapping[str, str], body: bytes | None = None
    ) -> Answer:
        """Make one request; raises DialFailed or another ConnectionError."""
        end = await self._connect(address)
        media = {"content-type": "application/json"} if body is not None else {}
        try:
            asked = Asked(method, target, {**lowered(headers), **media}, body or b"")
            end.send(asked, HEAD_BYTES + len(asked.body))
            return await _whole(end)
        except EOFError:
            raise ConnectionError("ServerDisconnectedError") from None
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionError(_words(error)) from None
        except asyncio.CancelledError:
            end.abort()
            raise
        finally:
            end.close()

    async def stream(self, address: str, target: str, *, headers: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Send a GET request and yield the chunks of the streamed response. Raises OSError or EOFError."""
        end = await self._connect(address)
        try:
            end.send(Asked("GET", target, lowered(headers)), HEAD_BYTES)
            if isinstance(await end.receive(), Answer):
                return  # an error response
            while piece := await end.receive():
                yield piece
        finally:
            end.abort()

    async def _connect(self, address: str) -> MessageEnd:
        host, port = split_address(address)
        try:
            return await dial(self._network, host, port)
        except TimeoutError:
            raise
        except OSError as error:
            refused = isinstance(error, ConnectionRefusedError)
            raise DialFailed(_words(error), nobody_listens=refused) from None


class DirectNetwork:
    """One process's access to the network. Implements the cluster's `Network` protocol."""

    def __init__(self, network: Network) -> None:
        self._network = network

    @asynccontextmanager
    async def client(self, *, connections_max: int = 0, reuse: bool = True) -> AsyncIterator[DirectClient]:
        """Create a client for outgoing connections."""
        yield DirectClient(self._network)

    async def listen(
        self,
        address: str,
        *,
        key: str,
        sockets: Mapping[str, OnKnock] | None = None,
        api: Application | None = None,
        limits: ListenLimits | None = None,
    ) -> DirectListening:
        """Serve a port; raises PortInUse."""
        host, port = split_address(address, key)
        listening = DirectListening(self._network, host, sockets or {}, api, limits or ListenLimits())
        try:
            listening.open(port)
        except OSError as error:
            raise PortInUse(
                f"port {port} ({key} = {address}) is in use: {error}", hint="free it", key=key, address=address
            ) from None
        return listening


async def _whole(end: MessageEnd) -> Answer:
    """Read a response with its complete body."""
    first: Answer | Begun = await end.receive()
    if isinstance(first, Answer):
        return first
    pieces: list[bytes] = []
    while piece := await end.receive():
        pieces.append(piece)
    return Answer(200, b"".join(pieces), first.media, first.headers)


def _words(error: OSError) -> str:
    """Return a short reason, worded as the aiohttp transport words it."""
    return error.strerror.lower() if error.strerror else type(error).__name__
