"""The direct transport: a fast replacement for aiohttp that passes whole messages and never parses HTTP.

It implements the cluster's network interface over simulated TCP connections and mimics aiohttp's behaviour. A WebSocket
upgrade takes one round trip, a close waits for the peer's close, and a stopping server gives its handlers one second to
finish.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from chaos.sim.channels import HEAD_BYTES, UPGRADED, WireRequest, StreamHead, DirectChannel, lowercase_headers
from chaos.sim.direct_server import DirectServer
from chaos.sim.messages import MessageEndpoint, dial
from chaos.sim.net import SimNetwork
from cluster.errors import PortInUse
from cluster.network import Response, Application, DialFailed, DialRefused, ListenLimits, UpgradeHandler
from cluster.sockets import split_address


class DirectClient:
    """The outgoing connections of one process. Implements the `Client` protocol."""

    def __init__(self, network: SimNetwork) -> None:
        self._network = network

    async def dial(
        self, address: str, path: str, *, headers: Mapping[str, str], frame_bytes_max: int, close_s: float
    ) -> DirectChannel:
        """Open a WebSocket; raises DialRefused or DialFailed."""
        end = await self._connect(address)
        try:
            end.send(WireRequest("GET", path, lowercase_headers(headers), upgrade=True), HEAD_BYTES)
            response: Response = await end.receive()
        except EOFError:
            raise DialFailed("ServerDisconnectedError") from None
        except TimeoutError:
            raise
        except OSError as error:
            raise DialFailed(_reason(error)) from None
        except asyncio.CancelledError:
            end.abort()
            raise
        if response is not UPGRADED:
            end.close()
            raise DialRefused(response.status, response.headers)
        return DirectChannel(end, frame_bytes_max, close_s)

    async def call(
        self, address: str, method: str, target: str, *, headers: Mapping[str, str], body: bytes | None = None
    ) -> Response:
        """Make one request; raises DialFailed or another ConnectionError."""
        end = await self._connect(address)
        media = {"content-type": "application/json"} if body is not None else {}
        try:
            request = WireRequest(method, target, {**lowercase_headers(headers), **media}, body or b"")
            end.send(request, HEAD_BYTES + len(request.body))
            return await _read_response(end)
        except EOFError:
            raise ConnectionError("ServerDisconnectedError") from None
        except TimeoutError:
            raise
        except OSError as error:
            raise ConnectionError(_reason(error)) from None
        except asyncio.CancelledError:
            end.abort()
            raise
        finally:
            end.close()

    async def stream(self, address: str, target: str, *, headers: Mapping[str, str]) -> AsyncIterator[bytes]:
        """Send a GET request and yield the chunks of the streamed response. Raises OSError or EOFError."""
        end = await self._connect(address)
        try:
            end.send(WireRequest("GET", target, lowercase_headers(headers)), HEAD_BYTES)
            if isinstance(await end.receive(), Response):
                return  # an error response
            while chunk := await end.receive():
                yield chunk
        finally:
            end.abort()

    async def _connect(self, address: str) -> MessageEndpoint:
        host, port = split_address(address)
        try:
            return await dial(self._network, host, port)
        except TimeoutError:
            raise
        except OSError as error:
            refused = isinstance(error, ConnectionRefusedError)
            raise DialFailed(_reason(error), connection_refused=refused) from None


class DirectNetwork:
    """One process's access to the network. Implements the cluster's `Network` protocol."""

    def __init__(self, network: SimNetwork) -> None:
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
        sockets: Mapping[str, UpgradeHandler] | None = None,
        api: Application | None = None,
        limits: ListenLimits | None = None,
    ) -> DirectServer:
        """Serve a port; raises PortInUse."""
        host, port = split_address(address, key)
        listening = DirectServer(self._network, host, sockets or {}, api, limits or ListenLimits())
        try:
            listening.open(port)
        except OSError as error:
            raise PortInUse(
                f"port {port} ({key} = {address}) is in use: {error}", hint="free it", key=key, address=address
            ) from None
        return listening


async def _read_response(end: MessageEndpoint) -> Response:
    """Read a response with its complete body."""
    first: Response | StreamHead = await end.receive()
    if isinstance(first, Response):
        return first
    chunks: list[bytes] = []
    while chunk := await end.receive():
        chunks.append(chunk)
    return Response(200, b"".join(chunks), first.media, first.headers)


def _reason(error: OSError) -> str:
    """Return a short reason, worded as the aiohttp transport words it."""
    return error.strerror.lower() if error.strerror else type(error).__name__
