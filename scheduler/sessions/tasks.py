"""Run the tasks of an agent session only while they have work.

A replica has thousands of sessions, and nearly all are idle at any moment. A permanent task for each of a session's
duties cost memory, time in every garbage collection, and a task switch for each hand-over between two of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")
Work = Callable[[], Awaitable[None]]


class SessionTasks:
    """The tasks of one session. They can be started only during `run`, and an error in one of them ends it.

    Args:
        ignored: An error that ends only the task that raised it.
    """

    def __init__(self, ignored: type[Exception]) -> None:
        self._ignored = ignored
        self._group: asyncio.TaskGroup | None = None
        self._tasks: dict[object, asyncio.Task[None]] = {}
        self._is_due: dict[Work, bool] = {}
        """For each running `Work` of `request`, whether it must run again."""

    @property
    def is_open(self) -> bool:
        """Whether tasks can be started."""
        return self._group is not None

    async def run(self, main: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `main`, after cancelling the other tasks."""
        async with asyncio.TaskGroup() as self._group:
            try:
                return await main()
            finally:
                self._group = None
                for task in self._tasks.values():
                    task.cancel()
                # Both refer to the session, which must not stay in a cycle; see `cluster.runtime.collector`.
                self._tasks.clear()
                self._is_due.clear()

    def start(self, work: Work) -> None:
        """Run `work` in a new task."""
        if self._group is not None:
            key = object()
            self._tasks[key] = self._group.create_task(self._run_once(key, work))

    def request(self, work: Work) -> None:
        """Run `work` soon. If it is running, it runs once more afterwards, however often it is requested meanwhile."""
        if self._group is None:
            return
        if work not in self._is_due:
            self.start(lambda: self._repeat(work))
        self._is_due[work] = True

    def fail(self, error: Exception) -> None:
        """Make `run` raise an error that occurred outside the session's tasks."""

        async def raise_error() -> None:
            raise error

        self.start(raise_error)

    async def _repeat(self, work: Work) -> None:
        while self._is_due.pop(work, False):
            self._is_due[work] = False
            await work()

    async def _run_once(self, key: object, work: Work) -> None:
        try:
            await work()
        except self._ignored:
            pass
        except Exception:
            self._group = None  # it is shutting down, and refuses new tasks
            raise
        finally:
            self._tasks.pop(key, None)
