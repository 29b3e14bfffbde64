"""Mutations of the scheduler's replicated state: plan checks, status reports, rollouts, locks and sharding."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from weakref import WeakKeyDictionary

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from cluster.sharding import Ring, position
from scheduler.engine.rules.resources import port_key
from scheduler.fsm import FSM
from scheduler.model.applications import Member
from scheduler.model.commands import AllocationStatus, Command, Placement, ReleaseLock
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.rollout import Fleet, Step, _surge, next_step
from scheduler.model.types import UpdatePolicy
from scheduler.model.volumes import AssignedVolume, VolumeState
from scheduler.replication.versions import VersionGate
from scheduler.state.apply.nodes.attributes import _eviction_deadlines
from scheduler.state.apply.placement import reservation
from scheduler.state.apply.placement.plan_apply import check_job
from scheduler.state.apply.placement.preemption import Rejection
from scheduler.state.claims import Claim
from scheduler.state.holds import Holds, Reservation, RestartHold
from scheduler.state.pages import Int64s
from scheduler.state.restart_holds import RestartHolds
from scheduler.state.results import JobResult, LockResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_STOPPABLE, NONE, RUNNING_CODE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, Revision
from scheduler.state.tables.locks import LockTable, SessionTable
from scheduler.state.tables.nodes import Subnets
from scheduler.state.tables.services import DynamicPorts, ServiceTable
from scheduler.state.tables.volumes import Claims, VolumeTable

_apply = FSM._apply
_order_stop_rows = StateStore.order_stop_rows
_order_stops = StateStore.order_stops
_note_started = StateStore.note_started
_inherit_from = StateStore._inherit_from


def capacity_unchecked(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, others: int | None = 0
) -> Rejection | None:
    """`plan-not-rechecked`: commit a placement without rechecking the node's capacity."""
    known = placement.node in store.nodes.slot_of
    taken = known and any(store.nodes.slot_of[placement.node] in store.nodes.port_holders.get(p, ()) for p in job.ports)
    return None if known and not taken else ("no-such-node", "the node is not registered")


def any_submission_places(result: JobResult) -> bool:
    """`losing-submission-places`: apply a submission's plan even if another entry created the job."""
    return True


def any_job_takes_over(self: reservation.ReservationPass, current: Sequence[Reservation]) -> Reservation | None:
    """`reservation-taken-over`: pass the reservation to any other job that has waited."""
    store, now_ms = self._store, self._now_ms
    for job, ordinals in reservation.starving(store, now_ms, lambda job: all(job is not held.job for held in current)):
        if holds := reservation._choose_nodes(store, job, ordinals):
            return reservation._reservation_of(store, job, holds, now_ms)
    return None


def nothing_booked(self: Holds, job: JobRecord, slot: int, now_ms: int, select: object) -> list[Claim]:
    """`bookings-ignored`: let any job take booked capacity."""
    return []


def nothing_held(self: RestartHolds, slot: int) -> list[RestartHold]:
    """`restart-holds-ignored`: let any job take an allocation's capacity between two of its attempts."""
    return []


def fallback_unchecked(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, ring_epoch: int
) -> Placement | None:
    """`spare-not-rechecked`: use the first fallback node without rechecking its capacity."""
    if check_job(store, job, ordinal, placement) is not None:
        return None
    others = [replace(placement, node=node, node_generation=known, spares=()) for node, known in placement.spares]
    return next((other for other in others if capacity_unchecked(store, job, ordinal, other) is None), None)


def cpus_freed_at_once(self: StateStore, job: JobRecord, first: int, index: int) -> None:
    """`cpus-freed-at-stop`: free exclusive CPUs as soon as their job is stopped or scaled down."""
    _order_stops(self, job, first, index)
    for row in job.newest[first:].tolist():
        if row != NONE and (cpus := self.attempts.cpus.get(row)):
            self.nodes.cpus.release(self.attempts.node[row], cpus)
            self.attempts.cpus.discard(row)


def ports_per_node(self: DynamicPorts, slot: int, count: int, seed: int = 0) -> list[int]:
    """`dynamic-ports-per-node`: pick the lowest ports that are free on the node, whoever else has its address."""
    holders = self._nodes.port_holders
    free = (
        port for port in DYNAMIC_PORTS if all(slot not in holders.get(port_key(port, p), ()) for p in ("TCP", "UDP"))
    )
    return list(islice(free, count))


def virtual_ip_by_count(self: ServiceTable) -> int:
    """`virtual-ip-by-count`: number a new virtual IP by how many are in use."""
    return len(self._taken) + 1


def last_subnet_again(self: Subnets, network: ClusterNetwork) -> int | None:
    """`subnet-assigned-twice`: continue at the last subnet that was assigned, without checking that it is free."""
    return max(0, self._cursor - 1)


def quota_unchecked(store: StateStore, job: JobRecord) -> Rejection | None:
    """`quota-not-rechecked`: commit a placement without rechecking the quota."""
    return None


def always_room(store: StateStore, index: int, specs: object, *, restarts: bool = False) -> list[JobRecord]:
    """`share-not-checked`: accept a job version without comparing its namespace's usage with its shares."""
    return []


def volumes_unchecked(store: StateStore, job: JobRecord, ordinal: int, node: str) -> Rejection | None:
    """`volumes-not-rechecked`: commit a placement without rechecking its local volumes."""
    return None


def only_ready_volumes_were_created(self: VolumeTable, claims: Claims) -> tuple[AssignedVolume, ...]:
    """`missing-volume-recreated`: let a node create any volume that it does not have."""
    rows = filter(None, map(self.named.get, claims))
    return tuple(AssignedVolume(row.volume, row.index, row.state is VolumeState.READY) for row in rows)


def job_isolation_unchecked(store: StateStore, spec: object, index: int) -> None:
    """`weak-job-admitted`: accept a job without comparing its isolation with the namespace's minimum."""


def minimum_isolation_unchecked(store: StateStore, index: int, command: object) -> None:
    """`minimum-raised-over-weak-job`: accept a minimum isolation without checking the namespace's jobs."""


def no_live_copy(store: StateStore, job: JobRecord, slot: int) -> int:
    """`stopping-copy-ignored`: give a node a new allocation of a system job although it still has a live one."""
    return -1


def gang_unchecked(store: StateStore, job: JobRecord, members: object, check: object) -> Rejection | None:
    """`gang-not-rechecked`: commit a gang without rechecking that all its members fit."""
    return None


def stopping_members_ignored(self: StateStore, job: JobRecord) -> bool:
    """`gang-restarts-piecemeal`: pending gang members are placed while other members are still stopping."""
    return False


def stop_never_due(store: StateStore, row: int, now_ms: int) -> bool:
    """`deferred-stop-never-sent`: a surplus copy whose stop was deferred runs on beside its ready replacement."""
    return False


def inherit_without_stop(self: StateStore, job: JobRecord, before: int, row: int, index: int) -> None:
    """`surplus-keeps-running`: placing a replacement records no stop for the copy on the lost node."""
    stop_index = self.attempts.stop_index[before]
    _inherit_from(self, job, before, row, index)
    if self.attempts.replaceable[before]:
        self.attempts.stop_index[before] = stop_index


def budget_unchecked(store: StateStore, *placements: Placement) -> Rejection | None:
    """`budget-not-rechecked`: commit a preemption without rechecking the disruption budget."""
    return None


def shard_owner_unchecked(store: StateStore, placement: Placement, ring_epoch: int) -> Rejection | None:
    """`stale-owner-accepted`: accept a plan for a node whose shard has moved to another replica."""
    return None


def capacity_freed_at_once(self: StateStore, rows: Int64s, index: int) -> None:
    """`capacity-freed-at-stop`: free capacity when a stop is ordered, while the workload still runs."""
    leaving = rows[IS_STOPPABLE[self.attempts.states(rows)]] if len(rows) else rows
    _order_stop_rows(self, rows, index)
    attempts = self.attempts
    for row in leaving.tolist():
        self.nodes._add([attempts.node[row]], self.nodes.vector(attempts.need(row)), -1)
        attempts._cpu[row] = attempts._memory[row] = attempts._pids[row] = attempts._storage[row] = 0
        attempts.extended.discard(row)


def accept_any_status(attempts: AttemptTable, row: int, status: AllocationStatus) -> bool:
    """`status-out-of-order`: accept every status report, even a stale one."""
    return True


def apply_twice(self: FSM, index: int, command: Command) -> Result:
    """`apply-twice`: every entry takes effect twice."""
    first = _apply(self, index, command)
    second = _apply(self, index, command)
    return replace(second, changes=(*first.changes, *second.changes))


_counted: WeakKeyDictionary[StateStore, int] = WeakKeyDictionary()


def note_every_other_start(self: StateStore, row: int, time_ms: int) -> None:
    """`nondeterministic-apply`: depend on a counter that is not in snapshots, so restored replicas diverge."""
    number = _counted[self] = _counted.get(self, 0) + 1
    _note_started(self, row, time_ms if number % 2 else time_ms + 1)


def owner_by_remainder(self: Ring, key: str) -> str | None:
    """`modulo-sharding`: shard by hash modulo the owner count, so nearly all keys move on each change."""
    return self.owners[position(key) % len(self.owners)] if self.owners else None


def toleration_from_placement(store: StateStore, slot: int) -> Iterator[tuple[int, int]]:
    """`toleration-from-placement`: count a toleration from the placement, not from when the taint was added."""
    for row, _ in _eviction_deadlines(store, slot):
        yield row, store.attempts.placed_ms[row] + 1000 * store.job_of(row).spec.shortest_toleration_s


def skip_version_check(job: JobRecord | None, name: str, expected: int, index: int) -> JobResult | None:
    """`no-version-check`: apply a conditional update without checking the expected version."""
    return None


_advance = FSM.advance


def advance_and_forget(self: FSM, index: int, term: int) -> None:
    """`lost-sessions`: forget the cached responses of client sessions when the leader changes."""
    if term > self.term:
        self.store.clients.responses = SessionTable().responses
    _advance(self, index, term)


def release_without_owner_check(locks: LockTable, index: int, session: str, command: ReleaseLock) -> LockResult:
    """`release-by-non-holder`: let any session release a lock."""
    row = locks.get(command.lock)
    if row is None:
        return LockResult(index=index, lock=command.lock, code="lock-not-held", message="it is free")
    changes = locks.release_to_next(row, index, "release", command.time_ms)
    return LockResult(index=index, lock=command.lock, outcome="released", token=row.token, changes=tuple(changes))


def next_step_by_the_clock(
    update: UpdatePolicy, fleet: Fleet, *, began_ms: int, promoted: bool, now_ms: int, needed: int = 0
) -> Step:
    """`readiness-by-wall-clock`: treat allocations whose start time is after the current timestamp as not running."""
    known = replace(fleet, since_ms=np.where(fleet.since_ms > now_ms, 0, fleet.since_ms))
    return next_step(update, known, began_ms=began_ms, promoted=promoted, now_ms=now_ms, needed=needed)


def ready_once_running(self: AttemptTable, rows: Int64s) -> Int64s:
    """`probes-ignored`: count an attempt as ready as soon as it runs."""
    return np.where(self.states(rows) == RUNNING_CODE, self.started_ms.gather(rows), 0)


def surge_for_all(
    update: UpdatePolicy, count: int, waiting: int, passes: NDArray[np.bool_], ready: NDArray[np.bool_]
) -> int:
    """`surge-unlimited`: add a surge allocation for every replica that waits to be replaced."""
    return _surge(replace(update, surge_max=count) if update.surge_max else update, count, waiting, passes, ready)


def previous_revision(store: StateStore, job: JobRecord) -> Revision | None:
    """`rollback-to-previous`: roll back to the previous revision, whether or not it was ever healthy."""
    revisions = store.jobs.revisions.get(job.number)
    return revisions[-1] if revisions else None


def nothing_is_foreign(store: StateStore, member: Member) -> bool:
    """`foreign-object-taken-over`: let an application treat an existing object without an owner as a new one."""
    return False


def forget_log_version(self: VersionGate) -> int | None:
    """`rules-fall-back`: choose each entry's rules only from the replicas that are connected now."""
    return 0
