"""Exec sessions: repeated requests, backpressure, limits and expiry."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from agents.exec import SESSIONS_MAX, SESSIONS_PER_ALLOCATION_MAX, ExecService
from scheduler.model.agent_protocol import EXEC_CHUNK_BYTES, ExecReply, ExecRequest, ExecStart, ExecStep


class Node:
    """An exec service whose commands never exit. The test uses their descriptors."""

    def __init__(self, idle_s: float = 60) -> None:
        self.service = ExecService(idle_s)
        self.started: list[list[int]] = []
        self.killed = asyncio.Event()

    async def exec(self, allocation: str, epoch: int, argv: Any, stdio: list[int], *, tty: bool, **_: Any) -> None:
        self.started.append(stdio)
        try:
            await asyncio.Future()
        finally:
            self.killed.set()

    async def send(
        self, action: ExecStart | ExecStep, session: str = "s", allocation: str = "default/web.0"
    ) -> ExecReply:
        client: Any = self
        reply = await self.service.handle(client, ExecRequest(1, allocation, 1, session, action))
        await asyncio.sleep(0)
        return reply


START = ExecStart(("sh",))


async def test_repeated_requests_have_no_further_effect() -> None:
    node = Node()
    for action in (START, START, ExecStep(stdin=b"in"), ExecStep(stdin=b"in"), ExecStep(offset=2, eof=True)):
        await node.send(action)
    ((stdin, stdout, _),) = node.started
    assert (os.read(stdin, 9), os.read(stdin, 9)) == (b"in", b"")
    os.write(stdout, b"out")
    assert [(await node.send(ExecStep(read=(at, 0), wait_ms=5000))).stdout for at in (0, 0, 2)] == [
        b"out",
        b"out",
        b"t",
    ]
    await node.send(ExecStep(close=True))
    assert (await node.send(START)).error
    assert len(node.started) == 1


async def test_input_is_not_accepted_while_the_command_does_not_read() -> None:
    node, written = Node(), 0
    await node.send(START)
    for _ in range(40):
        written = (await node.send(ExecStep(stdin=bytes(EXEC_CHUNK_BYTES), offset=written))).written
    assert 0 < written < 20 * EXEC_CHUNK_BYTES
    await node.send(ExecStep(close=True))


async def test_sessions_are_limited() -> None:
    node, names = Node(), [str(number) for number in range(SESSIONS_PER_ALLOCATION_MAX)]
    assert not any([(await node.send(START, name)).error for name in names])
    assert "too many" in (await node.send(START)).error
    for name in names:
        await node.send(ExecStep(close=True), name)


async def test_one_namespace_cannot_take_all_sessions() -> None:
    node, allocations = Node(), [*(f"greedy/web.{number}" for number in range(SESSIONS_MAX)), "other/web.0"]
    errors = [(await node.send(START, allocation=allocation)).error for allocation in allocations]
    for allocation in allocations:
        await node.send(ExecStep(close=True), allocation=allocation)
    assert (errors[:-1].count(""), errors[-1]) == (SESSIONS_MAX // 2, "")


async def test_command_of_a_silent_client_is_killed() -> None:
    node = Node(idle_s=0.05)
    await node.send(START)
    await asyncio.wait_for(node.killed.wait(), 5)
    assert "expired" in (await node.send(ExecStep())).error
