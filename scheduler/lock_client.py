"""The client side of a distributed lock: acquire it, keep its session alive and track its deadline.

The client counts the TTL from when it *sent* the last confirmed renewal. The cluster counts from a later moment, so it
never grants the lock to another client before this deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, Protocol, Self
from urllib.parse import quote

from cluster.errors import SkerryError
from scheduler.errors import LockBusy, LockLost

WAIT_S = 20.0
"""Maximum wait of one acquire request. The next request keeps the queue position."""
PAUSE_S = 0.5
RENEWALS_PER_TTL = 3
ACQUIRE_SERIAL, RELEASE_SERIAL = 1, 2
"""Request serials within a session that exists for a single lock."""


class Call(Protocol):
    """Send an API request, retrying until a replica gives a definite response."""

    def __call__(
        self, method: str, path: str, body: dict[str, Any], /, *, extra_s: float = 0.0, timeout_s: float | None = None
    ) -> Awaitable[dict[str, Any]]:
        """Return the response body, or raise SkerryError. `extra_s` extends the timeout for a long poll."""
        ...


class Lock:
    """A distributed lock.

    As an async context manager it holds the lock while the block runs. If the lock is lost, the block is cancelled at
    its next ``await`` and `LockLost` is raised.

    Args:
        call: Sends an API request to any replica.
        name: The name of the lock.
        ttl_s: How long the lock stays held without a renewal.
        wait_s: How long to wait for it. None waits forever, and 0 does not wait.
        client: A description of the holder, for display.
        now_ns: A clock that keeps counting during suspend.

    Attributes:
        token: The fencing token, ``GENERATION:INDEX``, which increases from holder to holder. Send it with every
            operation done under the lock, and have the receiver reject lower tokens.
        session: The client session that holds the lock.
    """

    def __init__(
        self,
        call: Call,
        name: str,
        *,
        ttl_s: float,
        wait_s: float | None,
        client: str,
        now_ns: Callable[[], int],
    ) -> None:
        self.name = name
        self.token = ""
        self.session = ""
        self._call = call
        self._ttl_s = ttl_s
        self._wait_s = wait_s
        self._client = client
        self._now_ns = now_ns
        self._until_ns = 0
        self._expired = asyncio.Event()
        self._renewing: asyncio.Task[None] | None = None
        self._block: asyncio.Timeout | None = None

    @property
    def left_s(self) -> float:
        """Seconds for which the lock is guaranteed to be held without another renewal. 0 once it is lost."""
        return max(0.0, (self._until_ns - self._now_ns()) / 1e9)

    async def acquire(self) -> None:
        """Open a session, acquire the lock and keep renewing it in the background.

        Raises:
            LockBusy: The lock did not become free in time.
            SkerryError: A request failed.
        """
        if self._renewing is not None and not self._renewing.done():
            raise LockBusy(f"the lock {self.name} is already held by this object", hint="create one Lock per holder")
        clock = asyncio.get_running_loop().time
        deadline = None if self._wait_s is None else clock() + self._wait_s
        self.token = ""
        while not self.token:
            await self._open()
            try:
                token = await self._wait_for_token(None if deadline is None else deadline - clock())
                while not self.left_s:  # the request outlasted the TTL by our own clock
                    await self.renew()
                self.token = token
            except SkerryError as error:
                await self.release()
                if error.code == "lock-held":
                    raise LockBusy(error.message, hint=error.hint) from None
                if error.code != "session-expired":
                    raise
            except BaseException:
                await asyncio.shield(self.release())
                raise

    async def release(self) -> None:
        """Release the lock by closing its session. If no replica is reachable, the session expires by itself."""
        self.stop_renewing()
        with suppress(SkerryError):
            await self._call("POST", f"/v1/sessions/{self.session}/close", {}, timeout_s=max(1.0, self.left_s))
        self._until_ns = 0

    async def renew(self) -> None:
        """Extend the lock by a full TTL. Called in the background until `stop_renewing`. Raises SkerryError."""
        sent_ns = self._now_ns()
        await self._call("POST", f"/v1/sessions/{self.session}/renew", {}, timeout_s=self._ttl_s / RENEWALS_PER_TTL)
        self._extend(sent_ns)

    def stop_renewing(self) -> None:
        """Stop the background renewals. The lock stays held until its TTL runs out."""
        if self._renewing is not None:
            self._renewing.cancel()
            self._renewing = None

    async def wait_expiring(self, margin_s: float) -> None:
        """Wait until the lock is lost or has less than `margin_s` left."""
        while (left_s := self.left_s - margin_s) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._expired.wait()

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._block = asyncio.timeout(self.left_s)
        await self._block.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._block is not None, "the context was entered"
        block, self._block = self._block, None
        lost = LockLost(f"the lock {self.name} was lost: no renewal was confirmed in time", hint="acquire it again")
        try:
            await block.__aexit__(kind, error, trace)
        except TimeoutError:
            raise lost from error
        finally:
            await asyncio.shield(self.release())

    # --- internals ----------------------------------------------------------------------------

    async def _open(self) -> None:
        self._expired.clear()
        self._until_ns = 0
        sent_ns = self._now_ns()
        body = {"ttl_ms": round(self._ttl_s * 1000), "client": self._client}
        self.session = (await self._call("POST", "/v1/sessions", body))["session"]
        self._extend(sent_ns)
        self._renewing = asyncio.create_task(self._renew_loop(), name=f"lock {self.name}")

    async def _wait_for_token(self, wait_s: float | None) -> str:
        """Wait until the session holds the lock and return the fencing token."""
        clock = asyncio.get_running_loop().time
        deadline = None if wait_s is None else clock() + max(0.0, wait_s)
        while True:
            left_s = WAIT_S if deadline is None else min(WAIT_S, max(0.0, deadline - clock()))
            body = {"session": self.session, "serial": ACQUIRE_SERIAL, "wait_ms": round(left_s * 1000)}
            sent_s = clock()
            response = await self._call("POST", f"{lock_path(self.name)}/acquire", body, extra_s=left_s)
            if response["state"] == "held":
                return str(response["token"])
            if deadline is not None and clock() >= deadline:
                raise LockBusy(f"the lock {self.name} was not free within {self._wait_s:g} s", hint="wait longer")
            if clock() - sent_s < left_s / 2:  # the replica has too many waiters and responded at once
                await asyncio.sleep(PAUSE_S)

    async def _renew_loop(self) -> None:
        while True:
            await asyncio.sleep(self.left_s - self._ttl_s * (1 - 1 / RENEWALS_PER_TTL))
            try:
                await self.renew()
            except SkerryError as error:
                if error.code == "session-expired":
                    self._until_ns = 0
                    self._expired.set()
                    self._reschedule()
                    return
                if error.code == "client-misused":
                    return  # the client is closed, so renewing is impossible
                await asyncio.sleep(min(PAUSE_S, self._ttl_s / 10))

    def _extend(self, sent_ns: int) -> None:
        self._until_ns = max(self._until_ns, sent_ns + round(self._ttl_s * 1e9))
        self._reschedule()

    def _reschedule(self) -> None:
        if self._block is not None and not self._block.expired():
            self._block.reschedule(asyncio.get_running_loop().time() + self.left_s)


def lock_path(name: str) -> str:
    """Return the HTTP API path of a lock."""
    return f"/v1/locks/{quote(name, safe='')}"
