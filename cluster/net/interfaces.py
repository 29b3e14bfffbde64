"""Network interfaces for HTTP and WebSockets, implemented by `cluster.net.tcp` and by the simulator.

No method has a timeout of its own. Callers set one with ``asyncio.timeout``.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from msgspec import Struct

NORMAL, GOING_AWAY, BROKEN = 1000, 1001, 1006
"""WebSocket close codes (RFC 6455): normal closure, going away, abnormal closure."""


class ChannelClosed(ConnectionError):
    """The channel is closed; `code` is the RFC 6455 close code and `reason` the peer's close reason."""

    def __init__(self, code: int = BROKEN, reason: str = "") -> None:
        super().__init__(f"closed ({reason or code})")
        self.code = code
        self.reason = reason


class DialFailed(ConnectionError):
    """A connection could not be established.

    Attributes:
        connection_refused: The host is up, but no process listens on the port (ECONNREFUSED).
    """

    def __init__(self, reason: str, *, connection_refused: bool = False) -> None:
        super().__init__(reason)
        self.connection_refused = connection_refused


class DialRefused(ConnectionError):
    """The server answered a WebSocket upgrade with an ordinary HTTP response."""

    def __init__(self, status: int, headers: Mapping[str, str]) -> None:
        super().__init__(f"HTTP {status}")
        self.status = status
        self._headers = {name.lower(): value for name, value in headers.items()}

    def header(self, name: str) -> str:
        """Return a response header, or "" if it is absent."""
        return self._headers.get(name.lower(), "")


class NotAnUpgrade(ConnectionError):
    """The request is not a WebSocket upgrade."""


class Channel(Protocol):
    """Either end of a WebSocket. At most one task may send and one may receive at a time."""

    def try_send(self, data: bytes) -> bool:
        """Send one message without blocking. If this returns False, nothing was sent: use `send_bytes`."""
        ...

    async def send_bytes(self, data: bytes) -> None:
        """Send one message, waiting while the send buffer is full. Raises ConnectionError."""
        ...

    async def receive(self) -> bytes:
        """Return the next binary message.

        Raises:
            ChannelClosed: The channel is closed.
            ProtocolViolation: The peer sent text, a malformed frame or an oversized frame.
        """
        ...

    async def close(self, reason: str = "") -> None:
        """Close gracefully, waiting briefly for the peer's close frame."""
        ...

    def cut(self) -> None:
        """Abort the connection, discarding buffered data. Call `hang_up` afterwards to release resources."""
        ...

    async def hang_up(self) -> None:
        """Abort the connection and release its resources. Never raises, and takes at most a second."""
        ...


class Response(Struct, frozen=True):
    """A complete HTTP response; `media` is its Content-Type."""

    status: int
    body: bytes = b""
    media: str = "application/json"
    headers: Mapping[str, str] = {}


class BodyWriter(Protocol):
    """The body of a streamed response."""

    async def write(self, data: bytes) -> None:
        """Send a chunk, waiting while the send buffer is full. Raises ConnectionError."""
        ...

    async def end(self) -> None:
        """Finish the body. Raises ConnectionError."""
        ...


class Request(Protocol):
    """An HTTP request whose headers have been read."""

    @property
    def method(self) -> str:
        """The HTTP method, in upper case."""
        ...

    @property
    def path(self) -> str:
        """The percent-encoded path, without the query."""
        ...

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The decoded query parameters, in order."""
        ...

    @property
    def remote(self) -> str | None:
        """The client's address, for logs."""
        ...

    @property
    def length(self) -> int | None:
        """The Content-Length, if given."""
        ...

    @property
    def is_disconnected(self) -> bool:
        """Whether the client is known to have gone. Handlers that work for long should check this."""
        ...

    def header(self, name: str) -> str:
        """Return a header, or "" if it is absent."""
        ...

    def mark_authenticated(self) -> None:
        """Report that the client has valid credentials; see `ListenLimits.pace_anonymous`."""
        ...

    def buffered_body(self) -> bytes | None:
        """Return the whole body if it has already arrived. Otherwise return None: read it from `body`."""
        ...

    def body(self) -> AsyncIterator[bytes]:
        """Yield the body in chunks as it arrives."""
        ...

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> BodyWriter:
        """Start a streamed 200 response; `length` is the size of the body in bytes, if known."""
        ...

    def abort(self) -> None:
        """Abort the connection, so that the client sees a truncated response."""
        ...


class Application(Protocol):
    """An HTTP request handler."""

    async def respond(self, request: Request) -> Response | None:
        """Handle one request.

        Return None after streaming a response with `Request.begin`. Returning a response after `begin` means that the
        stream failed.
        """
        ...


class UpgradeRequest(Protocol):
    """A pending request to open a WebSocket."""

    @property
    def remote(self) -> str | None:
        """The client's address, for logs."""
        ...

    @property
    def certificate_uri(self) -> str:
        """The identity in the client's verified certificate, or "" if it presented none."""
        ...

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is absent."""
        ...

    def mark_authenticated(self) -> None:
        """Report that the client has valid credentials; see `ListenLimits.pace_anonymous`."""
        ...

    def mark_agent(self) -> None:
        """Report that the client is one of many agents, which share a part of each event loop iteration."""
        ...

    async def accept(self, *, frame_bytes_max: int, close_s: float) -> Channel:
        """Accept the upgrade. Raises NotAnUpgrade, or another ConnectionError if the client has disconnected."""
        ...


UpgradeHandler = Callable[[UpgradeRequest], Awaitable[Response | None]]
"""Rejects an upgrade request by returning a response, or accepts it and serves the channel until it closes."""


class Client(Protocol):
    """Opens outgoing connections."""

    async def dial(
        self, address: str, path: str, *, headers: Mapping[str, str], frame_bytes_max: int, close_s: float
    ) -> Channel:
        """Open a WebSocket to `path` at ``host:port``.

        Args:
            frame_bytes_max: Largest message to accept from the peer.
            close_s: How long a graceful close waits for the peer.

        Raises:
            DialRefused: The server rejected the upgrade.
            DialFailed: No connection could be established.
        """
        ...

    async def call(
        self, address: str, method: str, target: str, *, headers: Mapping[str, str], body: bytes | None = None
    ) -> Response:
        """Send one HTTP request to ``host:port`` and read the whole response.

        Args:
            target: The percent-encoded path and query.
            body: A JSON document, or None.

        Raises:
            DialFailed: The request was definitely not sent.
            ConnectionError: The request may have arrived.
        """
        ...


class ListenLimits(Struct, frozen=True):
    """Limits of one listening port."""

    connections_max: int = 1024
    header_timeout_s: float = 10.0
    """A new connection must send its request headers within this time."""
    idle_timeout_s: float = 75.0
    """A keep-alive connection is closed after this long without a request."""
    line_bytes_max: int = 8190
    header_bytes_max: int = 8190
    headers_max: int = 64
    head_bytes_max: int = 1 << 20
    """A connection may send about this much before its request line and headers are complete."""
    backlog: int = 256
    """The connections that the kernel holds until the process accepts them."""
    cancel_on_disconnect: bool = False
    """Cancel a request's handler when its client disconnects."""
    pace_anonymous: bool = False
    """Connections share a small part of each event loop iteration until a handler calls `mark_authenticated`."""


class Listening(Protocol):
    """A listening port."""

    @property
    def address(self) -> str:
        """The bound ``host:port``, with port 0 resolved."""
        ...

    async def close(self) -> None:
        """Stop listening and close all connections."""
        ...


class Network(Protocol):
    """One process's access to the network."""

    def client(self, *, connections_max: int = 0, reuse: bool = True) -> AbstractAsyncContextManager[Client]:
        """Create a client whose connections are closed when the context exits.

        Args:
            connections_max: Limit on open connections; 0 for no limit.
            reuse: Keep the connection after a rejected upgrade, for the next request to the same address.
        """
        ...

    async def listen(
        self,
        address: str,
        *,
        key: str,
        sockets: Mapping[str, UpgradeHandler] | None = None,
        api: Application | None = None,
        limits: ListenLimits | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> Listening:
        """Listen on ``host:port``; port 0 picks a free port.

        Args:
            key: Name of the setting that `address` came from, for error messages.
            sockets: WebSocket upgrade handlers by path.
            api: Handles all other requests.
            tls: Serve TLS with this context.

        Raises:
            PortInUse, ListenFailed: The address cannot be bound.
        """
        ...
