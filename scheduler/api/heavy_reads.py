"""Keep expensive reads, such as dry runs and explanations, from slowing down the rest of a replica.

A read token can ask for work that takes seconds, as often as it likes. So such reads take turns:

- A tenant has one turn at a time. It waits behind its own reads first, and only then for a free slot. However many
  reads it sends, another tenant therefore waits for at most one of them.
- A slot rests for as long as it was in use, which leaves the event loop time for everything else.
- Work that needs a thread does not use asyncio's default pool, which writes the audit log and the provisional journal.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from typing import Final, TypeVar

from cluster.http.server import Call
from raft.errors import Overloaded
from scheduler.model.timeouts import WAIT_S_MAX

T = TypeVar("T")

DRY_RUNS_MAX: Final = 2
DRY_RUNS_PER_TENANT_MAX: Final = 8
EXPLANATIONS_PER_TENANT_MAX: Final = 256
EXPLANATION_WAIT_S: Final = 3.0
POLL_S: Final = 0.1
THREAD_BURST_S, THREAD_SLICE_S, THREAD_PAUSE_S = 0.05, 0.005, 0.015
"""After a burst, a tenant's dry run alternates work and pauses. While it works, the event loop waits for the GIL after
every system call."""

_DRY_RUN_THREADS: Final = ThreadPoolExecutor(DRY_RUNS_MAX, "dry-run")
_ENCODER_THREADS: Final = ThreadPoolExecutor(2, "response")


class Turns:
    """Lets tenants take turns at one kind of read. Tokens with the same namespace limit are one tenant.

    Args:
        noun: The kind of read in the plural, for errors.
        slots: How many reads may run at once.
        per_tenant_max: How many reads of one tenant may run or wait.
        wait_s: How long a read waits for its turn.
    """

    def __init__(self, noun: str, *, slots: int, per_tenant_max: int, wait_s: float) -> None:
        self._noun = noun
        self._slots = asyncio.Semaphore(slots)
        self._per_tenant_max = per_tenant_max
        self._wait_s = wait_s
        self._reads = Counter[Hashable]()
        self._locks: dict[Hashable, asyncio.Lock] = {}

    @asynccontextmanager
    async def take(self, call: Call) -> AsyncIterator[None]:
        """Wait for the caller's turn and hold it.

        Raises:
            Overloaded: The tenant has too many reads in progress, or the turn did not come in time.
            ConnectionResetError: The client disconnected while it waited.
        """
        tenant = tuple(sorted(call.caller.namespaces)) or call.caller.id
        hint = f"retry later, with fewer {self._noun} at once"
        if self._reads[tenant] >= self._per_tenant_max:
            raise Overloaded(f"{self._per_tenant_max} {self._noun} of this caller are in progress", hint=hint)
        self._reads[tenant] += 1
        lock = self._locks.setdefault(tenant, asyncio.Lock())
        with ExitStack() as stack:
            stack.callback(self._leave, tenant)
            try:
                async with asyncio.timeout(self._wait_s):
                    await lock.acquire()
                    stack.callback(lock.release)
                    await self._slots.acquire()
                    stack.callback(self._slots.release)
            except TimeoutError:
                raise Overloaded(f"this replica is busy with other {self._noun}", hint=hint) from None
            _check_connected(call)
            held = stack.pop_all()
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            yield
        finally:
            # uvloop's clock stands still within an iteration, so it is read in the next one.
            loop.call_soon(lambda: loop.call_later(loop.time() - began_s, held.close))

    def _leave(self, tenant: Hashable) -> None:
        self._reads[tenant] -= 1
        if not self._reads[tenant]:
            del self._reads[tenant], self._locks[tenant]


def dry_run_turns() -> Turns:
    """Return the turns for dry runs."""
    return Turns("dry runs", slots=DRY_RUNS_MAX, per_tenant_max=DRY_RUNS_PER_TENANT_MAX, wait_s=WAIT_S_MAX)


def explanation_turns() -> Turns:
    """Return the turns for explanations, which run on the event loop."""
    return Turns("explanations", slots=1, per_tenant_max=EXPLANATIONS_PER_TENANT_MAX, wait_s=EXPLANATION_WAIT_S)


class _Abandoned(BaseException):
    """Ends the work of a thread. Like `asyncio.CancelledError`, it must pass the handlers for internal errors."""


async def run_cancellable(call: Call, work: Callable[[Callable[[], None]], T]) -> T:
    """Run a dry run in a thread, and end it if the client disconnects or the calling task is cancelled.

    `work` gets a checkpoint function, which it must call often. This returns only once the thread is free.

    Raises:
        ConnectionResetError: The client disconnected.
    """
    abandoned = threading.Event()

    pause_at_s = 0.0

    def checkpoint() -> None:
        nonlocal pause_at_s
        if call.caller.namespaces and (used_s := time.thread_time()) > pause_at_s:
            if pause_at_s:
                abandoned.wait(THREAD_PAUSE_S)
            pause_at_s = used_s + (THREAD_SLICE_S if pause_at_s else THREAD_BURST_S)
        if abandoned.is_set():
            raise _Abandoned

    def run() -> list[T]:
        try:
            return [work(checkpoint)]
        except _Abandoned:
            return []

    result = asyncio.get_running_loop().run_in_executor(_DRY_RUN_THREADS, run)
    try:
        while not result.done():
            _check_connected(call)
            await asyncio.wait([result], timeout=POLL_S)
    finally:
        abandoned.set()
        await asyncio.wait([result])
    return result.result()[0]


async def encode_in_thread(encode: Callable[[], bytes]) -> bytes:
    """Build a large response outside the event loop. If cancelled, this still waits until the thread is free."""
    result = asyncio.get_running_loop().run_in_executor(_ENCODER_THREADS, encode)
    try:
        return await asyncio.shield(result)
    finally:
        await asyncio.wait([result])


def _check_connected(call: Call) -> None:
    if call.request.is_disconnected:
        raise ConnectionResetError("the client disconnected")
