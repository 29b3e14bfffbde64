"""The production implementation of `Network`: HTTP and WebSockets over TCP, using aiohttp.

`Listener` adds a connection limit and a header timeout, which aiohttp lacks. Requests go straight to one handler,
because aiohttp's router and middlewares would double the CPU cost of a small request.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from http import HTTPStatus
from struct import Struct
from typing import Any, cast

import aiohttp
from aiohttp import HttpVersion11, web
from aiohttp.http_exceptions import LineTooLong
from yarl import URL

from cluster.errors import BadRequest, ConfigError, ListenFailed, NotFound, PortInUse, ProtocolViolation
from cluster.http.problems import problem_of, problem_response
from cluster.identity.tls import certificate_uri, describe_tls_error, handshake_failure
from cluster.net.accepted import Accepted, Acceptor
from cluster.net.aiohttp_internals import CheckedRequestHandler, CountingServer
from cluster.net.connector import tcp_connector
from cluster.net.interfaces import (
    BROKEN,
    NORMAL,
    Application,
    ChannelClosed,
    DialFailed,
    DialRefused,
    ListenLimits,
    NotAnUpgrade,
    Response,
    UpgradeHandler,
)
from cluster.net.send_once import send_once
from cluster.runtime.collector import drop_traceback

BODY_STEP_BYTES = 1 << 20
"""A larger body is written in pieces, because TLS encrypts whatever it is given in one step."""
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"

SWEEP_S = 0.5
SHUTDOWN_S = 1.0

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


class SocketBodyWriter:
    """A streamed response body; implements `BodyWriter`."""

    def __init__(self, response: web.StreamResponse) -> None:
        self._response = response

    async def write(self, data: bytes) -> None:
        """Send a chunk; raises ConnectionError."""
        await self._response.write(data)

    async def end(self) -> None:
        """Finish the body; raises ConnectionError."""
        await self._response.write_eof()


class _BaseRequest:
    """The methods that plain requests and WebSocket upgrade requests share."""

    _request: web.BaseRequest

    @property
    def remote(self) -> str | None:
        """The client's IP address."""
        return self._request.remote

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is absent."""
        return self._request.headers.get(name, "")

    def mark_authenticated(self) -> None:
        """Report that the client has valid credentials; see `ListenLimits.pace_anonymous`."""
        cast(Connection, self._request.protocol).mark_authenticated()

    def abort(self) -> None:
        """Abort the connection."""
        if self._request.transport is not None:
            self._request.transport.abort()


class SocketRequest(_BaseRequest):
    """Adapts an aiohttp request to `Request`."""

    def __init__(self, request: web.BaseRequest, path: str) -> None:
        self.response: web.StreamResponse | None = None
        self.method = request.method
        self.path = path
        self._request = request

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The decoded query parameters."""
        return list(self._request.query.items()) if self._request.rel_url.raw_query_string else ()

    @property
    def length(self) -> int | None:
        """The Content-Length, if given."""
        return self._request.content_length

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has closed the connection."""
        return self._request.transport is None or self._request.transport.is_closing()

    def buffered_body(self) -> bytes | None:
        """Return the whole body if it has already arrived, otherwise None."""
        content = self._request.content
        return content.read_nowait() if content.is_eof() else None

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as it arrives."""
        request = self._request
        if self.header("Expect").lower() == "100-continue" and request.version >= HttpVersion11:
            if request.transport is None or request.transport.is_closing():
                raise ConnectionResetError("the client disconnected")
            request.transport.write(_CONTINUE)
        async for chunk in request.content.iter_any():
            yield chunk

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> SocketBodyWriter:
        """Start a streamed 200 response."""
        response = web.StreamResponse(headers={"Content-Type": media, **headers})
        response.content_length = length
        await response.prepare(self._request)
        self.response = response
        return SocketBodyWriter(self.response)


def web_response(response: Response) -> web.Response:
    """Convert a complete response to aiohttp's type."""
    media = {"Content-Type": response.media} if response.body else {}
    headers = {**media, **response.headers}
    if len(response.body) <= BODY_STEP_BYTES:
        return web.Response(status=response.status, body=response.body, headers=headers)
    headers["Content-Length"] = str(len(response.body))
    return web.Response(status=response.status, body=_in_steps(response.body), headers=headers)


async def _in_steps(body: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(body), BODY_STEP_BYTES):
        yield body[start : start + BODY_STEP_BYTES]
        await asyncio.sleep(0)


def split_address(address: str, key: str = "address") -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port``; an empty host means all interfaces. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"{key} = {address!r} is not host:port", hint="write it as 127.0.0.1:7101", key=key)
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    """Inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


OnUnparsed = Callable[[web.BaseRequest, HTTPStatus, str], web.StreamResponse]
"""Responds to a request that could not be parsed, given the fitting status (400, 414 or 431) and the reason."""


class Connection(CheckedRequestHandler):
    """An aiohttp server connection with the bookkeeping that `Listener` needs to close idle connections.

    Attributes:
        served: Whether any request has arrived.
        idle_since: Loop time at which the listener first saw the connection idle, or None.
        authenticated: Whether the current request has shown valid credentials.
    """

    def __init__(self, server: _Server, limits: ListenLimits, on_unparsed: OnUnparsed | None = None) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,
            keepalive_timeout=limits.idle_timeout_s,
            auto_decompress=False,  # an unauthenticated client could send a decompression bomb
            head_bytes_max=limits.head_bytes_max,
            max_line_size=limits.line_bytes_max,
            max_field_size=limits.header_bytes_max,
            max_headers=limits.headers_max,
        )
        self.served = False
        self.authenticated = False
        self.idle_since: float | None = None
        self._own_transport: asyncio.Transport | None = None
        self._limits = limits
        self._on_unparsed = on_unparsed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport. aiohttp forgets it on closing, which never ends if the peer does not read."""
        super().connection_made(transport)
        self._own_transport = self.transport

    def connection_lost(self, exc: BaseException | None) -> None:
        """Release the transport with its TLS buffers."""
        super().connection_lost(exc)
        self._own_transport = None

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Report a malformed request as an RFC 9457 problem document."""
        if status != HTTPStatus.BAD_REQUEST or not message:
            return super().handle_error(request, status, exc, message)
        # The base class is skipped, because it logs the start of the offending line, which may be a token.
        reason = message.partition("\n")[0].partition(". ")[0].rstrip(":.")
        if self._on_unparsed is not None:
            response = self._on_unparsed(request, self._status_of(exc, reason), reason)
        else:
            error = BadRequest(f"malformed request: {reason}", hint="send a valid HTTP/1.1 request (RFC 9112)")
            response = web_response(problem_response(problem_of(error, None)))
        response.force_close()
        return response

    def _status_of(self, error: BaseException | None, reason: str) -> HTTPStatus:
        """Return the status for a request that could not be parsed."""
        limits, too_long = self._limits, isinstance(error, LineTooLong)
        if error is not None and too_long and error.args[1] == limits.line_bytes_max != limits.header_bytes_max:
            return HTTPStatus.REQUEST_URI_TOO_LONG
        if too_long or reason.startswith("Too many headers") or self.is_head_too_large:
            return HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
        return HTTPStatus.BAD_REQUEST

    def mark_authenticated(self) -> None:
        """Stop pacing the connection."""
        self.authenticated = True
        if isinstance(self.transport, Accepted):
            self.transport.set_authenticated(True)

    def cut(self) -> None:
        """Abort the connection, discarding unsent data."""
        if self._own_transport is not None:
            self._own_transport.abort()


class _Server(CountingServer):
    """An aiohttp server that tracks which of its connections are open, and which are idle.

    Attributes:
        open: The connections that are not closed yet.
        idle: The connections without a request in progress, in the order in which they became idle.
        is_closed: Whether the listener has begun to close.
    """

    def __init__(self, handler: Handler, *, handler_cancellation: bool) -> None:
        super().__init__(handler, handler_cancellation=handler_cancellation)
        self.open: dict[Any, None] = {}
        self.idle: dict[Any, None] = {}
        self.is_closed = False

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        self.open[handler] = self.idle[handler] = None
        if self.is_closed:  # accepted just before, but too late for `shutdown`, so it would be served forever
            transport.abort()

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self.open.pop(handler, None)
        self.idle.pop(handler, None)


class _RejectingProtocol(asyncio.Protocol):
    """Aborts a connection that exceeds the connection limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.WriteTransport, transport).abort()  # uvloop's transports do not subclass asyncio's


Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
"""Handles one request. Any exception that it raises is a bug."""


class Listener:
    """A listening port that enforces `ListenLimits`; created by `listen`."""

    def __init__(self, handler: Handler, limits: ListenLimits, on_unparsed: OnUnparsed | None = None) -> None:
        self.address = ""
        self.port = 0
        self.refused = 0
        self._limits = limits
        self._server: asyncio.Server | None = None
        self._sweeper: asyncio.Task[None] | None = None
        self._acceptor: Acceptor | None = None
        self._handler = handler
        self._on_unparsed = on_unparsed
        self._web = _Server(self._handle, handler_cancellation=limits.cancel_on_disconnect)

    async def start(self, address: str | socket.socket, key: str, tls: ssl.SSLContext | None = None) -> None:
        """Bind, or take over a listening socket; raises PortInUse, ListenFailed or ConfigError."""
        loop = asyncio.get_running_loop()
        self._acceptor = Acceptor(self._protocol, tls, self._limits, shutdown_s=SHUTDOWN_S)
        protocol = self._acceptor.accept
        if isinstance(address, str):
            host, port = split_address(address, key)
            try:
                self._server = await loop.create_server(protocol, host or None, port, backlog=self._limits.backlog)
            except OSError as error:
                raise _listen_error(error, address, key) from None
        else:
            host = address.getsockname()[0]
            self._server = await loop.create_server(protocol, sock=address, backlog=self._limits.backlog)
        if self._server.sockets[0].family != socket.AF_UNIX:
            self.port = self._server.sockets[0].getsockname()[1]
            self.address = join_address(host, self.port)
        self._sweeper = loop.create_task(self._sweep(), name=f"sweep {self.address}")

    def stop_accepting(self) -> None:
        """Stop listening, but keep serving the open connections."""
        if self._server is not None:
            self._server.close()

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        self.stop_accepting()
        if self._acceptor is not None:
            self._acceptor.close()
        self._web.is_closed = True
        self._web.pre_shutdown()
        await self._web.shutdown(SHUTDOWN_S)
        self._sweeper = self._server = None

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return self._web.count

    @property
    def unsent(self) -> bool:
        """Whether a connection has data that the kernel has not accepted yet."""
        return any(
            connection.transport and connection.transport.get_write_buffer_size() for connection in self._web.open
        )

    def _protocol(self) -> asyncio.Protocol:
        if self.connections >= self._limits.connections_max and not self._evict_idle():
            self.refused += 1
            return _RejectingProtocol()
        return Connection(self._web, self._limits, self._on_unparsed)

    def _evict_idle(self) -> bool:
        """Abort the oldest idle connection, if there is one.

        Opening a connection needs no token, so anyone could otherwise fill the port with idle connections.
        """
        oldest = next(iter(self._web.idle), None)
        if oldest is not None:
            del self._web.idle[oldest]
            oldest.cut()
        return oldest is not None

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Run the handler, marking the connection as busy meanwhile."""
        connection = request.protocol
        assert isinstance(connection, Connection), "all connections are created by `_protocol`"
        transport = request.transport
        if isinstance(transport, Accepted):
            await transport.wait_for_turn()  # it counts as idle meanwhile, so that anonymous requests lock nobody out
        self._web.idle.pop(connection, None)
        connection.served, connection.authenticated = True, False
        try:
            return await self._handler(request)
        finally:
            if isinstance(transport, Accepted):  # the token of an earlier request may have been revoked
                transport.set_authenticated(connection.authenticated)
            connection.idle_since = None
            if connection in self._web.open:
                self._web.idle[connection] = None

    async def _sweep(self) -> None:
        """Periodically abort connections that exceed the header timeout or the idle timeout."""
        loop, limits = asyncio.get_running_loop(), self._limits
        while True:
            await asyncio.sleep(SWEEP_S)
            now = loop.time()
            for connection in list(self._web.idle):
                if connection.idle_since is None:
                    connection.idle_since = now
                timeout_s = limits.idle_timeout_s if connection.served else limits.header_timeout_s
                if now - connection.idle_since > timeout_s and connection in self._web.idle:
                    connection.cut()
                    await asyncio.sleep(0)  # many can expire together


async def listen(
    handler: Handler,
    address: str | socket.socket,
    *,
    key: str,
    limits: ListenLimits | None = None,
    tls: ssl.SSLContext | None = None,
    on_unparsed: OnUnparsed | None = None,
) -> Listener:
    """Serve `handler` on ``host:port`` or a listening socket; port 0 lets the kernel choose.

    Args:
        key: Name of the setting that `address` came from, for error messages.
        on_unparsed: Replaces the API's response to a request that is malformed or exceeds `limits`.

    Raises:
        PortInUse: Another process uses the port.
        ListenFailed: The address is not local, or permission is denied.
    """
    listener = Listener(handler, limits or ListenLimits(), on_unparsed)
    await listener.start(address, key, tls)
    return listener


def _listen_error(error: OSError, address: str, key: str) -> PortInUse | ListenFailed:
    if error.errno == errno.EADDRINUSE:
        return PortInUse(
            f"port {address.rpartition(':')[2]} ({key} = {address}) is in use by another process",
            hint=f"stop that process (ss -ltnp shows it), or set {key} to a free port; port 0 picks one",
            key=key,
            address=address,
        )
    return ListenFailed(
        f"cannot listen on {address} ({key}): {os.strerror(error.errno) if error.errno else error}",
        hint=f"set {key} to an address of this machine and a port this user may open",
        key=key,
        address=address,
    )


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
        finally:
            drop_traceback(self._ws.exception())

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

    def __init__(
        self, session: aiohttp.ClientSession, routes: Mapping[str, str] | None = None, tls: ssl.SSLContext | None = None
    ) -> None:
        self._session = session
        self._tls = tls
        self._routes = routes or {}

    async def dial(
        self, address: str, path: str, *, headers: Mapping[str, str], frame_bytes_max: int, close_s: float
    ) -> SocketChannel:
        """Open a WebSocket to ``host:port`` or a base URL; raises DialRefused or DialFailed."""
        address = self._routes.get(address, address)
        base = address if "://" in address else f"{'https' if self._tls else 'http'}://{address}"
        try:
            ws = await self._session.ws_connect(
                base + path,
                ssl=self._tls or True,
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
            raise DialFailed(handshake_failure() or describe_error(error), connection_refused=refused) from None
        return SocketChannel(ws, lambda: _reset(ws))

    async def call(
        self, address: str, method: str, target: str, *, headers: Mapping[str, str], body: bytes | None = None
    ) -> Response:
        """Make one request; raises DialFailed or another ConnectionError."""
        media = {"Content-Type": "application/json"} if body is not None else {}
        url = URL(f"http://{address}{target}", encoded=True)
        middlewares = () if method == "GET" else (send_once(describe_error),)
        try:
            async with self._session.request(
                method, url, headers={**headers, **media}, data=body, middlewares=middlewares
            ) as response:
                data = await response.read()
                return Response(response.status, data, response.headers.get("Content-Type", ""), dict(response.headers))
        except aiohttp.ClientConnectorError as error:
            raise DialFailed(describe_error(error)) from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if isinstance(error, TimeoutError):
                raise
            raise ConnectionError(describe_error(error)) from None


class SocketUpgradeRequest(_BaseRequest):
    """A WebSocket upgrade request; implements `UpgradeRequest`."""

    def __init__(self, request: web.BaseRequest) -> None:
        self.response: web.WebSocketResponse | None = None
        self._request = request

    @property
    def certificate_uri(self) -> str:
        """The identity in the client's verified certificate, or ""."""
        return certificate_uri(self._request.get_extra_info("peercert"))

    def mark_agent(self) -> None:
        """Report that the client is one of many agents, which share a part of each event loop iteration."""
        if isinstance(self._request.transport, Accepted):
            self._request.transport.mark_agent()

    async def accept(self, *, frame_bytes_max: int, close_s: float) -> SocketChannel:
        """Accept the upgrade; raises NotAnUpgrade or another ConnectionError."""
        ws = web.WebSocketResponse(max_msg_size=frame_bytes_max, compress=False, autoping=False, timeout=close_s)
        if not ws.can_prepare(self._request).ok:
            raise NotAnUpgrade("not a WebSocket upgrade")
        await ws.prepare(self._request)
        self.response = ws
        return AcceptedChannel(ws, self.abort, self._request.protocol)


class AiohttpNetwork:
    """This machine's TCP stack; implements `Network`.

    Args:
        routes: Maps an address to the address to dial instead, such as a proxy's.
        tls: The context for dialing WebSockets, or None for clear text.
    """

    def __init__(self, routes: Mapping[str, str] | None = None, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self._routes = routes

    @asynccontextmanager
    async def client(self, *, connections_max: int = 0, reuse: bool = True) -> AsyncIterator[SocketClient]:
        """Create a client for outgoing connections."""
        async with aiohttp.ClientSession(
            connector=tcp_connector(limit=connections_max, ttl_dns_cache=DNS_CACHE_S, force_close=not reuse),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=None),
        ) as session:
            yield SocketClient(session, self._routes, self._tls)

    async def listen(
        self,
        address: str,
        *,
        key: str,
        sockets: Mapping[str, UpgradeHandler] | None = None,
        api: Application | None = None,
        limits: ListenLimits | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> Listener:
        """Listen on `address`; raises PortInUse or ListenFailed."""
        return await listen(make_handler(sockets or {}, api), address, key=key, limits=limits, tls=tls)


def make_handler(sockets: Mapping[str, UpgradeHandler], api: Application | None = None) -> Handler:
    """Build a handler that dispatches WebSocket upgrades by path and passes all other requests to `api`."""

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        path = request.rel_url.raw_path
        on_upgrade = sockets.get(path)
        if on_upgrade is not None and request.method == "GET":
            upgrade = SocketUpgradeRequest(request)
            response = await on_upgrade(upgrade)
            if upgrade.response is not None:
                return await _finish(upgrade.response)
            assert response is not None, "a handler that returns no response must accept the upgrade"
            return web_response(response)
        if api is not None:
            return await _run_application(SocketRequest(request, path), api)
        return web_response(_not_found(path, list(sockets)))

    return handle


async def _finish(ws: web.WebSocketResponse) -> web.WebSocketResponse:
    """Close a WebSocket without leaving a reference cycle; see `cluster.runtime.collector`."""
    await ws.close()
    drop_traceback(ws.exception())
    return ws


async def _run_application(request: SocketRequest, api: Application) -> web.StreamResponse:
    """Run the application and return the aiohttp response. Abort the connection if a streamed response fails."""
    try:
        response = await api.respond(request)
    except ConnectionError as error:
        drop_traceback(error)  # the request keeps the error, whose frames keep the request and the body read so far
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
    if why := describe_tls_error(error):
        return why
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
