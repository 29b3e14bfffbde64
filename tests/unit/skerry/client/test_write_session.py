"""`WriteSession` gives each write a unique key, and replaces a session before it fills up or expires."""

from __future__ import annotations

import asyncio
from typing import Any

from skerry.client.retry import REQUESTS_MAX, WriteSession

LASTS_S = 20.0


class Cluster:
    """Opens sessions s1, s2, …; `now_s` is its time."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.opened: list[dict[str, Any]] = []
        self.closed: list[str] = []

    async def call(
        self, method: str, path: str, body: dict[str, Any], /, *, extra_s: float = 0.0, timeout_s: float | None = None
    ) -> dict[str, Any]:
        await asyncio.sleep(0)
        if path == "/v1/sessions":
            self.opened.append(body)
            return {"session": f"s{len(self.opened)}"}
        self.closed.append(path)
        return {}

    def numbered(self) -> WriteSession:
        return WriteSession(self.call, client="me", retry_window_s=LASTS_S, now_ns=lambda: int(self.now_s * 1e9))


async def test_requests_share_a_session_and_have_unique_keys() -> None:
    cluster = Cluster()
    numbered = cluster.numbered()
    names = await asyncio.gather(*(numbered.next_key() for _ in range(REQUESTS_MAX + 1)))
    assert len({tuple(name.items()) for name in names}) == len(names)
    assert [name["session"] for name in names] == ["s1"] * REQUESTS_MAX + ["s2"], "none of its answers is forgotten"


async def test_a_session_outlasts_every_request_in_it() -> None:
    cluster = Cluster()
    numbered = cluster.numbered()
    await numbered.next_key()
    cluster.now_s = LASTS_S - 0.1
    assert (await numbered.next_key())["session"] == "s1"
    assert cluster.opened[0]["ttl_ms"] >= (cluster.now_s + LASTS_S) * 1000
    cluster.now_s = LASTS_S
    assert (await numbered.next_key())["session"] == "s2"


async def test_expired_session_is_replaced_and_the_last_one_closed() -> None:
    cluster = Cluster()
    numbered = cluster.numbered()
    await numbered.close()
    assert cluster.closed == [], "nobody asked for one"
    first = await numbered.next_key()
    numbered.discard(first)
    assert (await numbered.next_key())["session"] == "s2"
    numbered.discard(first)
    assert (await numbered.next_key())["session"] == "s2", "that was said of another"
    await numbered.close()
    assert cluster.closed == ["/v1/sessions/s2/close"]
