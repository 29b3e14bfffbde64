"""The heartbeats and dials of an agent in a large cluster, in virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from agents.connection.session import Dialer, Session
from agents.errors import SessionLost
from cluster.runtime.rng import SeededRng
from scheduler.model.agent_protocol import Desired, Heartbeat, HeartbeatConfirmed, LogsReply, LogsRequest
from tests.support.virtual_loop import run_virtually


@pytest.mark.parametrize("draw", [0, 30, 500, 999])
def test_agent_leaves_a_frozen_replica_with_over_half_of_its_lease_left(draw: int) -> None:
    async def silent_s() -> float:
        loop = asyncio.get_running_loop()
        handler = MagicMock(now_ns=lambda: int(loop.time() * 1e9), conditions=lambda: ((), "", ""))
        handler.next_heartbeat.return_value = Heartbeat(1, {}, (0, 0))
        session = Session(MagicMock(), "n1:1", handler, MagicMock())
        session.lease_ms, session.required_interval_s = 60_000, 10.0
        session._latency_ns, session._confirmed_ns = 100_000_000, handler.now_ns()
        began_s = loop.time()
        with patch.object(session, "_send", AsyncMock()), pytest.raises(SessionLost, match="confirmed no heartbeat"):
            await session._heartbeat_loop(1.0, 0.0, MagicMock(below=lambda _: draw))
        return loop.time() - began_s

    assert 20 < run_virtually(silent_s()) < 26


@pytest.mark.parametrize(("required_s", "expected"), [(0.0, "uuuuuuu"), (10.0, "u..u..u")])
def test_only_a_large_cluster_gets_usage_in_every_third_heartbeat(required_s: float, expected: str) -> None:
    sent: list[Heartbeat] = []

    async def beat() -> None:
        loop = asyncio.get_running_loop()
        handler = MagicMock(now_ns=lambda: int(loop.time() * 1e9), conditions=lambda: ((), "", ""))
        handler.next_heartbeat.return_value = Heartbeat(1, {"default/web.0": (1, 2, 3)}, (0, 0), metrics=MagicMock())
        session = Session(MagicMock(), "n1:1", handler, MagicMock())
        session.lease_ms, session.required_interval_s = 60_000, required_s

        async def confirm(heartbeat: Heartbeat, _: float) -> None:
            sent.append(heartbeat)
            session._confirmed_ns = handler.now_ns()
            if len(sent) == len(expected):
                raise SessionLost("enough")

        session._confirmed_ns = handler.now_ns()
        with patch.object(session, "_send", confirm), pytest.raises(SessionLost, match="enough"):
            await session._heartbeat_loop(1.0, 0.0, MagicMock(below=lambda _: 999))

    run_virtually(beat())
    assert "".join("." if heartbeat.usage_omitted else "u" for heartbeat in sent) == expected
    assert all(
        bool(heartbeat.usage) == (heartbeat.metrics is not None) != heartbeat.usage_omitted for heartbeat in sent
    )


@pytest.mark.parametrize(("spread_s", "expected_s"), [(0.0, 2), (10.0, 7)])
def test_dial_waits_longer_in_a_large_cluster(spread_s: float, expected_s: float) -> None:
    async def waited_s() -> float:
        loop = asyncio.get_running_loop()
        dialer = Dialer(("n1:1",), "", MagicMock(), MagicMock(), SeededRng(1), MagicMock())
        dialer._rotation.spread_s, began_s = spread_s, loop.time()
        await dialer._run_session(MagicMock(dial=lambda *_, **__: loop.create_future()), 1.0, 0.0)
        return loop.time() - began_s

    assert run_virtually(waited_s()) == pytest.approx(expected_s, abs=0.1)


def test_log_replies_delay_neither_heartbeats_nor_confirmations_nor_other_namespaces() -> None:
    async def flood() -> None:
        handler = MagicMock(now_ns=lambda: 0, logs=AsyncMock(return_value=LogsReply(0, (), "", False, "")))
        session, buffered = Session(MagicMock(), "n1:1", handler, MagicMock()), []
        session._sent_ns[1] = 0
        names = ["noisy/web.0"] * 100 + ["shop/db.0"]
        messages = [*(LogsRequest(0, name, "", 1, 0) for name in names), MagicMock(HeartbeatConfirmed, number=1)]

        async def congested(message: object) -> None:
            buffered.append(message)
            await asyncio.Event().wait()

        async def receive() -> object:
            return messages.pop(0) if messages else await asyncio.Event().wait()

        messages[-1].lease_ms = messages[-1].heartbeat_ms = 0
        with patch.object(session, "_send", congested), patch.object(session, "_receive", receive):
            async with asyncio.TaskGroup() as tasks:
                reading = asyncio.create_task(session._read_loop(tasks))
                await asyncio.sleep(1)
                for task in asyncio.all_tasks() - {asyncio.current_task()}:
                    task.cancel()
        assert reading.cancelled()
        assert (len(buffered), handler.on_heartbeat_confirmed.call_count) == (1, 1)
        assert handler.logs.call_args.args[0].allocation == "shop/db.0"

    run_virtually(flood())


def test_deferred_acknowledgement_is_handled_before_the_message_that_carries_it() -> None:
    handler = MagicMock()
    session = Session(MagicMock(), "n1:1", handler, MagicMock())
    messages = [
        HeartbeatConfirmed(1, 9),
        HeartbeatConfirmed(2, 9, committed_status=4),
        Desired(1, 9, (), (), committed_status=5),
    ]
    receive = AsyncMock(side_effect=[*messages, SessionLost("closed")])
    with patch.object(session, "_receive", receive), pytest.raises(SessionLost):
        run_virtually(session._read_loop(MagicMock()))
    calls = [(name, args[0]) for name, args, _ in handler.method_calls]
    assert calls == [("on_status_committed", 4), ("on_status_committed", 5), ("on_desired", messages[-1])]
