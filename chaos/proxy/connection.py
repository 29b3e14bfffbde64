"""One proxied TCP connection: two sockets, and a `Pipe` that moves bytes through the toxics in each direction.

A direction is *blackholed* while a ``timeout`` toxic is active: all data, FIN and RST are dropped. While the upstream
direction is blackholed, new connections are accepted but not dialed, so the server does not even see a handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable

from chaos.proxy.pipe import Counters, Pipe
from chaos.proxy.toxic import STREAMS, Stream

DIAL_TIMEOUT_S = 10.0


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
        if all(each.done for each in self.pipes.values()):
            self.close()

    def on_blackholed_eof(self, pipe: Pipe) -> None:
        """Keep the connection open until the blackhole is removed, unless the other side is gone too."""
        if pipe.sink is None or all(each.source_ended for each in self.pipes.values()):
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
