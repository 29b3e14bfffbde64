"""The table of placeholders, and which of them an allocation may take.

A placeholder belongs to one allocation, or is *shared* by its job's allocations. An update from 3 x 300m to 1 x 900m
ends two allocations that have no successor, and the reverse update starts two that have no predecessor. Capacity and
quota are kept in separate placeholders, because a successor may have to use another node.

An allocation may take its own placeholders, its job's shared ones, and those of lower priorities. To check a placement,
the caller releases these temporarily (`Placeholders.lent`), and then runs the usual checks. `retention` decides when
placeholders begin and end.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.resources import Amounts
from scheduler.engine.usage import Usage
from scheduler.state.capacity import places
from scheduler.state.capacity.places import COPY, NOTHING, SHARED, Charge, Ledger, Place, Tables
from scheduler.state.pages import NamedRows, Section
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

LENT_MAX: Final = 256
"""The most shared placeholders that a search of all nodes treats as free. It also caps those of lower priorities."""
LENT_FIRST: Final = 8
"""How many shared placeholders the first, cheap search treats as free. See `Placeholders.loans`."""

K = TypeVar("K")
Key = tuple[int, int, int]
"""(slot, job number, ordinal)."""


class Placeholder(Struct, frozen=True, gc=False, array_like=True):
    """Resources on one node, or quota, that stay charged to a job while no attempt uses them."""

    slot: int
    """The node, or `NONE` for quota."""
    job: int
    ordinal: int
    place: dict[str, int]
    priority: int
    version: int
    """The job version whose requests `place` was last trimmed to."""
    count: int
    """The job's lowest number of concurrent allocations since it got these resources.

    An allocation with this ordinal or a higher one was added later.
    """
    since_ms: int
    """The Unix time from which it expires: its last change, or the job's last update if that is later."""
    is_charged: bool = True
    """False while the resources are unavailable to a pinned allocation, which waits for this node."""

    @property
    def key(self) -> Key:
        """Identifies the placeholder, and sorts in the same order on every replica."""
        return self.slot, self.job, self.ordinal


class Placeholders:
    """All placeholders. The order of the keys in its indexes differs between replicas."""

    def __init__(self, tables: Tables, ledger: Ledger) -> None:
        self._rows: NamedRows[Placeholder] = NamedRows(Placeholder, lambda row: str(row.key))
        self.by_job: dict[int, dict[int, dict[int, Placeholder]]] = {}
        """By job number, ordinal and slot."""
        self.on: dict[int, dict[Key, Placeholder]] = {}
        """By slot."""
        self.sharing: dict[int, dict[int, Placeholder]] = {}
        """The shared placeholders, by job number and slot."""
        self.uncharged_on: dict[int, dict[Key, Placeholder]] = {}
        """The placeholders that are not charged, by slot."""
        self._by_priority: dict[int, dict[Key, Placeholder]] = {}
        """The placeholders that are charged to a node, by priority."""
        self._quota: dict[int, Usage] = {}
        """The held quota by priority."""
        self._jobs, self._nodes, self._attempts, self._namespaces = tables
        self.ledger = ledger

    def put(self, placeholder: Placeholder) -> None:
        """Add a placeholder that does not exist yet. If it `is_charged`, the caller has checked that it fits."""
        assert placeholder.key not in self.on.get(placeholder.slot, ()), "it would be charged twice"
        self._rows.put(placeholder)
        self._index(placeholder)
        self._charge(placeholder, 1)

    def remove(self, placeholder: Placeholder) -> None:
        """Remove a placeholder, and free what it kept."""
        slot, number, ordinal = key = placeholder.key
        self._rows.remove(str(key))
        _unindex(self.on, slot, key)
        if ordinal == SHARED:
            _unindex(self.sharing, number, slot)
        _unindex(self.by_job[number], ordinal, slot)
        if not self.by_job[number]:
            del self.by_job[number]
        self._charge(placeholder, -1)
        if not placeholder.is_charged:
            _unindex(self.uncharged_on, slot, key)
        elif slot != NONE:
            _unindex(self._by_priority, placeholder.priority, key)

    def resize(self, before: Placeholder, after: Placeholder) -> None:
        """Replace a shared placeholder by one of the same priority. Charging only the difference keeps that cheap."""
        if not after.place:
            self.remove(before)
            return
        for one, other, sign in ((before, after, -1), (after, before, 1)):
            if difference := places.minus(one.place, other.place):
                self._charge(replace(one, place=difference), sign)
        self._rows.put(after)
        self._index(after)

    def release(self, job: JobRecord, ordinal: int | None = None) -> None:
        """Remove the placeholders of a job, or of one of its allocations."""
        for placeholder in self.of_job(job) if ordinal is None else list(self.of(job, ordinal).values()):
            self.remove(placeholder)
            self._jobs.unblock_events += 1

    def clock_set_back(self, move: Callable[[int], int]) -> None:
        """Move the times from which placeholders expire."""
        for placeholder in list(self._rows):
            self.remove(placeholder)
            self.put(replace(placeholder, since_ms=move(placeholder.since_ms)))

    def _index(self, placeholder: Placeholder) -> None:
        slot, number, ordinal = key = placeholder.key
        self.on.setdefault(slot, {})[key] = placeholder
        if ordinal == SHARED:
            self.sharing.setdefault(number, {})[slot] = placeholder
        self.by_job.setdefault(number, {}).setdefault(ordinal, {})[slot] = placeholder
        if not placeholder.is_charged:
            self.uncharged_on.setdefault(slot, {})[key] = placeholder
        elif slot != NONE:
            self._by_priority.setdefault(placeholder.priority, {})[key] = placeholder

    def _charge(self, placeholder: Placeholder, sign: int) -> None:
        if not placeholder.is_charged:
            return
        charge = self.charge_of(placeholder)
        self.ledger.add(charge, sign)
        if placeholder.slot != NONE:
            self._nodes.capacities.changes.append(placeholder.slot)
            return
        held = self._quota.setdefault(placeholder.priority, Usage())
        held.add(charge.job.namespace, placeholder.place, sign)
        if not held.names():
            del self._quota[placeholder.priority]

    def charge_of(self, placeholder: Placeholder) -> Charge:
        """Return a placeholder in the form that the ledger takes."""
        return Charge(self._jobs.by_number[placeholder.job], placeholder.ordinal, placeholder.slot, placeholder.place)

    # Reading placeholders

    def has(self, job: JobRecord) -> bool:
        """Return whether a job has any placeholder."""
        return job.number in self.by_job

    def of(self, job: JobRecord, ordinal: int) -> Mapping[int, Placeholder]:
        """Return the placeholders of an allocation, or the `SHARED` ones, by slot. An allocation has at most two."""
        by_ordinal = self.by_job.get(job.number)
        return {} if by_ordinal is None else by_ordinal.get(ordinal, {})

    def of_job(self, job: JobRecord) -> list[Placeholder]:
        """Return all placeholders of a job."""
        return [one for by_slot in self.by_job.get(job.number, {}).values() for one in by_slot.values()]

    def owners(self, job: JobRecord) -> list[int]:
        """Return the job's allocations that have placeholders of their own, ascending."""
        return sorted(ordinal for ordinal in self.by_job.get(job.number, ()) if ordinal != SHARED)

    def place_of(self, job: JobRecord, ordinal: int, slot: int) -> Place:
        """Return what one placeholder is charged, which is nothing if it does not exist."""
        placeholder = self.of(job, ordinal).get(slot)
        return placeholder.place if placeholder is not None and placeholder.is_charged else NOTHING

    def slot_of(self, job: JobRecord, ordinal: int) -> int:
        """Return the node on which an allocation has a placeholder, or `NONE`."""
        return max(self.of(job, ordinal), default=NONE)

    def holder(self, placeholder: Placeholder) -> str:
        """Return the ID of the allocation that a placeholder is kept for.

        For a shared placeholder, that is a pending allocation that last ran on its node, or else the job's ID.
        """
        job = self._jobs.by_number[placeholder.job]
        if placeholder.ordinal != SHARED:
            return job.allocation(placeholder.ordinal)
        rows = (row for row in map(job.newest_row, job.pending.ordinals()) if row != NONE)
        row = next((row for row in rows if placeholder.slot in (NONE, self._attempts.node[row])), NONE)
        return job.id if row == NONE else job.allocation(self._attempts.ordinal[row])

    def any_below(self, priority: int) -> bool:
        """Return whether a lower priority has a placeholder on any node."""
        return any(level < priority for level in self._by_priority)

    def namespaces(self) -> list[str]:
        """Return the namespaces in which quota is held."""
        return sorted(dict.fromkeys(name for usage in self._quota.values() for name in usage.names()))

    def held_quota(self, namespace: str, below: int | None = None) -> Amounts:
        """Return the part of a namespace's usage that placeholders make up, or only those `below` a priority."""
        held = NOTHING
        for priority, usage in self._quota.items():
            if below is None or priority < below:
                held = places.plus(held, usage.of(namespace))
        return held

    # What an allocation may take

    def inherited(self, job: JobRecord, ordinal: int) -> list[Charge]:
        """Return the node resources that an allocation's next attempt may reuse.

        These are its own charged placeholders and, for a queued replacement, the resources of the running attempt.
        """
        own = [self.charge_of(one) for one in self.of(job, ordinal).values() if one.is_charged and one.slot != NONE]
        return [*own, self.ledger.of_attempt(job.newest_row(ordinal))] if self._has_running_copy(job, ordinal) else own

    def members_on(self, job: JobRecord, slot: int) -> list[int]:
        """Return a gang's pending members that have a placeholder or an attempt on a node.

        The members of a gang may use each other's resources.
        """
        if not job.spec.gang:
            return []
        attempts = self._attempts
        ordinals = [ordinal for _, number, ordinal in self.on.get(slot, ()) if number == job.number]
        ordinals += [attempts.ordinal[row] for row in self._nodes.rows[slot] if attempts.job[row] == job.number]
        return sorted(filter(job.pending.__contains__, dict.fromkeys(ordinals)))

    def has_place(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether `inherited` is not empty for an allocation."""
        own = self.of(job, ordinal).values()
        return any(one.is_charged and one.slot != NONE for one in own) or self._has_running_copy(job, ordinal)

    def _has_running_copy(self, job: JobRecord, ordinal: int) -> bool:
        row = job.newest_row(ordinal)
        return job.replaces and row != NONE and self._attempts.is_live(row)

    def inherited_on(self, job: JobRecord, ordinal: int, slot: int) -> Place:
        """Return the sum of `inherited` on one node."""
        place, row = self.place_of(job, ordinal, slot), job.newest_row(ordinal)
        if self._has_running_copy(job, ordinal) and self._attempts.node[row] == slot:
            return places.plus(place, self.ledger.of_attempt(row).place)
        return place

    def _shared_with(self, job: JobRecord) -> Mapping[int, Placeholder]:
        """Return a job's shared placeholders by slot.

        A queued replacement gets none, because the allocations that have already stopped need them first.
        """
        return {} if job.replaces else self.of(job, SHARED)

    def shared(self, job: JobRecord, slot: int | None = None) -> list[Charge]:
        """Return the job's shared placeholder on one node or, without `slot`, its `LENT_MAX` largest ones."""
        by_slot = self._shared_with(job)
        found = by_slot.values() if slot is None else filter(None, [by_slot.get(slot)])
        on_nodes = (one for one in found if one.slot != NONE)
        largest = heapq.nlargest(LENT_MAX, on_nodes, key=lambda one: (sum(one.place.values()), one.slot))
        return list(map(self.charge_of, largest))

    def loans(self, job: JobRecord) -> Iterator[tuple[list[Charge], bool]]:
        """Yield (placeholders to treat as free, is the last try) for each of a planner's tries to place a job.

        Releasing placeholders costs time. So the tries use a few of the job's shared placeholders, then up to
        `LENT_MAX` of them, and then also the placeholders of lower priorities.
        """
        if len(self._shared_with(job)) > LENT_FIRST:
            on_nodes = (one for one in self.of(job, SHARED).values() if one.slot != NONE)
            large_enough = (one for one in on_nodes if places.fit_count(one.place, job, 1))
            yield list(map(self.charge_of, islice(large_enough, LENT_FIRST))), False
        shared, has_lower = self.shared(job), self.any_below(job.spec.priority)
        yield shared, not has_lower
        if has_lower:
            yield [*shared, *self.lower(job)], True

    def has_more_shared_than_lent(self, job: JobRecord) -> bool:
        """Return whether a job has more shared placeholders on nodes than `shared` returns."""
        by_slot = self._shared_with(job)
        return len(by_slot) - (NONE in by_slot) > LENT_MAX

    def lower(self, job: JobRecord, slot: int | None = None) -> list[Charge]:
        """Return the placeholders of lower priorities on one node, or the first few on all nodes."""
        if not self.any_below(job.spec.priority):
            return []
        levels = self._by_priority.values() if slot is None else [self.on.get(slot, {})]
        found = (one for level in levels for one in level.values() if one.priority < job.spec.priority)
        first = heapq.nsmallest(LENT_MAX, (one for one in found if one.is_charged), key=lambda one: one.key)
        return list(map(self.charge_of, first))

    @contextmanager
    def lent(self, job: JobRecord, ordinals: Iterable[int], others: Iterable[Charge] = ()) -> Iterator[None]:
        """Inside the context, treat as free the `inherited` resources of these allocations, and `others`."""
        with self.ledger.trial(), ExitStack() as stack:
            has_own = job.replaces or self.has(job)
            own = [charge for ordinal in ordinals for charge in self.inherited(job, ordinal)] if has_own else []
            lent = list(filter(self.ledger.lend, (*own, *others)))
            if job.spec.rules.spread and not job.replaces:
                # `Retention` keeps a place's COPY only if the place has met the job's spread rules.
                held = (charge for charge in lent if charge.job.number == job.number and not charge.runs)
                slots = [
                    one.slot for one in held for _ in range(places.fit_count(one.place, job, one.place.get(COPY, 0)))
                ]
                stack.enter_context(self._jobs.workloads.returning_to(job.incoming, job.planned_group, slots))
            yield

    def own_quota(self, job: JobRecord, ordinal: int) -> Amounts:
        """Return the quota that an allocation's placement frees: its placeholder's, and that of the copy it replaces.

        An attempt on a lost node stays charged until then. Freeing its quota at the loss would let a waiting job take
        it, and the namespace would be over its quota when the node returns.
        """
        attempts, row, held = self._attempts, job.newest_row(ordinal), self.place_of(job, ordinal, NONE)
        is_replaced = self._has_running_copy(job, ordinal) or (row != NONE and attempts.is_abandoned(row))
        return places.plus(held, attempts.usage(row)) if is_replaced and row not in attempts.uncharged else held

    def quota_balance(self, job: JobRecord, ordinals: Iterable[int], held: Amounts | None = None) -> Amounts:
        """Return `held`, less the charged quota that these allocations may take. Amounts may be negative."""
        balance = Counter(held)
        if self._namespaces.has_quota(job.namespace):
            balance.subtract(self.place_of(job, SHARED, NONE) if self._shared_with(job) else NOTHING)
            balance.subtract(self.held_quota(job.namespace, below=job.spec.priority))
            for ordinal in ordinals:
                balance.subtract(self.own_quota(job, ordinal))
        return balance

    def free_part(self, job: JobRecord, slot: int, place: Place) -> Place:
        """Return the part of a place, or of quota, that could be charged now.

        Quota that is held by placeholders of lower priorities counts as free.
        """
        if slot != NONE:
            return self.ledger.free_part(job, slot, place)
        lower = self.held_quota(job.namespace, below=job.spec.priority)
        used = places.minus(self._namespaces.usage.of(job.namespace), lower)
        quota = self._namespaces.get(job.namespace).quota
        excess = places.minus(places.plus(used, place), quota)
        return places.minus(place, {name: amount for name, amount in excess.items() if name in quota})

    def has_quota(self, job: JobRecord, ordinals: Collection[int]) -> bool:
        """Return whether the quota allows these allocations to be placed together."""
        balance = self.quota_balance(job, ordinals)
        return not self._namespaces.shortfalls(job.namespace, job.usage, len(ordinals), held=balance)

    def rebuild(self) -> None:
        """Rebuild the indexes after loading, and charge the placeholders."""
        self._rows.rebuild()
        for _, placeholder in self._rows.rows.items():
            if placeholder.job not in self._jobs.by_number or not NONE <= placeholder.slot < len(self._nodes):
                raise ValueError("a placeholder belongs to no job or node")
            self._index(placeholder)
            self._charge(placeholder, 1)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"placeholders/rows": self._rows.rows}


def _unindex(index: dict[int, dict[K, Placeholder]], outer: int, inner: K) -> None:
    del index[outer][inner]
    if not index[outer]:
        del index[outer]
