"""One proxied TCP connection: two sockets, and a `Pipe` that moves bytes through the toxics in each direction.

A direction is *blackholed* while a ``timeout`` toxic is active: all data, FIN and RST are dropped. While the upstream
direction is blackholed, new connections are accepted but not dialed, so the server does not even see a handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import deque
from collections.abc import Callable

from chaos.backends.proxy.toxics import STREAMS, Stage, Stream

READ_BYTES = 256 << 10
BUFFER_HIGH_BYTES = 4 << 20
"""Reading pauses while a pipe buffers more than this."""
BUFFER_LOW_BYTES = 1 << 20

_scratch = memoryview(bytearray(READ_BYTES))

DIAL_TIMEOUT_S = 10.0


class Counters:
    """Byte counters for one direction of one proxy, across all its connections."""

    __slots__ = ("discarded", "forwarded", "received")

    def __init__(self) -> None:
        self.received = 0
        self.forwarded = 0
        self.discarded = 0

    def to_json(self) -> dict[str, int]:
        """Return the counters as a JSON object."""
        return {"received": self.received, "forwarded": self.forwarded, "discarded": self.discarded}


class Pipe:
    """Move bytes in one direction, from a source socket through toxic stages to a sink socket.

    This uses raw non-blocking sockets instead of asyncio transports, because a blackhole must also drop bytes that are
    already buffered. A byte counts as forwarded once the kernel accepts it for the sink.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, owner: Connection, counters: Counters) -> None:
        self.loop = loop
        self.owner = owner
        self.counters = counters
        self.source: socket.socket | None = None
        self.sink: socket.socket | None = None
        self.blackholed = False
        self.done = False
        self._stages: list[Stage] = []
        self._out: deque[memoryview] = deque()
        self._out_bytes = 0
        self._reading = False
        self._writing = False
        self.source_ended = False
        self._eof_pending = False
        self._close_at_end = False

    # -- sockets --------------------------------------------------------------------------

    def attach(self, source: socket.socket, sink: socket.socket | None) -> None:
        """Start moving bytes. `sink` may be None only if the pipe is blackholed."""
        assert sink is not None or self.blackholed, "bytes with nowhere to go"
        self.source, self.sink = source, sink
        self._resume()

    def stop(self) -> None:
        """Stop all I/O and drop buffered data, because the connection is closing."""
        self._pause()
        self._stop_writing()
        for stage in self._stages:
            stage.close()
        self._discard_output()
        self.source_ended = self.done = True

    # -- stages ---------------------------------------------------------------------------

    def add(self, stage: Stage, *, blackhole: bool) -> None:
        """Append a stage. With `blackhole`, also discard everything that is buffered."""
        self._stages.append(stage)
        self._link()
        if blackhole:
            self.blackholed = True
            for existing in self._stages:
                self.counters.discarded += existing.drop()
            self._discard_output()
            self._stop_writing()
            self._resume()

    def remove(self, stage: Stage) -> None:
        """Remove a stage, flushing the data that it buffered."""
        if stage.toxic.is_blackhole() and sum(other.toxic.is_blackhole() for other in self._stages) > 1:
            stage.close()  # releasing it would close the connection, and both ends would see that through the other cut
        else:
            stage.release()
        if stage in self._stages:
            self._stages.remove(stage)
        self._link()
        self._apply_backpressure()

    def stages(self) -> list[Stage]:
        """The stages in order."""
        return list(self._stages)

    def _link(self) -> None:
        for stage, following in zip(self._stages, self._stages[1:], strict=False):
            stage.next = following
        if self._stages:
            self._stages[-1].next = self

    # -- reading --------------------------------------------------------------------------

    def _readable(self) -> None:
        assert self.source is not None
        try:
            count = self.source.recv_into(_scratch)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self._pause()
            self.source_ended = True
            self.owner.on_read_error(self)
            return
        if count == 0:
            self._pause()
            self.source_ended = True
            if self.blackholed:
                self.owner.on_blackholed_eof(self)
                return
            (self._stages[0] if self._stages else self).end()
            return
        self.counters.received += count
        if self.blackholed:
            self.counters.discarded += count
        elif self._stages:
            self._stages[0].push(bytes(_scratch[:count]))
            self._apply_backpressure()
        else:
            self._write(_scratch[:count])

    def _pause(self) -> None:
        if self._reading and self.source is not None:
            self._reading = False
            self.loop.remove_reader(self.source)

    def _resume(self) -> None:
        if not self._reading and not self.source_ended and self.source is not None:
            self._reading = True
            self.loop.add_reader(self.source, self._readable)

    def _buffered_bytes(self) -> int:
        return self._out_bytes + sum(stage.buffered_bytes for stage in self._stages)

    def _apply_backpressure(self) -> None:
        buffered = self._buffered_bytes()
        if buffered > BUFFER_HIGH_BYTES:
            self._pause()
        elif buffered <= BUFFER_LOW_BYTES:
            self._resume()

    # -- writing (the pipe is the last stage's Outlet) ------------------------------------

    def push(self, data: bytes) -> None:
        """Write bytes that have passed all stages."""
        self._write(memoryview(data))
        self._apply_backpressure()

    def end(self) -> None:
        """Send EOF after the remaining buffered bytes."""
        self._eof_pending = True
        self._flush_eof()

    def _write(self, data: memoryview) -> None:
        if self.done or self.blackholed or self.sink is None:
            self.counters.discarded += len(data)
            return
        if not self._out:
            try:
                sent = self.sink.send(data)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError:
                self.counters.discarded += len(data)
                self.owner.on_write_error(self)
                return
            self.counters.forwarded += sent
            if sent == len(data):
                return
            data = data[sent:]
        self._out.append(memoryview(bytes(data)))
        self._out_bytes += len(data)
        self._start_writing()
        self._apply_backpressure()

    def _writable(self) -> None:
        assert self.sink is not None
        try:
            while self._out:
                sent = self.sink.send(self._out[0])
                self.counters.forwarded += sent
                self._out_bytes -= sent
                if sent < len(self._out[0]):
                    self._out[0] = self._out[0][sent:]
                    return
                self._out.popleft()
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self.owner.on_write_error(self)
            return
        self._stop_writing()
        self._flush_eof()
        self._apply_backpressure()

    def _flush_eof(self) -> None:
        if not self._eof_pending or self._out or self.done or self.blackholed:
            return
        self.done = True
        if self._close_at_end:
            self.owner.close()
            return
        if self.sink is not None:
            try:
                self.sink.shutdown(socket.SHUT_WR)
            except OSError:
                self.owner.on_write_error(self)
                return
        self.owner.on_eof(self)

    def _start_writing(self) -> None:
        if not self._writing and self.sink is not None:
            self._writing = True
            self.loop.add_writer(self.sink, self._writable)

    def _stop_writing(self) -> None:
        if self._writing and self.sink is not None:
            self._writing = False
            self.loop.remove_writer(self.sink)

    def _discard_output(self) -> None:
        self.counters.discarded += self._out_bytes
        self._out.clear()
        self._out_bytes = 0

    def detach_sink(self) -> None:
        """Stop writing but keep reading, so that the source does not notice the failed sink."""
        self._stop_writing()
        self._discard_output()
        self.done = True

    # -- StageHost methods ----------------------------------------------------------------

    def discarded(self, count: int) -> None:
        """Count bytes that a stage discarded."""
        self.counters.discarded += count

    def close_at_end(self) -> None:
        """Close the connection once EOF is delivered."""
        self._close_at_end = True

    def close(self) -> None:
        """Close the connection."""
        self.owner.close()

    def reset(self) -> None:
        """Reset the connection."""
        self.owner.reset()


def _tune(sock: socket.socket) -> None:
    sock.setblocking(False)
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class Connection:
    """A client socket and its upstream socket, which are closed together."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        client: socket.socket,
        counters: dict[Stream, Counters],
        on_closed: Callable[[Connection], None],
    ) -> None:
        self._loop = loop
        self._client = client
        self._server: socket.socket | None = None
        self._on_closed = on_closed
        self.closed = False
        self.pipes: dict[Stream, Pipe] = {
            "upstream": Pipe(loop, self, counters["upstream"]),
            "downstream": Pipe(loop, self, counters["downstream"]),
        }
        _tune(client)

    async def run(self, address: tuple[str, int]) -> None:
        """Dial the upstream and start both pipes. If the dial fails, reset the client."""
        if self.pipes["upstream"].blackholed:
            self.pipes["upstream"].attach(self._client, None)
            return
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                server = await self._dial(address)
        except (OSError, TimeoutError):
            self.reset()
            return
        if self.closed:  # a toxic or the API closed it meanwhile
            server.close()
            return
        self._server = server
        self.pipes["upstream"].attach(self._client, server)
        self.pipes["downstream"].attach(server, self._client)

    async def _dial(self, address: tuple[str, int]) -> socket.socket:
        found = await self._loop.getaddrinfo(*address, type=socket.SOCK_STREAM)
        failure: OSError = OSError("no address found")
        for family, kind, protocol, _, where in found:
            sock = socket.socket(family, kind, protocol)
            _tune(sock)
            try:
                await self._loop.sock_connect(sock, where)
            except OSError as error:
                sock.close()
                failure = error
            except BaseException:
                sock.close()
                raise
            else:
                return sock
        raise failure

    # -- callbacks from pipes -------------------------------------------------------------

    def on_read_error(self, pipe: Pipe) -> None:
        """Propagate a read error as a reset, unless that direction is blackholed."""
        if not pipe.blackholed:
            self.reset()
        else:
            self.on_blackholed_eof(pipe)

    def on_write_error(self, pipe: Pipe) -> None:
        """Propagate a write error as a reset, unless the opposite direction is blackholed."""
        opposite = next(other for other in self.pipes.values() if other is not pipe)
        if opposite.blackholed:
            pipe.detach_sink()
        else:
            self.reset()

    def on_eof(self, pipe: Pipe) -> None:
        """Close the connection once both directions have delivered EOF."""
        if all(direction.done for direction in self.pipes.values()):
            self.close()

    def on_blackholed_eof(self, pipe: Pipe) -> None:
        """Keep the connection open until the blackhole is removed, unless the other side is gone too."""
        if pipe.sink is None or all(direction.source_ended for direction in self.pipes.values()):
            self.close()

    # -- closing --------------------------------------------------------------------------

    def close(self) -> None:
        """Close both sides."""
        if self.closed:
            return
        self.closed = True
        for stream in STREAMS:
            self.pipes[stream].stop()
        self._client.close()
        if self._server is not None:
            self._server.close()
        self._on_closed(self)

    def reset(self) -> None:
        """Close both sides with RST."""
        for sock in (self._client, self._server):
            if sock is not None and not self.closed:
                with contextlib.suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()
