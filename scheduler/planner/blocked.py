"""Track unschedulable jobs in a long queue, and requeue them when the cluster changes.

Jobs of one equivalence class fit on the same nodes, so they are blocked together. Each class remembers a stamp of the
cluster state in which it did not fit. Once the stamp is outdated, a few of its jobs are retried. More follow as long as
they fit.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Literal, get_args

from msgspec import Struct

from scheduler.state.tables.jobs import JobRecord

BlockCause = Literal["full", "held", "foreign"]
"""Why a job is blocked.

`full`: only freed capacity helps. `held`: any change may help. `foreign`: another replica plans the job.
"""
CAUSES: Final[tuple[BlockCause, ...]] = get_args(BlockCause)
LONG_QUEUE_JOBS: Final = 512
"""With more pending jobs than this, unschedulable ones are moved to `BlockedEvals`."""
_RETRY_BATCH: Final = 8
"""Jobs of one class that are retried at a time."""


class _BlockedClass(Struct):
    """The blocked jobs of one equivalence class."""

    stamp: Hashable
    """Identifies the cluster state in which the class did not fit."""
    jobs: list[tuple[int, str]]
    """A heap of (job number, job id), oldest first."""


class BlockedEvals:
    """Blocked jobs by cause and equivalence class. Each cause has its own kind of stamp."""

    def __init__(self) -> None:
        self._classes: dict[BlockCause, OrderedDict[Hashable, _BlockedClass]] = {
            cause: OrderedDict() for cause in CAUSES
        }
        """By cause, least recently tried first."""
        self._class_of: dict[str, Hashable] = {}

    def __len__(self) -> int:
        return len(self._class_of)

    def block(self, job: JobRecord, cause: BlockCause, job_class: Hashable, stamp: Hashable) -> None:
        """Block a job, and record that its class does not fit at `stamp`."""
        classes = self._classes[cause]
        found = classes.get(job_class)
        if found is None:
            found = classes[job_class] = _BlockedClass(stamp, [])
        elif found.stamp != stamp:
            found.stamp = stamp
            classes.move_to_end(job_class)
        # otherwise it is still listed and was requeued for another reason
        if self._class_of.get(job.id) != (cause, job_class):
            self._class_of[job.id] = cause, job_class
            heapq.heappush(found.jobs, (job.number, job.id))

    def is_blocked(self, cause: BlockCause, job_class: Hashable, stamp: Hashable) -> bool:
        """Return whether the class is known not to fit at `stamp`."""
        found = self._classes[cause].get(job_class)
        return found is not None and found.stamp == stamp

    def is_outdated(self, cause: BlockCause, stamp: Hashable) -> bool:
        """Return whether any class is due for a retry."""
        oldest = next(iter(self._classes[cause].values()), None)
        return oldest is not None and oldest.stamp != stamp

    def unblock(self, cause: BlockCause, stamp: Hashable, limit: int) -> list[str]:
        """Remove and return about `limit` jobs with outdated stamps: a few per class, from at least one class."""
        unblocked, emptied, classes = list[str](), list[Hashable](), self._classes[cause]
        for job_class, found in classes.items():
            if found.stamp == stamp or (unblocked and len(unblocked) >= limit):
                break
            for _ in range(min(_RETRY_BATCH, len(found.jobs))):
                _, job = heapq.heappop(found.jobs)
                if self._class_of.get(job) == (cause, job_class):
                    del self._class_of[job]
                    unblocked.append(job)
            if not found.jobs:
                emptied.append(job_class)
        for job_class in emptied:
            del classes[job_class]
        return unblocked

    def clear(self) -> list[str]:
        """Remove and return all jobs."""
        unblocked = list(self._class_of)
        for classes in self._classes.values():
            classes.clear()
        self._class_of.clear()
        return unblocked
