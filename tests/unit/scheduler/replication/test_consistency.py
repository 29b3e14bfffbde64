"""A replica with a diverged state stops serving and reports it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import structlog
from msgspec.structs import replace

from raft.errors import StateDiverged
from raft.messages import COMMAND, Entry
from raft.node.telemetry import ConsistencyStatus
from scheduler.api.endpoints.status import not_ready_reason
from scheduler.fsm import FSM
from scheduler.model.commands import RegisterNode, SetNodeState, encode
from scheduler.model.types import Capacity
from scheduler.replication.consistency import ConsistencyGuard, StateDigester
from scheduler.replication.events import EventBroker
from scheduler.replication.health import ReplicaStatus, quorum_health
from scheduler.replication.state_machine import RaftStateMachine
from testbed.routes import all_routes

REGISTER = encode(RegisterNode("a1", "i1", "b1", Capacity(1000, 1 << 30, 1000), "none", "", "127.0.0.1", 1))
CORDON = encode(SetNodeState("a1", "cordoned", 2))


class Sessions:
    def __init__(self) -> None:
        self.calls: list[str] = []

    async def suspend(self, why: str) -> None:
        self.calls.append("suspend")

    def resume(self) -> None:
        self.calls.append("resume")


class Bed:
    def __init__(self, standing: ConsistencyStatus = ConsistencyStatus.OK) -> None:
        self.standing = standing
        self.sessions = Sessions()
        self.paused = 0
        self.guard = ConsistencyGuard(
            node="n1",
            status=lambda: self.standing,
            sessions=self.sessions,
            pause=self._pause,
            log=structlog.get_logger(),
        )

    def _pause(self) -> None:
        self.paused += 1

    async def becomes(self, standing: ConsistencyStatus) -> None:
        self.standing = standing
        self.guard.changed()
        for _ in range(3):
            await asyncio.sleep(0)


async def test_agents_are_disconnected_and_scheduling_pauses_until_the_state_is_replaced() -> None:
    bed = Bed()
    running = asyncio.ensure_future(bed.guard.run())
    bed.guard.check()
    await bed.becomes(ConsistencyStatus.DIVERGED)
    with pytest.raises(StateDiverged) as caught:
        bed.guard.check()
    assert caught.value.retryable
    assert caught.value.hint
    assert (bed.sessions.calls, bed.paused) == (["suspend"], 1)
    await bed.becomes(ConsistencyStatus.OK)
    bed.guard.check()
    assert (bed.sessions.calls, bed.paused) == (["suspend", "resume"], 1)
    running.cancel()


async def test_split_cluster_keeps_serving_reads_and_agents() -> None:
    bed = Bed()
    running = asyncio.ensure_future(bed.guard.run())
    await bed.becomes(ConsistencyStatus.SPLIT)
    bed.guard.check()
    assert "writes are halted" in bed.guard.alert
    assert bed.sessions.calls == []
    running.cancel()


async def test_replica_that_starts_diverged_serves_nothing() -> None:
    bed = Bed(ConsistencyStatus.DIVERGED)
    running = asyncio.ensure_future(bed.guard.run())
    await asyncio.sleep(0)
    assert (bed.sessions.calls, bed.paused) == (["suspend"], 1)
    running.cancel()


async def test_only_requests_that_use_the_state_are_rejected() -> None:
    def refuse() -> None:
        raise StateDiverged("no", hint="ask another")

    services: Any = SimpleNamespace(
        check_usable=refuse,
        state=FSM(),
        forked=MagicMock(),
        provisional=None,
        health=None,
        members=None,
        clients=None,
        node="n1",
        proposer=None,
        usage=SimpleNamespace(show=None, metrics=None),
        audit=SimpleNamespace(show=None),
    )
    served = []
    for route in all_routes(services):
        try:
            await route.handler(None)  # type: ignore[arg-type]  a rejection never reads the request
        except StateDiverged:
            assert StateDiverged in route.errors, f"{route.path} tells so in its description"
        except (AttributeError, TypeError):
            served.append(route.path)  # the handler ran, and failed on the missing request
        else:
            served.append(route.path)
    others = [path for path in served if not path.startswith("/v1/members")]
    assert len(served) - len(others) == 5, "a wrong state must not keep anybody from replacing a replica"
    assert sorted(others) == [
        "/healthz",
        "/metrics",
        "/metrics/nodes",
        "/readyz",
        "/v1/audit",
        "/v1/status",
        "/v1/trace",
        "/v1/trace/{file}",
        "/v1/whoami",
    ]


def rows(*standings: ConsistencyStatus) -> list[ReplicaStatus]:
    roles = ("leader", "follower", "follower")
    return [
        ReplicaStatus(f"n{number}", role, 4, "n1", 10, 10, consistency=standing.value)
        for number, (role, standing) in enumerate(zip(roles, standings, strict=True), 1)
    ]


def test_cluster_is_available_with_one_diverged_replica_but_not_when_split() -> None:
    found = quorum_health(rows(ConsistencyStatus.OK, ConsistencyStatus.DIVERGED, ConsistencyStatus.OK))
    assert (found.available, found.survives) == (True, 1), "its log and vote count"
    found = quorum_health(rows(ConsistencyStatus.SPLIT, ConsistencyStatus.SPLIT, ConsistencyStatus.SPLIT))
    assert not found.available
    assert "no majority agrees" in found.why


def test_diverged_replica_is_not_ready() -> None:
    [row, _, _] = rows(ConsistencyStatus.OK, ConsistencyStatus.OK, ConsistencyStatus.OK)
    assert not_ready_reason(row) == ""
    assert "restored from a snapshot" in not_ready_reason(replace(row, consistency=ConsistencyStatus.DIVERGED.value))


class Seen:
    def __init__(self) -> None:
        self.kinds: list[str] = []

    def emit(self, kind: str, /, **fields: Any) -> None:
        self.kinds.append(kind)


async def test_reapplied_entries_are_not_published_again() -> None:
    seen, state = Seen(), FSM()
    made = RaftStateMachine(state, observer=seen, event_broker=EventBroker(), log=structlog.get_logger())
    fingerprint = StateDigester(state)
    made.apply([Entry(1, 1, COMMAND, REGISTER)])
    frozen = made.freeze()
    made.apply([Entry(1, 2, COMMAND, CORDON)])
    told, before = list(seen.kinds), await fingerprint.digest()
    made.install(made.load(1, 1, list(frozen.chunks())))
    assert made.event_broker.dropped_index == 2, "followers of events are told of a gap"
    [result] = made.apply([Entry(1, 2, COMMAND, CORDON)])
    assert result is not None
    assert seen.kinds == told
    assert await fingerprint.digest() == before
    made.apply([Entry(1, 3, COMMAND, encode(SetNodeState("a1", "ready", 3)))])
    assert len(seen.kinds) > len(told)
    assert made.event_broker.after(0, 10)[:2] == (3, 1)


async def test_cached_digest_is_dropped_when_the_state_is_replaced() -> None:
    state, wrong = FSM(), FSM()
    fingerprint = StateDigester(wrong)
    for fsm, name in ((state, "ready"), (wrong, "cordoned")):
        fsm.apply(1, 1, REGISTER)
        fsm.apply(2, 1, encode(SetNodeState("a1", name, 2)))  # type: ignore[arg-type]
    frozen = state.freeze()
    before = await fingerprint.digest()
    wrong.restore(2, 1, list(frozen.chunks()))
    assert await fingerprint.digest() == (2, frozen.digest()) != before
