"""asyncio transports, sockets and servers on the simulated network, so that aiohttp runs unmodified."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final, cast

from chaos.simulation.loop.event_loop import SimLoop
from chaos.simulation.loop.incarnation import INCARNATION, Incarnation
from chaos.simulation.net.network import DATA, FIN, RESET, Endpoint, Listener, SimNetwork

KERNEL_BUFFER_BYTES: Final = 256 << 10
"""Combined size of the send and receive buffers. Back-pressure starts beyond it."""
ASYNCIO_HIGH_BYTES: Final = 64 << 10


class SimSocket:
    """A stand-in for a socket object. It holds addresses and supports only the SO_LINGER option."""

    __slots__ = ("end", "family", "local", "of", "proto", "remote", "type")

    def __init__(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0) -> None:
        self.family = family
        self.type = type
        self.proto = proto
        self.local: tuple[str, int] = ("0.0.0.0", 0)  # noqa: S104  unbound
        self.remote: tuple[str, int] | None = None
        self.end: StreamTransport | None = None
        self.of: StreamTransport | None = None
        """The transport that this socket belongs to."""

    def setblocking(self, flag: bool) -> None:
        """Do nothing: simulated sockets never block."""

    def setsockopt(self, level: int, name: int, value: Any) -> None:
        """Treat SO_LINGER as a zero linger time, and ignore all other options."""
        if (level, name) == (socket.SOL_SOCKET, socket.SO_LINGER) and self.of is not None:
            self.of.lingers = False

    def getsockopt(self, *option: Any) -> int:
        """Return 0 for every option."""
        return 0

    def bind(self, address: Any) -> None:
        """Take a local address."""
        self.local = address

    def getsockname(self) -> tuple[str, int]:
        """Return the local address."""
        return self.local

    def getpeername(self) -> tuple[str, int]:
        """Return the peer's address."""
        if self.remote is None:
            raise OSError(107, "not connected")
        return self.remote

    def fileno(self) -> int:
        """Return -1: there is no real descriptor."""
        return -1

    def close(self) -> None:
        """Drop a connection that no transport took over."""
        if self.end is not None:
            self.end.abort()
            self.end = None


class StreamTransport(Endpoint, asyncio.Transport):
    """An asyncio transport for one end of a simulated TCP connection."""

    def __init__(
        self, net: SimNetwork, incarnation: Incarnation, context: Context, factory: Callable[[], Any] | None = None
    ) -> None:
        super().__init__(net, incarnation, context)
        self.protocol: Any = _NULL_PROTOCOL
        self._factory = factory
        """Creates the server-side protocol once the connection is established."""
        self.lingers = True
        """Whether pending data is still sent after a close."""
        self._inbox: list[tuple[int, Any]] = []
        self._reading_paused = False
        self._tail: list[bytes] = []
        self._tail_ns = -1
        self._unconsumed = 0
        self._writing_paused = False
        self.set_write_buffer_limits()

    # -- asyncio's transport -------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return ``peername``, ``sockname`` or ``socket``."""
        if name == "peername":
            return self.remote
        if name == "sockname":
            return self.local
        if name == "socket":
            sock = SimSocket()
            sock.local, sock.remote, sock.of = self.local, self.remote, self
            return sock
        return default

    def is_closing(self) -> bool:
        """Return whether the transport is closed or the simulation has ended."""
        return self.gone or self.net.closed

    def set_protocol(self, protocol: Any) -> None:
        """Replace the protocol."""
        self.protocol = protocol

    def get_protocol(self) -> Any:
        """Return the protocol."""
        return self.protocol

    def is_reading(self) -> bool:
        """Return whether data is being delivered to the protocol."""
        return not self._reading_paused and not self.gone

    def pause_reading(self) -> None:
        """Buffer incoming data."""
        self._reading_paused = True

    def resume_reading(self) -> None:
        """Resume delivering data."""
        if self._reading_paused:
            self._reading_paused = False
            if self._inbox:
                self.net.loop.call_soon(self._pump, context=self.context)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the flow control thresholds, in addition to the kernel buffers."""
        if high is None:
            high = ASYNCIO_HIGH_BYTES if low is None else 4 * low
        self._limit = KERNEL_BUFFER_BYTES + high
        self._low = KERNEL_BUFFER_BYTES + (high // 4 if low is None else low)

    def get_write_buffer_size(self) -> int:
        """Return the number of unread bytes beyond the kernel buffers."""
        return max(0, self._unconsumed - KERNEL_BUFFER_BYTES)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the (low, high) flow control thresholds."""
        return self._low - KERNEL_BUFFER_BYTES, self._limit - KERNEL_BUFFER_BYTES

    def write(self, data: Any) -> None:
        """Send data. Writes at the same virtual time share one segment."""
        if self.gone or self.fin_sent or not data or self.incarnation.dead:
            return
        now = self.net.loop.now
        if self._tail_ns == now:
            self._tail.append(bytes(data))
        else:
            self._tail, self._tail_ns = [bytes(data)], now
            self.out.send(DATA, self._tail)
        self._unconsumed += len(data)
        if self._unconsumed > self._limit and not self._writing_paused:
            self._writing_paused = True
            self.protocol.pause_writing()

    def can_write_eof(self) -> bool:
        """Return True: half-close is supported."""
        return True

    def write_eof(self) -> None:
        """Half-close the connection."""
        if not (self.gone or self.fin_sent or self.incarnation.dead):
            self.fin_sent = True
            self.out.send(FIN, None)

    def close(self) -> None:
        """Close after sending pending data. Like a real kernel, send a reset if there is unread data."""
        if self.gone or self.incarnation.dead:
            return
        self.gone = True
        if not self.lingers:
            self.out.reset()
        elif self._inbox:
            self.out.send(RESET, None)
        elif not self.fin_sent:
            self.fin_sent = True
            self.out.send(FIN, None)
        self._release_if_closed()
        self._schedule_connection_lost(None)

    def abort(self) -> None:
        """Reset the connection."""
        if self.gone or self.incarnation.dead:
            return
        self.gone = True
        if self.lingers:
            self.out.send(RESET, None)
        else:
            self.out.reset()
        self.incarnation.sockets.pop(self, None)
        self._schedule_connection_lost(None)

    # -- Endpoint -------------------------------------------------------------------------------

    def deliver(self, kind: int, data: Any) -> None:
        """Pass a segment to the protocol, or buffer it while reading is paused."""
        if self._reading_paused or self._inbox:
            self._inbox.append((kind, data))
        else:
            self._dispatch(kind, data)

    def on_reset(self, error: OSError) -> None:
        """Report the broken connection to the protocol."""
        self._schedule_connection_lost(error)

    def unread(self) -> bool:
        """Return whether data is buffered because reading is paused."""
        return bool(self._inbox)

    def consumed(self, count: int) -> None:
        """Record that the peer read `count` bytes, and resume writing if possible."""
        self._unconsumed -= count
        if self._writing_paused and self._unconsumed <= self._low and not self.gone:
            self._writing_paused = False
            self.net.loop.call_soon(self._resume_writing, context=self.context)

    # -- internals ------------------------------------------------------------------------------

    def _pump(self) -> None:
        while self._inbox and not self._reading_paused and not self.gone:
            self._dispatch(*self._inbox.pop(0))

    def _dispatch(self, kind: int, data: Any) -> None:
        try:
            if kind == DATA:
                payload = b"".join(data)
                self.peer.consumed(len(payload))
                self.protocol.data_received(payload)
            elif kind == FIN:
                if not self.protocol.eof_received():
                    self.close()
            else:
                assert self._factory is not None, "only server endpoints receive OPEN"
                self.protocol = self._factory()
                self.protocol.connection_made(self)
        except Exception as error:
            message = "fatal error: the protocol failed to handle incoming data"
            self.net.loop.call_exception_handler({"message": message, "exception": error, "transport": self})
            self.abort()

    def _resume_writing(self) -> None:
        if not self.gone:
            self.protocol.resume_writing()

    def _schedule_connection_lost(self, error: Exception | None) -> None:
        """Call `connection_lost` one nanosecond from now, after all ready callbacks.

        aiohttp's server relies on tasks started in `connection_made` running first. The delay preserves that under
        every scheduling policy.
        """
        loop = self.net.loop
        loop.at(loop.now + 1, self._connection_lost, error, context=self.context)

    def _connection_lost(self, error: Exception | None) -> None:
        protocol, self.protocol = self.protocol, _NULL_PROTOCOL
        if protocol is not _NULL_PROTOCOL:
            protocol.connection_lost(error)


class _NullProtocol(asyncio.Protocol):
    """A protocol that ignores events after the connection is lost."""


_NULL_PROTOCOL: Final = _NullProtocol()


class SimServer(asyncio.AbstractServer):
    """A listening port, as `create_server` returns it."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        sock = SimSocket()
        sock.local = (listener.host.address, listener.port)
        self._sockets = (sock,)

    @property
    def sockets(self) -> tuple[SimSocket, ...]:
        """The listening socket, or none after `close`."""
        return self._sockets if self._listener.open else ()

    def close(self) -> None:
        """Stop listening. Existing connections stay open."""
        self._listener.close()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the simulation's event loop."""
        return asyncio.get_running_loop()

    def is_serving(self) -> bool:
        """Return whether the server is listening."""
        return self._listener.open

    async def start_serving(self) -> None:
        """Do nothing: the server is already listening."""

    async def serve_forever(self) -> None:
        """Wait forever."""
        await asyncio.get_running_loop().create_future()

    async def wait_closed(self) -> None:
        """Return at once."""


class NetLoop(SimLoop):
    """The simulated loop, extended with asyncio's methods for name resolution, connecting and listening."""

    network: SimNetwork

    async def getaddrinfo(self, host: Any, port: Any, **hints: Any) -> list[Any]:
        """Resolve a machine's name.

        Raises:
            socket.gaierror: No machine has that name.
        """
        try:
            found = self.network.find(host or "")
        except OSError:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (found.address, int(port or 0)))]

    async def getnameinfo(self, sockaddr: Any, flags: int = 0) -> tuple[str, str]:
        """Return the numeric address and port."""
        return str(sockaddr[0]), str(sockaddr[1])

    async def sock_connect(self, sock: Any, address: Any) -> None:
        """Make a connection that `create_connection` takes over."""
        end = cast(StreamTransport, await self.network.dial(address[0], address[1], _without_protocol))
        sock.local, sock.remote, sock.end = end.local, end.remote, end

    async def create_connection(
        self,
        protocol_factory: Callable[[], Any],
        host: Any = None,
        port: Any = None,
        *,
        sock: Any = None,
        **options: Any,
    ) -> tuple[StreamTransport, Any]:
        """Connect, or take over what `sock_connect` connected."""
        assert not options.get("ssl"), "no TLS in the simulator"
        if sock is None:
            sock = SimSocket()
            await self.sock_connect(sock, (host, port))
        end: StreamTransport = sock.end
        sock.end = None
        end.protocol = protocol = protocol_factory()
        protocol.connection_made(end)
        end.resume_reading()
        if end.gone:
            end.on_reset(ConnectionResetError(104, "Connection reset by peer"))
        return end, protocol

    async def create_server(  # type: ignore[override]
        self, protocol_factory: Callable[[], Any], host: Any = None, port: Any = None, **options: Any
    ) -> SimServer:
        """Listen on a port of the calling process's machine."""
        assert not options.get("ssl"), "no TLS in the simulator"
        assert INCARNATION.get().host is not None, "spawn a process on a machine to listen"

        def accept(net: SimNetwork, incarnation: Incarnation, context: Context) -> StreamTransport:
            return StreamTransport(net, incarnation, context, protocol_factory)

        return SimServer(self.network.listen(int(port or 0), accept))


def _without_protocol(net: SimNetwork, incarnation: Incarnation, context: Context) -> StreamTransport:
    """Create a client endpoint that buffers incoming data until it has a protocol."""
    end = StreamTransport(net, incarnation, context)
    end.pause_reading()
    return end
