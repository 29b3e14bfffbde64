"""Capacity that is set aside for pending allocations: nominations, the backfill reservation and migrations.

A nomination keeps a node's capacity for an allocation while its victims exit, like Kubernetes' `nominatedNodeName`. It
ends when the allocation is placed, its job changes or stops, or its node changes.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from scheduler.state.paged import Objects, Section


class Nomination(Struct, frozen=True, array_like=True):
    """The node that is kept for one allocation of a job."""

    ordinal: int
    slot: int
    generation: int
    """The generation of the node's registration."""
    version: int
    """The version of the job."""
    held: bool = False
    """The capacity of a gang member's previous attempt.  The next attempt may go there or elsewhere."""


class Nominations:
    """All nominations, by job and by node."""

    def __init__(self) -> None:
        self._rows: Objects[tuple[Nomination, ...]] = Objects(tuple[Nomination, ...])
        """By job number."""
        self.nodes: dict[int, dict[int, None]] = {}
        """Node slot → numbers of jobs with nominations there."""

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, job: int, nomination: Nomination) -> None:
        """Add a nomination, replacing any earlier one for the allocation."""
        self.drop(job, nomination.ordinal)
        self._set(job, (*self.of(job), nomination))

    def drop(self, job: int, ordinal: int) -> None:
        """Drop an allocation's nomination, if any."""
        if self.nodes and job in self._rows and any(each.ordinal == ordinal for each in self.of(job)):
            self._set(job, tuple(each for each in self.of(job) if each.ordinal != ordinal))

    def drop_all(self, job: int) -> None:
        """Drop all nominations of a job."""
        if job in self._rows:
            self._set(job, ())

    def drop_unless_held(self, job: int) -> None:
        """Drop the job's nominations, except capacity that is held for gang members."""
        if job in self._rows:
            self._set(job, tuple(each for each in self.of(job) if each.held))

    def of(self, job: int) -> tuple[Nomination, ...]:
        """Return the nominations of a job."""
        return self._rows.get(job, ())

    def on(self, slot: int) -> Iterator[tuple[int, Nomination]]:
        """Yield (job number, nomination) for one node."""
        for job in self.nodes.get(slot, ()):
            yield from ((job, each) for each in self.of(job) if each.slot == slot)

    def slots(self) -> list[int]:
        """Return the nodes that have nominations."""
        return list(self.nodes)

    def all(self) -> Iterator[tuple[int, Nomination]]:
        """Yield (job number, nomination) for all nodes."""
        for job, nominations in self._rows.items():
            yield from ((job, each) for each in nominations)

    def _set(self, job: int, nominations: tuple[Nomination, ...]) -> None:
        before, after = (dict.fromkeys([each.slot for each in some]) for some in (self.of(job), nominations))
        for slot in before:
            if slot not in after:
                del self.nodes[slot][job]
                if not self.nodes[slot]:
                    del self.nodes[slot]
        if nominations:
            self._rows[job] = nominations
        else:
            self._rows.discard(job)
        for slot in after:
            if slot not in before:
                self.nodes.setdefault(slot, {})[job] = None

    def rebuild(self) -> None:
        """Rebuild the index by node after loading."""
        for job, each in self.all():
            self.nodes.setdefault(each.slot, {})[job] = None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"nominations/rows": self._rows}
