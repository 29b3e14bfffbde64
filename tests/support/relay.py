"""A TCP relay that simulates partitions without closing connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Relay:
    """Forward TCP connections to a port on loopback.

    `hold` delays all data until `release`, as a partition does that is shorter than TCP's timeout. `cut` discards data,
    so the connections that it affects never work again.
    """

    def __init__(self, upstream_port: Callable[[], int]) -> None:
        self._upstream_port = upstream_port
        self.port = 0
        self.forward_cut = False
        self.backward_cut = False
        self.forward_bytes_swallowed = 0
        self.opened = 0
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._server: asyncio.Server | None = None
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._doomed: set[int] = set()

    async def start(self, port: int = 0) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.opened += 1
        number = self.opened
        self._writers.append(writer)
        try:
            await self._flowing.wait()
            upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", self._upstream_port())
        except (OSError, asyncio.CancelledError):
            writer.close()
            return
        self._writers.append(upstream_writer)
        try:
            await asyncio.gather(
                self._pump(number, reader, upstream_writer, True),
                self._pump(number, upstream_reader, writer, False),
            )
        except asyncio.CancelledError:
            return  # cancelled by stop(); asyncio streams would log a cancelled handler as an error

    async def _pump(
        self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, forward: bool
    ) -> None:
        try:
            while data := await reader.read(65536):
                await self._flowing.wait()
                if self.forward_cut if forward else self.backward_cut:
                    self._doomed.add(number)  # bytes were dropped, so this connection's stream is broken for good
                if number in self._doomed:
                    self.forward_bytes_swallowed += len(data) if forward else 0
                    continue
                writer.write(data)
                await writer.drain()
        except (ConnectionError, asyncio.CancelledError):
            pass
        finally:
            if number not in self._doomed:
                writer.close()

    def hold(self) -> None:
        self._flowing.clear()

    def release(self) -> None:
        self._flowing.set()

    def cut(self, *, forward: bool = True, backward: bool = True) -> None:
        self.forward_cut, self.backward_cut = forward, backward

    def heal(self, *, end_connections: bool = True) -> None:
        """Forward new connections. Broken connections either get EOF, as with Toxiproxy, or hang forever."""
        self.forward_cut = self.backward_cut = False
        if end_connections:
            for writer in self._writers:
                writer.close()
            self._writers.clear()

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for writer in self._writers:
            writer.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
