"""Find places for the replacements of running copies, so that an update can reserve them before it stops the copies.

As in Nomad, a copy keeps running while its replacement has no place. The search has the shape of Nomad's
``evaluateNodePlan``: release what the old copy has, run the checks of an ordinary placement, and charge the result
before the next copy. What a replacement needs beyond the old copy's place is reserved as a placeholder.

Only capacity that is free now counts. A replacement without a place is queued (`RolloutProgress.queued`), and planners
preempt for it. The reserved node is a guarantee, not a choice: a planner may still find a better one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import chain, filterfalse, islice
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.model.commands import Placement
from scheduler.model.containers.task import has_local_volumes
from scheduler.model.types import GANG_MAX
from scheduler.state.apply.placement.checks import check_node_rules
from scheduler.state.capacity import places
from scheduler.state.capacity.holds import NOMINATED
from scheduler.state.capacity.places import COPY, NOTHING, SHARED, VOLUME, Charge, Place
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of
from scheduler.state.views import cluster_view, request_for

STEP_MAX: Final = 128
"""The most replacements for which one log entry searches. Those that fit in their old resources do not count."""
TOGETHER_MAX: Final = 1024
"""The most replacements that are searched one by one for `Recreate`, which replaces all in one step.

A larger job reserves a total on each node, which works only if the update `_changes_only_amounts`.
"""
FAILED_SEARCHES_MAX: Final = 4
"""After this many searches of all nodes have failed, further copies try only their own nodes."""
NODES_MAX: Final = 16
"""How many nodes with room one search checks against all rules."""


class Found(Struct, frozen=True):
    """The result of a search. Allocations that are in neither list were not examined."""

    allowed: Int64s
    """The old allocations that may be replaced now."""
    waiting: list[int] = []
    """The old allocations whose replacements fit nowhere."""
    growth: list[Charge] = []
    """The additional node resources and quota that must be reserved for the `allowed` allocations."""


def reserve(store: StateStore, job: JobRecord, found: Found, stopped: Int64s, now_ms: int) -> None:
    """Create placeholders for `found.growth`, for the allocations that a rollout has just `stopped`."""
    for charge in found.growth:
        if charge.ordinal in stopped or (charge.ordinal == SHARED and len(stopped)):
            store.retention.reserve(job, charge.ordinal, charge.slot, charge.place, now_ms)


def find(store: StateStore, job: JobRecord, chosen: Int64s, others: Int64s, now_ms: int) -> Found:
    """Find places for the old allocations that a rollout has `chosen`, or else for as many of the `others`.

    Both are ordinals in the order of their replacement. The state is left unchanged.
    """
    rest = chosen[~_need_nothing(store, job, chosen)]
    if not len(rest):
        return Found(chosen)
    search = _Search(store, job, now_ms)
    if not job.spec.update.is_rolling:
        return _find_all(store, job, search, chosen, rest)
    if job.spec.gang and not job.live and not _fits_as_a_whole(store, job, np.append(chosen, others), now_ms):
        return Found(chosen[:0])  # members that get the new revision start by themselves, so it would start in part
    if job.spec.rules.pod_affinity.required_anti and store.retention.shares_with_earlier_revision(job):
        # Shared places do not repel the job's own copies. A replacement must not end up where others are about to go.
        return Found(chosen[:0])
    examined, allowed = rest[:STEP_MAX].tolist(), np.setdiff1d(chosen, rest, assume_unique=True)
    with search.begin():
        waiting = [ordinal for ordinal in examined if not search.add([ordinal])]
    if waiting and (together := _Search(store, job, now_ms)).add_at_once(examined):
        search, waiting = together, []
    if waiting and job.spec.ordered:  # no copy may overtake another
        return Found(chosen[: np.flatnonzero(chosen == waiting[0])[0]], waiting[:1], search.growth)
    if waiting:
        allowed = np.concatenate([allowed, _substitutes(store, job, search, np.append(rest[STEP_MAX:], others))])
    return Found(np.concatenate([allowed, np.array(search.added, dtype=np.int64)]), waiting, search.growth)


def _fits_as_a_whole(store: StateStore, job: JobRecord, members: Int64s, now_ms: int) -> bool:
    search = _Search(store, job, now_ms)
    with search.begin():
        return search.add(members.tolist(), even_if_down=True) or _fits_by_preempting(store, job, members.item(0))


def _fits_by_preempting(store: StateStore, job: JobRecord, ordinal: int) -> bool:
    """Return whether an allocation, or its whole gang, would fit on the ready nodes without the lower priorities."""
    if job.spec.preemption == "Never" or not store.nodes.by_priority.any_below(job.spec.priority):
        return False
    view, need = cluster_view(store, ()), np.array(store.nodes.vector(job.need))
    *_, (_, freed) = store.nodes.by_priority.below(job.spec.priority, len(view))
    slots = [slot for slot in nodes_with_room(store, job, ordinal, freed) if view.ready[slot]]
    left = (np.subtract(view.capacity, view.used) + freed)[:, slots]
    room = (left[need > 0] // need[need > 0, None]).min(axis=0, initial=job.desired)
    return bool(room.sum() >= (job.desired if job.stored.spec.gang else 1))


def find_first(store: StateStore, job: JobRecord, slots: Iterable[int], now_ms: int) -> Found | None:
    """Find a place for a system job on one of these nodes, supposing that all its copies stop."""
    view, need = cluster_view(store, ()), np.array(store.nodes.vector(job.need))[:, None]
    has_room = np.array((need <= np.subtract(view.capacity, view.used)).all(axis=0))
    # Its own copies and placeholders are lent to it.
    has_room[[*job.per_node, *(one.slot for one in store.placeholders.of_job(job) if one.slot != NONE)]] = True
    search, rows = _Search(store, job, now_ms), job.newest[job.newest != NONE]
    with search.begin():
        spare = search.charges_of(rows)
        for slot in islice((slot for slot in slots if has_room[slot]), NODES_MAX):
            if search.add([job.ordinal_on[slot]], spare, even_if_down=True):
                return Found(np.array(search.added, dtype=np.int64), [], search.growth)
    return None


def _substitutes(store: StateStore, job: JobRecord, search: _Search, ordinals: Int64s) -> Int64s:
    """Try other old allocations, because some that the rollout chose cannot be replaced yet.

    Up to `STEP_MAX` that may fit on their current nodes are added to `search`. Return the allocations that need no
    search, because their old resources suffice.
    """
    needs_nothing = _need_nothing(store, job, ordinals)
    rest = ordinals[~needs_nothing]
    view, rows = cluster_view(store, ()), job.newest[rest]
    slots, need = store.attempts.node.gather(rows), np.array(store.nodes.vector(job.need))[:, None]
    left = np.subtract(view.capacity, view.used)[:, slots] + store.attempts.vectors(rows, view.resources)
    may_fit = (need <= left).all(axis=0) & view.ready[slots] & _suitable(store, job)[slots]
    with search.begin():
        for ordinal in rest[may_fit][:STEP_MAX].tolist():
            search.add([ordinal])
    free: Int64s = ordinals[needs_nothing]
    return free


def _find_all(store: StateStore, job: JobRecord, search: _Search, chosen: Int64s, rest: Int64s) -> Found:
    """Find room for all replacements of a `Recreate` update, or for none.

    `rest` is the part of `chosen` whose old resources may not suffice.
    """
    needs_place = chosen if job.spec.gang or job.is_system else chosen[job.newest[chosen] != NONE]
    examined = (needs_place if len(needs_place) <= STEP_MAX else rest).tolist()
    if len(examined) > TOGETHER_MAX:
        growth = _growth_by_node(store, job, len(needs_place)) if _changes_only_amounts(store, job) else None
    else:
        growth = search.growth if search.add_at_once(examined) else None
    if growth is not None:
        return Found(chosen, [], growth)
    # All members of a gang must be queued, or those that the update adds would be wanted at once.
    return Found(chosen[:0], [one for one in examined[:GANG_MAX] if not _may_start_as_it_is(store, job, one)])


def _may_start_as_it_is(store: StateStore, job: JobRecord, ordinal: int) -> bool:
    """Return whether a system job's allocation is new, and its node suits the revision that the other copies run."""
    if not job.is_system or job.newest_row(ordinal) != NONE:
        return False
    return store.retention.matches(store.revisions.record(job, ordinal), job.system_slots[ordinal])


def is_too_large(job: JobRecord) -> bool:
    """Return whether a job uses `Recreate`, and has more than `TOGETHER_MAX` allocations."""
    return not job.spec.update.is_rolling and job.desired > TOGETHER_MAX


def _changes_only_amounts(store: StateStore, job: JobRecord) -> bool:
    """Return whether a job's live copies have the devices, ports, volumes and rules of its current revision."""

    def other_needs(record: JobRecord) -> tuple[object, ...]:
        spec = record.spec
        bound_bytes = record.bound_bytes if store.nodes.numa else 0
        devices, rules = (
            (spec.gpu_thousandths, record.exclusive_cpus, bound_bytes),
            (spec.rules.pod_affinity, spec.rules.spread),
        )
        return devices, rules, record.ports, record.dynamic_ports, claims_of(spec.workload, 0)

    rows = job.newest[job.newest != NONE]
    rows = rows[store.attempts.awaited(rows)]
    if job.bound_bytes and any(_is_unbound(store, row) for row in rows.tolist()):
        return False
    revisions = np.unique(store.revisions.of_attempts(job, rows)).tolist()
    return all(other_needs(store.jobs.revision_record(job, one)) == other_needs(job) for one in revisions)


def _is_unbound(store: StateStore, row: int) -> bool:
    """Return whether an attempt has no bound memory, although its node binds that of new attempts."""
    pool = store.nodes.cpus.pools.get(store.attempts.node[row])
    return pool is not None and bool(pool.memory.sizes) and row not in store.attempts.bound_memory


def _growth_by_node(store: StateStore, job: JobRecord, count: int) -> list[Charge] | None:
    """Return the amounts and the quota that `count` copies need beyond the live ones, or None if too few are free."""
    attempts, rows = store.attempts, job.newest[job.newest != NONE]
    rows = rows[attempts.awaited(rows)]
    if not (job.spec.gang or store.placeholders.has(job)):  # the other copies are down anyway
        count = int((attempts.ordinal.gather(rows) < job.replicas).sum())
    freed = places.times(attempts.usage(rows.item(0)), len(rows)) if len(rows) else NOTHING
    balance = {name: -amount for name, amount in freed.items()}
    by_slot = _lacking_by_node(store, job, rows, count)
    if by_slot is None or store.namespaces.shortfalls(job.namespace, job.usage, count, held=balance):
        return None
    return _as_charges(store, job, rows, by_slot, places.minus(places.times(job.usage, count), freed))


def _lacking_by_node(store: StateStore, job: JobRecord, rows: Int64s, count: int) -> list[Place] | None:
    """Spread `count` copies over the nodes, and return what each node must add to the attempts that they replace."""
    view, attempts, need = cluster_view(store, ()), store.attempts, np.array(store.nodes.vector(job.need))
    had, slots = np.zeros_like(view.used), attempts.node.gather(rows)
    np.add.at(had.T, slots, attempts.vectors(rows, view.resources).T)
    left, copies = np.subtract(view.capacity, view.used) + had, np.bincount(slots, minlength=len(view))
    room = (left[need > 0] // need[need > 0, None]).min(axis=0, initial=count).clip(0)
    room *= view.ready & _suitable(store, job)
    if job.ports or job.is_system or not job.is_plain or store.jobs.depends_on_workloads(job):
        room = np.minimum(room, copies)  # amounts do not tell whether another node would do
    if room.sum() < count:
        return None
    staying = np.minimum(room, copies)
    spare = room - staying
    moving = (count - staying.sum() - spare.cumsum() + spare).clip(0, spare)
    lacking = (need[:, None] * (staying + moving) - had).T.tolist()
    return [places.minus(dict(zip(view.resources, amounts, strict=True)), NOTHING) for amounts in lacking]


def _as_charges(store: StateStore, job: JobRecord, rows: Int64s, by_slot: list[Place], growth: Place) -> list[Charge]:
    """Return the placeholders for what a job's live attempts lack by node, and for the `growth` of its quota."""
    attempts = store.attempts
    if job.is_system:  # it shares nothing between nodes
        charges = [Charge(job, ordinal, slot, by_slot[slot]) for slot, ordinal in job.ordinal_on.items()]
        quota = {attempts.ordinal[row]: places.minus(job.usage, attempts.usage(row)) for row in rows.tolist()}
    else:
        charges = [Charge(job, SHARED, slot, place) for slot, place in enumerate(by_slot)]
        quota = {SHARED: growth}
    if store.namespaces.has_quota(job.namespace):
        charges += [Charge(job, ordinal, NONE, place) for ordinal, place in quota.items()]
    return [charge for charge in charges if charge.place]


def _need_nothing(store: StateStore, job: JobRecord, ordinals: Int64s) -> Mask:
    """Return which allocations have never been placed, or certainly inherit all that they need."""
    attempts, rows = store.attempts, job.newest[ordinals]
    starts_alone = job.spec.update.is_rolling or not (job.spec.gang or job.is_system)
    # With gaps, a scale-down may have kept such an allocation instead of a copy whose place it is about to get.
    needs_nothing: Mask = (rows == NONE) & (starts_alone and not job.gaps)
    is_over_quota = store.namespaces.shortfalls(job.namespace, job.usage, 0)
    if is_over_quota or store.jobs.depends_on_workloads(job) or has_local_volumes(job.spec.workload.task):
        return needs_nothing
    (live,) = (rows != NONE).nonzero()
    live = live[attempts.are_live(rows[live])]
    view = cluster_view(store, ())
    # A copy on a lost node serves nobody, and must not hold up the rollout if it will fit when the node returns.
    is_open = view.ready.copy()
    is_open[list(store.nodes.lost)] = True
    is_open[list(store.holds.on)] = False
    if job.spec.gpu_thousandths or job.exclusive_cpus:
        # A topology policy can refuse a smaller request, such as fewer CPUs with the memory of two NUMA nodes.
        aligning = [slot for slot, pool in store.nodes.cpus.pools.items() if pool.policy != "none"]
        is_open[[*aligning, *store.nodes.numa]] = False
    is_open &= _suitable(store, job) & np.less_equal(view.used, view.capacity).all(axis=0)
    needs_nothing[live] = is_open[attempts.node.gather(rows[live])] & store.placeholders.ledger.suffice(rows[live], job)
    return needs_nothing


def _suitable(store: StateStore, job: JobRecord) -> Mask:
    """Return the nodes that a revision could use if they were empty and ready."""
    view = cluster_view(store, ())
    request = request_for(job, view.resources)
    masks = [filters.large_enough(view, request.need), *filters.static_masks(view, request)]
    suitable: Mask = np.logical_and.reduce(masks) & (not request.needs_unknown_resource(view))
    return suitable


def nodes_with_room(store: StateStore, job: JobRecord, ordinal: int, freed: Int64s | int = 0) -> list[int]:
    """Return the nodes on which an allocation fits beside all that is charged, whatever the state of the nodes.

    `freed` has the amounts that do not count, by resource and node.
    """
    view = cluster_view(store, ())
    is_usable = np.zeros(len(view), dtype=bool)
    is_usable[job.system_slots[ordinal] if job.is_system else list(store.nodes.slot_of.values())] = True
    volumes = store.volumes.rule(claims_of(job.spec.workload, ordinal))
    request = replace(request_for(job, view.resources), volumes=volumes)
    verdicts = filters.verdicts(
        replace(view, ready=is_usable, present=is_usable), request, np.subtract(view.used, freed)
    )
    slots: list[int] = np.flatnonzero(verdicts == filters.FITS).tolist()
    return slots


class _Search:
    """A search for room for replacements. Each result is charged in a trial before the next one is searched.

    Attributes:
        added: The allocations that may be replaced.
        growth: See `Found`.
    """

    def __init__(self, store: StateStore, job: JobRecord, now_ms: int) -> None:
        self.added: list[int] = []
        self.growth: list[Charge] = []
        self._store = store
        self._ledger = store.placeholders.ledger
        self._job = store.revisions.replacing(job)
        self._now_ms = now_ms
        self._regrouped: list[Charge] = []
        """Moves the `added` allocations to the group of the new revision, as the step will."""
        self._failures = 0
        self._last_found = NONE
        # `Recreate` looks for all places at once, so nothing can be counted twice.
        self._may_use_shared = not (job.spec.update.is_rolling and store.retention.is_shared_spoken_for(job))

    @contextmanager
    def begin(self) -> Iterator[None]:
        """Charge the growth so far, and count the job's spare shared placeholders as free, inside the context."""
        placeholders = self._store.placeholders
        with placeholders.lent(self._job, (), placeholders.shared(self._job.stored) if self._may_use_shared else ()):
            for charge in (*self._regrouped, *self.growth):
                self._ledger.assume(charge)
            yield

    def add_at_once(self, ordinals: Sequence[int]) -> bool:
        """Like `add`, for a whole step. The places of the job's surplus copies count too, because they are stopping."""
        job, placeholders = self._job, self._store.placeholders
        rows = np.concatenate([job.newest[job.wanted :], job.newest[list(job.gaps)]])
        spare = self.charges_of(rows[rows != NONE])
        for ordinal in filterfalse(job.wants, placeholders.owners(job)):
            spare += [placeholders.charge_of(one) for one in placeholders.of(job, ordinal).values() if one.is_charged]
        with self.begin():
            return self.add(ordinals, spare if self._may_use_shared else ())

    def charges_of(self, rows: Int64s) -> list[Charge]:
        """Return the node resources and the quota that these attempts will free, for at most `STEP_MAX` of them."""
        attempts = self._store.attempts
        stopping = rows[attempts.awaited(rows)][:STEP_MAX].tolist()
        quota = [Charge(self._job, NONE, NONE, attempts.usage(row)) for row in stopping]
        return [*map(self._ledger.of_attempt, stopping), *quota]

    def add(self, ordinals: Sequence[int], spare: Sequence[Charge] = (), *, even_if_down: bool = False) -> bool:
        """Find places for copies that stop together. They may also count on the `spare` places and quota.

        An allocation that is down anyway needs no place, unless `even_if_down`.
        """
        job, placeholders = self._job, self._store.placeholders
        optional = [] if even_if_down else list(filter(self._is_down_anyway, ordinals))
        had = {ordinal: placeholders.inherited(job, ordinal) for ordinal in ordinals}
        with placeholders.lent(job, ordinals, (charge for charge in spare if charge.slot != NONE)):
            found = self._assume_all(ordinals, optional)
        if found is None:
            return False
        if job.is_pinned:  # an allocation that found no place keeps what it has
            had = {charge.ordinal: had[charge.ordinal] for charge in found}
        has_quota = self._store.namespaces.has_quota(job.namespace)
        if has_quota and not self._add_quota(found, had, places.by_slot(spare).get(NONE, NOTHING)):
            return False
        growth, regrouped = list(_growth(found, had, spare)), list(self._regroup(had))
        for charge in (*regrouped, *growth):
            self._ledger.assume(charge)
        self.growth += growth
        self._regrouped += regrouped
        self.added += ordinals
        return True

    def _regroup(self, had: dict[int, list[Charge]]) -> Iterator[Charge]:
        """Yield the charges that make affinity and spread count the old attempts with the new labels and rules."""
        for charge in chain.from_iterable(had.values()):
            if COPY in charge.place and self._job.group_of(charge.ordinal) != self._job.id:
                yield replace(charge, place={COPY: -1})
                yield replace(charge, place={COPY: 1}, job=self._job)

    def _add_quota(self, found: list[Charge], had: dict[int, list[Charge]], spare: Place) -> bool:
        """Return whether the quota allows the placements in `found`.

        If so, append the quota that they need to `found`, and the quota that they already have to `had`.
        """
        job, placeholders = self._job, self._store.placeholders
        spare = places.plus(spare, placeholders.place_of(job, SHARED, NONE) if self._may_use_shared else NOTHING)
        balance = placeholders.quota_balance(job, had, {name: -amount for name, amount in spare.items()})
        if self._store.namespaces.shortfalls(job.namespace, job.usage, max(1, len(found)), held=balance):
            return False
        found += [Charge(job, charge.ordinal, NONE, job.usage) for charge in found]
        for ordinal, charges in had.items():
            charges.append(Charge(job, ordinal, NONE, placeholders.own_quota(job, ordinal)))
        return True

    def _assume_all(self, ordinals: Sequence[int], optional: Sequence[int]) -> list[Charge] | None:
        """Charge a place for each allocation, first for those that can stay. Return None if one has no place."""
        found = {ordinal: self._assume(ordinal, self._own_nodes(ordinal)) for ordinal in ordinals}
        for ordinal in ordinals:
            found[ordinal] = found[ordinal] or self._assume(ordinal, self._other_nodes(ordinal))
            if found[ordinal] is None and ordinal not in optional:
                return None
        return list(filter(None, found.values()))

    def _is_down_anyway(self, ordinal: int) -> bool:
        """Return whether an allocation may get the new revision although no room was found for it.

        That is so if it does not run, and would have no better chance with its old revision. Otherwise it waits like a
        running allocation, because it may be down for a moment only.
        """
        store, job, row = self._store, self._job, self._job.newest_row(ordinal)
        if store.is_live(row) and not store.attempts.lost_index[row]:
            return False
        if store.retention.is_sufficient(job, ordinal, store.placeholders.slot_of(job, ordinal)):
            return False
        if row == NONE and not job.gaps:
            return job.is_system  # one full node must not hold up the others
        with store.placeholders.lent(job, (ordinal,), self._left_to_the_job):
            if store.is_live(row) and store.attempts.node[row] in nodes_with_room(store, job, ordinal):
                return True
            # Only the replacement of a running copy is queued. This one must become pending in order to preempt.
            if _fits_by_preempting(store, job, ordinal):
                return True
            could_return = nodes_with_room(store, store.revisions.record(job, ordinal), ordinal)
        return not could_return and bool(_suitable(store, job).any())

    @cached_property
    def _left_to_the_job(self) -> list[Charge]:
        """The job's shared placeholders, and the resources of its stopping attempts.

        An earlier update may have counted on these.
        """
        attempts, rows = self._store.attempts, self._job.newest[self._job.newest != NONE]
        stopping = rows[attempts.awaited(rows) & (attempts.stop_index.gather(rows) > 0)][:STEP_MAX].tolist()
        return [*self._store.placeholders.shared(self._job.stored), *map(self._ledger.of_attempt, stopping)]

    def _own_nodes(self, ordinal: int) -> list[int]:
        """Return the nodes to try first: those where an allocation has a placeholder, an attempt or a nomination."""
        store, job = self._store, self._job
        nominated = (hold for kind in NOMINATED for hold in store.holds.of(job.number, kind) if hold.ordinal == ordinal)
        own = [charge.slot for charge in store.placeholders.inherited(job, ordinal)]
        return [job.system_slots[ordinal]] if job.is_system else [*own, *(hold.slot for hold in nominated)]

    def _other_nodes(self, ordinal: int) -> Iterator[int]:
        """Yield nodes that may have room for an allocation."""
        store, job, row = self._store, self._job, self._job.newest_row(ordinal)
        is_kept_on_lost_node = row != NONE and store.attempts.lost_index[row] and not store.attempts.is_abandoned(row)
        if job.is_system or is_kept_on_lost_node or self._failures >= FAILED_SEARCHES_MAX:
            return
        if self._last_found != NONE:
            yield self._last_found
        slots = [slot for slot in nodes_with_room(store, job, ordinal) if store.nodes.capacities.ready[slot]]
        # Nodes with holds often turn out to have no room.
        slots.sort(key=lambda slot: slot in store.holds.on)
        for slot in slots[:NODES_MAX]:
            self._last_found = slot
            yield slot
        self._failures += 1

    def _assume(self, ordinal: int, slots: Iterable[int]) -> Charge | None:
        """Charge a replacement's place on the first node that passes all checks, and return it."""
        store, job = self._store, self._job
        for slot in slots:
            node = store.nodes.entries[slot]
            placement = Placement(job.allocation(ordinal), 0, job.version, node.node, node.generation)
            if slot in store.nodes.removed or check_node_rules(store, job, ordinal, placement, self._now_ms):
                continue
            place = places.requested(job, ordinal)
            if job.spec.gpu_thousandths or job.exclusive_cpus:
                free = store.precedence.available_to(job, ordinal, slot, self._now_ms)
                gpus, cpus, memory = store.allocate_hardware(job, slot, free)
                place = places.with_devices(place, gpus, cpus, memory)
                store.nodes.gpus.release(slot, gpus)  # the ledger allocates them again
                store.nodes.cpus.release(slot, cpus)
                if memory is not None:
                    store.nodes.cpus.bind(slot, memory, -1)
            charge = Charge(job, ordinal, slot, place, runs=True)
            self._ledger.assume(charge)
            return charge
        return None


def _growth(found: Sequence[Charge], had: dict[int, list[Charge]], surplus: Sequence[Charge]) -> Iterator[Charge]:
    """Yield the resources that must be reserved for each placement in `found`.

    That is the placement, less the allocation's old resources in `had`, less what the other old attempts and `surplus`
    leave unused on that node.
    """
    own = {ordinal: places.by_slot(charges) for ordinal, charges in had.items()}
    unused = places.by_slot([*surplus, *(charge for charges in had.values() for charge in charges)])
    for charge in found:
        kept = places.common(charge.place, own[charge.ordinal].get(charge.slot, NOTHING))
        unused[charge.slot] = places.minus(unused.get(charge.slot, NOTHING), kept)
    for charge in found:
        lacking = places.minus(charge.place, own[charge.ordinal].get(charge.slot, NOTHING))
        # That comes through the job's shared placeholders, which stand for no particular copy.
        shared = places.common(lacking, places.without(unused[charge.slot], COPY, VOLUME))
        unused[charge.slot] = places.minus(unused[charge.slot], shared)
        if growth := places.minus(lacking, shared):
            yield Charge(charge.job, charge.ordinal, charge.slot, growth)
