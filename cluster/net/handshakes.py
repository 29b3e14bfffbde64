"""Limit the number of unfinished TLS handshakes on a listening port, and spread their cryptography over time.

A server that is created with ``ssl=`` hides a connection until its handshake is complete. Anyone could then use up the
process's memory and file descriptors with connections that stay silent.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Callable
from typing import cast

from cluster.net.interfaces import ListenLimits
from cluster.runtime.clock import Pacer

PER_ITERATION = 4
"""Handshakes that begin in one event loop iteration. Each takes 1 to 5 ms, depending on the key exchange."""


class Handshakes(asyncio.Protocol):
    """Takes over accepted TCP connections, and hands each to a new `protocol` once it has completed its handshake.

    Beyond `limits.connections_max` unfinished handshakes, the oldest is dropped, so silent peers lock nobody out.
    """

    def __init__(
        self, protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext, limits: ListenLimits, *, shutdown_s: float
    ) -> None:
        self._protocol = protocol
        self._tls = tls
        self._limits = limits
        self._shutdown_s = shutdown_s
        self._pending: dict[socket.socket, None] = {}
        self._pacer = Pacer(PER_ITERATION)
        self._tasks: set[asyncio.Task[None]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Detach the connection from its plain transport, which has not read anything yet."""
        try:
            connection = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
        except OSError:
            return  # no descriptor is left
        finally:
            cast(asyncio.WriteTransport, transport).abort()  # the duplicate keeps the connection open
        if len(self._pending) >= self._limits.connections_max:
            self._drop_oldest()
        self._pending[connection] = None
        task = asyncio.get_running_loop().create_task(self._complete(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Drop all unfinished handshakes."""
        while self._pending:
            self._drop_oldest()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._shutdown_s)

    def _drop_oldest(self) -> None:
        connection = next(iter(self._pending))
        del self._pending[connection]
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # fails the handshake, which closes the socket

    async def _complete(self, connection: socket.socket) -> None:
        try:
            try:
                # A turn that is taken before the ClientHello has arrived paces nothing: many may then arrive at once.
                async with asyncio.timeout(self._limits.header_timeout_s):
                    await _readable(connection)
            except TimeoutError:
                connection.close()
                return
            await self._pacer.wait()
            protocol = self._protocol()
            try:
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: protocol,
                    connection,
                    ssl=self._tls,
                    ssl_handshake_timeout=self._limits.header_timeout_s,
                    ssl_shutdown_timeout=self._shutdown_s,
                )
            except OSError:  # the context has reported why
                protocol.connection_lost(None)  # aiohttp's protocol and its parser refer to each other until then
        finally:
            self._pending.pop(connection, None)


async def _readable(connection: socket.socket) -> None:
    """Wait until the peer has sent something, or the connection has ended."""
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(connection.fileno())
