"""The production implementation of `Network`: HTTP and WebSockets over TCP, using aiohttp.

`Listener` adds a connection limit and a header timeout, which aiohttp lacks. Requests go straight to one handler,
because aiohttp's router and middlewares would double the CPU cost of a small request.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from struct import Struct
from typing import Any

import aiohttp
from aiohttp import web
from yarl import URL

from cluster.errors import NotFound
from cluster.network import (
    BROKEN,
    NORMAL,
    Response,
    Application,
    ChannelClosed,
    DialFailed,
    DialRefused,
    ListenLimits,
    NotAnUpgrade,
    UpgradeHandler,
)
from cluster.problems import problem_response, problem_of
from cluster.socket_requests import SocketRequest, web_response
from cluster.sockets import Handler, Listener, listen
from raft.errors import ProtocolViolation

HANG_UP_S = 1.0
DNS_CACHE_S = 2

_SMALL_BYTES_MAX = 0xFFFF
_BINARY = 0x82
"""First byte of an unfragmented binary WebSocket frame (RFC 6455, section 5.2)."""
_EXTENDED_LENGTH = 126
_HEADER, _EXTENDED_HEADER = Struct("!BB"), Struct("!BBH")

_LINGER_RESET = Struct("ii").pack(1, 0)
"""SO_LINGER value that makes close() reset the connection and discard unsent data."""

_CONTROL_TYPES = (aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG)
_CLOSED_TYPES = (aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.CLOSED)


class SocketChannel:
    """Either end of a WebSocket; implements `Channel`.

    Args:
        ws: The open WebSocket.
        cut: Aborts the underlying connection.
    """

    __slots__ = ("_cut", "_ws")

    def __init__(self, ws: aiohttp.ClientWebSocketResponse | web.WebSocketResponse, cut: Callable[[], None]) -> None:
        self._ws = ws
        self._cut = cut

    def try_send(self, data: bytes) -> bool:
        """Always return False: client frames must be masked, so they go through aiohttp."""
        return False

    async def send_bytes(self, data: bytes) -> None:
        """Send one message; raises ConnectionError."""
        try:
            await self._ws.send_bytes(data)
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise ChannelClosed(BROKEN, type(error).__name__) from None

    async def receive(self) -> bytes:
        """Return the next binary message; raises ChannelClosed or ProtocolViolation."""
        try:
            message = await self._ws.receive()
            while message.type in _CONTROL_TYPES:
                if message.type is aiohttp.WSMsgType.PING:
                    await self._ws.pong(message.data)
                await asyncio.sleep(0)  # yield, so that a flood of pings cannot starve the event loop
                message = await self._ws.receive()
        except (aiohttp.ClientError, OSError) as error:
            raise ChannelClosed(BROKEN, describe_error(error)) from None
        if message.type is aiohttp.WSMsgType.BINARY:
            data: bytes = message.data
            return data
        raise self._error_for(message)

    async def close(self, reason: str = "") -> None:
        """Close with the WebSocket closing handshake."""
        try:
            await self._ws.close(message=reason.encode()[:100])
        except (aiohttp.ClientError, OSError, RuntimeError):
            self._cut()

    def cut(self) -> None:
        """Abort the connection, discarding buffered data."""
        self._cut()

    async def hang_up(self) -> None:
        """Abort the connection and release the WebSocket, even if the peer is not reading."""
        self._cut()
        try:
            async with asyncio.timeout(HANG_UP_S):
                await self.close()
        except TimeoutError:
            return  # the cancelled close() has dropped the connection

    def _error_for(self, message: aiohttp.WSMessage) -> Exception:
        """Return the exception to raise for a non-binary message."""
        if message.type is aiohttp.WSMsgType.CLOSE:
            return ChannelClosed(message.data or NORMAL, message.extra or "")
        if message.type in _CLOSED_TYPES:
            return ChannelClosed(self._ws.close_code or BROKEN)
        if message.type is aiohttp.WSMsgType.ERROR and not isinstance(message.data, aiohttp.WebSocketError):
            return ChannelClosed(BROKEN, type(message.data).__name__)
        return ProtocolViolation(f"unexpected {message.type.name.lower()} message: {message.data!r:.100}")


class AcceptedChannel(SocketChannel):
    """The server end of a WebSocket.

    Server frames are unmasked, so small messages are written straight to the transport. All others go through aiohttp.
    """

    __slots__ = ("_protocol",)

    def __init__(self, ws: web.WebSocketResponse, cut: Callable[[], None], protocol: web.RequestHandler) -> None:
        super().__init__(ws, cut)
        self._protocol = protocol

    def try_send(self, data: bytes) -> bool:
        """Send one message if that is possible without blocking, and return whether it was sent."""
        protocol, size = self._protocol, len(data)
        transport = protocol.transport
        if (
            size > _SMALL_BYTES_MAX
            or transport is None
            or transport.is_closing()
            or protocol.writing_paused
            or self._ws.closed
        ):
            return False
        frame_header = (
            _HEADER.pack(_BINARY, size)
            if size < _EXTENDED_LENGTH
            else _EXTENDED_HEADER.pack(_BINARY, _EXTENDED_LENGTH, size)
        )
        transport.write(frame_header + data)
        return True


class SocketClient:
    """Opens outgoing connections; implements `Client`."""

    def __init__(self, session: aiohttp.ClientSession, routes: Mapping[str, str] | None = None) -> None:
        self._session = session
        self._routes = routes or {}

    async def dial(
        self, address: str, path: str, *, headers: Mapping[str, str], frame_bytes_max: int, close_s: float
    ) -> SocketChannel:
        """Open a WebSocket; raises DialRefused or DialFailed."""
        try:
            ws = await self._session.ws_connect(
                f"http://{self._routes.get(address, address)}{path}",
                headers=headers,
                max_msg_size=frame_bytes_max,
                compress=0,
                timeout=aiohttp.ClientWSTimeout(ws_close=close_s),
            )
        except aiohttp.WSServerHandshakeError as error:
            raise DialRefused(error.status, error.headers or {}) from None
        except TimeoutError:
            raise
        except (aiohttp.ClientError, OSError, ValueError) as error:
            refused = isinstance(error, OSError) and error.errno == errno.ECONNREFUSED
            raise DialFailed(describe_error(error), connection_refused=refused) from None
        return SocketChannel(ws, lambda: _reset(ws))

    async def call(
        self, address: str, method: str, target: str, *, headers: Mapping[str, str], body: bytes | None = None
    ) -> Response:
        """Make one request; raises DialFailed or another ConnectionError."""
        media = {"Content-Type": "application/json"} if body is not None else {}
        url = URL(f"http://{address}{target}", encoded=True)
        try:
            async with self._session.request(method, url, headers={**headers, **media}, data=body) as response:
                data = await response.read()
                return Response(response.status, data, response.headers.get("Content-Type", ""), dict(response.headers))
        except aiohttp.ClientConnectorError as error:
            raise DialFailed(describe_error(error)) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if isinstance(error, TimeoutError):
                raise
            raise ConnectionError(describe_error(error)) from None


class SocketUpgradeRequest:
    """A WebSocket upgrade request; implements `UpgradeRequest`."""

    def __init__(self, request: web.BaseRequest) -> None:
        self.response: web.WebSocketResponse | None = None
        self._request = request

    @property
    def remote(self) -> str | None:
        """The client's IP address."""
        return self._request.remote

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is absent."""
        return self._request.headers.get(name, "")

    async def accept(self, *, frame_bytes_max: int, close_s: float) -> SocketChannel:
        """Accept the upgrade; raises NotAnUpgrade or another ConnectionError."""
        ws = web.WebSocketResponse(max_msg_size=frame_bytes_max, compress=False, autoping=False, timeout=close_s)
        if not ws.can_prepare(self._request).ok:
            raise NotAnUpgrade("not a WebSocket upgrade")
        await ws.prepare(self._request)
        self.response = ws
        return AcceptedChannel(ws, self._abort, self._request.protocol)

    def _abort(self) -> None:
        if self._request.transport is not None:
            self._request.transport.abort()


class AiohttpNetwork:
    """This machine's TCP stack; implements `Network`.

    Args:
        routes: Maps an address to the address to dial instead, such as a proxy's.
    """

    def __init__(self, routes: Mapping[str, str] | None = None) -> None:
        self._routes = routes

    @asynccontextmanager
    async def client(self, *, connections_max: int = 0, reuse: bool = True) -> AsyncIterator[SocketClient]:
        """Create a client for outgoing connections."""
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=connections_max, ttl_dns_cache=DNS_CACHE_S, force_close=not reuse),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=None),
        ) as session:
            yield SocketClient(session, self._routes)

    async def listen(
        self,
        address: str,
        *,
        key: str,
        sockets: Mapping[str, UpgradeHandler] | None = None,
        api: Application | None = None,
        limits: ListenLimits | None = None,
    ) -> Listener:
        """Listen on `address`; raises PortInUse or ListenFailed."""
        sockets = sockets or {}
        return await listen(make_handler(sockets, api), address, key=key, limits=limits)


def make_handler(sockets: Mapping[str, UpgradeHandler], api: Application | None = None) -> Handler:
    """Build a handler that dispatches WebSocket upgrades by path and passes all other requests to `api`."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        path = request.rel_url.raw_path
        on_upgrade = sockets.get(path)
        if on_upgrade is not None and request.method == "GET":
            upgrade = SocketUpgradeRequest(request)
            response = await on_upgrade(upgrade)
            if upgrade.response is not None:
                return upgrade.response
            assert response is not None, "a handler that returns no response must accept the upgrade"
            return web_response(response)
        if api is not None:
            return await _run_application(SocketRequest(request, path), api)
        return web_response(_not_found(path, list(sockets)))

    return handle


async def _run_application(request: SocketRequest, api: Application) -> web.StreamResponse:
    """Run the application and return the aiohttp response. Abort the connection if a streamed response fails."""
    try:
        response = await api.respond(request)
    except ConnectionError:
        response = Response(500)
        request.abort()
    if request.response is None:
        assert response is not None, "an application that returns no response must start a streamed one"
        return web_response(response)
    if response is not None:
        request.abort()
    return request.response


def _not_found(path: str, known: list[str]) -> Response:
    hint = f"this port serves WebSockets at {', '.join(known)}; the HTTP API uses a separate port"
    return problem_response(problem_of(NotFound(f"path not found: {path[:200]}", hint=hint), None))


def describe_error(error: BaseException) -> str:
    """Describe an error briefly for logs and traces. The text never contains headers."""
    if isinstance(error, aiohttp.ClientConnectorError | ConnectionRefusedError):
        cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
        return cause.strerror.lower() if cause.strerror and "[" not in cause.strerror else "connect failed"
    return type(error).__name__


def _reset(ws: aiohttp.ClientWebSocketResponse) -> None:
    """Reset a connection, discarding data that the kernel has not sent yet.

    The data may already have been retried on another connection, and must not arrive after the retry.
    """
    sock: Any = ws.get_extra_info("socket")
    if sock is None:
        return
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        with socket.socket(fileno=os.dup(sock.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
    except OSError:
        return  # already closed
