"""Take, renew, release and list distributed locks."""

from __future__ import annotations

from urllib.parse import quote
from zlib import crc32

from msgspec.structs import asdict

from cluster.runtime.clock import SystemClock
from scheduler.errors import LockLost
from scheduler.lock_client import RELEASE_SERIAL, Lock, lock_path
from scheduler.model.responses.locks import LockList, LockResponse, ReleaseResponse, SessionRenewedResponse
from skerry.client.resources.resource import Resource
from skerry.client.transport import client_name


class RenewedLock(LockResponse, frozen=True, kw_only=True):
    """A lock that stays held for `ttl_ms` from when the renewal was sent."""

    ttl_ms: int


class Locks(Resource):
    """The methods of ``client.locks``."""

    def lock(self, name: str, *, ttl_s: float = 10.0, wait_s: float | None = None) -> Lock:
        """Create a distributed lock: ``async with client.locks.lock("deploy") as lock: … lock.token …``.

        Args:
            name: 1 to 128 letters, digits, ``.``, ``_`` or ``-``.
            ttl_s: How long the lock stays held without a renewal.
            wait_s: How long to wait for the lock; None waits forever, and 0 does not wait.
        """
        return Lock(
            self._transport.call, name, ttl_s=ttl_s, wait_s=wait_s, client=client_name(), now_ns=SystemClock().now_ns
        )

    async def renew(self, name: str, session: str) -> RenewedLock:
        """Extend the session that holds a lock by another ``ttl_ms``.

        Raises:
            LockLost: The session no longer holds the lock.
            ApiError: With code ``session-expired``, if the session has expired.
        """
        renewed = await self._transport.call(
            "POST", f"/v1/sessions/{quote(session, safe='')}/renew", returns=SessionRenewedResponse
        )
        lock_state = await self._transport.call("GET", lock_path(name), returns=LockResponse)
        if lock_state.session != session:
            raise LockLost(f"the session {session} does not hold {name}", hint="acquire it again")
        return RenewedLock(**asdict(lock_state), ttl_ms=renewed.ttl_ms)

    async def release(self, name: str, session: str) -> ReleaseResponse:
        """Release a lock taken by `Lock.acquire`. Repeating the call returns the first response."""
        # The serial depends on the name, so that the rejection of a mistyped name is not replayed for the right one.
        serial = RELEASE_SERIAL + crc32(name.encode())
        return await self._transport.call(
            "POST", f"{lock_path(name)}/release", {"session": session, "serial": serial}, returns=ReleaseResponse
        )

    async def list(self) -> LockList:
        """List all held locks."""
        return await self._transport.get_pages("/v1/locks", "locks", returns=LockList)
