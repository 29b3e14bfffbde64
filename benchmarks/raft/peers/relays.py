"""TCP relays between cluster members, so that one member can be partitioned without root.

As in a real partition, connections stay open and buffered bytes are delivered after the heal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

HEAD_BYTES = 1 << 16


class Relays:
    """All relays between the members of one cluster.

    Args:
        caller: Identifies the connecting member from its first bytes, for relays that have no fixed source.
    """

    def __init__(self, caller: Callable[[bytes], str] = lambda head: "") -> None:
        self._caller = caller
        self._cut: frozenset[str] = frozenset()
        self._healed = asyncio.Event()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self, to: str, address: str, source: str = "") -> str:
        """Open a relay to member `to` at `address`, and return the relay's address."""

        async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None, "a connection is served by a task"
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            try:
                await self._relay(reader, writer, to, address, source)
            except OSError:
                pass  # One side disconnected; close the other.
            finally:
                writer.close()

        server = await asyncio.start_server(connected, "127.0.0.1", 0)
        self._servers.append(server)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def cut(self, *names: str) -> None:
        """Hold all traffic from and to the member with these names."""
        self._cut = frozenset(names)
        self._healed.clear()

    def heal(self) -> None:
        """Deliver held traffic and resume relaying."""
        self._cut = frozenset()
        self._healed.set()

    async def close(self) -> None:
        """Close all relays."""
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _relay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, to: str, address: str, source: str
    ) -> None:
        head = await reader.read(HEAD_BYTES)
        ends = (to, source or self._caller(head))
        host, _, port = address.rpartition(":")
        await self._pass(ends)
        far_reader, far_writer = await asyncio.open_connection(host, int(port))
        try:
            far_writer.write(head)
            async with asyncio.TaskGroup() as group:
                group.create_task(self._pump(reader, far_writer, ends))
                group.create_task(self._pump(far_reader, writer, ends))
        except* OSError:
            pass
        finally:
            far_writer.close()

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: tuple[str, str]) -> None:
        while data := await reader.read(HEAD_BYTES):
            await self._pass(ends)
            writer.write(data)
            await writer.drain()
        raise ConnectionResetError("one end has closed")

    async def _pass(self, ends: tuple[str, str]) -> None:
        while not self._cut.isdisjoint(ends):
            await self._healed.wait()
