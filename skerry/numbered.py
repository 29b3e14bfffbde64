from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raft.errors import SkerryError
from scheduler.held_lock import Call

REQUESTS_MAX: Final = 1_024
CLOSE_S = 1.0


class WriteSession:
    """Assigns a (session, serial) key to writes that have no request ID, so that the cluster can deduplicate retries.

    A session is replaced after `REQUESTS_MAX` requests, which is as many responses as the cluster remembers, or after
    half its TTL. It therefore needs no renewal, and no response is forgotten while a retry is possible.

    Args:
        call: Sends a request to any replica.
        client: A name for this client, shown to operators.
        retry_window_s: The longest time for which a request is retried.
        now_ns: A clock that counts suspended time.
    """

    def __init__(self, call: Call, *, client: str, retry_window_s: float, now_ns: Callable[[], int]) -> None:
        self._call = call
        self._client = client
        self._retry_window_s = min(max(retry_window_s, 1.0), 1_800.0)
        self._now_ns = now_ns
        self._session = ""
        self._serial = 0
        self._until_ns = 0
        self._opening = asyncio.Lock()

    async def next_key(self) -> dict[str, str]:
        """Return the query parameters that identify a new request. Reuse them only for its retries."""
        async with self._opening:
            if not self._session or self._serial == REQUESTS_MAX or self._now_ns() >= self._until_ns:
                await self._open()
            self._serial += 1
            return {"session": self._session, "serial": str(self._serial)}

    def discard(self, key: dict[str, str]) -> None:
        """Discard the session of `key` because it has expired."""
        if key["session"] == self._session:
            self._session = ""

    async def close(self) -> None:
        """Close the current session. If that fails, it expires on its own."""
        if self._session:
            with suppress(SkerryError):
                await self._call("POST", f"/v1/sessions/{self._session}/close", {}, timeout_s=CLOSE_S)

    async def _open(self) -> None:
        requested_ns = self._now_ns()
        body = {"ttl_ms": round(2 * self._retry_window_s * 1000), "client": self._client}
        self._session = (await self._call("POST", "/v1/sessions", body, timeout_s=self._retry_window_s / 2))["session"]
        self._serial, self._until_ns = 0, requested_ns + int(self._retry_window_s * 1e9)
