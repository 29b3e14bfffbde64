"""A node cannot speak for other nodes' allocations, or make replicas pass on large messages."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from cluster.constant_functions import always_zero
from scheduler.model import commands
from scheduler.model.agent_protocol import Frame, Heartbeat, decode_frame, encode_frame
from scheduler.model.types import Exit
from scheduler.sessions.connection import SessionLost
from scheduler.sessions.handshake import Handshake
from scheduler.sessions.registry import SessionRegistry
from scheduler.sessions.session import AgentSession
from scheduler.state.results import StatusResult
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

LARGE = "x" * (1 << 20)


def build(kind: Any, **given: Any) -> Any:
    return kind(**{name: Mock() for name in inspect.signature(kind).parameters} | given)


def test_progress_counts_only_for_the_nodes_own_allocations() -> None:
    world = SchedulerWorld("a1")
    world.submit(job())
    world.schedule()
    registry = build(SessionRegistry, state=world.state, catalog_messages_per_s=0, catalog_bytes_per_s=None)
    for node in ("a1", "a2"):
        registry._by_node[node] = Mock(node=node, progress={"default/web.0": node, "default/other.0": node})
    assert registry.progress() == {"default/web.0": "a1"}


def test_progress_has_a_size_limit() -> None:
    with pytest.raises(msgspec.ValidationError):
        decode_frame(encode_frame(Frame("", 0, 0, Heartbeat(1, {}, (0, 0), {LARGE: ""}))))


def test_a_report_is_truncated_before_it_enters_the_log() -> None:
    reports = Mock(commit=AsyncMock(return_value=StatusResult(index=9)))
    report = commands.AllocationStatus(
        "default/web.0", 3, 1, "exited", 7, LARGE, Exit(1, None, LARGE, True, LARGE), probe_failure=LARGE
    )

    async def commit() -> None:
        session = build(
            AgentSession, hello=Mock(node="a1", incarnation="i", catalog=None), reports=reports, wall_ms=always_zero
        )
        await session._statuses._commit_reports([report])

    asyncio.run(commit())
    assert len(commands.encode(reports.commit.call_args.args[0])) < 4096


async def test_connection_that_closes_before_its_hello_is_not_reported_as_a_bad_frame() -> None:
    with pytest.raises(SessionLost, match="before its hello"):
        await build(Handshake).begin(Mock(receive=AsyncMock(return_value=None)), Mock())
