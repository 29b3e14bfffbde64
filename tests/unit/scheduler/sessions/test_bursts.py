"""Many sessions that begin or end together are spread over event loop iterations."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from scheduler.sessions.catalog import CatalogPublisher
from scheduler.sessions.connection import CLOSES_PER_ITERATION
from scheduler.sessions.fanout import ATTEMPTS_PER_SESSION, PER_ITERATION, Fanout
from scheduler.sessions.redirect import end_sessions
from scheduler.state.catalog.feed import CatalogFeed
from tests.support.bursts import largest_step
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.scheduler.sessions import FakeConnection, session_of
from tests.support.virtual_loop import run_virtually


def test_first_messages_are_paced_by_their_attempts() -> None:
    nodes = [f"a{number}" for number in range(PER_ITERATION)]
    world, total = SchedulerWorld(*nodes), len(nodes) * ATTEMPTS_PER_SESSION
    world.submit(job(replicas=total))
    world.plan(*(world.at(f"default/web.{number}", nodes[number % len(nodes)]) for number in range(total)))

    async def reconnect() -> int:
        feed, wires = CatalogFeed(world.state), {node: FakeConnection() for node in nodes}
        sessions = {node: session_of(world, wire, node, catalog=feed) for node, wire in wires.items()}
        fanout = Fanout(sessions, AsyncMock(), CatalogPublisher(feed, {}))
        tasks = [asyncio.create_task(session.serve()) for session in sessions.values()]
        fanout.mark(nodes)
        tasks.append(asyncio.create_task(fanout.run()))
        return await largest_step(lambda: sum(bool(wire.assigned()) for wire in wires.values()), len(nodes))

    assert run_virtually(reconnect()) == PER_ITERATION // 2


@pytest.mark.parametrize("timeout_s", [0, 1])
def test_every_session_is_ended_in_its_turn_even_if_no_agent_responds(timeout_s: int) -> None:
    async def hang(reason: str) -> None:
        await asyncio.Event().wait()

    async def end_all() -> int:
        session, count = Mock(end=Mock(side_effect=hang)), 5 * CLOSES_PER_ITERATION
        async with asyncio.TaskGroup() as group:
            group.create_task(end_sessions([session] * count, "stopping", timeout_s=timeout_s))
            return await largest_step(lambda: session.end.call_count, count)

    assert run_virtually(end_all()) == CLOSES_PER_ITERATION
