"""Reading logs through whichever replica has the node's session."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cluster.errors import PeerUnreachable, SkerryError
from scheduler.errors import NodeUnreachable
from scheduler.model.agent_protocol import LogLine, LogsReply
from scheduler.sessions.logs import LogReader
from scheduler.sessions.relay import AgentRelay


class Session:
    def __init__(self, lines: list[LogLine], error: SkerryError | None = None) -> None:
        self.lines = lines
        self.error = error
        self.waits: list[int] = []
        self.arrived = asyncio.Event()
        self.waiting = asyncio.Event()

    @property
    def requests(self) -> Any:
        return self

    async def send(self, request: Any, *, timeout_s: float) -> LogsReply:
        cursor, lines_max, wait_ms = request.cursor, request.lines_max, request.wait_ms
        self.waits.append(wait_ms)
        if self.error is not None:
            raise self.error
        if wait_ms and not self.lines:
            self.waiting.set()
            try:
                async with asyncio.timeout(wait_ms / 1000):
                    await self.arrived.wait()
            except TimeoutError:
                pass
        first = int(cursor or 0)
        found = tuple(self.lines[first : first + lines_max])
        last = first + len(found)
        return LogsReply(1, found, str(last), False, "", last == len(self.lines))


class Held(dict[str, Session]):
    pass


class Wire:
    def __init__(self) -> None:
        self.readers: dict[str, AgentRelay] = {}

    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        if to not in self.readers:
            raise PeerUnreachable(f"{to} is gone")
        return await self.readers[to].serve("peer", body)


def replicas(**held: dict[str, Session]) -> tuple[dict[str, LogReader], Wire]:
    wire = Wire()
    for name, sessions in held.items():
        others = [other for other in held if other != name]
        wire.readers[name] = AgentRelay(others=lambda others=others: others, sessions=Held(sessions), peers=wire)
    return {name: LogReader(relay) for name, relay in wire.readers.items()}, wire


def line(t: float, text: str) -> LogLine:
    return LogLine(t, "stdout", text)


async def read(reader: LogReader, nodes: dict[str, str], **options: Any) -> Any:
    return await reader.read(nodes, options.pop("cursors", {}), **({"lines_max": 100, "wait_ms": 0} | options))


async def test_lines_of_several_nodes_are_merged_by_time() -> None:
    readers, _ = replicas(n1={"a1": Session([line(1, "a"), line(3, "c")])}, n2={"a2": Session([line(2, "b")])}, n3={})
    for reader in readers.values():
        output = await read(reader, {"d/j.0": "a1", "d/j.1": "a2"})
        assert [(one.allocation, one.text) for one in output.lines] == [("d/j.0", "a"), ("d/j.1", "b"), ("d/j.0", "c")]
        assert output.cursors == {"d/j.0": "2", "d/j.1": "1"}


async def test_merged_logs_are_current_when_every_allocation_is() -> None:
    readers, _ = replicas(n1={"a1": Session([line(1, "a")]), "a2": Session([line(1, "b"), line(2, "c")])})
    nodes = {"d/j.0": "a1", "d/j.1": "a2"}
    output = await read(readers["n1"], nodes, lines_max=2)
    assert (len(output.lines), output.current) == (2, False)
    output = await read(readers["n1"], nodes, cursors=output.cursors, lines_max=2)
    assert (len(output.lines), output.current) == (1, True)


async def test_unreachable_node_fails_a_single_read_and_is_listed_in_a_merged_one() -> None:
    readers, _ = replicas(n1={"a1": Session([line(1, "a")])}, n2={})
    with pytest.raises(NodeUnreachable):
        await read(readers["n2"], {"d/j.1": "a9"})
    output = await read(readers["n2"], {"d/j.0": "a1", "d/j.1": "a9"})
    assert ([one.text for one in output.lines], output.errors) == (["a"], {"d/j.1": "node-unreachable"})


async def test_an_error_of_the_holding_replica_keeps_its_code() -> None:
    error = NodeUnreachable("no answer")
    readers, _ = replicas(n1={"a1": Session([], error)}, n2={})
    with pytest.raises(SkerryError) as caught:
        await read(readers["n2"], {"d/j.0": "a1"})
    assert (caught.value.code, caught.value.message) == ("node-unreachable", "no answer")


async def test_a_dead_replica_does_not_hide_the_one_that_holds_the_session() -> None:
    readers, wire = replicas(n1={}, n2={"a1": Session([line(1, "a")])}, n3={})
    del wire.readers["n3"]
    output = await read(readers["n1"], {"d/j.0": "a1"})
    assert [one.text for one in output.lines] == ["a"]


async def test_follow_waits_only_without_lines_and_returns_the_first_at_once() -> None:
    quiet, busy = Session([]), Session([])
    readers, _ = replicas(n1={"a1": quiet, "a2": busy})
    reading = asyncio.ensure_future(read(readers["n1"], {"d/j.0": "a1", "d/j.1": "a2"}, wait_ms=20_000))
    await busy.waiting.wait()
    busy.lines.append(line(1, "now"))
    busy.arrived.set()
    async with asyncio.timeout(5):
        output = await reading
    assert [one.text for one in output.lines] == ["now"]
    assert output.cursors == {"d/j.1": "1"}, "the quiet one goes on where it was"
