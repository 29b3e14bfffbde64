"""Track placements that are planned but not yet applied. They stay assumed until they are applied or abandoned."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager

from msgspec.structs import replace

from scheduler.engine.assume_cache import Assumption
from scheduler.model.commands import Placement
from scheduler.model.types import PRIORITY_MAX
from scheduler.planner.new_job import STAND_IN
from scheduler.state.capacity.places import COPY, NOTHING, Place
from scheduler.state.cluster_state import ClusterState
from scheduler.state.tables.jobs import JobRecord

AttemptKey = tuple[str, int]
"""(allocation, attempt)."""


class InFlightPlacement(Assumption, frozen=True):
    """The assumption for one in-flight placement."""

    record: JobRecord
    """The record of the allocation's revision."""
    ordinal: int
    version: int
    """The job's version when the placement was assumed."""
    inherited: Place = NOTHING
    """The resources that the allocation already has on the node. They are charged, so the assumption omits them."""

    def is_valid(self) -> bool:
        """Return whether the job is unchanged and the allocation is still pending."""
        return self.ordinal in self.record.pending and self.version == self.record.version


class InFlightTracker:
    """In-flight placements by key and by job."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._by_key: dict[AttemptKey, InFlightPlacement] = {}
        self._ordinals: dict[str, dict[int, int]] = {}
        """Job -> ordinal -> count. While one attempt's outcome is unknown, the next may already be nominated."""
        self.on_node: dict[int, int] = {}
        """Slot -> number of placements."""
        self.changes = 0
        """Counts removals, and the additions for stored jobs."""
        self._index = -1
        """The log index at which the entries were last validated."""
        self._replaced: dict[AttemptKey, None] = {}
        """The entries that have replaced a nomination. If their plan is abandoned, the same key names another node."""
        self.new_jobs: dict[str, JobRecord] = {}
        """Stand-ins for the jobs whose submission is in flight together with their placements."""

    def job(self, name: str) -> JobRecord | None:
        """Return a job from the state, or else its stand-in."""
        return self._state.store.jobs.by_id.get(name) or self.new_jobs.get(name)

    def add(self, key: AttemptKey, entry: InFlightPlacement) -> None:
        """Add a placement. It replaces the allocation's nomination, whose assumption the caller must take back."""
        if key in self._by_key:
            self.remove(key)
            self._replaced[key] = None
        # A new job must not make blocked jobs due for a retry, or the next new job would have to queue behind them.
        if entry.record.number != STAND_IN:
            self.changes += 1
        self._by_key[key] = entry
        self.on_node[entry.slot] = self.on_node.get(entry.slot, 0) + 1
        ordinals = self._ordinals.get(entry.record.id)
        if ordinals is None:
            ordinals = self._ordinals[entry.record.id] = {}
        ordinals[entry.ordinal] = ordinals.get(entry.ordinal, 0) + 1

    def get(self, key: AttemptKey) -> InFlightPlacement | None:
        """Return the placement with this key, if any."""
        return self._by_key.get(key)

    def remove(self, key: AttemptKey) -> InFlightPlacement:
        """Remove and return a placement."""
        self.changes += 1
        entry = self._by_key.pop(key)
        self._replaced.pop(key, None)
        self.on_node[entry.slot] -= 1
        if not self.on_node[entry.slot]:
            del self.on_node[entry.slot]
        ordinals = self._ordinals[entry.record.id]
        ordinals[entry.ordinal] -= 1
        if not ordinals[entry.ordinal]:
            del ordinals[entry.ordinal]
        if not ordinals:
            del self._ordinals[entry.record.id]
        return entry

    @contextmanager
    def without(self, keys: Iterable[AttemptKey]) -> Iterator[None]:
        """Hide placements inside the context. That is not one of the `changes`, so it wakes no blocked job."""
        entries = {key: self.remove(key) for key in keys}
        self.changes -= len(entries)
        yield
        changes = self.changes
        for key, entry in entries.items():
            self.add(key, entry)
        self.changes = changes

    def clear(self) -> None:
        """Remove all placements, after the score table that assumed them was discarded."""
        self._by_key.clear()
        self._replaced.clear()
        self._ordinals.clear()
        self.on_node.clear()

    def by_record(self) -> Mapping[JobRecord, Collection[int]]:
        """Return the ordinals in flight by the record of their revision."""
        found: dict[JobRecord, Collection[int]] = {}
        for name, ordinals in self._ordinals.items():
            if (job := self.job(name)) is not None and not job.has_revisions:
                found[job] = ordinals
            elif job is not None:
                found |= self._state.store.revisions.grouped(job, ordinals)
        return found

    def lowest_priority(self) -> int:
        """Return the lowest priority in flight, or `PRIORITY_MAX` if there is none."""
        return min((entry.record.spec.priority for entry in self._by_key.values()), default=PRIORITY_MAX)

    def of(self, job: str) -> Mapping[int, int]:
        """Return the job's ordinals that are in flight."""
        return self._ordinals.get(job, {})

    def retire(self, in_flight: Mapping[AttemptKey, Placement]) -> list[InFlightPlacement]:
        """Remove and return the entries that were applied, became obsolete or are no longer in `in_flight`."""
        self.new_jobs = {name: job for name, job in self.new_jobs.items() if (job.allocation(0), 1) in in_flight}
        index = self._state.index
        if index == self._index and not self._replaced and self._by_key.keys() <= in_flight.keys():
            return []  # entries become invalid only when the state changes
        self._index = index
        names, ended = self._state.store.nodes.names, list[AttemptKey]()
        jobs, revisions = {name: self.job(name) for name in self._ordinals}, self._state.store.revisions
        for key, entry in self._by_key.items():
            placement = in_flight.get(key)
            is_in_flight = placement is not None and placement.node == names[entry.slot]
            job = jobs[entry.record.id]
            record = job and revisions.planned(job, entry.ordinal)
            is_valid = record is entry.record and entry.is_valid()
            if not (is_in_flight and is_valid and (not entry.inherited or entry.inherited == self._inherited(entry))):
                ended.append(key)
        return [self.remove(key) for key in ended]

    def _inherited(self, entry: InFlightPlacement) -> Place:
        return self._state.store.placeholders.inherited_on(entry.record, entry.ordinal, entry.slot)

    def beyond_own(self, entry: InFlightPlacement) -> InFlightPlacement:
        """Return an assumption for a placement, less the resources that its allocation already has on the node."""
        inherited = self._inherited(entry)
        if not inherited:
            return entry
        claim = self._state.store.precedence.claim_beyond_own(entry.record, entry.ordinal, entry.slot)
        request = replace(
            entry.request,
            need=claim.amounts,
            gpu_thousandths=claim.gpu_thousandths,
            exclusive_cpus=claim.exclusive_cpus,
            bound_bytes=claim.bound_bytes,
        )
        # An assumption without a job does not count for anti-affinity and spread.
        return replace(entry, job="" if COPY in inherited else entry.job, request=request, inherited=inherited)

    def untracked(
        self, in_flight: Mapping[AttemptKey, Placement]
    ) -> list[tuple[AttemptKey, Placement, JobRecord, int]]:
        """Return the untracked placements of `in_flight` whose allocation is pending."""
        found = []
        if len(self._by_key) < len(in_flight):
            for key, placement in in_flight.items():
                if key not in self._by_key:
                    name, _, ordinal = placement.allocation.rpartition(".")
                    job = self.job(name)
                    record = job and self._state.store.revisions.planned(job, int(ordinal))
                    if record is not None and int(ordinal) in record.pending:
                        found.append((key, placement, record, int(ordinal)))
        return found
