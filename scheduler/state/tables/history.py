"""The commit timestamp of the log, and the job versions that were replaced most recently."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from scheduler.model.types import ResolvedJob
from scheduler.state.pages import Objects, Section, Value

VERSIONS_KEPT: Final = 4096
"""How many replaced or removed job versions the whole cluster keeps."""


class JobVersion(Struct, frozen=True, gc=False, array_like=True):
    """What a job was from `timestamp_us` on. A stop keeps the version number, but counts as a change."""

    job: str
    version: int
    stopped: bool
    spec: ResolvedJob
    timestamp_us: int


class JobHistory:
    """A ring of past job versions. The current versions are in the job table.

    Attributes:
        now_us: The commit timestamp of the last applied command, in Unix microseconds.
        horizon_us: Versions that ended at or before this time may have been dropped.
    """

    def __init__(self) -> None:
        self.now_us = 0
        self.horizon_us = 0
        self._added = 0
        self._ring: Objects[tuple[JobVersion, int]] = Objects(tuple[JobVersion, int])
        """Each version with the timestamp at which it ended."""

    def advance(self, stamp_us: int) -> None:
        """Set the timestamp of the next command: the leader's stamp, but always above the previous timestamp."""
        self.now_us = max(stamp_us, self.now_us + 1)

    def add(self, ended: JobVersion) -> None:
        """Keep a version that the current command replaces or removes."""
        slot = self._added % VERSIONS_KEPT
        if (dropped := self._ring.get(slot)) is not None:
            self.horizon_us = dropped[1]
        self._ring[slot] = ended, self.now_us
        self._added += 1

    def find(self, job: str, at_us: int) -> JobVersion | None:
        """Return the kept version that was current at this time, if any."""
        for _, (past, until_us) in self._ring.items():
            if past.job == job and past.timestamp_us <= at_us < until_us:
                return past
        return None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        counters: Value[tuple[int, int, int]] = Value(
            tuple[int, int, int], lambda: (self.now_us, self.horizon_us, self._added), self._put_counters
        )
        return {"history/counters": counters, "history/versions": self._ring}

    def _put_counters(self, value: tuple[int, int, int]) -> None:
        self.now_us, self.horizon_us, self._added = value
