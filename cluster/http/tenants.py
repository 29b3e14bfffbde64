"""Give each tenant a share of a server's request slots and of its event loop's time.

All tokens that are limited to the same namespaces are one tenant. A limit on requests per second would not protect
the server, because one request costs a thousand times as much as another. So the time that a tenant's handlers spend
on the event loop is measured, and they are paused while the tenant is over its share.

The pause comes before every step of a handler, not only before the first. Requests that wait for the same read barrier
resume in one loop iteration, and together they could otherwise outlast an election timeout.

Tokens without a namespace limit belong to the operators, and are not limited here.
"""

from __future__ import annotations

import asyncio
import types
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from cluster.auth import Caller
from cluster.errors import TooManyRequests

T = TypeVar("T")

SLOTS_DIVISOR: Final = 8
"""A tenant may hold one in this many of a server's slots of each kind."""
WRITES_MAX: Final = 8
"""Concurrent writes per tenant. Others wait, because the cost of a write is known only once it has been applied."""
ACCOUNTS_MAX: Final = 4096
BURST_NS: Final = 20_000_000
"""How long a tenant that has been idle may use the event loop without a pause."""
PAUSE_NS_MAX: Final = 2_000_000_000
"""The longest pause that a tenant can owe. Otherwise a suspended process would lock it out for hours."""
WRITER_NS: Final = 1_000_000_000
"""For this long after a write, a tenant is charged for the commands of its namespaces. Followers apply them late."""


class _Account:
    """The use of the event loop by one tenant, as in the generic cell rate algorithm."""

    def __init__(self) -> None:
        self.paid_ns = 0
        """The time at which the tenant's share will have covered all its work so far."""
        self.queue = asyncio.Lock()
        self.writes = asyncio.Semaphore(WRITES_MAX)
        self.writing = 0
        self.wrote_ns = 0
        """When its last write ended."""


class Tenants:
    """The accounts of all tenants of one server.

    Args:
        now_ns: Monotonic nanoseconds. It must advance while the event loop is busy, which uvloop's clock does not.
        time_percent: The share of the event loop's time that one tenant may use.

    Attributes:
        paused_ns: The total time for which handlers have been paused.
    """

    def __init__(self, now_ns: Callable[[], int], time_percent: int) -> None:
        self.paused_ns = 0
        self._now_ns = now_ns
        self._percent = time_percent
        self._accounts: dict[tuple[str, ...], _Account] = {}
        """By namespaces, for the `ACCOUNTS_MAX` tenants with the most recent requests."""
        self._writers: dict[tuple[str, ...], _Account] = {}
        """The accounts with current or recent writes."""
        self._slots = Counter[tuple[str, tuple[str, ...]]]()

    @contextmanager
    def slot(self, caller: Caller, kind: str, total: int) -> Iterator[None]:
        """Hold one of the server's `total` slots of a kind, such as ``streamed responses``.

        Raises:
            TooManyRequests: The caller is a tenant and has used up its share.
        """
        key, share = (kind, caller.namespaces), max(1, total // SLOTS_DIVISOR)
        if caller.namespaces and self._slots[key] >= share:
            raise TooManyRequests(
                f"the tokens for {', '.join(caller.namespaces)} have {share} {kind}, their share of this replica",
                hint="retry later, or use another replica",
            )
        self._slots[key] += 1
        try:
            yield
        finally:
            self._slots[key] -= 1
            if not self._slots[key]:
                del self._slots[key]

    async def run(self, caller: Caller, work: Coroutine[Any, Any, T], *, writes: bool) -> T:
        """Run a request's handler within the tenant's share of the time, and return its result."""
        tenant = caller.namespaces
        account = self._accounts.pop(tenant, None) or _Account()
        self._accounts[tenant] = account
        if len(self._accounts) > ACCOUNTS_MAX:
            del self._accounts[next(iter(self._accounts))]
        try:
            if not writes:
                return await self._metered(work, account)
            async with account.writes:
                return await self._write(tenant, account, work)
        finally:
            work.close()  # it never started if the request was cancelled in the queue

    async def _write(self, tenant: tuple[str, ...], account: _Account, work: Coroutine[Any, Any, T]) -> T:
        self._writers[tenant] = account
        account.writing += 1
        try:
            return await self._metered(work, account)
        finally:
            account.writing -= 1
            account.wrote_ns = self._now_ns()

    def charge(self, namespace: str, duration_ns: int) -> None:
        """Charge the time for applying a namespace's command to the tenants that may have sent it to this server."""
        for tenant, account in list(self._writers.items()):
            if account.wrote_ns < self._now_ns() - WRITER_NS and not account.writing:
                del self._writers[tenant]
            elif namespace in tenant:
                self._charge(account, duration_ns)

    def _charge(self, account: _Account, duration_ns: int) -> None:
        now_ns = self._now_ns()
        paid_ns = max(account.paid_ns, now_ns - duration_ns) + duration_ns * 100 // self._percent
        account.paid_ns = min(paid_ns, now_ns + self._credit_ns() + PAUSE_NS_MAX)

    def _credit_ns(self) -> int:
        """Return how far `paid_ns` runs ahead of the clock in `BURST_NS` of uninterrupted work."""
        return BURST_NS * 100 // self._percent - BURST_NS

    async def _wait_for_turn(self, account: _Account) -> None:
        async with account.queue:  # in order of arrival, and each waiter sees the cost of the one before
            if (pause_ns := account.paid_ns - self._credit_ns() - self._now_ns()) > 0:
                self.paused_ns += pause_ns
                await asyncio.sleep(pause_ns / 1e9)

    @types.coroutine
    def _metered(self, work: Coroutine[Any, Any, T], account: _Account) -> Generator[Any, None, T]:
        """Drive a coroutine as its task would, with a wait for the tenant's turn before each step."""
        error: BaseException | None = None
        while True:
            if error is None:
                try:
                    yield from self._wait_for_turn(account).__await__()
                except BaseException as interruption:  # the handler's own timeout or a cancellation: it must see both
                    error = interruption
            began_ns = self._now_ns()
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as finished:
                result: T = finished.value
                return result
            finally:
                error = None
                self._charge(account, self._now_ns() - began_ns)
            try:
                yield awaited
            except BaseException as interruption:
                error = interruption
