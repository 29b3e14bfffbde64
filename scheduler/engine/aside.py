"""Track unschedulable jobs in a long queue, and requeue them when the cluster changes.

Jobs of one equivalence class fit on the same nodes, so they are blocked together. Each class remembers a stamp of the
cluster state in which it did not fit. Once the stamp is outdated, a few of its jobs are retried. More follow as long as
they fit.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Hashable
from typing import TYPE_CHECKING, Final, Literal, get_args

from msgspec import Struct

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord

Cause = Literal["full", "held", "foreign"]
"""Why a job is blocked. `full`: only freed capacity helps. `held`: any change may help. `foreign`: another replica
plans it.
"""
CAUSES: Final[tuple[Cause, ...]] = get_args(Cause)
LONG_QUEUE_JOBS: Final = 512
"""With more pending jobs than this, unschedulable ones are moved to `BlockedEvals`."""
_TRY: Final = 8
"""Jobs of one class that are retried at a time."""


class _Kind(Struct):
    """The blocked jobs of one equivalence class."""

    mark: Hashable
    """Identifies the cluster state in which the class did not fit."""
    jobs: list[tuple[int, str]]
    """A heap of (job number, job id), oldest first."""


class Aside:
    """Blocked jobs by cause and equivalence class. Each cause has its own kind of stamp."""

    def __init__(self) -> None:
        self._kinds: dict[Cause, OrderedDict[Hashable, _Kind]] = {cause: OrderedDict() for cause in CAUSES}
        """By cause, least recently tried first."""
        self._kind_of: dict[str, Hashable] = {}

    def __len__(self) -> int:
        return len(self._kind_of)

    def put(self, job: JobRecord, cause: Cause, kind: Hashable, mark: Hashable) -> None:
        """Block a job, and record that its class does not fit at `stamp`."""
        kinds = self._kinds[cause]
        found = kinds.get(kind)
        if found is None:
            found = kinds[kind] = _Kind(mark, [])
        elif found.mark != mark:
            found.mark = mark
            kinds.move_to_end(kind)
        # otherwise it is still listed and was requeued for another reason
        if self._kind_of.get(job.id) != (cause, kind):
            self._kind_of[job.id] = cause, kind
            heapq.heappush(found.jobs, (job.number, job.id))

    def is_hopeless(self, cause: Cause, kind: Hashable, mark: Hashable) -> bool:
        """Return whether the class is known not to fit at `stamp`."""
        found = self._kinds[cause].get(kind)
        return found is not None and found.mark == mark

    def is_outdated(self, cause: Cause, mark: Hashable) -> bool:
        """Return whether any class is due for a retry."""
        oldest = next(iter(self._kinds[cause].values()), None)
        return oldest is not None and oldest.mark != mark

    def call_back(self, cause: Cause, mark: Hashable, most: int) -> list[str]:
        """Remove and return about `limit` jobs with outdated stamps: a few per class, from at least one class."""
        called, emptied, kinds = list[str](), list[Hashable](), self._kinds[cause]
        for kind, found in kinds.items():
            if found.mark == mark or (called and len(called) >= most):
                break
            for _ in range(min(_TRY, len(found.jobs))):
                _, job = heapq.heappop(found.jobs)
                if self._kind_of.get(job) == (cause, kind):
                    del self._kind_of[job]
                    called.append(job)
            if not found.jobs:
                emptied.append(kind)
        for kind in emptied:
            del kinds[kind]
        return called

    def clear(self) -> list[str]:
        """Remove and return all jobs."""
        called = list(self._kind_of)
        for kinds in self._kinds.values():
            kinds.clear()
        self._kind_of.clear()
        return called
