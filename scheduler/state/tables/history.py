"""The commit timestamp of the log, and the job versions that were replaced most recently."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

from msgspec import Struct

from scheduler.model.limits import LIMITS
from scheduler.model.types import ResolvedJob
from scheduler.state.pages import Section, Value
from scheduler.state.tables.usage import ChargedRows, LimitUsage, encoded_bytes

LIMIT: Final = "history-bytes"
ENTRY_BYTES: Final = 256
"""What a version counts in addition to its encoded specification."""


class JobVersion(Struct, frozen=True, gc=False, array_like=True):
    """What a job was from `timestamp_us` on. A stop keeps the version number, but counts as a change."""

    job: str
    version: int
    stopped: bool
    spec: ResolvedJob
    timestamp_us: int


class PastVersion(Struct, frozen=True, gc=False, array_like=True):
    """A job version that was replaced or removed at `until_us`."""

    serial: int
    """The version's position among all versions that were ever added."""
    version: JobVersion
    until_us: int
    horizon_us: int
    """What `JobHistory.horizon_us` returns for its namespace once this is the oldest version there."""
    size_bytes: int

    @property
    def name(self) -> str:
        """The name of its row."""
        return str(self.serial)

    @property
    def namespace(self) -> str:
        """The namespace of its job."""
        return self.version.spec.workload.namespace


class JobHistory:
    """Past job versions, within a limit in bytes. The current versions are in the job table.

    A namespace that exceeds its share drops its own oldest versions. Only if all namespaces together exceed the limit
    are the oldest versions of any namespace dropped. So one namespace never displaces more than its share.

    Attributes:
        now_us: The commit timestamp of the last applied command, in Unix microseconds.
    """

    def __init__(self, usage: LimitUsage) -> None:
        self.now_us = 0
        self._usage = usage
        self._horizon_us = 0
        """What `horizon_us` returns for a namespace that has no kept version."""
        self._added = 0
        self._named: ChargedRows[PastVersion] = ChargedRows(
            PastVersion, lambda past: past.name, usage, lambda past: (past.namespace, {LIMIT: past.size_bytes})
        )
        self._by_age: OrderedDict[int, PastVersion] = OrderedDict()
        self._by_namespace: dict[str, deque[PastVersion]] = {}

    def advance(self, stamp_us: int) -> None:
        """Set the timestamp of the next command: the leader's stamp, but always above the previous timestamp."""
        self.now_us = max(stamp_us, self.now_us + 1)

    def restart(self, now_us: int) -> None:
        """Go back to an earlier timestamp, and forget all versions: their timestamps would be used again."""
        for past in list(self._by_age.values()):
            self._drop_oldest(past.namespace)
        self.now_us = self._horizon_us = now_us

    def add(self, ended: JobVersion) -> None:
        """Keep a version that the current command replaces or removes."""
        namespace = ended.spec.workload.namespace
        kept = self._by_namespace.get(namespace)
        horizon_us = kept[-1].until_us if kept else self._horizon_us
        past = PastVersion(self._added, ended, self.now_us, horizon_us, ENTRY_BYTES + encoded_bytes(ended.spec))
        self._added += 1
        self._named.put(past)
        self._index(past)
        while self._usage.of(namespace)[LIMIT] > max(self._usage.share(namespace, LIMIT), past.size_bytes):
            self._drop_oldest(namespace)
        while self._usage.total[LIMIT] > LIMITS[LIMIT].cluster:
            self._drop_oldest(next(iter(self._by_age.values())).namespace)

    def _index(self, past: PastVersion) -> None:
        self._by_age[past.serial] = past
        self._by_namespace.setdefault(past.namespace, deque()).append(past)

    def _drop_oldest(self, namespace: str) -> None:
        past = self._by_namespace[namespace].popleft()
        self._named.remove(past.name)
        del self._by_age[past.serial]
        if not self._by_namespace[namespace]:
            del self._by_namespace[namespace]
            self._horizon_us = max(self._horizon_us, past.until_us)

    def horizon_us(self, namespace: str) -> int:
        """Return the time at or before which the namespace's dropped versions ended, or 0 if none was dropped."""
        kept = self._by_namespace.get(namespace)
        return kept[0].horizon_us if kept else self._horizon_us

    def find(self, job: str, at_us: int) -> JobVersion | None:
        """Return the kept version that was current at this time, if any."""
        for past in self._by_namespace.get(job.partition("/")[0], ()):
            if past.version.job == job and past.version.timestamp_us <= at_us < past.until_us:
                return past.version
        return None

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self._named.rebuild()
        for past in sorted(self._named, key=lambda past: past.serial):
            self._index(past)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        counters: Value[tuple[int, int, int]] = Value(
            tuple[int, int, int], lambda: (self.now_us, self._horizon_us, self._added), self._put_counters
        )
        return {"history/counters": counters, "history/versions": self._named.rows}

    def _put_counters(self, value: tuple[int, int, int]) -> None:
        self.now_us, self._horizon_us, self._added = value
