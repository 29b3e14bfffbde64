"""Carry a harness's TCP connection to a workload over a WebSocket.

Each binary message is a piece of the stream, and an empty one ends its direction. Closing the WebSocket before that
stands for a connection that was refused or reset.
"""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from aiohttp import WSMsgType, web

from agents.faults.protocol import TUNNEL_CHUNK_BYTES
from agents.sandboxer.linux import syscalls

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


async def carry(channel: web.WebSocketResponse, sock: socket.socket, host: str, port: int) -> None:
    """Connect the socket, and copy both directions until the harness disconnects or the connection breaks."""
    loop = asyncio.get_running_loop()
    connected = asyncio.Event()
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    async def copy_output() -> None:
        await asyncio.wait_for(loop.sock_connect(sock, (host, port)), CONNECT_TIMEOUT_S)
        connected.set()
        while data := await loop.sock_recv(sock, TUNNEL_CHUNK_BYTES):
            await channel.send_bytes(data)
        await channel.send_bytes(b"")

    try:
        async with asyncio.TaskGroup() as tasks:
            output = tasks.create_task(copy_output())
            while (message := await channel.receive()).type is WSMsgType.BINARY:
                await connected.wait()
                if message.data:
                    await loop.sock_sendall(sock, message.data)
                else:
                    sock.shutdown(socket.SHUT_WR)
            output.cancel()
    except* OSError:
        pass  # the caller closes the WebSocket, which tells the harness
