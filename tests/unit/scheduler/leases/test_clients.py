"""The leader never expires a client session while its client may still rely on it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from raft.errors import NotLeader
from scheduler.leases.clients import ClientLeaseManager
from scheduler.leases.renewals import Grant, Renewal, RenewRequest
from scheduler.leases.table import MS_NS, LeaseTiming
from scheduler.model import commands
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tests.support.virtual_loop import run_virtually

RULES = LeaseTiming(lease_ns=10_000 * MS_NS, reconnect_ns=15_000 * MS_NS, drift_ppm=1000, fence_margin_ns=500 * MS_NS)
TTL_MS = 4_000
HORIZON_S = 4.504
"""ttl · (1 + ρ) + δ."""


class Committed:
    def __init__(self, index: int, result: Any) -> None:
        self.index, self.term, self.result = index, 1, result


class Leader:
    """A session lease manager on a state whose log commits at once. `term` is the Raft driver's term."""

    leader = "n1"

    def __init__(self) -> None:
        self.world = SchedulerWorld()
        self.term = 1
        clock = asyncio.get_running_loop().time
        self.ended: list[tuple[float, tuple[str, ...]]] = []
        self.keeper = ClientLeaseManager(
            node="n1", consensus=self, term=lambda: self.term, state=self.world.state, timing=RULES, log=self,
            now_ns=lambda: round(clock() * 1e9), wall_ms=lambda: 0,
        )  # fmt: skip

    def warning(self, event: str, **fields: Any) -> None:
        raise AssertionError(event)

    info = error = warning

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Committed:
        command = commands.decode(data)
        assert isinstance(command, commands.EndSessions)
        self.ended.append((asyncio.get_running_loop().time(), command.sessions))
        result = self.world.apply(command)
        return Committed(result.index, result)

    async def read_index(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        await asyncio.sleep(0.01)
        return self.world.state.index

    async def linearizable_read(self, *, timeout_s: float) -> int:
        return await self.read_index(timeout_s=timeout_s)

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Return at once, because every entry is already applied."""

    def open(self) -> str:
        session: str = self.world.apply(commands.OpenSession(TTL_MS, "", 0)).session
        self.keeper.applied(self.world.state.index)
        return session

    async def renew(self, session: str) -> Grant:
        return (await self.keeper.renew(RenewRequest((Renewal(session, "", 0),), 1000))).grants[0]

    async def lead_for(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.keeper.run()


def test_session_expires_only_after_its_lease_has_definitely_run_out() -> None:
    async def main() -> None:
        leader = Leader()
        leading = asyncio.ensure_future(leader.lead_for(60))
        await asyncio.sleep(1)
        kept, left = leader.open(), leader.open()
        for _ in range(10):
            await asyncio.sleep(2)
            assert (await leader.renew(kept)).lease_ms == TTL_MS
        assert (await leader.renew(left)).code == "session-expired"
        await leading
        assert [sessions for _, sessions in leader.ended] == [(left,), (kept,)]
        assert [at for at, _ in leader.ended] == pytest.approx([1 + HORIZON_S, 21.09 + HORIZON_S], abs=0.02)

    run_virtually(main())


def test_new_leader_grants_full_leases_and_deposed_leader_grants_none() -> None:
    async def main() -> None:
        leader = Leader()
        session = leader.open()
        await asyncio.sleep(100)
        leading = asyncio.ensure_future(leader.lead_for(3))
        await asyncio.sleep(0)
        leader.term = 2
        with pytest.raises(NotLeader):
            await leader.renew(session)
        await leading
        assert leader.ended == []
        await leader.lead_for(10)
        ((at, ended),) = leader.ended
        assert ended == (session,)
        assert at == pytest.approx(103 + HORIZON_S, abs=0.02)

    run_virtually(main())
