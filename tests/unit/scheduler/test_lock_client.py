"""The client side of a lock: expiry counted from the last renewal, and retries that keep the queue position."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from cluster.errors import OutcomeUnknown
from scheduler.errors import CommandRejected, LockBusy, LockLost
from scheduler.lock_client import Lock
from tests.support.virtual_loop import run_virtually

TTL_S = 6.0


class Cluster:
    """Answers calls after `takes_s`; from `silent_from_s` on it answers none."""

    def __init__(self, *, waits: int = 0, takes_s: float = 0.0, silent_from_s: float = 1e9) -> None:
        self.waits = waits
        self.takes_s = takes_s
        self.silent_from_s = silent_from_s
        self.asked: list[tuple[str, dict[str, Any]]] = []
        self.sessions = 0
        self.expired: set[str] = set()

    async def call(
        self, method: str, path: str, body: dict[str, Any], /, *, extra_s: float = 0.0, timeout_s: float | None = None
    ) -> dict[str, Any]:
        word = path.rpartition("/")[2]
        self.asked.append((word, body))
        if now() >= self.silent_from_s:
            await asyncio.sleep(timeout_s or 10)
            raise OutcomeUnknown("nobody answers")
        await asyncio.sleep(self.takes_s)
        if word == "sessions":
            self.sessions += 1
            return {"session": f"s{self.sessions}"}
        if word == "acquire":
            if body["session"] in self.expired:
                raise CommandRejected("session-expired", "it is over", "")
            self.waits -= 1
            await asyncio.sleep(extra_s if self.waits >= 0 else 0)
            return {"state": "waiting" if self.waits >= 0 else "held", "token": f"1:{len(self.asked)}"}
        return {}

    def lock(self, wait_s: float | None = None) -> Lock:
        return Lock(self.call, "x", ttl_s=TTL_S, wait_s=wait_s, client="me", now_ns=lambda: round(now() * 1e9))

    def literals(self, word: str) -> list[dict[str, Any]]:
        return [body for said, body in self.asked if said == word]


def now() -> float:
    return asyncio.get_running_loop().time()


async def hold(lock: Lock, for_s: float) -> None:
    async with lock:
        await asyncio.sleep(for_s)


def test_a_lock_is_lost_a_ttl_after_the_last_confirmed_renewal_was_sent() -> None:
    async def main() -> float:
        began = now()
        cluster = Cluster(takes_s=0.5, silent_from_s=began + 3)
        with pytest.raises(LockLost):
            await hold(cluster.lock(), 100)
        return now() - began

    # The session opens at 0 s. The renewal at 2 s is confirmed at 2.5 s, and the one at 4 s gets no response. After the
    # TTL, the client tries to notify the cluster.
    assert TTL_S + 2 <= run_virtually(main()) <= TTL_S + 2 + 1.01


def test_renewed_lock_stays_held_and_can_be_reacquired() -> None:
    async def main() -> None:
        cluster = Cluster(takes_s=0.1)
        lock = cluster.lock()
        await hold(lock, 10 * TTL_S)
        first = lock.token
        await hold(lock, 1)
        assert lock.token != first
        assert cluster.sessions == len(cluster.literals("close")) == 2
        assert lock.left_s == 0

    run_virtually(main())


def test_lock_is_not_reentrant() -> None:
    async def main() -> None:
        lock = Cluster().lock()
        async with lock:
            with pytest.raises(LockBusy, match="already held by this object"):
                await hold(lock, 1)
            await asyncio.sleep(3 * TTL_S)
            assert lock.left_s > 0
        await asyncio.sleep(3 * TTL_S)  # no leftover cancellation interrupts this

    run_virtually(main())


def test_waiter_retries_with_the_same_serial_and_times_out() -> None:
    async def main() -> None:
        patient = Cluster(waits=3)
        await hold(patient.lock(), 0)
        assert {(body["session"], body["serial"]) for body in patient.literals("acquire")} == {("s1", 1)}
        busy, began = Cluster(waits=100), now()
        with pytest.raises(LockBusy):
            await busy.lock(wait_s=30).acquire()
        assert 30 <= now() - began < 31
        assert busy.literals("close"), "it leaves the line"

    run_virtually(main())


def test_waiter_starts_over_after_losing_its_session() -> None:
    async def main() -> None:
        cluster = Cluster()
        cluster.expired = {"s1"}
        lock = cluster.lock()
        await lock.acquire()
        assert (lock.session, bool(lock.token)) == ("s2", True)
        await lock.release()

    run_virtually(main())
