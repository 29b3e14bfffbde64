"""The direct transport: a fast replacement for aiohttp that passes whole messages and never parses HTTP.

It implements the cluster's network interface over simulated TCP connections and mimics aiohttp's behaviour. A WebSocket
upgrade takes one round trip, a close waits for the peer's close, and a stopping server gives its handlers one second to
finish.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any, Final

from msgspec import Struct

from chaos.simulation.loop.incarnation import Incarnation
from chaos.simulation.net.network import DATA, FIN, RESET, Endpoint, Listener, SimNetwork
from chaos.simulation.net.request import BufferedRequest
from cluster.errors import PortInUse, ProtocolViolation
from cluster.net.interfaces import (
    BROKEN,
    NORMAL,
    Application,
    ChannelClosed,
    DialFailed,
    DialRefused,
    ListenLimits,
    Response,
    UpgradeHandler,
)
from cluster.net.tcp import join_address, split_address

TRY_SEND_BYTES_MAX: Final = 1024
"""Far below the limit of a real channel, so that simulated senders take both of their paths."""
UNCONSUMED_MAX_BYTES: Final = 256 << 10
"""`drain` blocks while more than this many bytes are in flight or unread."""

UPGRADED: Final = Response(101)
HEAD_BYTES: Final = 300
"""Size charged for request or response headers on a throttled link."""

SHUTDOWN_S: Final = 1.0
NOT_FOUND: Final = Response(404)
FAILED: Final = Response(500)


class MessageEndpoint(Endpoint):
    """An endpoint that carries whole messages. On the server side, `on_open` is called with the first segment."""

    def __init__(
        self,
        net: SimNetwork,
        incarnation: Incarnation,
        context: Context,
        on_open: Callable[[MessageEndpoint], None] | None = None,
    ) -> None:
        super().__init__(net, incarnation, context)
        self._on_open = on_open
        self.inbox: deque[Any] = deque()
        self.error: OSError | None = None
        """The error that broke the connection."""
        self.close_code: Any = None
        """The close code sent by the peer."""
        self._reader: asyncio.Future[None] | None = None
        self._reader_done: asyncio.Future[None] | None = None
        """Resolved when an interrupted reader has returned."""
        self._writers: list[asyncio.Future[None]] = []
        self._unconsumed = 0

    @property
    def closed(self) -> bool:
        """Whether sending is no longer possible."""
        return self.gone or self.fin_sent

    @property
    def ended(self) -> bool:
        """Whether nothing more will arrive. The inbox may still hold messages."""
        return self.gone or self.fin_received

    def send(self, message: Any, size: int) -> bool:
        """Send a message of `size` bytes without blocking.

        Returns:
            Whether the caller should wait with `drain`.

        Raises:
            ConnectionResetError: The connection is closed or was reset.
        """
        if self.gone or self.fin_sent:
            raise ConnectionResetError(104, "Connection reset by peer" if self.error else "the connection is closed")
        if not self.incarnation.dead:
            self._unconsumed += size
            self.out.send(DATA, (size, message))
        return self._unconsumed > UNCONSUMED_MAX_BYTES

    def has_room(self, size: int) -> bool:
        """Return whether `size` more bytes can be sent without waiting."""
        return self._unconsumed + size <= UNCONSUMED_MAX_BYTES

    async def drain(self) -> None:
        """Wait until the peer has read enough. Raises ConnectionResetError."""
        while self._unconsumed > UNCONSUMED_MAX_BYTES:
            if self.gone:
                raise ConnectionResetError(104, "Connection reset by peer")
            writer: asyncio.Future[None] = self.net.loop.create_future()
            self._writers.append(writer)
            try:
                await writer
            finally:
                if writer in self._writers:
                    self._writers.remove(writer)

    async def receive(self) -> Any:
        """Return the next message.

        Raises:
            EOFError: The peer closed the connection. See `close_code`.
            OSError: The connection is broken.
        """
        while not self.inbox:
            if self.error is not None:
                raise self.error
            if self.fin_received:
                raise EOFError
            if self.gone:
                raise ConnectionResetError(104, "the connection is closed")
            await self.wait()
        return self.take()

    async def wait(self) -> None:
        """Wait until a message may have arrived or the connection has ended."""
        assert self._reader is None, "two readers of one connection"
        self._reader = self.net.loop.create_future()
        try:
            await self._reader
        finally:
            self._reader = None
            if self._reader_done is not None and not self._reader_done.done():
                self._reader_done.set_result(None)

    async def interrupt_reader(self) -> None:
        """Wake the current reader and wait for it to return."""
        reader = self._reader
        if reader is None:
            return
        reader_done = self._reader_done = self.net.loop.create_future()
        if not reader.done():
            reader.set_result(None)
        await reader_done

    def take(self) -> Any:
        """Pop the oldest message. The inbox must not be empty."""
        size, message = self.inbox.popleft()
        peer = self.peer
        peer._unconsumed -= size
        if peer._writers and peer._unconsumed <= UNCONSUMED_MAX_BYTES and not peer.incarnation.dead:
            peer._wake_writers()
        return message

    def finish(self, code: Any = None) -> None:
        """Half-close: send FIN after the pending data, and keep receiving."""
        if not (self.gone or self.fin_sent or self.incarnation.dead):
            self.fin_sent = True
            self.out.send(FIN, code)
            self._release_if_closed()

    def close(self, code: Any = None) -> None:
        """Send FIN after the pending data, and stop receiving."""
        if self.gone or self.incarnation.dead:
            return
        self.finish(code)
        self.gone = True
        self._wake()

    def abort(self, *, lingers: bool = True) -> None:
        """Reset the connection. With `lingers` false, discard unsent data first."""
        if self.gone or self.incarnation.dead:
            return
        self.gone = True
        if lingers:
            self.out.send(RESET, None)
        else:
            self.out.reset()
        self.incarnation.sockets.pop(self, None)
        self._wake()

    # -- Endpoint -------------------------------------------------------------------------------

    def deliver(self, kind: int, data: Any) -> None:
        """Handle a segment, in order."""
        if kind == DATA:
            self.inbox.append(data)
            reader = self._reader
            if reader is not None and not reader.done():
                reader.set_result(None)
        elif kind == FIN:
            self.close_code = data
            self._wake()
        elif self._on_open is not None:
            try:
                self._on_open(self)
            except Exception as error:
                message = "fatal error: the connection handler failed"
                self.net.loop.call_exception_handler({"message": message, "exception": error})
                self.abort()

    def on_reset(self, error: OSError) -> None:
        """Record the error and wake all readers and writers."""
        self.error = error
        self._wake()

    def unread(self) -> bool:
        """Return whether the inbox has messages."""
        return bool(self.inbox)

    # -- internals ------------------------------------------------------------------------------

    def _wake(self) -> None:
        reader = self._reader
        if reader is not None and not reader.done():
            reader.set_result(None)
        self._wake_writers()

    def _wake_writers(self) -> None:
        for writer in self._writers:
            if not writer.done():
                writer.set_result(None)


def listen(net: SimNetwork, port: int, on_open: Callable[[MessageEndpoint], None]) -> Listener:
    """Accept message connections on a port of the calling process's machine."""
    return net.listen(
        port, lambda network, incarnation, context: MessageEndpoint(network, incarnation, context, on_open)
    )


async def dial(net: SimNetwork, host: str, port: int) -> MessageEndpoint:
    """Connect to a port; raises OSError."""
    end: MessageEndpoint = await net.dial(host, port, MessageEndpoint)
    return end


class WireRequest(Struct, frozen=True):
    """A client's first message: an HTTP request or a WebSocket upgrade. Header names are in lower case."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""
    upgrade: bool = False


class StreamHead(Struct, frozen=True):
    """The head of a streamed response. Chunks follow, and an empty chunk ends the body."""

    media: str
    headers: Mapping[str, str]


def lowercase_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers with lower-case names."""
    return {name.lower(): value for name, value in headers.items()}


class DirectChannel:
    """One end of an open WebSocket. Implements the `Channel` protocol."""

    __slots__ = ("_close_s", "_closing", "_end", "_frame_bytes_max")

    def __init__(self, end: MessageEndpoint, frame_bytes_max: int, close_s: float) -> None:
        self._end = end
        self._frame_bytes_max = frame_bytes_max
        self._close_s = close_s
        self._closing = False

    def try_send(self, data: bytes) -> bool:
        """Send one message unless it is large or would have to wait, and return whether it was sent."""
        end = self._end
        if len(data) > TRY_SEND_BYTES_MAX or end.gone or end.fin_sent or not end.has_room(len(data)):
            return False
        end.send(data, len(data))
        return True

    async def send_bytes(self, data: bytes) -> None:
        """Send one message, waiting while too much is unread. Raises ChannelClosed."""
        try:
            if self._end.send(data, len(data)):
                await self._end.drain()
        except ConnectionError:
            raise ChannelClosed(BROKEN, "ConnectionResetError") from None

    async def receive(self) -> bytes:
        """Return the next message. Raises ChannelClosed or ProtocolViolation."""
        end = self._end
        while not end.inbox or self._closing:
            if self._closing:
                raise ChannelClosed(NORMAL, "closed by this side")
            if end.ended:
                raise self._closed_error(end)
            await end.wait()
        data: bytes = end.take()
        if len(data) > self._frame_bytes_max:
            raise ProtocolViolation(f"a message of {len(data)} bytes, over {self._frame_bytes_max}")
        return data

    async def close(self, reason: str = "") -> None:
        """Perform the closing handshake. A concurrent `receive` raises ChannelClosed."""
        end = self._end
        if end.closed or self._closing:
            return
        self._closing = True
        end.finish((NORMAL, reason[:100]))
        try:
            async with asyncio.timeout(self._close_s):
                await end.interrupt_reader()
                while not end.ended:
                    if end.inbox:
                        end.take()
                    else:
                        await end.wait()
        except TimeoutError:
            pass  # the peer did not respond
        end.close()

    def cut(self) -> None:
        """Abort the connection immediately."""
        self._end.abort(lingers=False)

    async def hang_up(self) -> None:
        """Abort the connection. There are no resources to wait for."""
        self._end.abort(lingers=False)

    def _closed_error(self, end: MessageEndpoint) -> ChannelClosed:
        """Close this end, acknowledging an orderly close, and return the error to raise."""
        if end.error is None and end.close_code is not None:
            code, reason = end.close_code
            end.close((code, ""))
            return ChannelClosed(code, reason)
        end.close()
        return ChannelClosed(BROKEN, "" if end.error is None else type(end.error).__name__)


class DirectUpgradeRequest:
    """A WebSocket upgrade request on the direct transport."""

    def __init__(self, end: MessageEndpoint, wire_request: WireRequest) -> None:
        self.accepted = False
        self.certificate_uri = ""
        self._end = end
        self._request = wire_request

    @property
    def remote(self) -> str | None:
        """The client's address."""
        return self._end.remote[0]

    def header(self, name: str) -> str:
        """Return a request header, or "" if it is missing."""
        return self._request.headers.get(name.lower(), "")

    def mark_authenticated(self) -> None:
        """Do nothing: there is no socket to pace."""

    def mark_agent(self) -> None:
        """Do nothing: there is no socket to pace."""

    async def accept(self, *, frame_bytes_max: int, close_s: float) -> DirectChannel:
        """Accept the upgrade. Raises ConnectionError if the client has disconnected."""
        self._end.send(UPGRADED, HEAD_BYTES)
        self.accepted = True
        return DirectChannel(self._end, frame_bytes_max, close_s)


class DirectResponseStream:
    """The body of a streamed response on the direct transport."""

    def __init__(self, end: MessageEndpoint) -> None:
        self._end = end

    async def write(self, data: bytes) -> None:
        """Send a chunk. Raises ConnectionError."""
        if data and self._end.send(bytes(data), len(data)):
            await self._end.drain()

    async def end(self) -> None:
        """Finish the body. Raises ConnectionError."""
        self._end.send(b"", 0)


class DirectRequest(BufferedRequest):
    """An HTTP request on the direct transport."""

    def __init__(self, end: MessageEndpoint, wire_request: WireRequest) -> None:
        super().__init__(wire_request.method, wire_request.target, wire_request.headers, wire_request.body)
        self.begun = False
        self._end = end

    async def begin(self, *, media: str, headers: Mapping[str, str], length: int | None = None) -> DirectResponseStream:
        """Start a streamed response with status 200."""
        self._end.send(StreamHead(media, headers), HEAD_BYTES)
        self.begun = True
        return DirectResponseStream(self._end)

    def abort(self) -> None:
        """End the connection."""
        self._end.abort()


class DirectServer:
    """A server on the direct transport."""

    def __init__(
        self,
        network: SimNetwork,
        host: str,
        sockets: Mapping[str, UpgradeHandler],
        api: Application | None,
        limits: ListenLimits,
    ) -> None:
        self.address = ""
        self._network = network
        self._host = host
        self._sockets = sockets
        self._api = api
        self._limits = limits
        self._listener: Listener | None = None
        self._serving: dict[asyncio.Task[None], MessageEndpoint] = {}

    def open(self, port: int) -> None:
        """Bind; raises OSError."""
        self._listener = listen(self._network, port, self._on_connection)
        self.address = join_address(self._host, self._listener.port)

    async def close(self) -> None:
        """Stop listening and abort all connections."""
        if self._listener is not None:
            self._listener.close()
        for end in self._serving.values():
            end.abort()
        tasks = list(self._serving)
        if tasks:
            await asyncio.wait(tasks, timeout=SHUTDOWN_S)
        for task in tasks:
            task.cancel()

    def _on_connection(self, end: MessageEndpoint) -> None:
        if len(self._serving) >= self._limits.connections_max:
            end.abort()
            return
        task = asyncio.get_running_loop().create_task(self._serve(end))
        self._serving[task] = end
        task.add_done_callback(self._serving.pop)

    async def _serve(self, end: MessageEndpoint) -> None:
        try:
            async with asyncio.timeout(self._limits.header_timeout_s):
                wire_request: WireRequest = await end.receive()
        except (TimeoutError, EOFError, ConnectionError):
            end.abort()
            return
        try:
            response = await (
                self._handle_upgrade(end, wire_request)
                if wire_request.upgrade
                else self._handle_request(end, wire_request)
            )
        except ConnectionError:
            end.abort()
            return
        except Exception as error:
            message = f"the handler for {wire_request.target} failed"
            asyncio.get_running_loop().call_exception_handler({"message": message, "exception": error})
            response = FAILED
        if response is None:
            end.close((NORMAL, ""))
        elif not end.closed:
            end.send(response, HEAD_BYTES + len(response.body))
            end.close()

    async def _handle_upgrade(self, end: MessageEndpoint, wire_request: WireRequest) -> Response | None:
        """Run the WebSocket handler. Return its rejection, or None if it accepted the upgrade and has finished."""
        handler = self._sockets.get(wire_request.target)
        if handler is None:
            return NOT_FOUND
        upgrade = DirectUpgradeRequest(end, wire_request)
        response = await handler(upgrade)
        return None if upgrade.accepted else response or FAILED

    async def _handle_request(self, end: MessageEndpoint, wire_request: WireRequest) -> Response | None:
        """Run the API handler. Return its response, or None if the response was streamed."""
        if self._api is None:
            return NOT_FOUND
        request = DirectRequest(end, wire_request)
        response = await self._api.respond(request)
        return None if request.begun else response or FAILED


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
        tls: object = None,
    ) -> DirectServer:
        """Serve a port; raises PortInUse."""
        assert tls is None, "the simulator has no TLS"
        host, port = split_address(address, key)
        listening = DirectServer(self._network, host, sockets or {}, api, limits or ListenLimits())
        try:
            listening.open(port)
        except OSError as error:
            raise PortInUse(
                f"port {port} ({key} = {address}) is in use: {error}", hint="use another port", key=key, address=address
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
