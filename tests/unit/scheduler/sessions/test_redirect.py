"""Redirecting agents to their shard's owner: delay, rate limit and backoff."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from unittest.mock import AsyncMock, Mock

import pytest

from agents.connection.session import ReplicaRotation
from cluster.runtime.rng import SeededRng
from scheduler.sessions.redirect import (
    REDIRECT_AFTER_S,
    REDIRECT_AFTER_S_MAX,
    REDIRECTS_MAX,
    Redirector,
    RedirectPolicy,
)
from tests.support.virtual_loop import run_virtually


def owner_is_n2(node: str) -> str | None:
    return "n2"


def test_session_is_redirected_after_the_delay() -> None:
    policy, held = RedirectPolicy(), {"a1": object()}
    assert policy.due(held, owner_is_n2, ["n2"], 100.0) == []
    assert policy.due(held, owner_is_n2, ["n2"], 99.9 + REDIRECT_AFTER_S) == []
    assert policy.due(held, owner_is_n2, ["n2"], 100.0 + REDIRECT_AFTER_S) == [("a1", "n2")]


def test_no_redirect_to_a_missing_or_unreachable_owner() -> None:
    policy, held = RedirectPolicy(), {"a1": object()}
    for now_s in (0.0, 20.0, 40.0):
        assert policy.due(held, owner_is_n2, ["n3"], now_s) == []
        assert policy.due(held, lambda node: None, ["n2", "n3"], now_s) == []
    assert policy.due(held, owner_is_n2, ["n2"], 41.0) == [("a1", "n2")]


def test_returning_agent_is_redirected_with_capped_exponential_backoff() -> None:
    policy, now_s, waits = RedirectPolicy(), 0.0, []
    for _ in range(9):
        held = {"a1": object()}
        began_s = now_s
        while not policy.due(held, owner_is_n2, ["n2"], now_s):
            now_s += 1.0
        waits.append(now_s - began_s)
        policy.due({}, owner_is_n2, ["n2"], now_s)
    assert waits == [10, 20, 40, 80, 160, 320, 640, 640, 640]
    assert waits[-1] == REDIRECT_AFTER_S_MAX
    held = {"a1": object()}
    policy.due(held, lambda node: "n3", ["n3"], now_s)
    assert policy.due(held, lambda node: "n3", ["n3"], now_s + REDIRECT_AFTER_S) == [("a1", "n3")], (
        "a new owner resets the backoff"
    )


def test_agent_that_stays_is_asked_again_with_the_same_backoff() -> None:
    policy, held = RedirectPolicy(), {"a1": object()}
    asked_s = [now_s for now_s in range(2000) if policy.due(held, owner_is_n2, ["n2"], now_s)]
    assert [after - at for at, after in pairwise([0, *asked_s])] == [10, 20, 40, 80, 160, 320, 640, 640]


def test_large_shard_is_redirected_in_batches() -> None:
    policy, held = RedirectPolicy(), {f"a{number}": object() for number in range(120)}
    policy.due(held, owner_is_n2, ["n2"], 0.0)
    moved = []
    for now_s in (20.0, 21.0, 22.0, 23.0):
        due = policy.due(held, owner_is_n2, ["n2"], now_s)
        moved.append(len(due))
        for node, _ in due:
            del held[node]
    assert moved == [REDIRECTS_MAX, REDIRECTS_MAX, 20, 0]


def test_the_goodbye_names_the_owner() -> None:
    class Session:
        said = ""

        async def ask_to_move(self, reason: str, address: str = "", owner: str = "") -> None:
            self.said = owner

    async def main() -> None:
        mine, other = Session(), Session()
        redirector = Redirector(
            sessions=lambda: {"a1": mine, "a2": other},
            owner_of={"a1": "n1", "a2": "n2"}.get,
            targets=lambda: ["n2", "n3"],
            now_s=asyncio.get_running_loop().time,
        )
        task = asyncio.create_task(redirector.run())
        await asyncio.sleep(REDIRECT_AFTER_S + 2.0)
        assert (mine.said, other.said) == ("", "n2")
        task.cancel()

    run_virtually(main())


def test_redirects_are_spaced_out() -> None:
    ended_s: list[float] = []

    class Session:
        async def ask_to_move(self, reason: str, address: str = "", owner: str = "") -> None:
            ended_s.append(asyncio.get_running_loop().time())
            await asyncio.sleep(60.0)  # its agent's machine hangs

    async def main() -> None:
        held = {f"a{number}": Session() for number in range(REDIRECTS_MAX)}
        now_s = asyncio.get_running_loop().time
        redirector = Redirector(sessions=lambda: held, owner_of=owner_is_n2, targets=lambda: ["n2"], now_s=now_s)
        task = asyncio.create_task(redirector.run())
        await asyncio.sleep(REDIRECT_AFTER_S + 3.0)
        task.cancel()

    run_virtually(main())
    assert len(ended_s) == REDIRECTS_MAX
    assert min(after - at for at, after in pairwise(ended_s)) > 0.01


def test_agent_tries_the_owner_first_after_a_redirect() -> None:
    addresses = ("h1:1", "h2:1", "h3:1")
    rotation = ReplicaRotation(addresses, SeededRng(3))
    met = {}
    for name in ("x", "y", "z"):
        met[name] = rotation.address
        rotation.accepted(name)
        rotation.failed(fatal=False)
    for name, address in met.items():
        assert rotation.redirected(name) < 1.0
        assert rotation.address == address
    rotation.failed(fatal=False)
    assert rotation.address != met["z"]


def test_agent_with_unknown_owner_address_tries_unidentified_addresses() -> None:
    rotation = ReplicaRotation(("h1:1", "h2:1", "h3:1"), SeededRng(4))
    seen = []
    for name in ("x", "y"):
        seen.append(rotation.address)
        rotation.accepted(name)
        rotation.failed(fatal=False)
    rotation.redirected("z")
    assert rotation.address not in seen


def test_agent_that_stays_tries_each_unidentified_address() -> None:
    rotation = ReplicaRotation(("h1:1", "h2:1", "h3:1"), SeededRng(4))
    rotation.accepted("x")
    tried = {rotation.address}
    for _ in range(2):
        tried.add(rotation.target_of("z", "elsewhere:1"))
        rotation.redirect_failed()
    assert len(tried) == 3


@pytest.mark.parametrize(("share", "redirects"), [(200, True), (240, True), (280, False)])
def test_replica_of_a_large_cluster_redirects_only_beyond_its_share(share: int, redirects: bool) -> None:
    held = {f"a{number}": Mock(ask_to_move=AsyncMock()) for number in range(300)}

    async def main() -> None:
        now_s = asyncio.get_running_loop().time
        redirector = Redirector(
            sessions=lambda: held, owner_of=owner_is_n2, targets=lambda: ["n2"], now_s=now_s, share=lambda: share
        )
        task = asyncio.create_task(redirector.run())
        await asyncio.sleep(REDIRECT_AFTER_S + 3.0)
        task.cancel()

    run_virtually(main())
    assert any(session.ask_to_move.called for session in held.values()) == redirects


def test_redirects_wait_while_many_nodes_lack_a_session() -> None:
    session, disconnected = Mock(ask_to_move=AsyncMock()), Mock(return_value=1000)

    async def main() -> None:
        redirector = Redirector(
            sessions=lambda: {"a1": session},
            owner_of=owner_is_n2,
            targets=lambda: ["n2"],
            now_s=asyncio.get_running_loop().time,
            disconnected=disconnected,
        )
        task = asyncio.create_task(redirector.run())
        await asyncio.sleep(REDIRECT_AFTER_S + 3.0)
        assert not session.ask_to_move.called
        disconnected.return_value = 3
        await asyncio.sleep(REDIRECT_AFTER_S + 3.0)
        assert session.ask_to_move.called
        task.cancel()

    run_virtually(main())


def test_agent_follows_a_redirect_at_once_but_only_to_a_known_address() -> None:
    rotation = ReplicaRotation(("n1:1",), Mock(below=lambda bound: 0))
    rotation.add_replicas(tuple(f"n{number}:1" for number in range(2, 10)))
    rotation.redirected("n7", "n7:1")
    assert rotation.address == "n7:1"
    rotation.redirected("n3", "elsewhere:1")
    assert rotation.address == "n8:1"
