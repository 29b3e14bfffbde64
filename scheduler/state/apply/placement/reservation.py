"""Apply Reserve: reserve nodes for a starving job.

Small allocations take capacity as soon as it is freed, so a gang or a large allocation could wait forever. The job that
has waited longest therefore gets the nodes that are closest to fitting it once their batch jobs end. It keeps them
until it is placed, and no later job of its priority takes them over. Each node pool has at most one reservation.

Reserved capacity is idle, so five rules limit the cost:

- Other work may use the capacity that the job will not need (`scheduler.state.capacity.spare`).
- Most large batch jobs find a gap by themselves, and get some time to do so (`ReservationPass._delay_ms`).
- In an old backlog, a *cooldown* separates the largest reservations (`ReservationPass._cooldown_ms`).
- A reservation does not wait for services, or for batch work that will not end soon (`Estimates.may_end`).
- A reservation expires if the work that it waited for has ended and the job still is not placed (`UNUSED_MS`).

The leader calls `reservation_due` periodically, and proposes a Reserve command if it would change something. The
command carries no decision. Every replica makes the decision again in `reserve`, from the state and the command's time.

The *holder* is the job that has a reservation. A *pass* is one search for a decision. A pass runs on the event loop, so
it examines only some of the jobs and nodes, and moves on to others with every *turn* of `TURN_MS`.

The same periodic command expires failure records, releases incomplete gangs and lets features update their holds.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple, TypeVar

import numpy as np
from msgspec.structs import replace

from scheduler.engine import filters
from scheduler.engine.constraints import colocation_domains, has_workload_rules
from scheduler.engine.rules.selectors import Int64s
from scheduler.engine.rules.topology_spread import hard
from scheduler.errors import JobError
from scheduler.model.commands import Reserve
from scheduler.model.containers.task import has_empty_dir
from scheduler.model.types import NO_CRON, RestartPolicy
from scheduler.state.apply.clock_steps import STEP_MS
from scheduler.state.apply.jobs import gang_lifecycle
from scheduler.state.apply.placement import checks
from scheduler.state.blame import WorkingOn
from scheduler.state.capacity import expiry, system_claims
from scheduler.state.capacity.free import FreeCapacity
from scheduler.state.capacity.holds import Hold, HoldKind, Reservation
from scheduler.state.capacity.precedence import is_stalled_before
from scheduler.state.estimates import LONG_RUN_MS, NEVER
from scheduler.state.evaluations import due_ms
from scheduler.state.results import Change, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import NONE
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of
from scheduler.state.views import cluster_view, passes_on_volumes, request_for

T = TypeVar("T")

WAITED_MS: Final = 10_000
"""The shortest wait after which a job counts as starving."""
FULL_DELAY_PERCENT: Final = 10
"""A batch job that needs this share of its pool waits for the whole delay, and a smaller one in proportion."""
MAJORITY_DELAY_DIVISOR: Final = 16
"""A job that needs more than half of its pool rarely finds a gap, so its delay is this many times shorter.

Giving all jobs that short delay turns a busy queue into first come, first served: the jobs that waited behind one
reservation then each get their own, and idle the nodes again.
"""
COOLDOWN_DELAYS: Final = 6
"""The length of a cooldown, in reservation delays. It must be much longer than it takes to drain the pool."""
UNUSED_MS: Final = 300_000
"""How long a job has to use its reservation, once the work that was in its way has ended."""
PAUSE_MS: Final = 1_800_000
"""After an unused reservation has expired, the job's wait starts again this much later."""
RESERVATIONS_MAX: Final = 16
"""How many pools can have a reservation at once. Every pass and every scheduling cycle examines them all."""
JOBS_MAX: Final = 256
"""Pending jobs examined per pass."""
CLASSES_MAX: Final = 4
"""The page size for classes of equivalent jobs. See `ReservationPass._pages`."""
DOMAINS_MAX: Final = 2
"""The page size for the topology domains of a gang with pod affinity."""
TURN_MS: Final = 5_000
"""How often passes move on to other pages of jobs, domains and nodes."""
NODES_MAX: Final = 64
"""The page size for nodes. A page has one more node for each allocation that needs a hold."""


def reserve(store: StateStore, index: int, command: Reserve) -> Result:
    """Refresh failure records, release incomplete gangs and unused placeholders, and reserve for a starving job."""
    store.failures.refresh(command.time_ms)
    changes: list[Change] = []
    try:
        for gang, action in _gang_actions(store, command.time_ms):
            with WorkingOn(gang.id):
                changes += gang_lifecycle.apply_gang_action(store, gang, action, index, command.time_ms)
        for job, unused in list(expiry.unused(store, command.time_ms, excluded_nodes)):
            for placeholder in unused:
                store.placeholders.remove(placeholder)
            store.jobs.unblock_events += 1
            changes.append(("hold-released", {"index": index, "job": job.id}))
        for feature in store.features:
            changes.extend(feature.refresh(index, command.time_ms))
        decision = ReservationPass(store, command.time_ms, command.delay_ms).decide()
    except JobError:  # raised only while deciding; the leader's controller hits the same error and quarantines the job
        decision = Decision()
    if decision.expiring is not None:
        store.holds.expiry_ms[decision.expiring.number] = decision.expiry_ms
    if decision.given_up is not None:
        with WorkingOn(decision.given_up.id):
            store.holds.release(decision.given_up, (HoldKind.RESERVATION,))
        changes.append(("hold-released", {"index": index, "job": decision.given_up.id}))
    if (reservation := decision.replacement) is not None:
        nodes = sorted(dict.fromkeys(store.nodes.names[hold.slot] for hold in reservation.holds))
        fields = {
            "index": index,
            "job": reservation.job.id if nodes else "",
            "nodes": nodes,
            "pool": reservation.job.spec.pool,
        }
        with WorkingOn(reservation.job.id):
            store.holds.reserve(reservation)
        changes.append(("reserve", fields))
    return Result(index=index, changes=tuple(changes))


def reservation_due(store: StateStore, now_ms: int, delay_ms: int = 0) -> Reserve | None:
    """Return the Reserve command to propose at `now_ms` (Unix milliseconds), if any. See `Reserve.delay_ms`."""
    return ReservationPass(store, now_ms, delay_ms).command()


class Decision(NamedTuple):
    """The change that one pass makes to the reservations. The defaults change nothing.

    Attributes:
        replacement: The new reservation of a pool. One without holds ends the current one.
        given_up: A job whose reservation ends because it cannot be met.
        expiring: A job whose reservation will expire at the Unix time `expiry_ms` unless it is used.
    """

    replacement: Reservation | None = None
    given_up: JobRecord | None = None
    expiring: JobRecord | None = None
    expiry_ms: int = 0


class ReservationPass:
    """One pass of the reservation controller. It only reads the state.

    Time affects the choice of a reservation only through `_is_reached` and `_pages`. They record when the same state
    could give another choice, so that a replay can skip the passes in between.

    Attributes:
        next_ms: The earliest Unix time that this pass found to be in the future.
        turns: After how many turns the pages that this pass examined come up again.
    """

    def __init__(self, store: StateStore, now_ms: int, delay_ms: int) -> None:
        self._store = store
        self._now_ms = now_ms
        self._delay_max_ms = delay_ms
        self._capacity_of = cache(store.precedence.total_capacity)
        self.next_ms = NEVER
        self.turns = 1

    def command(self) -> Reserve | None:
        """Return the command to propose, or None if it would change nothing."""
        store, now_ms = self._store, self._now_ms
        # Evaluate both, so that a JobError in either reaches the controller.
        actions, decision = list(_gang_actions(store, now_ms)), self.decide()
        is_due = bool(actions) or decision != Decision() or store.failures.is_outdated(now_ms)
        is_due = is_due or any(feature.needs_refresh(now_ms) for feature in store.features)
        has_unused = any(expiry.unused(store, now_ms, excluded_nodes))
        return Reserve(now_ms, self._delay_max_ms) if has_unused or is_due else None

    def decide(self) -> Decision:
        """Decide on at most one change to the reservations. Further changes are left to the next pass.

        In order of precedence:

        1. End a reservation that has expired or can no longer be met. Another job may get one in the same step.
        2. Make a reservation for a starving job, which may replace the reservation of its pool.
        3. Set the expiry time of a reservation whose nodes are clear, in case its job never uses them.
        """
        store = self._store
        reservations, decision = store.holds.reservations(), Decision()
        for current in reservations:
            holder, first_hold = current.job, current.holds[0]
            expiry_ms = store.holds.expiry_ms.get(holder.number, 0)
            is_expiring = expiry_ms > first_hold.since_ms  # otherwise the time is that of an earlier reservation
            expiry_ms = store.blind_time.deadline_ms(expiry_ms - UNUSED_MS, UNUSED_MS)
            with store.jobs.guard(holder, "reserving capacity"):
                gives_up = (is_expiring and self._is_reached(expiry_ms)) or not self._can_be_met(current)
                is_drained = _is_drained(store, current, self._now_ms)
            if gives_up:
                others = [other for other in reservations if other is not current]
                return Decision(self._choose(others) or Reservation(holder, ()), given_up=holder)
            if is_drained and not is_expiring:  # backfilled work may run until the reservation's start
                decision = Decision(expiring=holder, expiry_ms=max(self._now_ms, first_hold.start_ms) + UNUSED_MS)
        successor = self._choose(reservations)
        return decision if successor is None else Decision(successor)

    def _can_be_met(self, reservation: Reservation) -> bool:
        """Return whether the holder can still use its reservation, and the reserved nodes will have room for it."""
        store, job = self._store, reservation.job
        ordinals = [hold.ordinal for hold in reservation.holds]
        if store.holds.has_bookings(job) or not _may_be_placed(store, job, ordinals):
            return False
        if not np.isin([hold.slot for hold in reservation.holds], _nearest_nodes(store, job)).all():
            return False
        may_end = partial(self._may_end, _waiting_since_ms(store, job, ordinals))
        return _will_fit(store, reservation, may_end, self._now_ms)

    def _may_end(self, waiting_since_ms: int, row: int) -> bool:
        return self._store.estimates.may_end(row, waiting_since_ms, self._is_reached)

    def _choose(self, current: Sequence[Reservation]) -> Reservation | None:
        """Return a reservation for the first starving job for which nodes can be found, or None.

        If the job's pool already has one of the `current` reservations, the job must be entitled to take it over.
        """
        store = self._store
        jobs, turns = self._pages(self._pending_jobs(current), size=JOBS_MAX // 2, outer_turns=1)
        classes, turns = self._pages(self._starving_classes(jobs), CLASSES_MAX, turns)
        for job, ordinals in classes:
            replaced = [reservation for reservation in current if reservation.concerns(job.spec.pool)]
            if len(current) - len(replaced) >= RESERVATIONS_MAX:
                continue
            with store.jobs.guard(job, "reserving capacity"):
                holds = self._find_holds(job, ordinals, turns)
                if holds is None:
                    continue
                reservation = _reservation_of(store, job, holds, self._now_ms, self._cooldown_ms(job, ordinals))
                if all(_may_take_over(store, reservation, other) for other in replaced):
                    return reservation
        return None

    def _find_holds(self, job: JobRecord, ordinals: list[int], turns: int) -> tuple[Hold, ...] | None:
        """Return holds for the job's next allocations, or None if the examined nodes will not have room for them.

        `turns` is the length of the caller's rotation. See `_pages`.
        """
        store = self._store
        if job.spec.gang and store.uses_plugins(job):
            return None  # nothing tells which nodes a plugin's filter accepts
        if _members_constrain_each_other(job):
            with store.placeholders.lent(job, ordinals):
                return self._find_holds_within_rules(job, ordinals, turns)
        choices = [ordinals]
        if job.is_pinned and not job.spec.gang:
            # Each allocation needs its own node. The first one's node may never have room, so try others too.
            others, turns = self._pages(sorted(_pending_ordinals(store, job))[1:], size=1, outer_turns=turns)
            choices += [[other] for other in others if self._is_reached(due_ms(job, store.attempts, other) or 0)]
        for choice in choices:
            with store.placeholders.lent(job, choice):
                slots, _ = self._pages(_usable_nodes(store, job, choice[0]), NODES_MAX + len(choice), turns)
            if store.uses_plugins(job):
                # Apply cannot run a plugin's filter, but the filter must have rejected the nodes that have room now.
                slots = [slot for slot in slots if FreeCapacity(store.nodes, store.attempts, slot).check(job)]
            may_end = partial(self._may_end, _waiting_since_ms(store, job, choice))
            if holds := _holds_on(store, job, choice, slots, may_end, self._now_ms):
                return holds
        return None

    def _find_holds_within_rules(self, job: JobRecord, ordinals: list[int], turns: int) -> tuple[Hold, ...] | None:
        """Like `_find_holds`, for a gang with required pod affinity, anti-affinity or spread."""
        store = self._store
        may_end = partial(self._may_end, _waiting_since_ms(store, job, ordinals))
        domains, turns = self._pages(_colocation_domains(store, job), DOMAINS_MAX, turns)
        for domain in domains:
            slots, _ = self._pages(_interleaved(store, job, domain), NODES_MAX + len(ordinals), turns)
            room = {slot: _eventual_fit_count(store, job, slot, len(ordinals), may_end, self._now_ms) for slot in slots}
            if holds := _holds_within_rules(store, job, ordinals, room):
                return holds
        return None

    def _pending_jobs(self, current: Sequence[Reservation]) -> list[JobRecord]:
        """Return the pending jobs that are old enough to be starving, highest priority first and then oldest first.

        Jobs that rank behind the holder of their pool's reservation, or wait for its cooldown, are left out. There may
        be tens of thousands of pending jobs, so the expensive checks are left to `_starving_classes`.
        """
        rivals = [self._store.jobs.by_id[name] for name in self._store.jobs.pending]
        for held in current:
            rivals = [job for job in rivals if not held.concerns(job.spec.pool) or _precedes(job, held.job)]
        for pool, cooldown in self._store.holds.cooldowns.items():
            # The delay may have been shortened since the cooldown began.
            if not self._is_reached(min(cooldown.until_ms, cooldown.since_ms + COOLDOWN_DELAYS * self._delay_max_ms)):
                rivals = [job for job in rivals if job.spec.pool != pool or not is_delayed(self._store, job)]
        waiting = (job for job in rivals if self._is_reached(_began_ms(job) + WAITED_MS))
        return sorted(waiting, key=lambda job: (-job.spec.priority, _began_ms(job), job.number))

    def _starving_classes(self, jobs: Sequence[JobRecord]) -> list[tuple[JobRecord, list[int]]]:
        """Return each starving job with the ordinals to reserve for, highest priority and longest wait first.

        Jobs that fit on the same nodes form a class. Only the first job of a class is listed, so that many copies of a
        job that fits nowhere do not use up the pass.
        """
        store, overdue = self._store, []
        nominated = dict.fromkeys(job.number for job, _ in store.precedence.nominations())
        claimants = system_claims.claimants(store)
        for job in chain.from_iterable(map(store.revisions.waiting, jobs)):
            with store.jobs.guard(job, "reserving capacity"):
                if job.number in nominated or job.stored in claimants or store.holds.has_bookings(job):
                    continue  # capacity is already set aside for it
                ordinals = _next_ordinals(store, job)
                since_ms = _waiting_since_ms(store, job, ordinals)
                delay_ms = max(WAITED_MS, self._delay_ms(job, len(ordinals)))
                if self._is_reached(since_ms + delay_ms) and _may_be_placed(store, job, ordinals):
                    overdue.append((-job.spec.priority, since_ms, job.number, ordinals))
        classes: dict[Hashable, tuple[JobRecord, list[int]]] = {}
        for _, _, number, ordinals in sorted(overdue):
            job = store.revisions.planned(store.jobs.by_number[number], ordinals[0])
            with store.jobs.guard(job, "reserving capacity"):
                is_unique = (
                    job.is_pinned or job.replaces or store.jobs.depends_on_workloads(job) or store.failures.of(job)
                )
                fit = job.feasibility_key, len(ordinals), job.spec.priority, job.spec.preemption
                key = (number, job.revision_start, job.replaces) if is_unique or store.uses_plugins(job) else fit
                classes.setdefault(key, (job, ordinals))
        return list(classes.values())

    def _delay_ms(self, job: JobRecord, count: int) -> int:
        """Return how long `count` allocations must try to find room before they may get a reservation.

        The delay grows with the share of the pool that they need, because a larger reservation idles more capacity.
        See `FULL_DELAY_PERCENT` and `MAJORITY_DELAY_DIVISOR`.
        """
        if not is_delayed(self._store, job):
            return 0
        share_ms = self._share_ms(job, count)
        if 2 * share_ms > self._delay_max_ms:
            return self._delay_max_ms // MAJORITY_DELAY_DIVISOR
        return min(self._delay_max_ms, share_ms * 100 // FULL_DELAY_PERCENT)

    def _share_ms(self, job: JobRecord, count: int) -> int:
        """Return the dominant share of `count` allocations, scaled so that the whole pool is the longest delay."""
        total, longest_ms = self._capacity_of(job.spec.pool), self._delay_max_ms
        shares_ms = [
            longest_ms * count * amount // total[name] for name, amount in job.usage.items() if total.get(name)
        ]
        return max(shares_ms, default=0)

    def _cooldown_ms(self, job: JobRecord, ordinals: Sequence[int]) -> int:
        """Return the length of the cooldown that is to follow a reservation made now for these allocations.

        In a backlog that is older than the longest delay, every job is overdue. One reservation would follow another,
        which is first come, first served, and the idle capacity would make the backlog older still. During a cooldown,
        jobs start as they fit. A reservation for less than half of the pool needs none, as it leaves them the rest.

        The cooldown ends for the whole pool at once, so the job that has waited longest is next. Restarting each job's
        own delay instead would let a stream of jobs with short delays starve those with long ones.
        """
        store, longest_ms = self._store, self._delay_max_ms
        if not is_delayed(store, job) or 2 * self._share_ms(job, len(ordinals)) < longest_ms:
            return 0
        is_backlog_old = self._is_reached(_waiting_since_ms(store, job, ordinals) + longest_ms)
        return COOLDOWN_DELAYS * longest_ms if is_backlog_old else 0

    def _is_reached(self, time_ms: int) -> bool:
        """Return whether a Unix time has been reached. If not, record in `next_ms` when the answer will change."""
        if time_ms > self._now_ms:
            self.next_ms = min(self.next_ms, time_ms)
        return time_ms <= self._now_ms

    def _pages(self, items: list[T], size: int, outer_turns: int) -> tuple[list[T], int]:
        """Select the items that this pass examines: the first page of `size` items, and one other page.

        Paging bounds the work of a pass. The other page rotates with time, so that jobs or nodes at the front that
        never fit cannot hide the rest. With pages A to D, successive turns examine AB, AC, AD, AB and so on.

        Rotations nest like the digits of a counter: jobs, then their classes, then nodes. This one advances only when
        the enclosing ones have gone round, which takes `outer_turns`. Every combination is thus examined eventually.

        Returns:
            The selected items, and the turns that a full rotation takes: the `outer_turns` of a nested rotation.
        """
        other_pages = max(1, (len(items) - 1) // size)
        turn = self._now_ms // TURN_MS
        page = 1 + (turn // outer_turns) % other_pages
        start = page * size
        rotation_turns = outer_turns * other_pages
        self.turns = max(self.turns, rotation_turns)
        return items[:size] + items[start : start + size], rotation_turns


def is_delayed(store: StateStore, job: JobRecord) -> bool:
    """Return whether the reservation delay and cooldowns apply to a job."""
    spec = job.spec
    if spec.workload.kind != "batch" or store.nodes.by_priority.any_below(spec.priority):
        return False
    # Waiting is pointless in three cases. A periodic job's next run would restart its wait. A gang that runs in
    # part is soon requeued. And while there are bookings, they leave no gaps to find.
    return not (spec.cron != NO_CRON or (spec.gang and job.live) or store.holds.has_bookings())


def _precedes(job: JobRecord, holder: JobRecord) -> bool:
    """Return whether a job has a higher priority than the holder, or the same and was created earlier."""
    return (-job.spec.priority, job.number) < (-holder.spec.priority, holder.number)


def _may_take_over(store: StateStore, rival: Reservation, current: Reservation) -> bool:
    """Return whether the reservation of a job that `_precedes` the holder may replace the current one.

    A higher priority always may. At the same priority, the rival must have waited at least as long as the holder. It
    must also have running work in its way. Otherwise it would merely take the capacity that was cleared for the holder.
    """
    if rival.job.spec.priority > current.job.spec.priority:
        return True
    rival_ms = _waiting_since_ms(store, rival.job, _next_ordinals(store, rival.job))
    holder_ms = _waiting_since_ms(store, current.job, _next_ordinals(store, current.job))
    return rival_ms <= holder_ms and not _is_drained(store, rival, rival.holds[0].since_ms)


def _is_drained(store: StateStore, reservation: Reservation, now_ms: int) -> bool:
    """Return whether the batch work that a reservation was waiting for has ended.

    Attempts that were placed after the reservation do not count. They were allowed to ignore it, for example because of
    a higher priority, and more may keep coming. `STEP_MS` is a margin for the clocks of the replicas that placed them.
    """
    later_ms = reservation.holds[0].since_ms + STEP_MS
    return _will_fit(store, reservation, may_end=lambda row: store.attempts.placed_ms[row] > later_ms, now_ms=now_ms)


def _waiting_since_ms(store: StateStore, job: JobRecord, ordinals: Sequence[int]) -> int:
    """Return the Unix time from which these allocations count as waiting.

    The wait starts again when any allocation of the job is placed, and when an attempt or a backoff of these
    allocations ends. If the job has let a reservation expire, the wait starts again after `PAUSE_MS`.
    """
    times_ms = [_began_ms(job), _last_progress_ms(store, job, ordinals)]
    times_ms += [store.attempts.ended_ms[row] for row in map(job.newest_row, ordinals) if row != NONE]
    if expiry_ms := store.holds.expiry_ms.get(job.number, 0):
        times_ms.append(expiry_ms + PAUSE_MS)
    return max(times_ms)


def _members_constrain_each_other(job: JobRecord) -> bool:
    """Return whether the nodes that a gang's member may use can depend on where the others go."""
    affinity = job.spec.rules.pod_affinity
    return job.spec.gang and bool(affinity.required or affinity.required_anti or hard(job.spec.rules.spread))


def _colocation_domains(store: StateStore, job: JobRecord) -> list[list[int]]:
    """Group the `_nearest_nodes` by the topology domain that pod affinity makes a gang's members share.

    Without such affinity, all nodes form one group.
    """
    view = cluster_view(store, ())
    request = request_for(job, view.resources)
    topologies = colocation_domains(filters.node_metadata(view), request, store.jobs.workloads)
    slots_by_domain: dict[tuple[int, ...], list[int]] = {}
    for slot in _nearest_nodes(store, job).tolist():
        domain = tuple([domain_of.item(slot) for domain_of in topologies])
        slots_by_domain.setdefault(domain, []).append(slot)
    return list(slots_by_domain.values())


def _interleaved(store: StateStore, job: JobRecord, slots: list[int]) -> list[int]:
    """Order nodes round-robin by the domains that a gang must spread over.

    Otherwise all nodes of a page might be in one zone, where the gang's rules allow only some of its members.
    """
    keys = [term.topology_key for term in job.spec.rules.pod_affinity.required_anti]
    keys += [constraint.topology_key for constraint in hard(job.spec.rules.spread)]
    rank_in_domain = dict.fromkeys(slots, 0)
    for key in dict.fromkeys(keys):
        seen = Counter[int]()
        for slot, domain in zip(slots, store.nodes.topology().domains(key)[slots].tolist(), strict=True):
            seen[domain] += 1
            rank_in_domain[slot] = max(rank_in_domain[slot], seen[domain])
    return sorted(slots, key=rank_in_domain.__getitem__)


def _holds_within_rules(
    store: StateStore, job: JobRecord, ordinals: list[int], room: dict[int, int]
) -> tuple[Hold, ...] | None:
    """Give each member of a gang the first node that its rules allow beside the earlier members, or return None.

    `room` says by slot how many members will fit.
    """
    if sum(room.values()) < len(ordinals):
        return None
    view, workloads = cluster_view(store, ()), store.jobs.workloads
    request = request_for(job, view.resources)
    slots, room_left = np.array(list(room)), np.array(list(room.values()))
    holds = []
    with ExitStack() as undo:
        for ordinal in ordinals:
            is_usable = room_left > 0
            for domain_filter in chain.from_iterable(filters.workload_filters(view, request)):
                is_usable &= domain_filter.node_mask()[slots]
            if not is_usable.any():
                return None
            first = is_usable.argmax()
            room_left[first] -= 1
            slot = int(slots[first])
            holds.append(Hold(HoldKind.RESERVATION, slot, ordinal, job.version, store.nodes.entries[slot].generation))
            # Count the member as running there until this function returns, so that the next member's rules see it.
            workloads.add(job.planned_group, slot)
            undo.callback(workloads.add, job.planned_group, slot, -1)
    return tuple(holds)


def _usable_nodes(store: StateStore, job: JobRecord, ordinal: int) -> list[int]:
    """Return the `_nearest_nodes` that an allocation's volumes, pod affinity and spread constraints allow now."""
    view, slots = cluster_view(store, ()), _nearest_nodes(store, job, excluded_nodes(store, job))
    if job.is_system:
        slots = slots[slots == job.system_slots[ordinal]]
    if job.is_pinned:
        slots = slots[filters.volumes_mask(view, store.volumes.rule(claims_of(job.spec.workload, ordinal)))[slots]]
    for domain_filter in chain.from_iterable(filters.workload_filters(view, request_for(job, view.resources))):
        slots = slots[domain_filter.node_mask()[slots]]
    return list(slots.tolist())


def bookings_in_the_way(store: StateStore, now_ms: int, select: Callable[[JobRecord], bool]) -> list[JobRecord]:
    """Return the selected jobs whose bookings alone keep a starving job off its reserved nodes, oldest first."""
    numbers: dict[int, None] = {}
    for reservation in store.holds.reservations() if store.holds.has_bookings() else ():
        if reservation.job.number not in store.holds.due_ms:
            with WorkingOn(reservation.job.id):
                numbers |= dict.fromkeys(_booked_ahead_of(store, reservation, now_ms, select))
    return [store.jobs.by_number[number] for number in sorted(numbers)]


def _booked_ahead_of(
    store: StateStore, reservation: Reservation, now_ms: int, select: Callable[[JobRecord], bool]
) -> Iterator[int]:
    """Yield the numbers of the selected jobs with bookings on a reserved node where only bookings are in the way."""
    holds, job = store.holds, reservation.job
    outranks = store.precedence.outranking(job)

    def is_selected(number: int) -> bool:
        return select(store.jobs.by_number[number]) and outranks(number)

    for slot, count in Counter(hold.slot for hold in reservation.holds).items():
        free = FreeCapacity(store.nodes, store.attempts, slot)
        if free.check(job, count) is None:
            free.take(store.precedence.booked_against(job, slot, now_ms, is_selected))
            if free.check(job, count) is not None:
                yield from (holder.number for holder, _ in holds.bookings_on(slot, NEVER, is_selected))


def _gang_actions(store: StateStore, now_ms: int) -> Iterator[tuple[JobRecord, gang_lifecycle.GangAction]]:
    """Yield due actions lazily, least important gang first: the capacity that it releases may complete the next."""
    gangs = [store.jobs.by_number[number] for number in store.jobs.gangs]
    for job in sorted(gangs, key=lambda job: (job.spec.priority, -job.number)):
        with store.jobs.guard(job, "checking its gang"):
            action = gang_lifecycle.next_gang_action(store, job, now_ms, partial(_may_fit, store, job))
        if action is not None:
            yield job, action


def _may_fit(store: StateStore, job: JobRecord, ordinals: list[int]) -> bool:
    """Return whether a gang's missing members can expect capacity, through preemption or when batch work ends."""
    may_preempt = job.spec.preemption != "Never" and store.nodes.by_priority.any_below(job.spec.priority)
    return may_preempt or _choose_nodes(store, job, ordinals) is not None


def excluded_nodes(store: StateStore, job: JobRecord, unusable: Sequence[int] = ()) -> list[int]:
    """Return the nodes that the job must not use now, even if no other node has free capacity.

    A job with limited retries does not spend them where it keeps failing, as long as another node will have capacity
    once its batch work finishes. It does not count on the `unusable` nodes for that.

    A job that restarts with an ``emptyDir`` avoids only a suspected node. No job avoids a node on which such a volume
    awaits the next attempt.
    """
    has_limit = max(job.spec.backoff_limit, job.spec.retries_per_allocation) >= 0
    if job.spec.gang or not (has_limit or job.policy is RestartPolicy.NEVER):
        return []
    slots = [] if job.is_pinned else store.failures.repeated(job)
    if slots and has_empty_dir(job.spec.workload.task):
        if job.policy is not RestartPolicy.NEVER:
            slots = [slot for slot in slots if store.failures.suspects_node(job, slot)]
        rows = map(job.newest_row, store.placeholders.owners(job))
        ended = (row for row in rows if row != NONE and not store.is_live(row))
        with_volumes = {store.attempts.node[row]: None for row in ended if passes_on_volumes(store, row, job.spec)}
        slots = [slot for slot in slots if slot not in with_volumes]
    return slots if slots and _choose_nodes(store, job, [0], [*slots, *unusable]) is not None else []


def _reservation_of(
    store: StateStore, job: JobRecord, holds: Sequence[Hold], now_ms: int, cooldown_ms: int = 0
) -> Reservation:
    start_ms = _start_ms(store, job, holds, now_ms)
    timed = (replace(hold, start_ms=start_ms, since_ms=now_ms, cooldown_ms=cooldown_ms) for hold in holds)
    return Reservation(job, tuple(timed))


def _start_ms(store: StateStore, job: JobRecord, reserved: Sequence[Hold], now_ms: int) -> int:
    """Return when the reserved nodes are expected to have room, or 0 if that depends on work without an estimate."""
    estimates, start_ms = store.estimates, now_ms
    for slot, count in Counter(hold.slot for hold in reserved).items():
        lacking = count * np.array(estimates.need(job)) - estimates.free(slot)
        for row in (job.newest_row(hold.ordinal) for hold in reserved if job.replaces):
            if row != NONE and store.attempts.node[row] == slot:
                lacking -= estimates.held_by(row)
        ends = (
            (now_ms if _is_victim(store, job, row) else estimates.expected_end_ms(row, now_ms), row)
            for row in store.nodes.rows[slot]
        )
        for end_ms, row in sorted(ends):
            if (lacking <= 0).all():
                break
            if end_ms >= NEVER:
                return 0
            lacking, start_ms = lacking - estimates.held_by(row), max(start_ms, end_ms)
    # Jobs backfill until then, even if the work in the way ends long before its estimate.
    return min(start_ms, now_ms + LONG_RUN_MS)


def _will_fit(store: StateStore, reservation: Reservation, may_end: Callable[[int], bool], now_ms: int) -> bool:
    """Return whether a reservation can still be met. A higher-priority service may have taken its capacity."""
    job, reserved = reservation.job, Counter(hold.slot for hold in reservation.holds)
    ordinals = [hold.ordinal for hold in reservation.holds]
    with store.jobs.guard(job, "reserving capacity"), store.placeholders.lent(job, ordinals):
        return all(
            _eventual_fit_count(store, job, slot, count, may_end, now_ms) == count for slot, count in reserved.items()
        )


def starving(
    store: StateStore, time_ms: int, only: Callable[[JobRecord], bool]
) -> Iterator[tuple[JobRecord, list[int]]]:
    """Yield each starving job with the ordinals to place together, highest priority first and then oldest first.

    This is a simpler test than that of `ReservationPass`. It leaves out pinned jobs, jobs with pod affinity or spread,
    and the jobs that `only` rejects.
    """
    since_ms = time_ms - WAITED_MS
    jobs, overdue = store.jobs, list[tuple[int, int, int]]()
    for name in jobs.pending:  # there may be tens of thousands
        job = jobs.by_id[name]
        if (
            (began_ms := _began_ms(job)) <= since_ms
            and not has_workload_rules(job.spec.rules)
            and not job.is_pinned
            and not store.holds.has_bookings(job)
            and only(job)
        ):
            overdue.append((-job.spec.priority, began_ms, job.number))
    nominated = dict.fromkeys(job.number for job, _ in store.precedence.nominations())
    oldest = (jobs.by_number[number] for _, _, number in heapq.nsmallest(JOBS_MAX, overdue))
    for job in chain.from_iterable(map(store.revisions.waiting, oldest)):
        if job.number in nominated:
            continue  # it is already waiting for victims to exit
        if store.uses_plugins(job):
            continue  # a plugin's filter might reject the nodes
        ordinals = _next_ordinals(store, job)
        if _last_progress_ms(store, job, ordinals) <= since_ms and _may_be_placed(store, job, ordinals):
            yield job, ordinals


def _pending_ordinals(store: StateStore, job: JobRecord) -> Iterator[int]:
    """Yield the pending allocations of a record's revision, whether they are ready or in backoff.

    Neither their order nor which of them are ready is replicated, so a decision must not depend on either.
    """
    return store.revisions.among(job, chain(job.pending.ready(), job.pending.in_backoff()))


def _next_ordinals(store: StateStore, job: JobRecord) -> list[int]:
    """Return the pending allocations to place together."""
    pending = _pending_ordinals(store, job)
    return sorted(pending) if job.spec.gang else [min(pending)]


def _last_progress_ms(store: StateStore, job: JobRecord, ordinals: Sequence[int]) -> int:
    """Return the later of the job's last placement and the end of these allocations' backoff."""
    rows = job.newest[job.newest != NONE]
    placed_ms = int(store.attempts.placed_ms.gather(rows).max()) if len(rows) else 0
    return max([placed_ms, *(due_ms(job, store.attempts, ordinal) or 0 for ordinal in ordinals)])


def _may_be_placed(store: StateStore, job: JobRecord, ordinals: Sequence[int]) -> bool:
    """Return whether these allocations have quota and, for a gang, no member is still stopping."""
    if job.spec.gang and store.has_stopping_member(job):
        return False  # the reservation would cover only part of the gang
    return store.placeholders.has_quota(job, ordinals)


def _began_ms(job: JobRecord) -> int:
    """Return when the job was submitted or its current run was due."""
    due_ms, submitted_ms = job.runs.due_ms, job.status.time_ms
    return due_ms if due_ms > submitted_ms else submitted_ms


def _choose_nodes(
    store: StateStore, job: JobRecord, ordinals: list[int], excluded: Sequence[int] = ()
) -> tuple[Hold, ...] | None:
    """Choose nodes for all these allocations, or return None."""
    return _holds_on(store, job, ordinals, _nearest_nodes(store, job, excluded)[: NODES_MAX + len(ordinals)].tolist())


def _nearest_nodes(store: StateStore, job: JobRecord, excluded: Sequence[int] = ()) -> Int64s:
    """Return the nodes on which the job would fit if they were empty. The node that lacks the least comes first."""
    nodes = cluster_view(store, ())
    request = request_for(job, nodes.resources)
    if request.needs_unknown_resource(nodes):
        return np.zeros(0, dtype=np.int64)
    fits, shortfall = nodes.ready & filters.large_enough(nodes, request.need), np.zeros(len(nodes), dtype=np.int64)
    fits[list(excluded)] = False
    for mask in filters.static_masks(nodes, request):
        fits &= mask
    for total, used, need in zip(nodes.capacity, nodes.used, request.need, strict=True):
        if need:
            fits &= total >= need
            # Scale a large request to about 1024 units, so that bytes of memory do not outweigh millicores.
            shortfall += np.clip(need - (total - used), 0, need) // max(1, need >> 10)
    return np.flatnonzero(fits)[np.argsort(shortfall[fits], kind="stable")]


def _holds_on(
    store: StateStore,
    job: JobRecord,
    ordinals: list[int],
    slots: Sequence[int],
    may_end: Callable[[int], bool] | None = None,
    now_ms: int = 0,
) -> tuple[Hold, ...] | None:
    """Return holds for all these allocations on the first nodes that will have room, or None."""
    reserved: list[Hold] = []
    for slot in slots:
        generation = store.nodes.entries[slot].generation
        remaining = ordinals[len(reserved) :]
        with store.placeholders.lent(job, ordinals if job.per_node.get(slot) or slot in store.placeholders.on else ()):
            fitting = remaining[: _eventual_fit_count(store, job, slot, len(remaining), may_end, now_ms)]
        reserved += [Hold(HoldKind.RESERVATION, slot, ordinal, job.version, generation) for ordinal in fitting]
        if len(reserved) == len(ordinals):
            return tuple(reserved)
    return None


def _eventual_fit_count(
    store: StateStore, job: JobRecord, slot: int, limit: int, may_end: Callable[[int], bool] | None, now_ms: int
) -> int:
    """Return how many of the job's allocations, up to `limit`, fit on a node once its temporary work has ended.

    Stopping attempts always count as ending. Without `may_end`, so do all batch attempts. With it, only the batch
    attempts whose rows it accepts do, and also the attempts that the job may preempt. `now_ms` decides which claims of
    system jobs have lapsed. At 0, none has.
    """
    leaving = []
    for row in store.nodes.rows[slot]:
        owner = store.job_of(row)
        # The gang's own running members will not end, because they wait for the missing ones.
        ends = owner.spec.workload.kind == "batch" and not (owner is job.stored and job.spec.gang)
        if may_end is not None:
            ends = _is_victim(store, job, row) or (ends and may_end(row) and not is_stalled_before(owner, job))
        if ends or store.attempts.stop_index[row]:
            leaving.append(row)
    claims = {}
    if system_claims.is_preceded_on(store, job, slot):
        with store.placeholders.ledger.suspended(slot):
            claims = system_claims.respected_by(store, job, slot, checks.system_claims_on(store, slot, now_ms), now_ms)
    return store.precedence.eventual_fit_count(job, slot, leaving, limit, claims.values())


def _is_victim(store: StateStore, job: JobRecord, row: int) -> bool:
    """Return whether the job can count on preempting an attempt."""
    if store.attempts.priority[row] >= job.spec.priority:
        return False
    return store.precedence.may_preempt(job, store.job_of(row))
