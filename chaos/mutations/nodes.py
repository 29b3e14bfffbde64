"""Mutations of node leases, agents and sandboxers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

from agents.agent import Agent
from agents.network.addresses import AddressPool
from agents.sandboxer.adoption import Verdict
from agents.sandboxer.core import Attempt, SandboxCore, exit_fields
from agents.sandboxer.events import STOPPED, Effect
from agents.sandboxer.fence import Lease
from agents.sandboxer.linux.syscalls import ProcessStat
from agents.sandboxer.records import ExitFields
from agents.sandboxer.spec import STOP
from agents.sandboxer_client import SandboxClient, WorkloadRecord
from agents.supervision.restart_rules import History, single_run_fields
from agents.supervision.restarts import RETRY_S, SupervisedAttempt, restart_single
from cluster.protocols import Clock
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.leases.renewals import RenewRequest, RenewResponse
from scheduler.leases.table import LeaseHolder, LeaseTable, LeaseTiming, _Entry
from scheduler.model.agent_protocol import Assignment, Desired, HeartbeatConfirmed, Key, StopOrder, ValuesRequest
from scheduler.model.pins import ObjectPin
from scheduler.model.secrets import Need, Values
from scheduler.model.types import Workload
from scheduler.sessions import secrets
from scheduler.state.store import StateStore
from scheduler.state.tables.secrets import ObjectRow

FAR_NS = 3_000 * 1_000_000_000
"""Just below one hour, the furthest deadline that the sandboxer accepts."""

_confirmed = Agent.on_heartbeat_confirmed


def far_deadline_ns(sent_ns: int, lease_ns: int) -> int:
    """`no-fencing`: set the lease deadline so far ahead that no workload is ever fenced."""
    return sent_ns + max(lease_ns, FAR_NS)


def forget_addresses(self: AddressPool, running: Mapping[Key, str]) -> None:
    """`addresses-not-adopted`: start with an empty pool after a restart of the agent."""


def confirmed_now(self: Agent, message: HeartbeatConfirmed, sent_ns: int) -> None:
    """`deadline-from-receipt`: count the lease from the confirmation's arrival, not from the request."""
    _confirmed(self, message, self.now_ns())


def track_without_grace(self: LeaseTable, holder: LeaseHolder) -> None:
    """`no-grace-after-election`: a new leader gives nodes no grace period to reconnect."""
    self._entries[holder.node] = _Entry(holder, self._elected_ns, 0, self._inherited)


def configured_timing(self: NodeLeaseManager) -> LeaseTiming:
    """`lease-bound-forgotten`: a new leader waits only for the configured lease, although longer ones were granted."""
    return self._timing


async def renew_without_round(self: NodeLeaseManager, request: RenewRequest) -> RenewResponse:
    """`renewal-without-quorum-round`: renew leases without confirming leadership with a quorum."""
    table = self._active_table()
    now_ns = self._now_ns()
    noted = [table.receive(r.node, r.incarnation, r.number, now_ns) for r in request.renewals]
    grants = tuple(self._grant(table, r, was, self._granted_ns) for r, was in zip(request.renewals, noted, strict=True))
    self._trace_confirmed(request, grants, now_ns)
    return RenewResponse(self._state.index, grants)


def may_run_past_deadline(lease: Lease, on_disconnect: str, registration: int, now_ns: int) -> bool:
    """`late-start-past-deadline`: check a start against the registration but not the lease deadline."""
    return on_disconnect != STOP or registration == lease.registration


class _WallClock:
    """The wall clock, offset to match the monotonic clock at creation. It jumps when the wall clock does."""

    def __init__(self, clock: Clock) -> None:
        self._ahead_ns = time.time_ns() - clock.now_ns()

    def now_ns(self) -> int:
        return time.time_ns() - self._ahead_ns


_wall_clocks: dict[int, tuple[Clock, _WallClock]] = {}


def wall_ns(clock: Clock) -> int:
    """`lease-on-wall-clock`: measure renewals and deadlines on the wall clock."""
    if id(clock) not in _wall_clocks:
        _wall_clocks[id(clock)] = (clock, _WallClock(clock))
    return _wall_clocks[id(clock)][1].now_ns()


_exit_fields = exit_fields
_order_stop = SandboxCore._order_stop


def stop_unlisted(desired: Desired, live: tuple[tuple[str, int], ...]) -> dict[tuple[str, int], StopOrder]:
    """`stop-unlisted-allocations`: stop every running attempt that the desired state does not list."""
    stops = {(order.allocation, order.epoch): order for order in desired.stops}
    listed = {(item.allocation, item.epoch) for item in desired.assignments}
    for key in live:
        if key not in listed:
            stops.setdefault(key, StopOrder(key[0], key[1], desired.index))
    return stops


def identify_by_pid(stat: ProcessStat | None, ticks: int, in_group: Callable[[], bool]) -> Verdict:
    """`pid-reuse`: identify a process by its PID alone."""
    return Verdict.GONE if stat is None else Verdict.OURS


def exit_as_success(attempt: Attempt) -> ExitFields:
    """`invented-exit-status`: report an unknown exit status as 0."""
    fields = _exit_fields(attempt)
    if not fields["status_known"] and fields["reason"] not in ("start-failed", "node-fault"):
        fields |= {"code": 0, "status_known": True}
    return fields


def stop_without_grace(
    self: SandboxCore, attempt: Attempt, grace_ms: int, now_ns: int, reason: str = STOPPED
) -> list[Effect]:
    """`kill-without-grace`: kill workloads without a grace period."""
    return _order_stop(self, attempt, 0, now_ns, reason)


_assigned_workload = secrets.assigned_workload


def workload_on_any_node(store: StateStore, node: str, allocation: str, epoch: int) -> Workload | None:
    """`secret-to-any-node`: answer a request for a secret without checking which node sent it."""
    row = store.find(allocation, epoch)
    owner = store.nodes.names[store.attempts.node[row]] if store.is_live(row) else node
    return _assigned_workload(store, owner, allocation, epoch)


def all_values(values: Values, needs: list[Need]) -> Values:
    """`secret-with-all-keys`: send a whole secret although the attempt refers to one key."""
    return values


def current_version(
    store: StateStore, namespace: str, request: ValuesRequest, pin: ObjectPin | None
) -> ObjectRow | None:
    """`pin-ignored`: send the current version of a secret instead of the one that the revision has pinned."""
    return store.objects.get(request.kind, namespace, request.name)


_single_run_fields = single_run_fields


async def restart_after_quorum(record: WorkloadRecord, attempt: SupervisedAttempt, client: SandboxClient) -> None:
    """`restart-needs-quorum`: restart a container only after a quorum has responded."""
    while not await attempt.is_replaceable():  # noqa: ASYNC110
        await asyncio.sleep(RETRY_S)
    await restart_single(record, attempt, client)


def unfenced_run_fields(assignment: Assignment, restarts: int, history: History) -> dict[str, Any]:
    """`restart-without-lease`: let only the first run of a container depend on the lease."""
    return _single_run_fields(assignment, restarts, history) | {"on_disconnect": "keep"}


def no_containers(self: object, pod: object) -> list[object]:
    """`pod-exits-before-its-containers`: overlook a pod's containers when it is stopped or exits."""
    return []
