from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import cast

from aiohttp import web

from cluster.errors import BadRequest, ConfigError, ListenFailed, PortInUse
from cluster.network import ListenLimits
from cluster.problems import problem_response, problem_of
from cluster.socket_requests import web_response

SWEEP_S = 0.5
SHUTDOWN_S = 1.0


def split_address(address: str, key: str = "address") -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port``; an empty host means all interfaces. Raises ConfigError."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"{key} = {address!r} is not host:port", hint="write it as 127.0.0.1:7101", key=key)
    return host.removeprefix("[").removesuffix("]"), int(port)


def join_address(host: str, port: int) -> str:
    """Inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Connection(web.RequestHandler):
    """An aiohttp server connection with the bookkeeping that `Listener` needs to close idle connections.

    Attributes:
        active: Number of requests in progress.
        served: Whether any request has arrived.
        idle_since: Loop time at which the listener first saw the connection idle, or None.
        was_cut: Whether the listener has aborted the connection.
    """

    def __init__(self, server: web.Server, limits: ListenLimits) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # documented by aiohttp, but missing from its annotation
            keepalive_timeout=limits.idle_timeout_s,
            auto_decompress=False,  # an unauthenticated client could send a decompression bomb
            max_line_size=limits.line_bytes_max,
            max_field_size=limits.header_bytes_max,
            max_headers=limits.headers_max,
        )
        self.active = 0
        self.served = False
        self.idle_since: float | None = None
        self.was_cut = False

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Report a malformed request as an RFC 9457 problem document."""
        response = super().handle_error(request, status, exc, message)
        if status != HTTPStatus.BAD_REQUEST or not message:
            return response
        reason = message.partition("\n")[0].partition(". ")[0].rstrip(":.")
        error = BadRequest(f"malformed request: {reason}", hint="send a valid HTTP/1.1 request (RFC 9112)")
        response = web_response(problem_response(problem_of(error, None)))
        response.force_close()
        return response

    def cut(self) -> None:
        """Abort the connection, discarding unsent data."""
        self.was_cut = True
        if self.transport is not None:
            self.transport.abort()


class _RejectingProtocol(asyncio.Protocol):
    """Aborts a connection that exceeds the connection limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.WriteTransport, transport).abort()  # uvloop's transports do not subclass asyncio's


Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
"""Handles one request. Any exception that it raises is a bug."""


class Listener:
    """A listening port that enforces `ListenLimits`; created by `listen`."""

    def __init__(self, handler: Handler, limits: ListenLimits) -> None:
        self.address = ""
        self.port = 0
        self.refused = 0
        self._limits = limits
        self._server: asyncio.Server | None = None
        self._sweeper: asyncio.Task[None] | None = None
        self._handler = handler
        self._web = web.Server(self._handle)

    async def start(self, address: str, key: str) -> None:
        """Bind; raises PortInUse, ListenFailed or ConfigError."""
        host, port = split_address(address, key)
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(self._protocol, host or None, port, backlog=256)
        except OSError as error:
            raise _listen_error(error, address, key) from None
        self.port = self._server.sockets[0].getsockname()[1]
        self.address = join_address(host, self.port)
        self._sweeper = loop.create_task(self._sweep(), name=f"sweep {self.address}")

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._sweeper is not None:
            self._sweeper.cancel()
        if self._server is not None:
            self._server.close()
        self._web.pre_shutdown()
        await self._web.shutdown(SHUTDOWN_S)
        self._sweeper = self._server = None

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._web.connections)

    def _protocol(self) -> asyncio.Protocol:
        if len(self._web.connections) >= self._limits.connections_max and not self._evict_idle():
            self.refused += 1
            return _RejectingProtocol()
        return Connection(self._web, self._limits)

    def _evict_idle(self) -> bool:
        """Abort the oldest idle connection, if there is one.

        Opening a connection needs no token, so anyone could otherwise fill the port with idle connections.
        """
        for connection in self._connections():
            if not connection.active and not connection.was_cut:
                connection.cut()
                return True
        return False

    def _connections(self) -> list[Connection]:
        """Return the open connections, oldest first."""
        return cast(list[Connection], self._web.connections)  # all are created by `_protocol`

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Run the handler, marking the connection as busy meanwhile."""
        connection = request.protocol
        assert isinstance(connection, Connection), "all connections are created by `_protocol`"
        connection.active += 1
        connection.served = True
        try:
            return await self._handler(request)
        finally:
            connection.active -= 1
            connection.idle_since = None

    async def _sweep(self) -> None:
        """Periodically abort connections that exceed the header timeout or the idle timeout."""
        loop, limits = asyncio.get_running_loop(), self._limits
        while True:
            await asyncio.sleep(SWEEP_S)
            now = loop.time()
            for connection in self._connections():
                if connection.active:
                    continue
                if connection.idle_since is None:
                    connection.idle_since = now
                timeout_s = limits.idle_timeout_s if connection.served else limits.header_timeout_s
                if now - connection.idle_since > timeout_s:
                    connection.cut()


async def listen(handler: Handler, address: str, *, key: str, limits: ListenLimits | None = None) -> Listener:
    """Serve `handler` on ``host:port``; port 0 lets the kernel choose.

    Args:
        key: Name of the setting that `address` came from, for error messages.

    Raises:
        PortInUse: Another process uses the port.
        ListenFailed: The address is not local, or permission is denied.
    """
    listener = Listener(handler, limits or ListenLimits())
    await listener.start(address, key)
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
