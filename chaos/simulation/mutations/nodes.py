"""Mutations of node leases, agents and sandboxers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

from msgspec import structs

from agents.agent import Agent
from agents.network.addresses import AddressPool
from agents.sandboxer.adoption import Verdict
from agents.sandboxer.core import Attempt, SandboxCore, exit_of
from agents.sandboxer.events import Effect
from agents.sandboxer.fence import Lease
from agents.sandboxer.linux.syscalls import ProcessStat
from agents.sandboxer.messages import WorkloadRecord
from agents.sandboxer.spec import STOP
from agents.sandboxer.stop_reasons import STOPPED
from agents.sandboxer_client import SandboxClient
from agents.supervision.restart_rules import History, single_run_fields
from agents.supervision.restarts import RETRY_S, SupervisedAttempt, restart_single
from chaos.simulation.mutations.registry import mutation
from cluster.protocols import Clock
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.leases.renewals import RenewRequest, RenewResponse
from scheduler.leases.table import LeaseHolder, LeaseTable, LeaseTiming, _Entry
from scheduler.model.agent_protocol import Assignment, Desired, HeartbeatConfirmed, Key, StopOrder, ValuesRequest
from scheduler.model.pins import ObjectPin
from scheduler.model.secrets import Need, Values
from scheduler.model.types import Exit, Workload
from scheduler.sessions import secrets
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.secrets import ObjectRow

FAR_NS = 3_000 * 1_000_000_000
"""Just below one hour, the furthest deadline that the sandboxer accepts."""

_confirmed = Agent.on_heartbeat_confirmed


@mutation(
    "no-fencing",
    replaces="agents.connection.lease:deadline_ns",
    role="agent",
    checker="at-most-one-process",
    lesson="the sandboxer's deadline never comes, so a workload runs on after its lease",
)
def far_deadline_ns(sent_ns: int, lease_ns: int) -> int:
    """Set the lease deadline so far ahead that no workload is ever fenced."""
    return sent_ns + max(lease_ns, FAR_NS)


@mutation(
    "addresses-not-adopted",
    replaces="agents.network.addresses:AddressPool.adopt",
    role="agent",
    checker="unique-addresses",
    lesson="workloads outlive their agent, so a new agent must learn which addresses they hold",
)
def forget_addresses(self: AddressPool, running: Mapping[Key, str]) -> None:
    """Start with an empty pool after a restart of the agent."""


@mutation(
    "deadline-from-receipt",
    replaces="agents.agent:Agent.on_heartbeat_confirmed",
    role="agent",
    checker="lease-starts-at-send",
    lesson="a confirmation can be delayed, but the leader counts the lease from when it received the renewal",
)
def confirmed_now(self: Agent, message: HeartbeatConfirmed, sent_ns: int) -> None:
    """Count the lease from the confirmation's arrival, not from the request."""
    _confirmed(self, message, self.now_ns())


@mutation(
    "no-grace-after-election",
    replaces="scheduler.leases.table:LeaseTable.inherit",
    checker="no-early-node-loss",
    lesson="a new leader has seen no renewals yet, so nodes need time to reconnect before they are declared lost",
)
def track_without_grace(self: LeaseTable, holder: LeaseHolder) -> None:
    """A new leader gives nodes no grace period to reconnect."""
    self._entries[holder.node] = _Entry(holder, self._elected_ns, 0, self._inherited)


@mutation(
    "lease-bound-forgotten",
    replaces="scheduler.leases.nodes:NodeLeaseManager._inherited_timing",
    checker="no-early-node-loss",
    lesson="leases grow with the cluster, so a new leader must wait for the longest one that its predecessors granted",
)
def configured_timing(self: NodeLeaseManager) -> LeaseTiming:
    """A new leader waits only for the configured lease, although longer ones were granted."""
    return self._timing


@mutation(
    "renewal-without-quorum-round",
    replaces="scheduler.leases.nodes:NodeLeaseManager.renew",
    checker="lease-by-quorum",
    lesson="a deposed leader that renews leases on its own keeps nodes running that its successor declared lost",
)
async def renew_without_round(self: NodeLeaseManager, request: RenewRequest) -> RenewResponse:
    """Renew leases without confirming leadership with a quorum."""
    table = self._active_table()
    now_ns = self._now_ns()
    noted = [table.receive(r.node, r.incarnation, r.number, now_ns) for r in request.renewals]
    grants = tuple(self._grant(table, r, was, self._granted_ns) for r, was in zip(request.renewals, noted, strict=True))
    self._trace_confirmed(request, grants, now_ns)
    return RenewResponse(self._state.index, grants)


@mutation(
    "late-start-past-deadline",
    replaces="agents.sandboxer.fence:may_run",
    role="sandboxer",
    checker="fencing",
    lesson="a start that was approved during the lease must not happen after the lease expires",
)
def may_run_past_deadline(lease: Lease, on_disconnect: str, registration: int, now_ns: int) -> bool:
    """Check a start against the registration but not the lease deadline."""
    return on_disconnect != STOP or registration == lease.registration


class _WallClock:
    """The wall clock, offset to match the monotonic clock at creation. It jumps when the wall clock does."""

    def __init__(self, clock: Clock) -> None:
        self._ahead_ns = time.time_ns() - clock.now_ns()

    def now_ns(self) -> int:
        return time.time_ns() - self._ahead_ns


_wall_clocks: dict[int, tuple[Clock, _WallClock]] = {}


@mutation(
    "lease-on-wall-clock",
    replaces="agents.connection.lease:now_ns",
    role="agent",
    checker="lease-starts-at-send",
    lesson="operators and NTP can step the wall clock, which would move the lease deadline",
)
def wall_ns(clock: Clock) -> int:
    """Measure renewals and deadlines on the wall clock."""
    if id(clock) not in _wall_clocks:
        _wall_clocks[id(clock)] = (clock, _WallClock(clock))
    return _wall_clocks[id(clock)][1].now_ns()


_order_stop = SandboxCore._order_stop


@mutation(
    "stop-unlisted-allocations",
    replaces="agents.supervision.reconcile:stops_of",
    role="agent",
    checker="no-unrequested-stop",
    lesson="an allocation missing from the desired state must keep running until it is explicitly stopped",
)
def stop_unlisted(desired: Desired, live: tuple[tuple[str, int], ...]) -> dict[tuple[str, int], StopOrder]:
    """Stop every running attempt that the desired state does not list."""
    stops = {(order.allocation, order.epoch): order for order in desired.stops}
    listed = {(item.allocation, item.epoch) for item in desired.assignments}
    for key in live:
        if key not in listed:
            stops.setdefault(key, StopOrder(key[0], key[1], desired.index))
    return stops


@mutation(
    "pid-reuse",
    replaces="agents.sandboxer.adoption:classify_process",
    role="sandboxer",
    checker="no-stray-signals",
    lesson="after a process exits, its PID can be reused by an unrelated process",
)
def identify_by_pid(stat: ProcessStat | None, ticks: int, in_group: Callable[[], bool]) -> Verdict:
    """Identify a process by its PID alone."""
    return Verdict.GONE if stat is None else Verdict.OURS


@mutation(
    "invented-exit-status",
    replaces="agents.sandboxer.core:exit_of",
    role="sandboxer",
    checker="exit-status-accurate",
    lesson="if an unobserved exit is reported as a success, the job is never retried",
)
def exit_as_success(attempt: Attempt) -> Exit:
    """Report an unknown exit status as 0."""
    end = exit_of(attempt)
    if not end.status_known and end.reason not in ("start-failed", "node-fault"):
        return structs.replace(end, code=0, status_known=True)
    return end


@mutation(
    "kill-without-grace",
    replaces="agents.sandboxer.core:SandboxCore._order_stop",
    role="sandboxer",
    checker="termination-grace-period",
    lesson="a workload needs its grace period to shut down cleanly",
)
def stop_without_grace(
    self: SandboxCore, attempt: Attempt, grace_ms: int, now_ns: int, reason: str = STOPPED
) -> list[Effect]:
    """Kill workloads without a grace period."""
    return _order_stop(self, attempt, 0, now_ns, reason)


_assigned_workload = secrets.assigned_workload


@mutation(
    "secret-to-any-node",
    replaces="scheduler.sessions.secrets:assigned_workload",
    checker="secrets-only-where-needed",
    lesson="one compromised node could read the secrets of every running job",
)
def workload_on_any_node(store: StateStore, node: str, allocation: str, epoch: int) -> Workload | None:
    """Answer a request for a secret without checking which node sent it."""
    row = store.find(allocation, epoch)
    owner = store.nodes.names[store.attempts.node[row]] if store.is_live(row) else node
    return _assigned_workload(store, owner, allocation, epoch)


@mutation(
    "secret-with-all-keys",
    replaces="scheduler.sessions.secrets:needed_values",
    checker="secrets-only-where-needed",
    lesson="a job that needs one key of a secret would expose the other keys to its node",
)
def all_values(values: Values, needs: list[Need]) -> Values:
    """Send a whole secret although the attempt refers to one key."""
    return values


@mutation(
    "pin-ignored",
    replaces="scheduler.sessions.secrets:version_to_send",
    checker="revision-keeps-its-values",
    lesson="scaling out, or a rollback, would run an old revision with the newest values",
)
def current_version(
    store: StateStore, namespace: str, request: ValuesRequest, pin: ObjectPin | None
) -> ObjectRow | None:
    """Send the current version of a secret instead of the one that the revision has pinned."""
    return store.objects.get(request.kind, namespace, request.name)


@mutation(
    "restart-needs-quorum",
    replaces="agents.supervision.runner:restart_single",
    role="agent",
    checker="restarted-by-node",
    lesson="a program that exits during a partition stays down until the heal, unless its node restarts it",
)
async def restart_after_quorum(record: WorkloadRecord, attempt: SupervisedAttempt, client: SandboxClient) -> None:
    """Restart a container only after a quorum has responded."""
    while not await attempt.is_replaceable():  # noqa: ASYNC110
        await asyncio.sleep(RETRY_S)
    await restart_single(record, attempt, client)


@mutation(
    "restart-without-lease",
    replaces="agents.supervision.restart_rules:single_run_fields",
    role="agent",
    checker="no-start-after-lease-expiry",
    lesson="a fenced workload may have been replaced, so its node must not restart it after the lease expires",
)
def unfenced_run_fields(assignment: Assignment, restarts: int, history: History) -> dict[str, Any]:
    """Let only the first run of a container depend on the lease."""
    return single_run_fields(assignment, restarts, history) | {"on_disconnect": "keep"}


@mutation(
    "pod-exits-before-its-containers",
    replaces="agents.sandboxer.core:SandboxCore._containers",
    role="sandboxer",
    checker="exit-after-last-process",
    lesson="a pod's exit frees the capacity of all its containers",
)
def no_containers(self: object, pod: object) -> list[object]:
    """Overlook a pod's containers when it is stopped or exits."""
    return []


@mutation(
    "placed-after-lease-expiry",
    replaces="scheduler.leases.nodes:NodeLeaseManager.may_have_expired",
    checker="placeable",
    lesson="a plan may arrive after a node's lease has expired, and a grace period delays the node's loss",
)
def trust_planner(self: object, node: str, planned_ms: int) -> bool:
    """Accept a plan without checking the leases."""
    return False


@mutation(
    "outdated-copy-kept",
    replaces="scheduler.state.apply.placement.kept_copies:_stop_outdated_copy",
    checker="surplus-copy-stops",
    lesson="once a replacement has used its fencing token, the writes of the older copy are rejected for good",
)
def keep_outdated_copy(store: StateStore, cancelled: int, index: int, now_ms: int) -> list[Change]:
    """Keep a returned copy although its cancelled replacement had started."""
    return []
