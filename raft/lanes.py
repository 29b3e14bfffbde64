from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Any

from raft.protocols import Clock, Threads


class JobQueue(StrEnum):
    """The background threads for jobs.

    - OWN: Writes local snapshots and deletes obsolete files.
    - PEERS: Reads and writes snapshot chunks.
    - DIGEST: Computes state digests.
    """

    OWN = "own"
    PEERS = "peers"
    DIGEST = "digest"


class Job:
    """Blocking work for a background thread. `callback` then gets the job, with `result` or `error`, on the loop."""

    def __init__(self, queue: JobQueue, work: Callable[[], Any], callback: Callable[[Job], None]) -> None:
        self.queue = queue
        self.callback = callback
        self._work = work
        self.result: Any = None
        self.error: BaseException | None = None
        self.duration_ns = 0

    def run(self, clock: Clock) -> None:
        """Run the work and record its result or exception. Never raises."""
        started = clock.now_ns()
        try:
            self.result = self._work()
        except BaseException as error:
            self.error = error
        self.duration_ns = clock.now_ns() - started


class JobThread:
    """A thread that runs jobs in order. It calls `done` after each job and `on_exit` once after `stop`."""

    def __init__(
        self, name: JobQueue, clock: Clock, threads: Threads, done: Callable[[Job], None], on_exit: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._done = done
        self._thread = threads.worker(f"raft-state-{name}", self._work, on_exit)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Queue a job. The caller must bound the number of queued jobs."""
        self._thread.submit(job)

    def stop(self) -> None:
        """Stop the thread after the queued jobs."""
        self._thread.stop()

    def _work(self, job: Job) -> None:
        job.run(self._clock)
        self._done(job)
