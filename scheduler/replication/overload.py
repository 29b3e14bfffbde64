"""Shed job submissions under overload, so that Raft, lease renewals and placement keep their share of the CPU.

A submission is rejected before its job is parsed. Stopping, scaling and reading jobs are never rejected here, because
an operator needs them to end the overload. Nor is a tenant that submits little: the queue is somebody else's.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from cluster.runtime.clock import Pacer
from raft.errors import Overloaded

PER_ITERATION = 32
"""Submissions that are parsed per event loop iteration. Each takes a few tenths of a millisecond."""
IN_PROGRESS_MAX = 256
BACKLOG_MAX = 256
BURST_S = 2.0
"""The backlog may exceed `BACKLOG_MAX` jobs for this long, so that a short burst is absorbed."""
TENANT_ALLOWANCE = 16
"""While the scheduler is behind, each tenant may still submit this many jobs in every `BURST_S`."""
_HINT = "retry later with the same request id, and submit fewer jobs at once"


class SubmissionLimiter:
    """Admit job submissions while this replica keeps up.

    Args:
        backlog: Returns the number of jobs that wait for the scheduler. Jobs that wait for capacity stop
            counting once the scheduler has caught up.

    Attributes:
        rejected: The number of submissions rejected so far.
    """

    def __init__(self, backlog: Callable[[], int]) -> None:
        self.rejected = 0
        self._backlog = backlog
        self._in_progress = 0
        self._behind_since_s: float | None = None
        self._allowed = Counter[tuple[str, ...]]()
        """The submissions that asked for the `TENANT_ALLOWANCE` since `_allowed_since_s`."""
        self._allowed_since_s = 0.0
        self._pacer = Pacer(PER_ITERATION)

    @asynccontextmanager
    async def admit(self, namespaces: tuple[str, ...] = ()) -> AsyncIterator[None]:
        """Hold a slot for one submission. Raises Overloaded, in which case the submission has no effect.

        Args:
            namespaces: The namespaces that the caller's token is limited to, if any.
        """
        if why := self._overload(namespaces):
            self.rejected += 1
            raise Overloaded(why, hint=_HINT)
        self._in_progress += 1
        try:
            await self._pacer.wait()
            yield
        finally:
            self._in_progress -= 1

    def _overload(self, namespaces: tuple[str, ...]) -> str:
        if self._in_progress >= IN_PROGRESS_MAX:
            return f"this replica is already handling {self._in_progress} submissions"
        backlog, now_s = self._backlog(), asyncio.get_running_loop().time()
        if backlog <= BACKLOG_MAX:
            self._behind_since_s = None
        elif self._behind_since_s is None:
            self._behind_since_s = now_s
        elif now_s - self._behind_since_s > BURST_S and not self._use_allowance(namespaces, now_s):
            return f"the scheduler is {backlog} jobs behind"
        return ""

    def _use_allowance(self, namespaces: tuple[str, ...], now_s: float) -> bool:
        if now_s - self._allowed_since_s > BURST_S:
            self._allowed, self._allowed_since_s = Counter(), now_s
        self._allowed[namespaces] += 1
        return bool(namespaces) and self._allowed[namespaces] <= TENANT_ALLOWANCE
