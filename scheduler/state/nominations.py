"""Room that is being made: which allocation waits for which node to be freed by stops that are committed.

Owns: the nominations, by job and by node.  Must not know: who has to stop for them, or why.

A nomination ends when its allocation is placed, its job changes or stops, or its node takes no more work or is not
what it was: then the allocation is placed like any other.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from scheduler.state.paged import Objects, Section


class Nomination(Struct, frozen=True, array_like=True):
    """One allocation of a job and its node."""

    ordinal: int
    slot: int
    generation: int
    """Of the node's registration."""
    version: int
    """Of the job."""
    held: bool = False
    """The capacity of a gang member's previous attempt.  The next attempt may go there or elsewhere."""


class Nominations:
    """All of them."""

    def __init__(self) -> None:
        self._rows: Objects[tuple[Nomination, ...]] = Objects(tuple[Nomination, ...])
        """By job number."""
        self.nodes: dict[int, dict[int, None]] = {}
        """Node slot → numbers of jobs with nominations there."""

    def __len__(self) -> int:
        return len(self._rows)

    def put(self, job: int, nomination: Nomination) -> None:
        """Nominate, in the place of an earlier node for the same allocation."""
        self.drop(job, nomination.ordinal)
        self._set(job, (*self.of(job), nomination))

    def drop(self, job: int, ordinal: int) -> None:
        """The allocation waits for no node any more."""
        if self.nodes and job in self._rows and any(each.ordinal == ordinal for each in self.of(job)):
            self._set(job, tuple(each for each in self.of(job) if each.ordinal != ordinal))

    def drop_all(self, job: int) -> None:
        """None of the job's allocations does."""
        if job in self._rows:
            self._set(job, ())

    def drop_unless_held(self, job: int) -> None:
        """Drop the job's nominations, except capacity that is held for gang members."""
        if job in self._rows:
            self._set(job, tuple(each for each in self.of(job) if each.held))

    def of(self, job: int) -> tuple[Nomination, ...]:
        """Those of a job."""
        return self._rows.get(job, ())

    def on(self, slot: int) -> Iterator[tuple[int, Nomination]]:
        """(job number, nomination) on a node."""
        for job in self.nodes.get(slot, ()):
            yield from ((job, each) for each in self.of(job) if each.slot == slot)

    def slots(self) -> list[int]:
        """Nodes with nominations."""
        return list(self.nodes)

    def all(self) -> Iterator[tuple[int, Nomination]]:
        """(job number, nomination) of all."""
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

    def read_back(self) -> None:
        """After loading: derive what is derived."""
        for job, each in self.all():
            self.nodes.setdefault(each.slot, {})[job] = None

    def sections(self) -> dict[str, Section]:
        """What of this is replicated: all of it."""
        return {"nominations/rows": self._rows}
