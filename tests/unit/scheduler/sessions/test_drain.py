"""A stopping or overloaded replica redirects its agents gradually, and does not wait if that cannot work."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from scheduler.sessions.redirect import DRAIN_S_MAX, REDIRECT_AFTER_S, REDIRECTS_MAX, UNDRAINED_MAX, Redirector
from tests.support.virtual_loop import run_virtually


def now_s() -> float:
    return asyncio.get_running_loop().time()


class Replica:
    """A redirector whose sessions all belong to n2's shard."""

    def __init__(self, count: int, **overrides: Any) -> None:
        nodes = [f"a{number}" for number in range(count)]
        ends = {node: partial(self._end, node) for node in nodes}
        self.sessions = {node: SimpleNamespace(end=end, ask_to_move=end) for node, end in ends.items()}
        self.sent_to = Counter[str]()
        self.redirector = Redirector(
            sessions=lambda: self.sessions,
            owner_of=lambda _: "n2",
            targets=lambda: ["n2", "n3", "n4"],
            now_s=now_s,
            **overrides,
        )

    async def _end(self, node: str, reason: str, address: str, replica: str) -> None:
        del self.sessions[node]
        self.sent_to[replica] += 1

    async def drain_s(self) -> float:
        began_s, task = now_s(), asyncio.create_task(self.redirector.run())
        await self.redirector.drain()
        task.cancel()
        return now_s() - began_s

    async def run_for(self, duration_s: float) -> None:
        task = asyncio.create_task(self.redirector.run())
        await asyncio.sleep(duration_s)
        task.cancel()


def test_sessions_move_at_a_limited_rate_to_the_peers_that_admit_agents() -> None:
    replica = Replica(UNDRAINED_MAX + 9000, admitting=AsyncMock(return_value={"n2": 0, "n4": -100}))
    assert 9000 / REDIRECTS_MAX - 1 < run_virtually(replica.drain_s()) < DRAIN_S_MAX
    assert replica.sent_to == {"n2": 4500, "n4": 4500}


def test_drain_ends_soon_if_no_peer_admits_agents() -> None:
    replica = Replica(3000, admitting=AsyncMock(return_value={}))
    assert run_virtually(replica.drain_s()) < 5
    assert not replica.sent_to


def test_drain_waits_while_other_nodes_reconnect() -> None:
    replica = Replica(UNDRAINED_MAX + 100, disconnected=lambda: 1000 if now_s() < 20 else 0)
    assert 20 < run_virtually(replica.drain_s()) < 25
    assert len(replica.sessions) == UNDRAINED_MAX


def test_nodes_that_stay_disconnected_do_not_prevent_the_drain() -> None:
    replica = Replica(6000, disconnected=lambda: 1000)
    assert run_virtually(replica.drain_s()) < DRAIN_S_MAX
    assert len(replica.sessions) == UNDRAINED_MAX


def test_agents_are_not_redirected_to_a_draining_owner() -> None:
    admitting = AsyncMock(return_value={"n3": 0})
    replica = Replica(1000, admitting=admitting)

    async def main() -> None:
        task = asyncio.create_task(replica.redirector.run())
        await asyncio.sleep(2 * REDIRECT_AFTER_S)
        assert not replica.sent_to
        admitting.return_value = {"n2": 0, "n3": 0}
        await asyncio.sleep(3)
        assert replica.sent_to["n2"]
        task.cancel()

    run_virtually(main())


def test_agents_that_come_back_are_not_redirected_again() -> None:
    replica, session = Replica(UNDRAINED_MAX + 100), SimpleNamespace(end=AsyncMock())
    replica.sessions = dict.fromkeys(replica.sessions, session)
    assert run_virtually(replica.drain_s()) < 5
    assert session.end.call_count == 100


def test_surplus_moves_to_the_emptiest_peer_as_soon_as_a_crash_is_over() -> None:
    replica = Replica(
        5000,
        share=lambda: 3000,
        admitting=AsyncMock(return_value={"n2": 100, "n3": 3000, "n4": -500}),
        disconnected=lambda: 1000 if now_s() < 20 else 0,
    )
    run_virtually(replica.run_for(22 + 1700 / REDIRECTS_MAX))
    assert replica.sent_to == {"n3": 1700}


def test_surplus_stays_if_no_peer_has_room() -> None:
    replica = Replica(5000, share=lambda: 3000, admitting=AsyncMock(return_value={"n2": -2000, "n3": 0}))
    run_virtually(replica.run_for(60))
    assert not replica.sent_to


def test_replica_keeps_its_share_and_does_not_overfill_a_peer() -> None:
    for room, moved in ((100, 30), (25, 25)):
        replica = Replica(140, share=lambda: 110, admitting=AsyncMock(return_value={"n2": room}))
        run_virtually(replica.run_for(60))
        assert replica.sent_to == {"n2": moved}


class SlowAgents(Replica):
    """Agents that stay until they have reached the other replica, which takes `dial_s`. They never reach n4."""

    def __init__(self, count: int, share: int, room: dict[str, int], dial_s: float) -> None:
        super().__init__(count, share=lambda: share, admitting=self._room)
        self._first_room, self._dial_s = room, dial_s
        self.sessions = {node: SimpleNamespace(ask_to_move=partial(self._ask, node)) for node in self.sessions}

    async def _room(self, peers: object) -> dict[str, int]:
        return {peer: room - self.sent_to[peer] for peer, room in self._first_room.items()}

    async def _ask(self, node: str, reason: str, address: str, replica: str) -> None:
        if replica != "n4":
            asyncio.get_running_loop().call_later(self._dial_s, self._move, node, replica)

    def _move(self, node: str, replica: str) -> None:
        del self.sessions[node]
        self.sent_to[replica] += 1


def test_agents_that_are_still_dialing_count_as_moved() -> None:
    replica = SlowAgents(600, share=200, room={"n2": 200, "n3": 200}, dial_s=1.9)
    run_virtually(replica.run_for(60))
    assert replica.sent_to == {"n2": 200, "n3": 200}


def test_peer_that_agents_cannot_reach_does_not_keep_them_from_the_others() -> None:
    replica = SlowAgents(6000, share=2000, room={"n2": 2000, "n4": 2000}, dial_s=0.1)
    run_virtually(replica.run_for(90))
    assert replica.sent_to == {"n2": 2000}
