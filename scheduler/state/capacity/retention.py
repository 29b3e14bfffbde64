"""Decide when placeholders begin, shrink and end.

An attempt that ends leaves its place and its quota to its successor, cut down to what that needs. If an update or a
scale-down stopped it, the rest is shared by the job for as long as one of its allocations lacks a place.

A placeholder is charged only while it fits and its job could use the node. Otherwise it ends, unless its allocation can
run nowhere else: a database that was preempted or drained gets its place back as soon as the node has room.

Releasing placeholders at every change of a job or a node would be easy to forget. So `settle` runs after each command,
and examines the jobs that were saved and the nodes that have changed. `expiry` ends those that are never used.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import chain
from typing import Any, Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine.rules.selectors import required_node_affinity
from scheduler.engine.rules.taints import untolerated
from scheduler.engine.rules.topology_spread import hard
from scheduler.model.resources import RESOURCES, amounts_of, capacity_fields
from scheduler.model.types import ALL_POOLS, LEAVING, NodeState, ResolvedJob
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity import places
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.capacity.holds import HoldKind, Holds
from scheduler.state.capacity.placeholders import Placeholder, Placeholders
from scheduler.state.capacity.places import COPY, NOTHING, SHARED, VOLUME, Charge, Place, Tables
from scheduler.state.capacity.precedence import Precedence
from scheduler.state.evaluations import expects_attempt
from scheduler.state.pages import Int64s
from scheduler.state.results import Change
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord

OWNERS_MAX: Final = 1024
"""A job with more allocations than this uses shared placeholders. One per node makes its updates cheap."""


class Ended(Struct, frozen=True):
    """The resources and quota of an attempt, recorded before it ends, because its row may then be deleted."""

    charge: Charge
    quota: Place
    count: int
    """See `Placeholder.count`."""
    is_stopped: bool


class Retention:
    """The rules that change `Placeholders`. Times are Unix milliseconds."""

    def __init__(self, tables: Tables, holds: Holds, placeholders: Placeholders, precedence: Precedence) -> None:
        self._jobs, self._nodes, self._attempts, self._namespaces = tables
        self._holds = holds
        self._revisions = holds.revisions
        self._placeholders = placeholders
        self._precedence = precedence
        self.changed_jobs: dict[int, None] = {}
        """The jobs whose needs the current command may have changed."""
        self._promised: dict[tuple[int, int], list[int]] = {}
        """Caches `_sharing_revisions` by job number and version for one command, which may end many attempts."""
        self._released: dict[str, None] = {}
        """The IDs of the jobs that lost all or part of a placeholder during the current command."""

    # When an attempt ends

    def before_end(self, row: int) -> Ended | None:
        """Record a live attempt's resources for `keep`, or return None if no placeholder should follow it."""
        attempts = self._attempts
        job = self._jobs.by_number[attempts.job[row]]
        is_stopped = attempts.stop_index[row] > 0
        if job.stopped or job.newest_row(attempts.ordinal[row]) != row or (is_stopped and self._makes_way(job, row)):
            return None
        has_quota = self._namespaces.has_quota(job.namespace) and row not in attempts.uncharged
        quota = attempts.usage(row) if has_quota else NOTHING
        return Ended(self._placeholders.ledger.of_attempt(row), quota, self._count_of(job, row), is_stopped)

    def _makes_way(self, job: JobRecord, row: int) -> bool:
        """Return whether an attempt was stopped in order to free its capacity for others."""
        slot = self._attempts.node[row]
        if self._attempts.version[row] < job.revision_start:
            return False
        if self._attempts.epoch[row] <= job.runs.start_index:
            # A starving job counts on the end of batch work. Periodic runs that replace each other would never end.
            return any(self._holds.on_node(slot, (HoldKind.RESERVATION,)))
        is_preempted = any(other.spec.priority > job.spec.priority for other, _ in self._holds.nominated_on(slot))
        return job.spec.gang and job.wants(self._attempts.ordinal[row]) and self.suits(job, slot) and not is_preempted

    def _count_of(self, job: JobRecord, row: int) -> int:
        return _concurrency(self._jobs.spec_of(job, self._attempts.version[row]))

    def keep(self, ended: Ended, now_ms: int) -> dict[str, Any]:
        """Create the placeholders for an attempt that has just ended, and return the fields for its trace event."""
        job, ordinal, slot = ended.charge.job, ended.charge.ordinal, ended.charge.slot
        for where, place in ((slot, ended.charge.place), (NONE, ended.quota)):
            if place:
                self._add(self._new(job, ordinal, where, place, ended.count, now_ms), shares_rest=ended.is_stopped)
        fields, successor = {}, self._revisions.record(job, ordinal)
        if places.fit_count(self._placeholders.place_of(job, ordinal, slot), successor, 1):
            fields["held"] = successor.resource_fields["requests"]
        if shared := self._placeholders.place_of(job, SHARED, slot):
            amounts = [shared.get(name, 0) for name in RESOURCES]
            fields["shared"] = capacity_fields(amounts_of(amounts, RESOURCES))
        return fields

    def keep_quota(self, job: JobRecord, row: int, now_ms: int) -> None:
        """Move a lost attempt's quota into a shared placeholder. The attempt is uncharged, and has no successor."""
        if self._namespaces.has_quota(job.namespace) and not job.stopped:
            self.share(job, NONE, self._attempts.usage(row), self._count_of(job, row), now_ms)

    def will_be_kept_from(self, job: JobRecord, row: int) -> bool:
        """Return whether a stopping attempt's resources will stay with its own job, out of reach of `job`.

        They do if a new revision can use the node, and `job` does not have a higher priority.
        """
        owner, attempts = self._jobs.by_number[self._attempts.job[row]], self._attempts
        if owner.stopped or owner.spec.priority < job.spec.priority or owner.newest_row(attempts.ordinal[row]) != row:
            return False
        successor = self._revisions.record(owner, attempts.ordinal[row])
        return attempts.version[row] < successor.revision_start and self.suits(successor, attempts.node[row])

    def reserve(self, job: JobRecord, ordinal: int, slot: int, growth: Place, now_ms: int) -> None:
        """Add `growth` to an allocation's placeholder on a node, or on the quota if `slot` is `NONE`.

        The part that is not free is taken from the job's shared placeholder.
        """
        placeholders = self._placeholders
        before = NONE if ordinal == SHARED else placeholders.slot_of(job, ordinal)
        if NONE not in (slot, before) and (before != slot or not placeholders.place_of(job, ordinal, slot)):
            left = self._pop(job, ordinal, before)
            if left.is_charged:
                self._add(replace(left, ordinal=SHARED))
        if slot in placeholders.of(job, SHARED):
            lacking = places.minus(growth, placeholders.free_part(job, slot, growth))
            shared = placeholders.of(job, SHARED)[slot]
            placeholders.resize(shared, replace(shared, place=places.minus(shared.place, lacking)))
        is_added = ordinal != SHARED and job.newest_row(ordinal) == NONE
        count = ordinal if is_added else _concurrency(job.spec)
        self._add(self._new(job, ordinal, slot, growth, count, now_ms), shares_rest=True)

    def is_shared_spoken_for(self, job: JobRecord) -> bool:
        """Return whether an updated replica that is not placed yet may still need the job's shared placeholders."""
        ordinals = self._promised_ordinals(job)
        return not all(self._has_all_it_needs(job, one) for one in ordinals[job.newest[ordinals] != NONE].tolist())

    def shares_with_earlier_revision(self, job: JobRecord) -> bool:
        """Return whether a large job keeps shared placeholders for replicas that an earlier update has stopped."""
        if job.wanted <= OWNERS_MAX or job.number not in self._placeholders.sharing:
            return False
        return bool((self._revisions.of_many(job, self._promised_ordinals(job)) < job.revision_start).any())

    # When an attempt is placed

    def takes_only_shared(self, job: JobRecord) -> bool:
        """Return whether a plain job's placement can take no placeholder but the shared one on its node."""
        placeholders = self._placeholders
        kinds = placeholders.by_job.get(job.number, {})
        has_others = len(kinds) > (SHARED in kinds) or NONE in placeholders.of(job, SHARED)
        return not has_others and not placeholders.any_below(job.spec.priority)

    def take_shared(self, job: JobRecord, slots: Mapping[int, int], now_ms: int) -> bool:
        """Do the work of `taking` for many placements of a plain job at once. `slots` maps ordinals to nodes.

        Return False, and change nothing, if the placements involve more than the job's shared placeholders on nodes.
        """
        placeholders = self._placeholders
        if not self.takes_only_shared(job) or not placeholders.uncharged_on.keys().isdisjoint(slots.values()):
            return False
        if self._namespaces.has_quota(job.namespace) and any(self._is_lost_and_outdated(job, one) for one in slots):
            return False
        for ordinal, slot in slots.items() if placeholders.has(job) else ():
            if shared := placeholders.of(job, SHARED).get(slot):
                rest = places.minus(shared.place, places.requested(job, ordinal))
                placeholders.resize(shared, replace(shared, place=rest, since_ms=max(now_ms, shared.since_ms)))
            self.changed_jobs[job.number] = None
        return True

    def _is_lost_and_outdated(self, job: JobRecord, ordinal: int) -> bool:
        row = job.newest_row(ordinal)
        return row != NONE and self._attempts.is_abandoned(row) and self._attempts.version[row] < job.revision_start

    @contextmanager
    def taking(self, job: JobRecord, ordinal: int, slot: int, now_ms: int) -> Iterator[list[int]]:
        """Remove the placeholders that a placement may use, and restore what is left of them on exit.

        Inside the context, the caller creates the attempt and appends its row to the yielded list.
        """
        placeholders, stored = self._placeholders, job.stored
        shares_rest = bool(placeholders.of(job, SHARED)) or self._is_lost_and_outdated(job, ordinal)
        freed = self._own_in_reach(job, ordinal, slot)
        counts = [one.count for one in freed] or [self._count_of(job, job.newest_row(ordinal)) if shares_rest else 0]
        quota = places.plus(placeholders.place_of(job, SHARED, NONE), placeholders.own_quota(job, ordinal))
        for placeholder in freed:
            placeholders.remove(placeholder)
        lower, rows = self._in_the_way(job, ordinal, slot), list[int]()
        for placeholder in lower:
            placeholders.remove(placeholder)
        yield rows
        if shares_rest:  # its siblings may have counted on the shared capacity that it took instead of its own
            rest = places.by_slot([placeholders.charge_of(one) for one in freed if one.is_charged])
            rest[slot] = places.minus(rest.get(slot, NOTHING), placeholders.ledger.of_attempt(rows[0]).place)
            rest[NONE] = places.minus(quota, job.usage) if self._namespaces.has_quota(job.namespace) else NOTHING
            for where, place in sorted(rest.items()):
                self.share(stored, where, place, min(counts), now_ms)
        for placeholder in sorted(lower, key=_rank):
            self._put(placeholder)
        self.note_freed(slot)  # a nomination may have kept a placeholder out

    def _own_in_reach(self, job: JobRecord, ordinal: int, slot: int) -> list[Placeholder]:
        """Return the placeholders of its own job that a placement frees."""
        placeholders = self._placeholders
        others = [(SHARED, slot), (SHARED, NONE)]
        others += [(member, slot) for member in placeholders.members_on(job, slot) if member != ordinal]
        found = (placeholders.of(job, owner).get(where) for owner, where in others)
        return [*placeholders.of(job, ordinal).values(), *filter(None, found)]

    def _in_the_way(self, job: JobRecord, ordinal: int, slot: int) -> list[Placeholder]:
        """Return the placeholders of lower priorities on a node, unless the allocation fits beside them."""
        if not self._placeholders.any_below(job.spec.priority):
            return []
        needed = places.requested(job, ordinal)
        is_free = self._placeholders.free_part(job, slot, needed) == needed
        if is_free and FreeCapacity(self._nodes, self._attempts, slot).check(job) is None:
            return []
        on_node = self._placeholders.on.get(slot, {}).values()
        return [one for one in on_node if one.is_charged and one.priority < job.spec.priority]

    # Adding placeholders

    def _new(self, job: JobRecord, ordinal: int, slot: int, place: Place, count: int, now_ms: int) -> Placeholder:
        by_key, count = dict(sorted(place.items())), min(count, _concurrency(job.spec))
        since_ms = max(now_ms, job.status.time_ms)
        return Placeholder(slot, job.number, ordinal, by_key, job.spec.priority, job.version, count, since_ms)

    def _pop(self, job: JobRecord, ordinal: int, slot: int) -> Placeholder:
        placeholder = self._placeholders.of(job, ordinal)[slot]
        self._placeholders.remove(placeholder)
        return placeholder

    def _add(self, added: Placeholder, *, shares_rest: bool = False) -> None:
        """Merge `added` into its allocation's placeholder, keeping only what the next attempt needs.

        With `shares_rest`, the remainder goes to the job's shared placeholder.
        """
        job, ordinal, slot = self._jobs.by_number[added.job], added.ordinal, added.slot
        if ordinal == SHARED:
            self.share(job, slot, added.place, added.count, added.since_ms)
            return
        place: Place = added.place
        count = added.count
        if slot in self._placeholders.of(job, ordinal):
            before = self._pop(job, ordinal, slot)
            place, count = places.plus(place, before.place), min(count, before.count)
        kept = self._own_part(job, added, place)
        rest = places.minus(place, kept)
        if self._has_new_spread_rules(job, ordinal):
            # A place counts for spread, and exempts its allocation from the skew, only if it has met those rules.
            kept = kept if self._was_reserved(job, ordinal) else places.without(kept, COPY)
            rest = places.without(rest, COPY)
        if rest and (shares_rest or (not kept and self._expects_attempt(job, ordinal))):
            self.share(job, slot, rest, count, added.since_ms)
        if kept:
            self._put(self._new(job, ordinal, slot, kept, count, added.since_ms))

    def _has_new_spread_rules(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether an allocation's next attempt has hard spread rules that differ from those of its last."""
        row, rules = job.newest_row(ordinal), hard(self._revisions.record(job, ordinal).spec.rules.spread)
        if not rules or row == NONE:
            return False
        return rules != hard(self._jobs.spec_of(job, self._attempts.version[row]).rules.spread)

    def _was_reserved(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether an update searched for room for this allocation. It does not if the job was stopped before."""
        reserves = job.spec.workload.kind != "batch" and not job.spec.update.on_delete
        return reserves and (
            job.rollout.is_active or self._attempts.stop_index[job.newest_row(ordinal)] >= job.submitted_index
        )

    def share(self, job: JobRecord, slot: int, place: Place, count: int, now_ms: int) -> None:
        """Add to a shared placeholder whatever part of a place is free, and of use to the job."""
        placeholders, before = self._placeholders, self._placeholders.of(job, SHARED).get(slot)
        if before is not None and before.version != job.version:
            placeholders.remove(before)
            place, count, before = places.plus(place, before.place), min(count, before.count), None
        had = useful = NOTHING if before is None else before.place
        offered = places.plus(had, place)
        for revision in self._sharing_revisions(job):
            if had or slot == NONE or self.suits(revision, slot):
                useful = places.union(useful, self._shared_part(revision, slot, offered))
            if useful == offered:
                break  # finding the earlier revisions takes a pass over the whole job
        wanted = places.minus(useful, had)
        if COPY in wanted and placeholders.ledger.is_repelled(job, slot):
            wanted = places.without(wanted, COPY)  # the neighbour must be able to restart
        place = places.plus(had, placeholders.free_part(job, slot, wanted))
        if before is not None:
            placeholders.resize(before, self._new(job, SHARED, slot, place, min(count, before.count), now_ms))
        elif place:
            placeholders.put(self._new(job, SHARED, slot, place, count, now_ms))
        self.changed_jobs[job.number] = None
        if slot in self._holds.on:
            self._nodes.altered[slot] = None

    def _sharing_revisions(self, job: JobRecord) -> Iterator[JobRecord]:
        """Yield the records of the revisions that may use the job's shared placeholders.

        The newest comes first. The others are earlier revisions with which some replica has yet to be placed.
        """
        yield job
        if not job.rollout.is_active:
            return
        key = job.number, job.version
        if key not in self._promised:
            revisions = np.unique(self._revisions.of_many(job, self._promised_ordinals(job)))
            self._promised[key] = revisions[revisions < job.revision_start].tolist()
        for revision in self._promised[key]:
            yield self._jobs.revision_record(job, revision)

    def _promised_ordinals(self, job: JobRecord) -> Int64s:
        """Return the replicas that have yet to be placed with the revision which an update gave them."""
        ordinals = job.ordinals[: job.desired]
        rows = job.newest[ordinals]
        versions = np.zeros(len(rows), dtype=np.int64)
        versions[rows != NONE] = self._attempts.version.gather(rows[rows != NONE])
        promised: Int64s = ordinals[versions < self._revisions.of_many(job, ordinals)]
        return promised

    def _shared_part(self, job: JobRecord, slot: int, place: Place) -> Place:
        count = job.desired if job.is_system else _concurrency(job.spec)
        if slot == NONE:
            return places.common(place, places.times(job.usage, count))
        return NOTHING if job.is_system else places.without(places.useful_part(place, job, 0, count), VOLUME)

    def _own_part(self, job: JobRecord, added: Placeholder, place: Place) -> Place:
        ordinal, slot = added.ordinal, added.slot
        is_reserved_elsewhere = slot != NONE and self._placeholders.slot_of(job, ordinal) != NONE
        if self._only_shares(job, ordinal) or is_reserved_elsewhere or not self._has_successor(job, added):
            return NOTHING
        successor = self._revisions.record(job, ordinal)
        own = places.common(place, successor.usage) if slot == NONE else places.useful_part(place, successor, ordinal)
        suffices = own == successor.usage if slot == NONE else places.fit_count(own, successor, 1) > 0
        # Siblings that have outgrown their places would each wait for the other's. One that grows has yet to inherit.
        row = job.newest_row(ordinal)
        return own if suffices or job.is_pinned or (row != NONE and self._attempts.is_live(row)) else NOTHING

    def _only_shares(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether an allocation gets no placeholder of its own, because the job's shared ones serve better."""
        # Any one allocation may take a shared place, so it must be of the revision that all are going to have.
        can_share = not (job.is_pinned or job.spec.gang) and self._revisions.of(job, ordinal) == job.revision_start
        # An update has counted a surplus copy as gone. Even if that returns as a surge, it must not repel its siblings.
        would_repel = not job.is_replica(ordinal) and self._jobs.depends_on_workloads(job)
        # Shared places do not repel the job's own allocations, so a job with anti-affinity cannot do with them.
        is_large = job.wanted > OWNERS_MAX and not job.spec.rules.pod_affinity.required_anti
        return can_share and (would_repel or is_large)

    def _has_successor(self, job: JobRecord, placeholder: Placeholder) -> bool:
        """Return whether a placeholder's allocation will be placed soon, or has to wait for this very node."""
        ordinal, slot, row = placeholder.ordinal, placeholder.slot, job.newest_row(placeholder.ordinal)
        if job.is_system and slot != NONE and job.ordinal_on.get(slot) != ordinal:
            return False  # the ordinal has passed to another node
        if row != NONE and self._attempts.is_live(row) and not self._attempts.is_abandoned(row):
            return self._attempts.stop_index[row] > 0 and job.wants(ordinal)
        return self._expects_attempt(job, ordinal) and (job.is_pinned or self._starts_soon(job, placeholder))

    def _expects_attempt(self, job: JobRecord, ordinal: int) -> bool:
        return expects_attempt(self._revisions.record(job, ordinal), self._attempts, ordinal)

    def _starts_soon(self, job: JobRecord, placeholder: Placeholder) -> bool:
        """Return whether an allocation waits neither for a delay, nor behind pending siblings that lack resources."""
        if placeholder.ordinal in job.pending:
            return job.delay.until_ms <= placeholder.since_ms
        return all(self.is_sufficient(job, one, self._placeholders.slot_of(job, one)) for one in job.pending.ordinals())

    def _put(self, placeholder: Placeholder) -> None:
        """Store a placeholder, charged if it fits and its job can use the node. `settle` rechecks doubtful cases."""
        job, slot = self._revisions.record(self._jobs.by_number[placeholder.job], placeholder.ordinal), placeholder.slot
        fits = self._placeholders.free_part(job, slot, placeholder.place) == placeholder.place
        if placeholder.ordinal == SHARED or (slot == NONE and not fits):  # any part of it is of use
            self.share(job.stored, slot, placeholder.place, placeholder.count, placeholder.since_ms)
            return
        is_charged = slot == NONE or (fits and self.suits(job, slot))
        self._placeholders.put(replace(placeholder, is_charged=is_charged))
        if not is_charged or slot in self._holds.on:
            self._nodes.altered[slot] = None

    def suits(self, job: JobRecord, slot: int) -> bool:
        """Return whether a node admits the job, apart from its other workloads. It need not be schedulable yet."""
        spec, nodes, node = job.spec, self._nodes, self._nodes.entries[slot]
        if node.state is not NodeState.READY or slot in nodes.removed or (node.lost_index and not job.is_pinned):
            return False
        # A node that shuts down cleanly is usually back soon, as after any reboot. If not, it is declared lost.
        taints = [taint for taint in node.all_taints() if taint.key != LEAVING]
        return self.matches(job, slot) and not untolerated(spec.tolerations, taints)

    def matches(self, job: JobRecord, slot: int) -> bool:
        """Return whether the job selects a node, and would fit there alone."""
        spec, nodes, need = job.spec, self._nodes, self._nodes.vector(job.need)
        if spec.pool not in (nodes.entries[slot].pool, ALL_POOLS):
            return False
        if not all(slot in nodes.label_index.labels.get(label, ()) for label in spec.node_selector):
            return False
        terms = spec.rules.node_terms
        if terms is not None and not required_node_affinity(terms, nodes.names, nodes.topology())[slot]:
            return False
        return nodes.capacities.fits(slot, need, (0,) * len(need))

    # After each command

    def release(self, job: JobRecord, ordinal: int) -> None:
        """End the placeholders of an allocation that no longer needs a place, or the `SHARED` ones."""
        if self._placeholders.of(job, ordinal):
            self._placeholders.release(job, ordinal)
            self._released[job.id] = None

    def note_freed(self, slot: int) -> None:
        """Note that a node may have room again for a placeholder that is not charged."""
        if slot in self._placeholders.uncharged_on:
            self._nodes.altered[slot] = None

    def settle(self, index: int) -> list[Change]:
        """Bring the placeholders up to date with the command at a log index, and return the trace events."""
        placeholders, altered = self._placeholders, self._nodes.altered
        if placeholders.by_job:
            if altered:  # an allocation may have got a node back
                self.changed_jobs |= dict.fromkeys(placeholders.sharing)
            for number in sorted(filter(placeholders.by_job.__contains__, self.changed_jobs)):
                with WorkingOn(self._jobs.by_number[number].id):
                    self._trim(self._jobs.by_number[number])
            for slot in sorted(filter(placeholders.on.__contains__, altered)):
                self._refit(slot)
            if NONE in placeholders.on:
                self._refit_quotas()
        self.changed_jobs.clear()
        self._promised.clear()
        altered.clear()
        released, self._released = self._released, {}
        self._jobs.unblock_events += bool(released)
        return [("hold-released", {"index": index, "job": job}) for job in sorted(released)]

    def _trim(self, job: JobRecord) -> None:
        """Cut a job's placeholders down to what it needs."""
        placeholders = self._placeholders
        outdated = [
            one
            for one in placeholders.of_job(job)
            if one.version != job.version or not (one.ordinal == SHARED or self._has_successor(job, one))
        ]
        for placeholder in outdated:
            placeholders.remove(placeholder)
            self._released[job.id] = None
        # Whether an allocation that waits for its turn keeps its place depends on the places of the pending ones.
        for placeholder in sorted(outdated, key=lambda one: (one.ordinal not in job.pending, _rank(one))):
            self._add(placeholder, shares_rest=placeholder.is_charged)
        if placeholders.of(job, SHARED) and all(self._has_all_it_needs(job, one) for one in self._sharers(job)):
            self.release(job, SHARED)

    def _sharers(self, job: JobRecord) -> Iterator[int]:
        """Yield the replicas that will be placed soon, and are entitled to the job's shared placeholders.

        A replica is entitled if it has run before, or if an update added it. One that never fitted is not.
        """
        shared = self._placeholders.of(job, SHARED).values()
        if all(job.delay.until_ms > one.since_ms for one in shared):
            return
        owners = self._placeholders.owners(job)  # one that is reserved elsewhere cannot use the place that it has
        if job.is_system:  # it may wait for a full node for ever, so only a place that it has there counts
            yield from owners
            return
        count = cache(lambda: min(one.count for one in shared))
        for ordinal in chain(job.pending.ready(), job.pending.in_backoff(), self._to_be_placed(job), owners):
            if self._is_coming(job, ordinal) and (job.newest_row(ordinal) != NONE or ordinal >= count()):
                yield ordinal

    def _has_all_it_needs(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether an allocation's own place suffices, and so does its own quota if the job shares any."""
        placeholders, row = self._placeholders, job.newest_row(ordinal)
        if NONE in placeholders.of(job, SHARED):
            used = self._attempts.usage(row) if row != NONE and self._attempts.is_live(row) else NOTHING
            own = places.plus(placeholders.place_of(job, ordinal, NONE), used)
            if places.minus(self._revisions.record(job, ordinal).usage, own):
                return False
        return self.is_sufficient(job, ordinal, placeholders.slot_of(job, ordinal))

    def _is_coming(self, job: JobRecord, ordinal: int) -> bool:
        """Return whether a replica has a live attempt to replace, or expects a new one."""
        row = job.newest_row(ordinal)
        is_live = row != NONE and self._attempts.is_live(row)
        return ordinal < job.replicas and (is_live or self._expects_attempt(job, ordinal))

    def is_sufficient(self, job: JobRecord, ordinal: int, slot: int) -> bool:
        """Return whether an allocation's own placeholder on a node is all that it needs beyond a live attempt there."""
        place = NOTHING if slot == NONE else self._placeholders.place_of(job, ordinal, slot)
        row = job.newest_row(ordinal)
        if row != NONE and self._attempts.is_live(row) and self._attempts.node[row] == slot:
            place = places.plus(place, self._placeholders.ledger.of_attempt(row).place)
        return places.fit_count(place, self._revisions.record(job, ordinal), 1) > 0

    def _to_be_placed(self, job: JobRecord) -> Iterator[int]:
        """Yield the allocations that will need a new placement, and may not fit in resources of their own.

        These are the non-batch allocations without a live attempt, and those whose live attempt is about to be replaced
        and has too few resources, or is on a node that the successor cannot use.
        """
        attempts, is_batch = self._attempts, job.spec.workload.kind == "batch"
        ordinals = job.ordinals[: job.admitted if is_batch else job.desired]
        rows = job.newest[ordinals]
        is_live = rows != NONE
        is_live[is_live] = attempts.are_live(rows[is_live])
        if not is_batch:
            yield from ordinals[~is_live].tolist()
        ordinals, rows = ordinals[is_live], rows[is_live]
        slots = attempts.node.gather(rows)
        is_outdated = (attempts.version.gather(rows) < job.revision_start) & job.rollout.is_active
        is_replaced = is_outdated | (attempts.stop_index.gather(rows) > 0) | np.isin(slots, list(self._nodes.draining))
        ordinals, rows, slots = ordinals[is_replaced], rows[is_replaced], slots[is_replaced]
        ready = self._nodes.capacities.ready
        is_open = np.isin(slots, [slot for slot in np.unique(slots).tolist() if ready[slot] and self.suits(job, slot)])
        is_open &= not hard(job.spec.rules.spread)  # after a scale-down, staying may break that rule
        for revision in self._sharing_revisions(job):
            is_open &= self._placeholders.ledger.suffice(rows, revision)
        yield from ordinals[~is_open].tolist()

    def _refit(self, slot: int) -> None:
        """Charge a node's placeholders afresh, highest priority first, and end those that no longer fit."""
        placeholders = self._placeholders
        before = sorted(placeholders.on[slot].values(), key=_rank)
        for placeholder in before:
            placeholders.remove(placeholder)
        for placeholder in before:
            job = self._jobs.by_number[placeholder.job]
            with WorkingOn(job.id):
                self._put(placeholder)
                after = placeholders.of(job, placeholder.ordinal).get(slot)
                if after is not None and (not after.is_charged or self._precedence.keeps_out_nominees(placeholder)):
                    placeholders.remove(after)
                    if job.is_pinned and placeholder.ordinal != SHARED and slot not in self._nodes.removed:
                        placeholders.put(replace(after, is_charged=False))
            if placeholders.of(job, placeholder.ordinal).get(slot) != placeholder:
                self._released[job.id] = None

    def _refit_quotas(self) -> None:
        """Cut down the held quota where a higher priority has taken it, or the quota was lowered."""
        placeholders, usage = self._placeholders, self._namespaces.usage
        for namespace in placeholders.namespaces():
            held, quota = placeholders.held_quota(namespace), self._namespaces.get(namespace).quota
            if any(name in held and usage.of(namespace)[name] > limit for name, limit in quota.items()):
                on_quota = sorted(placeholders.on[NONE].values(), key=_rank)
                before = [one for one in on_quota if self._jobs.by_number[one.job].namespace == namespace]
                for placeholder in before:
                    placeholders.remove(placeholder)
                for placeholder in before:
                    self._add(placeholder)
                self._jobs.unblock_events += 1


def _rank(placeholder: Placeholder) -> tuple[object, ...]:
    """Order placeholders by their claim to scarce capacity, in the same way on every replica."""
    return -placeholder.priority, not placeholder.is_charged, placeholder.ordinal == SHARED, placeholder.key


def _concurrency(spec: ResolvedJob) -> int:
    """Return how many allocations of a job run at once, apart from a surge."""
    return min(spec.replicas, spec.batch.parallelism or spec.replicas)
