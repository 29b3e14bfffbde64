"""Mutations of the scheduler's replicated state: plan checks, status reports, rollouts, locks and sharding."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from weakref import WeakKeyDictionary

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from chaos.simulation.mutations.registry import mutation
from cluster import compatibility
from cluster.sharding import Ring, position
from scheduler.engine.rules.memory import MemoryPool
from scheduler.engine.rules.resources import port_key
from scheduler.fsm import FSM
from scheduler.model.applications import Member
from scheduler.model.commands import AllocationStatus, Command, Placement, ReleaseLock
from scheduler.model.networking.catalog import DYNAMIC_PORTS
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.rollout import Fleet, Step, _surge, next_step
from scheduler.model.types import BoundMemory, UpdatePolicy
from scheduler.model.volumes import AssignedVolume, VolumeState
from scheduler.replication.state_machine import Loaded, RaftStateMachine
from scheduler.replication.upgrade.parts import UpgradedSnapshot
from scheduler.state.apply.nodes.attributes import _eviction_deadlines
from scheduler.state.apply.placement import reservation
from scheduler.state.apply.placement.checks import check_job
from scheduler.state.apply.placement.preemption import Rejection
from scheduler.state.capacity.free import Claim
from scheduler.state.capacity.holds import Reservation
from scheduler.state.capacity.placeholders import Placeholder, Placeholders
from scheduler.state.capacity.places import Charge
from scheduler.state.capacity.precedence import Precedence
from scheduler.state.capacity.retention import Retention
from scheduler.state.pages import Int64s
from scheduler.state.results import JobResult, LockResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.allocations import IS_STOPPABLE, NONE, RUNNING_CODE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, Revision
from scheduler.state.tables.locks import LockTable, SessionTable
from scheduler.state.tables.nodes import NodeTable, Registration, Subnets
from scheduler.state.tables.services import DynamicPorts, ServiceTable
from scheduler.state.tables.volumes import Claims, VolumeTable

_apply = FSM._apply
_charge_of = Placeholders.charge_of
_order_stop_rows = StateStore.order_stop_rows
_order_stops = StateStore.order_stops
_note_started = StateStore.note_started
_inherit_from = StateStore._inherit_from


@mutation(
    "plan-not-rechecked",
    replaces="scheduler.state.apply.placement.checks:check_capacity",
    checker="capacity",
    lesson="plans are made on stale state; only the check at commit stops nodes from being over-allocated",
)
def capacity_unchecked(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, now_ms: int = 0, others: int = 0
) -> Rejection | None:
    """Commit a placement without rechecking the node's capacity."""
    known = placement.node in store.nodes.slot_of
    taken = known and any(store.nodes.slot_of[placement.node] in store.nodes.port_holders.get(p, ()) for p in job.ports)
    return None if known and not taken else ("no-such-node", "the node is not registered")


@mutation(
    "losing-submission-places",
    replaces="scheduler.state.apply.placement.plan_apply:created_job",
    checker="rejected-without-effect",
    lesson="its plan may be for another specification of the job, and apply does not recheck a profile's filter",
)
def any_submission_places(result: JobResult) -> bool:
    """Apply a submission's plan even if another entry created the job."""
    return True


@mutation(
    "reservation-taken-over",
    replaces="scheduler.state.apply.placement.reservation:ReservationPass._choose",
    checker="no-starvation",
    lesson="a small job that waits only because of a reservation takes it over, and the large job never starts",
)
def any_job_takes_over(self: reservation.ReservationPass, current: Sequence[Reservation]) -> Reservation | None:
    """Pass the reservation to any other job that has waited."""
    store, now_ms = self._store, self._now_ms
    for job, ordinals in reservation.starving(store, now_ms, lambda job: all(job is not held.job for held in current)):
        if holds := reservation._choose_nodes(store, job, ordinals):
            return reservation._reservation_of(store, job, holds, now_ms)
    return None


@mutation(
    "spare-capacity-overused",
    replaces="scheduler.state.capacity.precedence:Precedence.reserved_claims",
    checker="no-starvation",
    lesson="if small jobs take free capacity that a reservation will need, the large job waits for them too",
)
def everything_is_spare(self: Precedence, reservation: Reservation, slot: int, count: int) -> list[Claim]:
    """Treat all free capacity of a reserved node as spare."""
    return []


@mutation(
    "reservation-ignores-held-quota",
    replaces="scheduler.state.capacity.placeholders:Placeholders.has_quota",
    checker="placeable",
    lesson="a job that waits for a replacement's quota reserves the node that the replacement needs, so neither starts",
)
def no_quota_held(self: Placeholders, job: JobRecord, ordinals: Sequence[int]) -> bool:
    """Let a job reserve nodes although its quota is held for another."""
    held = {name: -amount for name, amount in self.held_quota(job.namespace).items()}
    return not self._namespaces.shortfalls(job.namespace, job.usage, len(ordinals), held=held)


@mutation(
    "system-job-overtaken",
    replaces="scheduler.state.capacity.system_claims:claims_on",
    checker="system-job-first",
    lesson="another replica fills a new node from its own queue, and the node runs without its log shipper",
)
def nothing_claimed(store: StateStore, slot: int, now_ms: int, may_run: object) -> dict[JobRecord, Claim]:
    """Let any job take the capacity that a system job waits for."""
    return {}


@mutation(
    "bookings-ignored",
    replaces="scheduler.state.capacity.precedence:Precedence.booked_against",
    checker="booking-respected",
    lesson="capacity that is booked for a deadline looks free; work that takes it and does not end makes that job late",
)
def nothing_booked(self: Precedence, job: JobRecord, slot: int, now_ms: int, select: object) -> list[Claim]:
    """Let any job take booked capacity."""
    return []


@mutation(
    "placeholders-not-charged",
    replaces="scheduler.state.capacity.placeholders:Placeholders.charge_of",
    checker="place-kept",
    lesson="capacity looks free between two attempts; a job that takes it keeps a database from its volume for good",
)
def nothing_held(self: Placeholders, placeholder: Placeholder) -> Charge:
    """Let any job take an allocation's capacity between two of its attempts."""
    return replace(_charge_of(self, placeholder), place={})


@mutation(
    "system-job-leaves-first",
    replaces="scheduler.state.apply.jobs.system_jobs:_has_place",
    checker="no-needless-disruption",
    lesson="a system job that leaves its old nodes before a new one has room runs nowhere",
)
def any_node_has_room(store: StateStore, job: JobRecord, slot: int) -> bool:
    """Assume that a system job has room on every node that its new revision selects."""
    return True


@mutation(
    "placeholders-never-trimmed",
    replaces="scheduler.state.capacity.retention:Retention._trim",
    checker="core-recovery",
    lesson="capacity that stays charged after a scale-down is lost to every other job",
)
def keep_everything(self: Retention, job: JobRecord) -> None:
    """Keep a job's placeholders whatever it needs."""


@mutation(
    "spare-not-rechecked",
    replaces="scheduler.state.apply.placement.plan_apply:find_fallback",
    checker="capacity",
    lesson="a fallback node was chosen on the same stale state as the first choice, and may be full too",
)
def fallback_unchecked(
    store: StateStore, job: JobRecord, ordinal: int, placement: Placement, ring_epoch: int
) -> Placement | None:
    """Use the first fallback node without rechecking its capacity."""
    if check_job(store, job, ordinal, placement) is not None:
        return None
    others = [replace(placement, node=node, node_generation=known, spares=()) for node, known in placement.spares]
    return next((other for other in others if capacity_unchecked(store, job, ordinal, other) is None), None)


@mutation(
    "gpus-ignore-numa",
    replaces="scheduler.state.tables.nodes:NodeTable._put_hardware",
    checker="final-state",
    lesson="a topology policy covers an allocation's GPUs, and not only its exclusive CPUs",
)
def hardware_without_layout(self: NodeTable, slot: int, registration: Registration) -> None:
    """Apply a node's topology policy to its CPUs alone."""
    self.gpus.put(slot, registration.gpus.count)
    self.cpus.put(slot, registration.cpus)


@mutation(
    "numa-memory-uncounted",
    replaces="scheduler.engine.rules.memory:MemoryPool.released",
    checker="capacity",
    lesson="a node can have free memory while the NUMA node of its free CPUs has none",
)
def memory_never_taken(self: MemoryPool, memory: BoundMemory, sign: int = 1) -> MemoryPool:
    """Bind memory to NUMA nodes without counting it there."""
    return self


@mutation(
    "cpus-freed-at-stop",
    replaces="scheduler.state.store:StateStore.order_stops",
    checker="capacity",
    lesson="a stopping workload runs on its exclusive CPUs until its node reports that it exited",
)
def cpus_freed_at_once(self: StateStore, job: JobRecord, first: int, index: int) -> None:
    """Free exclusive CPUs as soon as their job is stopped or scaled down."""
    _order_stops(self, job, first, index)
    for row in job.newest[first:].tolist():
        if row != NONE and (cpus := self.attempts.cpus.get(row)):
            self.nodes.cpus.release(self.attempts.node[row], cpus)
            self.attempts.cpus.discard(row)


@mutation(
    "dynamic-ports-per-node",
    replaces="scheduler.state.tables.services:DynamicPorts.find",
    checker="capacity",
    lesson="agents on one machine share its ports, so a port that is free on one node may be taken on another",
)
def ports_per_node(self: DynamicPorts, slot: int, count: int, seed: int = 0) -> list[int]:
    """Pick the lowest ports that are free on the node, whoever else has its address."""
    holders = self._nodes.port_holders
    free = (
        port for port in DYNAMIC_PORTS if all(slot not in holders.get(port_key(port, p), ()) for p in ("TCP", "UDP"))
    )
    return list(islice(free, count))


@mutation(
    "virtual-ip-by-count",
    replaces="scheduler.state.tables.services:ServiceTable.next_free",
    checker="virtual-ips",
    lesson="freed virtual IPs leave gaps, so the number in use does not point to a free one",
)
def virtual_ip_by_count(self: ServiceTable) -> int:
    """Number a new virtual IP by how many are in use."""
    return len(self._taken) + 1


@mutation(
    "subnet-assigned-twice",
    replaces="scheduler.state.tables.nodes:Subnets.find",
    checker="unique-subnets",
    lesson="agents pick addresses without asking each other, which is safe only if their subnets differ",
)
def last_subnet_again(self: Subnets, network: ClusterNetwork) -> int | None:
    """Continue at the last subnet that was assigned, without checking that it is free."""
    return max(0, self._cursor - 1)


@mutation(
    "quota-not-rechecked",
    replaces="scheduler.state.apply.placement.checks:check_quota",
    checker="quota",
    lesson="two replicas can both plan to use the rest of a quota, so it must be rechecked at commit",
)
def quota_unchecked(store: StateStore, job: JobRecord, *ordinals: int) -> Rejection | None:
    """Commit a placement without rechecking the quota."""
    return None


@mutation(
    "share-not-checked",
    replaces="scheduler.state.apply.jobs.admission:find_room",
    checker="namespace-share",
    lesson="pending allocations use no quota, so only its share keeps one namespace from filling the cluster's limits",
)
def always_room(store: StateStore, index: int, specs: object, *, restarts: bool = False) -> list[JobRecord]:
    """Accept a job version without comparing its namespace's usage with its shares."""
    return []


@mutation(
    "volumes-not-rechecked",
    replaces="scheduler.state.apply.placement.checks:check_volumes",
    checker="local-volumes",
    lesson="two jobs can both be planned while a volume is free, so its node and writer must be rechecked at commit",
)
def volumes_unchecked(store: StateStore, job: JobRecord, ordinal: int, node: str) -> Rejection | None:
    """Commit a placement without rechecking its local volumes."""
    return None


@mutation(
    "missing-volume-recreated",
    replaces="scheduler.state.tables.volumes:VolumeTable.assigned",
    checker="local-volumes",
    lesson="a node that has lost its disk cannot tell a new volume from one whose data is gone",
)
def only_ready_volumes_were_created(self: VolumeTable, claims: Claims) -> tuple[AssignedVolume, ...]:
    """Let a node create any volume that it does not have."""
    rows = filter(None, map(self.named.get, claims))
    return tuple(AssignedVolume(row.volume, row.index, row.state is VolumeState.READY) for row in rows)


@mutation(
    "weak-job-admitted",
    replaces="scheduler.state.apply.jobs.isolation:check_job",
    checker="minimum-isolation",
    lesson="the minimum isolation can change between the validation of a job and its commit",
)
def job_isolation_unchecked(store: StateStore, spec: object, index: int) -> None:
    """Accept a job without comparing its isolation with the namespace's minimum."""


@mutation(
    "minimum-raised-over-weak-job",
    replaces="scheduler.state.apply.jobs.isolation:check_minimum",
    checker="minimum-isolation",
    lesson="a job that was admitted under a lower minimum isolation keeps running, and keeps being restarted",
)
def minimum_isolation_unchecked(store: StateStore, index: int, command: object) -> None:
    """Accept a minimum isolation without checking the namespace's jobs."""


@mutation(
    "stopping-copy-ignored",
    replaces="scheduler.state.apply.jobs.system_jobs:_ordinal_of_live_copy",
    checker="one-copy-per-node",
    lesson="a node can become eligible for a system job again while its previous copy is still stopping",
)
def no_live_copy(store: StateStore, job: JobRecord, slot: int) -> int:
    """Give a node a new allocation of a system job although it still has a live one."""
    return -1


@mutation(
    "gang-not-rechecked",
    replaces="scheduler.state.apply.placement.plan_apply:check_gang",
    checker="gang-atomicity",
    lesson="a partly placed gang blocks other gangs; only the check at commit shows whether all members still fit",
)
def gang_unchecked(store: StateStore, job: JobRecord, members: object, check: object) -> Rejection | None:
    """Commit a gang without rechecking that all its members fit."""
    return None


@mutation(
    "gang-restarts-piecemeal",
    replaces="scheduler.state.store:StateStore.has_stopping_member",
    checker="gang-atomicity",
    lesson="members of a requeued gang exit one by one; placing the first ones early makes the gang partial again",
)
def stopping_members_ignored(self: StateStore, job: JobRecord) -> bool:
    """Pending gang members are placed while other members are still stopping."""
    return False


@mutation(
    "deferred-stop-never-sent",
    replaces="scheduler.state.apply.placement.surplus:is_stop_due",
    checker="surplus-copy-stops",
    lesson="a surplus copy may serve only until its replacement is ready, and for a bounded time",
)
def stop_never_due(store: StateStore, row: int, now_ms: int) -> bool:
    """A surplus copy whose stop was deferred runs on beside its ready replacement."""
    return False


@mutation(
    "surplus-keeps-running",
    replaces="scheduler.state.store:StateStore._inherit_from",
    checker="surplus-copy-stops",
    lesson="a replaced workload still runs on its lost node; without a stop record both copies run after a reconnect",
)
def inherit_without_stop(self: StateStore, job: JobRecord, before: int, row: int, index: int) -> None:
    """Placing a replacement records no stop for the copy on the lost node."""
    stop_index = self.attempts.stop_index[before]
    _inherit_from(self, job, before, row, index)
    if self.attempts.replaceable[before]:
        self.attempts.stop_index[before] = stop_index


@mutation(
    "budget-not-rechecked",
    replaces="scheduler.state.apply.placement.preemption:check_budgets",
    checker="disruption-budget",
    lesson="two plans that each preempt one allocation of a job can together exceed its disruption budget",
)
def budget_unchecked(store: StateStore, *placements: Placement) -> Rejection | None:
    """Commit a preemption without rechecking the disruption budget."""
    return None


@mutation(
    "stale-owner-accepted",
    replaces="scheduler.state.apply.placement.plan_apply:_check_shard_owner",
    checker="no-stale-owner",
    lesson="a replica that no longer owns a node's shard must not place allocations on it",
)
def shard_owner_unchecked(store: StateStore, placement: Placement, ring_epoch: int) -> Rejection | None:
    """Accept a plan for a node whose shard has moved to another replica."""
    return None


@mutation(
    "capacity-freed-at-stop",
    replaces="scheduler.state.store:StateStore.order_stop_rows",
    checker="capacity",
    lesson="a stopping workload uses its resources until its node reports that it exited",
)
def capacity_freed_at_once(self: StateStore, rows: Int64s, index: int) -> None:
    """Free capacity when a stop is ordered, while the workload still runs."""
    leaving = rows[IS_STOPPABLE[self.attempts.states(rows)]] if len(rows) else rows
    _order_stop_rows(self, rows, index)
    attempts = self.attempts
    for row in leaving.tolist():
        self.nodes._add([attempts.node[row]], self.nodes.vector(attempts.need(row)), -1)
        attempts._cpu[row] = attempts._memory[row] = attempts._pids[row] = attempts._storage[row] = 0
        attempts.extended.discard(row)


@mutation(
    "status-out-of-order",
    replaces="scheduler.state.apply.nodes.status_reports:is_news",
    checker="status-in-order",
    lesson="status reports can be duplicated and reordered; an old one must not undo a newer one",
)
def accept_any_status(attempts: AttemptTable, row: int, status: AllocationStatus) -> bool:
    """Accept every status report, even a stale one."""
    return True


@mutation(
    "apply-twice",
    replaces="scheduler.fsm:FSM._apply",
    checker="applied-once",
    lesson="commands are not idempotent, so each entry must be applied exactly once",
)
def apply_twice(self: FSM, index: int, command: Command) -> Result:
    """Every entry takes effect twice."""
    first = _apply(self, index, command)
    second = _apply(self, index, command)
    return replace(second, changes=(*first.changes, *second.changes))


_counted: WeakKeyDictionary[StateStore, int] = WeakKeyDictionary()


@mutation(
    "nondeterministic-apply",
    replaces="scheduler.state.store:StateStore.note_started",
    checker="equal-digests",
    lesson="if applying depends on anything outside the replicated state, the same log gives different states",
)
def note_every_other_start(self: StateStore, times_ms: Mapping[int, int]) -> None:
    """Depend on a counter that is not in snapshots, so restored replicas diverge."""
    for row, time_ms in times_ms.items():
        number = _counted[self] = _counted.get(self, 0) + 1
        _note_started(self, {row: time_ms if number % 2 else time_ms + 1})


@mutation(
    "modulo-sharding",
    replaces="cluster.sharding:Ring.owner",
    checker="minimal-shard-movement",
    lesson="with consistent hashing, adding or removing an owner moves only that owner's keys",
)
def owner_by_remainder(self: Ring, key: str) -> str | None:
    """Shard by hash modulo the owner count, so nearly all keys move on each change."""
    return self.owners[position(key) % len(self.owners)] if self.owners else None


@mutation(
    "toleration-from-placement",
    replaces="scheduler.state.apply.nodes.attributes:_eviction_deadlines",
    checker="toleration-seconds",
    lesson="a toleration counts from when the taint was added; else long-running allocations are evicted at once",
)
def toleration_from_placement(store: StateStore, slot: int) -> Iterator[tuple[int, int]]:
    """Count a toleration from the placement, not from when the taint was added."""
    for row, _ in _eviction_deadlines(store, slot):
        yield row, store.attempts.placed_ms[row] + 1000 * store.job_of(row).spec.shortest_toleration_s


@mutation(
    "no-version-check",
    replaces="scheduler.state.apply.jobs.job_lifecycle:_version_conflict",
    checker="linearizable",
    lesson="without a version check, two clients doing read-modify-write overwrite each other's changes",
)
def skip_version_check(job: JobRecord | None, name: str, expected: int, index: int) -> JobResult | None:
    """Apply a conditional update without checking the expected version."""
    return None


_advance = FSM.advance


@mutation(
    "lost-sessions",
    replaces="scheduler.state:ClusterState.advance",
    checker="session-request-once",
    lesson="if a new leader forgets cached responses, a retried request is executed twice",
)
def advance_and_forget(self: FSM, index: int, term: int) -> None:
    """Forget the cached responses of client sessions when the leader changes."""
    if term > self.term:
        self.store.clients.responses = SessionTable().responses
    _advance(self, index, term)


@mutation(
    "release-by-non-holder",
    replaces="scheduler.state.tables.locks:release",
    checker="locks-linearizable",
    lesson="a client that releases a lock after losing it would free the next holder's lock",
)
def release_without_owner_check(locks: LockTable, index: int, session: str, command: ReleaseLock) -> LockResult:
    """Let any session release a lock."""
    row = locks.get(command.lock)
    if row is None:
        return LockResult(index=index, lock=command.lock, code="lock-not-held", message="it is free")
    changes = locks.release_to_next(row, index, "release", command.time_ms)
    return LockResult(index=index, lock=command.lock, outcome="released", token=row.token, changes=tuple(changes))


@mutation(
    "readiness-by-wall-clock",
    replaces="scheduler.state.apply.jobs.deployment:next_step",
    checker="rollout-limits",
    lesson="running allocations must count despite clock skew, or a rollout replaces them all at once",
)
def next_step_by_the_clock(
    update: UpdatePolicy,
    fleet: Fleet,
    *,
    began_ms: int,
    promoted: bool,
    now_ms: int,
    needed: int = 0,
    expiry: Callable[[int, int], int] = operator.add,
) -> Step:
    """Treat allocations whose start time is after the current timestamp as not running."""
    known = replace(fleet, since_ms=np.where(fleet.since_ms > now_ms, 0, fleet.since_ms))
    return next_step(update, known, began_ms=began_ms, promoted=promoted, now_ms=now_ms, needed=needed, expiry=expiry)


@mutation(
    "probes-ignored",
    replaces="scheduler.state.tables.allocations:AttemptTable.ready_since_ms",
    checker="rollout-limits",
    lesson="a rollout that counts running allocations instead of ready ones stops the last ones that serve",
)
def ready_once_running(self: AttemptTable, rows: Int64s) -> Int64s:
    """Count an attempt as ready as soon as it runs."""
    return np.where(self.states(rows) == RUNNING_CODE, self.started_ms.gather(rows), 0)


@mutation(
    "surge-unlimited",
    replaces="scheduler.model.rollout:_surge",
    checker="surge-limits",
    lesson="without maxSurge as a limit, a rollout doubles the job's use of resources",
)
def surge_for_all(
    update: UpdatePolicy, count: int, waiting: int, passes: NDArray[np.bool_], ready: NDArray[np.bool_]
) -> int:
    """Add a surge allocation for every replica that waits to be replaced."""
    return _surge(replace(update, surge_max=count) if update.surge_max else update, count, waiting, passes, ready)


@mutation(
    "rollback-to-previous",
    replaces="scheduler.state.apply.jobs.rollback:rollback_target",
    checker="rollout-limits",
    lesson="after two bad releases in a row, the previous revision is broken too",
)
def previous_revision(store: StateStore, job: JobRecord) -> Revision | None:
    """Roll back to the previous revision, whether or not it was ever healthy."""
    revisions = store.jobs.revisions.get(job.number)
    return revisions[-1] if revisions else None


@mutation(
    "foreign-object-taken-over",
    replaces="scheduler.state.apply.applications:exists_without_owner",
    checker="application-ownership",
    lesson="an application that takes over an object of the same name overwrites it, and later prunes it",
)
def nothing_is_foreign(store: StateStore, member: Member) -> bool:
    """Let an application treat an existing object without an owner as a new one."""
    return False


@mutation(
    "upgrade-keeps-own-state",
    replaces="scheduler.replication.state_machine:RaftStateMachine._load_upgraded",
    checker="upgrade-agreement",
    lesson="replicas have snapshots at different indexes, so after a change of rules all must take the leader's state",
)
def keep_own_state(self: RaftStateMachine, snapshot: UpgradedSnapshot) -> Loaded:
    """Continue from this replica's own snapshot."""
    state = self.state.empty()
    state.thaw(self.state.freeze())
    state.store.rules = compatibility.RULES
    return Loaded(state, ())
