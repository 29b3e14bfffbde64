"""An agent that stops reading or sending loses its session."""

from __future__ import annotations

import asyncio

import pytest

from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import Tracer
from scheduler.model.agent_protocol import StatusCommitted
from scheduler.sessions.connection import SEND_S, SessionConnection, SessionLost
from tests.support.virtual_loop import run_virtually


class StuckChannel:
    """A connection that accepts a limited number of messages and then blocks. Its agent sends nothing."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.closed = ""

    def try_send(self, data: bytes) -> bool:
        return False

    async def send_bytes(self, data: bytes) -> None:
        if self.room == 0:
            await asyncio.get_running_loop().create_future()
        self.room -= 1

    async def receive(self) -> bytes:
        return await asyncio.get_running_loop().create_future()

    async def close(self, reason: str = "") -> None:
        self.closed = reason

    def cut(self) -> None:
        pass

    async def hang_up(self) -> None:
        pass


def _wire(channel: StuckChannel) -> SessionConnection:
    return SessionConnection(channel, Tracer("n1", None, SystemClock(), incarnation="01"), "a1")


def test_agent_that_stops_reading_loses_its_session():
    async def main() -> tuple[float, str]:
        channel, loop = StuckChannel(room=3), asyncio.get_running_loop()
        wire = _wire(channel)
        for number in range(3):
            await wire.send(StatusCommitted(number, 1))
            await asyncio.sleep(1)
        began_s = loop.time()
        with pytest.raises(SessionLost, match="a1 is not accepting data"):
            await wire.send(StatusCommitted(3, 1))
        return loop.time() - began_s, channel.closed

    took_s, closed = run_virtually(main())
    assert took_s == pytest.approx(SEND_S, abs=0.01)
    assert closed == "send-failed"


def test_silence_is_noticed_while_others_send():
    async def main() -> float:
        wire, loop = _wire(StuckChannel(room=1000)), asyncio.get_running_loop()

        async def sending() -> None:
            while True:
                await wire.send(StatusCommitted(1, 1))
                await asyncio.sleep(0.3)

        sender = asyncio.ensure_future(sending())
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(15):
                await wire.receive()
        sender.cancel()
        return loop.time()

    assert run_virtually(main()) == pytest.approx(15, abs=0.01)
