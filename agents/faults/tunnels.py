"""Carry a harness's TCP connection to a workload over a WebSocket.

Each binary message is a piece of the stream, and an empty one ends its direction. Closing the WebSocket before that
stands for a connection that was refused or reset.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from aiohttp import WSMsgType, web

from agents.faults.protocol import TUNNEL_CHUNK_BYTES
from agents.sandboxer.linux import syscalls
from cluster.errors import TooManyRequests

TUNNELS_MAX: Final = 256
ABANDONED_AFTER_S: Final = 1.0
"""A tunnel can be evicted this long after its client has ended its direction."""
READ_AHEAD: Final = 4
"""How many messages may wait for the workload. Without any, the client's end would go unnoticed during a partition."""
CONNECT_TIMEOUT_S: Final = 130.0
"""About as long as Linux tries by default. The client's own timeout should come first."""


def socket_in(pid: int, address: str) -> socket.socket:
    """Return a TCP socket in the network namespace of a workload with this address. Raises OSError."""

    def create() -> socket.socket:
        with open(f"/proc/{pid}/ns/net", "rb") as namespace:
            syscalls.setns(namespace.fileno(), syscalls.CLONE_NEWNET)
        return socket.socket()

    with ThreadPoolExecutor(1) as thread:  # it ends here, so no other code runs in that namespace
        sock = thread.submit(create).result()
    try:
        sock.bind((address, 0))  # fails if the PID was reused, or the runtime has a network stack of its own
    except OSError:
        sock.close()
        raise
    return sock


class Tunnel:
    """One connection.

    Attributes:
        input_ended_s: When the client ended its direction, on the monotonic clock.
        evicted: Set it to reset the connection.
    """

    def __init__(self) -> None:
        self.input_ended_s = math.inf
        self.evicted = asyncio.Event()

    async def carry(self, channel: web.WebSocketResponse, sock: socket.socket, host: str, port: int) -> None:
        """Connect the socket, and copy both directions until the harness disconnects or the connection breaks."""
        loop = asyncio.get_running_loop()
        connected = asyncio.Event()
        pieces: asyncio.Queue[bytes] = asyncio.Queue(READ_AHEAD)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        async def copy_output() -> None:
            await asyncio.wait_for(loop.sock_connect(sock, (host, port)), CONNECT_TIMEOUT_S)
            connected.set()
            while data := await loop.sock_recv(sock, TUNNEL_CHUNK_BYTES):
                await channel.send_bytes(data)
            await channel.send_bytes(b"")

        async def copy_input() -> None:
            await connected.wait()
            while True:
                if data := await pieces.get():
                    await loop.sock_sendall(sock, data)
                else:
                    sock.shutdown(socket.SHUT_WR)
                pieces.task_done()

        async def reset_when_evicted() -> None:
            await self.evicted.wait()
            raise ConnectionResetError

        try:
            async with asyncio.TaskGroup() as tasks:
                workers = [tasks.create_task(work()) for work in (copy_output, copy_input, reset_when_evicted)]
                while (message := await channel.receive()).type is WSMsgType.BINARY:
                    if not message.data:
                        self.input_ended_s = time.monotonic()
                    await pieces.put(message.data)
                if connected.is_set():
                    await pieces.join()
                for worker in workers:
                    worker.cancel()
        except* OSError:
            pass  # the caller closes the WebSocket, which tells the harness


class Tunnels:
    """The limit on a node's tunnels.

    A client that gives up on a paused or isolated workload closes its connection. That looks like a half-close, so the
    tunnel stays until the workload responds. Such tunnels make room for new ones, or retries would use up the limit.
    """

    def __init__(self) -> None:
        self._open: list[Tunnel] = []

    @contextlib.contextmanager
    def slot(self) -> Iterator[Tunnel]:
        """Count a new tunnel during the block. Raises TooManyRequests."""
        kept = [tunnel for tunnel in self._open if not tunnel.evicted.is_set()]
        if len(kept) >= TUNNELS_MAX:
            oldest = min(kept, key=lambda tunnel: tunnel.input_ended_s)
            if time.monotonic() - oldest.input_ended_s < ABANDONED_AFTER_S:
                message = f"its node already relays {TUNNELS_MAX} connections"
                raise TooManyRequests(message, hint="use fewer connections")
            oldest.evicted.set()
        tunnel = Tunnel()
        self._open.append(tunnel)
        try:
            yield tunnel
        finally:
            self._open.remove(tunnel)
