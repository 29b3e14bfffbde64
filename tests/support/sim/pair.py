"""Two connected simulated machines that record what was sent and when it arrived.

`MessagePair` uses message endpoints, and `StreamPair` uses asyncio streams over simulated TCP. Tests run on both.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any

from chaos.simulation.net.direct import MessageEndpoint, dial, listen
from chaos.simulation.world import ProcessHost, SimHost, SimProcess, World

MS = 1_000_000
PORT = 7000


def unset(number: int) -> None:
    """A placeholder that fails until the connection is established."""
    raise AssertionError("not connected")


class Side:
    """One end of the connection. `heard` holds (milliseconds, message number or reason for closing)."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.heard: list[tuple[float, Any]] = []
        self.send: Callable[[int], None] = unset
        self.abort: Callable[[int], None] = unset
        """Close the connection. A value of 0 discards unsent data, as SO_LINGER does."""
        self.reads = asyncio.Event()
        self.reads.set()

    def receive(self, what: Any) -> None:
        self.heard.append((self.world.now_ns / MS, what))

    @property
    def numbers(self) -> list[int]:
        return [what for _, what in self.heard if isinstance(what, int)]

    @property
    def end(self) -> str | None:
        return next((what for _, what in self.heard if isinstance(what, str)), None)

    def when(self, what: Any) -> float:
        return next(ms for ms, heard in self.heard if heard == what)


class Pair:
    """One connection from `a` to `b`. Tests may crash `processes` and power off `hosts`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.hosts = {name: world.hosts.get(name) or world.host(name) for name in ("a", "b")}
        self.a, self.b = Side(world), Side(world)
        self.processes: dict[str, SimProcess] = {}
        self.tasks: list[asyncio.Task[Any]] = []

    @property
    def host_b(self) -> SimHost:
        return self.hosts["b"]

    def start(self) -> None:
        """Establish the connection without sending anything."""
        self.serve()
        self.processes["a"] = self.hosts["a"].spawn("dialer", self._dial)
        self.world.run_for(0.01)
        while self.a.send is unset or self.b.send is unset:
            self.world.run_for(1)

    def serve(self) -> None:
        self.processes["b"] = self.hosts["b"].spawn("server", self._serve)
        self.world.run_for(0.001)

    async def _dial(self, host: ProcessHost) -> None:
        raise NotImplementedError

    async def _serve(self, host: ProcessHost) -> None:
        raise NotImplementedError

    def send(self, side: str, *numbers: int) -> None:
        """Send from the process of the given side."""
        for number in numbers:
            self.processes[side].post(self.sides[side].send, number)

    @property
    def sides(self) -> dict[str, Side]:
        return {"a": self.a, "b": self.b}

    def pairs(self) -> list[tuple[str, str]]:
        return [("a", "b"), ("b", "a")]


class MessagePair(Pair):
    async def _dial(self, host: ProcessHost) -> None:
        await self._talk(self.a, await dial(self.world.network, "b", PORT))

    async def _serve(self, host: ProcessHost) -> None:
        loop = asyncio.get_running_loop()
        listen(self.world.network, PORT, lambda end: self.tasks.append(loop.create_task(self._talk(self.b, end))))
        await loop.create_future()

    async def _talk(self, side: Side, end: MessageEndpoint) -> None:
        side.send = lambda number: end.send(number, 8)
        side.abort = lambda lingers: end.abort(lingers=bool(lingers))
        try:
            while True:
                await side.reads.wait()
                side.receive(await end.receive())
        except EOFError:
            side.receive("eof")
        except OSError as error:
            side.receive(type(error).__name__)
        await asyncio.get_running_loop().create_future()


class StreamPair(Pair):
    async def _dial(self, host: ProcessHost) -> None:
        await self._talk(self.a, *await asyncio.open_connection("b", PORT))

    async def _serve(self, host: ProcessHost) -> None:
        await asyncio.start_server(lambda reader, writer: self._talk(self.b, reader, writer), "b", PORT)
        await asyncio.get_running_loop().create_future()

    async def _talk(self, side: Side, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def abort(lingers: int) -> None:
            if not lingers:
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"")
            writer.transport.abort()

        side.send, side.abort = lambda number: writer.write(number.to_bytes(8)), abort
        try:
            while True:
                await side.reads.wait()
                side.receive(int.from_bytes(await reader.readexactly(8)))
        except asyncio.IncompleteReadError:
            side.receive("eof")
        except OSError as error:
            side.receive(type(error).__name__)
        await asyncio.get_running_loop().create_future()


KINDS: dict[str, type[Pair]] = {"messages": MessagePair, "streams": StreamPair}
