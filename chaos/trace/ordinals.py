"""The ordinals of a job's allocations, according to its `job` event."""

from __future__ import annotations

from dataclasses import dataclass

from chaos.trace.events import Event


@dataclass(frozen=True)
class ReplicaOrdinals:
    """The ordinals of a job's `count` replicas: the lowest ones that are not `gaps`."""

    count: int = 0
    gaps: frozenset[int] = frozenset()

    @classmethod
    def of(cls, submission: Event, count: int | None = None) -> ReplicaOrdinals:
        """Read them from a `job` event. `count` overrides its number of replicas."""
        gaps = frozenset(gap for gap in submission.sequence("gaps") if isinstance(gap, int))
        return cls(submission.number("replicas") if count is None else count, gaps)

    @property
    def end(self) -> int:
        """The ordinal of the first surge allocation."""
        return self.count + len(self.gaps)

    def includes(self, ordinal: object, surge: int = 0) -> bool:
        """Return whether an ordinal belongs to a replica, or to one of `surge` surge allocations."""
        return ordinal in range(self.end + surge) and ordinal not in self.gaps

    def listed(self, surge: int = 0) -> list[int]:
        """Return the ordinals of the replicas and of `surge` surge allocations, ascending."""
        return [ordinal for ordinal in range(self.end + surge) if ordinal not in self.gaps]
