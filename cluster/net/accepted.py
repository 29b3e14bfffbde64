"""The layer between an accepted socket and HTTP: it runs TLS, and paces clients that have not authenticated.

Raft shares the event loop with the listening ports, so a stall of 150 ms can cause an election. A client chooses when
its bytes arrive and what they cost, and can line up many connections. Three rules bound its work in one iteration:

- Handshakes run in a thread, where OpenSSL releases the GIL. Pacing them is not enough: the client chooses the key
  exchange and sends certificates, and so decides how long a single step takes.
- An anonymous connection is read in small pieces, and each piece waits for a turn. This happens below TLS, so it also
  covers records that HTTP never sees, such as key updates.
- Only `WATCHED_MAX` anonymous connections can wake the event loop, because even putting one in the queue takes time.

asyncio's own TLS allows none of this. It also hides a connection until its handshake is complete.

Agents have credentials, but thousands of them can send or close together, for example after a stall. Their connections
take turns in a queue of their own, where anonymous clients cannot delay them. Links between replicas never wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, cast

from cluster.net.interfaces import ListenLimits
from cluster.runtime.clock import Pacer

TURNS_PER_ITERATION: Final = 4
"""How many reads, requests and closes of anonymous connections a port handles in one event loop iteration."""
AGENT_TURNS_PER_ITERATION: Final = 128
"""How many reads and closes of agents' connections a port handles in one event loop iteration.

Heartbeats must get through even when iterations are long.
"""
TURN_BYTES: Final = 1024
"""The most that one turn reads. It holds the head of a normal request, or 37 key updates."""
WATCHED_MAX: Final = 1024
READ_BYTES: Final = 256 << 10
RECORD_BYTES: Final = 16 << 10
"""The most data in one TLS record (RFC 8446, section 5.1)."""


class Acceptor:
    """The state that the connections of one port share.

    When a limit is reached, the oldest connection is dropped, so that silent peers lock nobody out.

    Args:
        protocol: Creates the protocol of a connection. With TLS, it is called after the handshake.
        shutdown_s: How long closing a TLS connection waits for the peer.

    Attributes:
        handshaking: The connections with an unfinished handshake, oldest first.
        watched: The anonymous connections that wait for their peer, longest first. Those that wait for a turn or for
            the thread do not count, so a crowd of reconnecting agents is queued and not dropped.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext | None,
        limits: ListenLimits,
        *,
        shutdown_s: float,
    ) -> None:
        self.protocol = protocol
        self.limits = limits
        self.shutdown_s = shutdown_s
        self.pacer = Pacer(TURNS_PER_ITERATION)
        self.agent_pacer = Pacer(AGENT_TURNS_PER_ITERATION)
        self.thread = ThreadPoolExecutor(1, "handshakes")
        self.buffer = memoryview(bytearray(READ_BYTES))
        self.handshaking: dict[Accepted, None] = {}
        self.watched: dict[Accepted, None] = {}
        self.is_closed = False
        self._tls = tls

    def accept(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new socket."""
        if self._tls is not None:
            return AcceptedTls(self, self._tls)
        return Accepted(self) if self.limits.pace_anonymous else self.protocol()

    def close(self) -> None:
        """Drop all unfinished handshakes."""
        self.is_closed = True
        _drop_oldest(self.handshaking, keep=0)
        self.thread.shutdown(wait=False)


def _drop_oldest(connections: dict[Accepted, None], *, keep: int) -> None:
    while len(connections) > keep:
        oldest = next(iter(connections))
        del connections[oldest]
        oldest.abort()


class Accepted(asyncio.BufferedProtocol, asyncio.Transport):
    """A connection in clear text. It is the protocol of the socket, and the transport of the HTTP server."""

    def __init__(self, acceptor: Acceptor) -> None:
        super().__init__()
        self._acceptor = acceptor
        self._socket: asyncio.Transport
        self._protocol: asyncio.Protocol | None = None
        self._is_paced = acceptor.limits.pace_anonymous
        self._is_agent = False
        self._is_paused = False
        """Whether the HTTP server wants no more data."""
        self._steps_waiting = 0
        """The steps that wait for a turn or for the thread. Nothing is read meanwhile."""

    def set_authenticated(self, is_authenticated: bool) -> None:
        """Stop pacing the connection, or begin again."""
        is_paced = self._acceptor.limits.pace_anonymous and not is_authenticated
        if is_paced != self._is_paced:
            self._is_paced = is_paced
            self._update_reading()

    def mark_agent(self) -> None:
        """Make the connection take turns with those of other agents while it is authenticated."""
        self._is_agent = True

    async def wait_for_turn(self) -> None:
        """Return when a request may be handled. One read can bring many pipelined requests."""
        if self._is_paced:
            await self._acceptor.pacer.wait()

    # --- The socket's protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take over a new socket."""
        self._socket = cast(asyncio.Transport, transport)
        self._update_watched()
        self._begin()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read. Data that does not fit stays in the kernel."""
        return self._acceptor.buffer[:TURN_BYTES] if self._is_paced else self._acceptor.buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Copy the data out of the shared buffer."""
        self.data_received(self._acceptor.buffer[:nbytes].tobytes())

    def data_received(self, data: bytes) -> None:
        """Process data now, or in the connection's turn."""
        if self._is_paced:
            self._in_turn(self._acceptor.pacer, partial(self._receive, data))
        elif self._is_agent and not self._acceptor.agent_pacer.try_start():
            self._in_turn(self._acceptor.agent_pacer, partial(self._receive, data))
        else:
            self._receive(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the HTTP server. That takes a turn too, because many connections can end together."""
        self._acceptor.watched.pop(self, None)
        if self._is_paced or self._is_agent:
            pacer = self._acceptor.pacer if self._is_paced else self._acceptor.agent_pacer
            pacer.call(partial(asyncio.get_running_loop().call_soon, self._end, exc))
        else:
            self._end(exc)

    def pause_writing(self) -> None:
        """Pass on that the send buffer is full."""
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass on that the send buffer has room."""
        if self._protocol is not None:
            self._protocol.resume_writing()

    # --- The HTTP server's transport ---

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send data, unless the connection is closing."""
        if not self._socket.is_closing():
            self._socket.write(data)

    def get_write_buffer_size(self) -> int:
        """Return the bytes that the kernel has not accepted yet."""
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return a property of the socket, such as ``peername``."""
        return self._socket.get_extra_info(name, default)

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        self._is_paused = True
        self._update_reading()

    def resume_reading(self) -> None:
        """Undo `pause_reading`."""
        if self._is_paused:
            self._is_paused = False
            self._update_reading()

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._socket.is_closing()

    def close(self) -> None:
        """Close after sending the buffered data."""
        self._socket.close()

    def abort(self) -> None:
        """Close at once."""
        self._socket.abort()

    # --- Internals ---

    def _begin(self) -> None:
        self._protocol = self._acceptor.protocol()
        self._protocol.connection_made(self)

    def _receive(self, data: bytes) -> None:
        if self._protocol is not None:
            self._protocol.data_received(data)

    def _end(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connection_lost(error)

    def _in_turn(self, pacer: Pacer, step: Callable[[], None]) -> None:
        self._suspend()
        pacer.call(partial(self._continue_with, step))

    def _suspend(self) -> None:
        """Stop reading until `_continue_with` is called."""
        self._steps_waiting += 1
        self._update_reading()

    def _continue_with(self, step: Callable[[], None]) -> None:
        try:
            if not self._socket.is_closing():
                step()
        except Exception as error:  # as asyncio does when a protocol fails
            self.abort()
            asyncio.get_running_loop().call_exception_handler({"message": "a connection failed", "exception": error})
        self._steps_waiting -= 1
        self._update_reading()

    def _update_reading(self) -> None:
        if self._socket.is_closing():
            return
        if self._is_paused or self._steps_waiting:
            self._socket.pause_reading()
        else:
            self._socket.resume_reading()
        self._update_watched()

    def _update_watched(self) -> None:
        watched = self._acceptor.watched
        if self._is_paced and not self._steps_waiting:
            watched[self] = None
            _drop_oldest(watched, keep=WATCHED_MAX)
        else:
            watched.pop(self, None)


class AcceptedTls(Accepted):
    """A connection with TLS.

    OpenSSL's objects are not thread-safe. While the thread has them, the socket is not read and there is no HTTP server
    that could write, so the event loop has no reason to touch them.
    """

    def __init__(self, acceptor: Acceptor, context: ssl.SSLContext) -> None:
        super().__init__(acceptor)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._deadline: asyncio.TimerHandle
        """Aborts a handshake or a shutdown that takes too long."""
        self._is_shutting_down = False

    def connection_lost(self, exc: Exception | None) -> None:
        """Also give up an unfinished handshake."""
        self._leave_handshake()
        super().connection_lost(exc)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data, unless the connection is closing."""
        if not data or self.is_closing():
            return
        try:
            written = self._tls.write(data)
            while written < len(data):
                written += self._tls.write(memoryview(data)[written:])
        except ssl.SSLError:
            self.abort()
        else:
            self._socket.write(self._outgoing.read())

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Also return the properties of TLS, under asyncio's names."""
        match name:
            case "sslcontext":
                return self._tls.context
            case "ssl_object":
                return self._tls
            case "peercert":
                with contextlib.suppress(ValueError):  # TLS has failed since the handshake
                    return self._tls.getpeercert()
        return super().get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._is_shutting_down or self._socket.is_closing()

    def close(self) -> None:
        """Send close_notify, and wait for the peer's. Closing with unread data would reset the last response."""
        if self.is_closing():
            return
        self._is_shutting_down = True
        self._deadline = asyncio.get_running_loop().call_later(self._acceptor.shutdown_s, self.abort)
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self.resume_reading()

    def _begin(self) -> None:
        acceptor = self._acceptor
        self._deadline = asyncio.get_running_loop().call_later(acceptor.limits.header_timeout_s, self.abort)
        acceptor.handshaking[self] = None
        _drop_oldest(acceptor.handshaking, keep=0 if acceptor.is_closed else acceptor.limits.connections_max)

    def _receive(self, data: bytes) -> None:
        self._incoming.write(data)
        if self._protocol is not None:
            self._decrypt()
            return
        self._suspend()
        step = asyncio.get_running_loop().run_in_executor(self._acceptor.thread, self._advance_handshake)
        step.add_done_callback(self._on_handshake_step)

    def _advance_handshake(self) -> Callable[[], None]:
        """Run in the thread, and return what the event loop must do next."""
        if self not in self._acceptor.handshaking:  # it was dropped while it waited
            return self.abort
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return self._flush
        except ssl.SSLError:  # the context has reported why
            return self.abort
        return self._establish

    def _on_handshake_step(self, step: asyncio.Future[Callable[[], None]]) -> None:
        self._acceptor.pacer.call(partial(self._continue_with, lambda: step.result()()))

    def _establish(self) -> None:
        self._leave_handshake()
        super()._begin()
        self._decrypt()

    def _leave_handshake(self) -> None:
        self._deadline.cancel()
        self._acceptor.handshaking.pop(self, None)

    def _decrypt(self) -> None:
        records, has_ended = [], False
        try:
            while self._incoming.pending and not has_ended:
                records.append(self._tls.read(RECORD_BYTES))
                has_ended = not records[-1]
        except ssl.SSLWantReadError:
            pass  # the rest of a record has not arrived yet
        except ssl.SSLZeroReturnError:
            has_ended = True
        except ssl.SSLError:
            self.abort()
            return
        self._flush()
        data = b"".join(records)
        if data and not self.is_closing():
            super()._receive(data)
        if has_ended:
            self.close()
            self._socket.close()

    def _flush(self) -> None:
        if self._outgoing.pending:
            super().write(self._outgoing.read())
