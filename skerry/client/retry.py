"""Helpers that make retries safe: serial numbers for writes, and a resumable cursor for the event stream."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from cluster.errors import SkerryError
from scheduler.lock_client import Call

REQUESTS_MAX: Final = 1_024
CLOSE_S = 1.0

_FINAL_KINDS = ("end", "dropped")
_CONTROL_KINDS = ("heartbeat", "gap", *_FINAL_KINDS)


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


class EventCursor:
    """A position in the event stream, used to skip duplicates after failing over to another replica.

    All replicas send the changes of a log index in the same order, but a replica may fail partway through an index.

    Args:
        since: The last index that the reader has seen.
    """

    def __init__(self, since: int) -> None:
        self._complete_index = since
        """All changes up to this index have been delivered."""
        self._delivered = 0
        """How many changes of the next index have been delivered."""
        self._to_skip = 0
        """How many of those the current replica has yet to repeat."""
        self._started = False

    def resume(self) -> int:
        """Prepare for a new replica, and return the index to resume from."""
        self._to_skip = self._delivered
        return self._complete_index

    def accept(self, event: Mapping[str, Any]) -> bool:
        """Record an event, and return whether to deliver it to the reader."""
        index, kind = event["index"], event.get("k")
        if kind in _CONTROL_KINDS:
            if self._started and index < self._complete_index + bool(self._delivered):
                return False  # this replica is behind the previous one
            self._started = True
            self._complete_index, self._delivered, self._to_skip = index, 0, 0
            return kind not in _FINAL_KINDS
        self._started = True
        if index <= self._complete_index:
            return False
        if index == self._complete_index + 1 and self._to_skip:
            self._to_skip -= 1
            return False
        self._delivered = self._delivered + 1 if index == self._complete_index + 1 else 1
        self._complete_index = index - 1
        return True
