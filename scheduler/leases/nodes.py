"""Leader-side management of node leases: grant renewals, declare nodes lost and taint flapping nodes.

A lease table is valid for one Raft term only, because another leader may have granted leases in between.

Leases grow with the number of nodes, like Nomad's heartbeat TTL. Every leader must know how long to wait for a silent
node, so a longer duration is committed as the *lease bound* before it is granted. The bound is lowered only after the
last longer lease has expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

from msgspec import Struct

from cluster.runtime.clock import Wakeup
from cluster.telemetry.trace import lease_sample
from scheduler.errors import NodeInUse
from scheduler.leases.renewals import (
    GRANTED,
    IDLE_NS,
    RETRY_S,
    WITHHELD,
    Grant,
    LeaseManager,
    Renewal,
    RenewRequest,
    RenewResponse,
    batch_delay_s,
)
from scheduler.leases.table import (
    FLAPPING,
    MS_NS,
    PAUSED_POLL_NS,
    ExpiryCheck,
    FlapDetector,
    LeaseHolder,
    LeaseTable,
    LeaseTiming,
    Overdue,
)
from scheduler.model.commands import Loss, NodeSettled, NodesLost, RegisterNode, SetLeaseBound, SetNodeTaints
from scheduler.protocols import Trace
from scheduler.state.apply.nodes.node_lifecycle import awaits_lost_nodes, reject_if_in_use
from scheduler.state.results import LossResult
from scheduler.state.tables.nodes import Registration

LOSSES_MAX = 32
"""Maximum number of nodes per `NodesLost` command."""
DUPLICATE_ALERT_NS = 15_000 * MS_NS
"""How long the alert outlasts a duplicate agent's last attempt; several times the agent's longest retry interval."""
DUPLICATE_ALERTS_MAX = 16
TRACED_RENEWALS_MAX = 64
"""Maximum number of renewals listed in one trace event."""
CHECK_GAP_NS_PER_NODE = 25_000
"""Spaces out the expiry checks of a large cluster. Each visits all silent nodes, which may be all nodes."""
PLAN_AGE_MS_MAX = 1_000
"""How long a new leader relies on a planner's knowledge of a lease. It allows for the offset of their clocks."""
LATE_LEASES = 0.1
UNAPPLIED_MAX = 1_024
"""The leader is behind if its timer is late by `LATE_LEASES` of a lease, or more entries than this await apply."""


class _Duplicate(Struct, frozen=True):
    """Rejected attempts to register under the node ID that incarnation `holder` has."""

    holder: str
    address: str
    first_ns: int
    last_ns: int


class NodeLeaseManager(LeaseManager):
    """Grant and expire node leases while this replica is the leader.

    Args:
        unapplied: Returns the number of committed entries that this replica has not applied yet.
        on_granted: Called with the nodes that were granted a lease, and the number of nodes that are not lost.
    """

    def __init__(
        self,
        *,
        trace: Trace,
        unapplied: Callable[[], int] = lambda: 0,
        on_granted: Callable[[list[str], int], None] = lambda nodes, leases: None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self._trace = trace
        self._unapplied = unapplied
        self._on_granted = on_granted
        self._granted_ns = self._timing.lease_ns
        """The duration of the leases that are granted now. It never exceeds the table's."""
        self._resized = Wakeup()
        self._behind_until_ns = 0
        self._table: LeaseTable | None = None
        self._unsettled: dict[str, int] = {}
        """Since when each node is known to be unsettled."""
        self._settling: dict[str, None] = {}
        self._flaps = FlapDetector(0)
        self._untainting: asyncio.Task[None] | None = None
        self._rejected: dict[str, int] = {}
        self._duplicates: dict[str, _Duplicate] = {}
        self._delay = ""
        """Why the last check held back overdue nodes, or "" if it did not."""
        self._confirmed_rounds = 0
        self.has_renewed = False
        """Whether this process has confirmed the renewal of any node."""
        self.alert = ""
        """Why node loss detection is paused, or "" if it is not."""

    # -- renewals ----------------------------------------------------------------------------------

    async def renew(self, request: RenewRequest) -> RenewResponse:
        """Record the renewals, then confirm them with a quorum round that starts afterwards.

        Raises:
            NotLeader: This replica is not the leader, or has not caught up yet.
            NoQuorum: No majority responded.
        """
        table = self._active_table()
        now_ns, lease_ns = self._now_ns(), self._granted_ns  # the table records the duration that it has now
        recorded = [
            table.receive(renewal.node, renewal.incarnation, renewal.number, now_ns) for renewal in request.renewals
        ]
        wait_s = batch_delay_s(self._timing.lease_ns, request)
        # Waiting for apply would let a backlog fence every healthy node. Safety rests on the table: it refuses a node
        # before its loss is proposed, and a new incarnation waits for the last renewal that it has recorded.
        index = await self._consensus.confirm_leadership(timeout_s=request.timeout_ms / 1000, wait_s=wait_s)
        if self._active_table() is not table:  # this replica lost and regained the leadership meanwhile
            raise self._not_leader()
        grants = tuple(
            self._grant(table, renewal, was_recorded, lease_ns)
            for renewal, was_recorded in zip(request.renewals, recorded, strict=True)
        )
        self._trace_confirmed(request, grants, now_ns)
        self.has_renewed = True
        answers = zip(request.renewals, grants, strict=True)
        self._on_granted([renewal.node for renewal, grant in answers if not grant.code], len(table))
        return RenewResponse(index, grants)

    def _trace_confirmed(self, request: RenewRequest, grants: tuple[Grant, ...], received_ns: int) -> None:
        """Trace a sample of the confirmation rounds, always including the first."""
        sample = lease_sample(self._trace.heartbeat_sample)
        self._confirmed_rounds += 1
        if sample < 1 or self._confirmed_rounds % sample != 1 % sample:
            return
        granted = [
            (renewal.node, renewal.number)
            for renewal, grant in zip(request.renewals, grants, strict=True)
            if not grant.code
        ]
        if granted:
            self._trace.emit(
                "lease",
                do="confirm",
                node=self._node,
                number=0,
                deadline_ns=0,
                term=self._term,
                nodes=granted[:TRACED_RENEWALS_MAX],
                lease_ms=max(grant.lease_ms for grant in grants),
                waited_us=(self._now_ns() - received_ns) // 1000,
            )

    def silent_ms(self, node: str) -> int | None:
        """Return how long ago a node last renewed its lease with this leader, or None if it has not."""
        if self._table is None or self._table.lease_end_ns(node) is None:
            return None
        return (self._now_ns() - self._table.last_seen_ns(node)) // MS_NS

    def _active_table(self) -> LeaseTable:
        if self._table is None or self._term != self._current_term():
            raise self._not_leader()
        return self._table

    def _grant(self, table: LeaseTable, renewal: Renewal, recorded: bool, lease_ns: int) -> Grant:
        """Decide a renewal after its quorum round. The node may have been lost or registered again during the round."""
        registration = self._state.registration(renewal.node)
        code = _registration_error(registration, renewal)
        confirmed = table.confirm(renewal.node, renewal.incarnation) if recorded else None
        if not code and (
            registration is None or confirmed is None or confirmed.registration != registration.registered_index
        ):
            code = WITHHELD
        if code or confirmed is None:
            self._trace_rejection(renewal, code)
            return Grant(code, 0, 0)
        self._rejected.pop(renewal.node, None)
        heartbeat_ms = self._timing.heartbeat_ms(lease_ns, len(table))
        return Grant(GRANTED, lease_ns // MS_NS, confirmed.registration, heartbeat_ms)

    def _trace_rejection(self, renewal: Renewal, code: str) -> None:
        """Trace only the first of a node's consecutive rejections."""
        if renewal.node not in self._rejected:
            self._rejected[renewal.node] = renewal.number
            self._trace.emit("lease", do="refused", node=renewal.node, number=renewal.number, deadline_ns=0, why=code)

    def may_have_expired(self, node: str, planned_ms: int) -> bool:
        """Return whether a lease may have expired since a planner saw it, at the Unix time `planned_ms`."""
        end_ns = None if self._table is None else self._table.lease_end_ns(node)
        if end_ns is None:  # waiting for the node's first renewal would delay all placements after an election
            return self._wall_ms() - planned_ms > PLAN_AGE_MS_MAX
        return self._now_ns() >= end_ns

    # -- duplicate agents --------------------------------------------------------------------------

    def check_registration(self, command: RegisterNode) -> None:
        """Reject a second agent for a live node before its registration is appended to the log.

        A clone of a whole disk differs from the original only in its boot ID, so the state machine takes it for a
        reboot. The leader can tell them apart: after a real reboot, the previous agent no longer renews its lease.

        Raises:
            NodeInUse: The registered agent may still be alive.
            NotLeader: This replica does not track the leases.
        """
        registration = self._state.registration(command.node)
        if registration is None or registration.lost_index:
            return
        conflict = reject_if_in_use(self._state.store, self._state.index, registration, command)
        if conflict is None and command.boot_id == registration.boot_id:
            return
        table, now_ns = self._active_table(), self._now_ns()
        if conflict is None and now_ns - table.last_seen_ns(registration.node) >= table.timing.lease_ns // 2:
            return
        earlier = self._recent_duplicate(registration.node)
        first_ns = earlier.first_ns if earlier else now_ns
        self._duplicates[registration.node] = _Duplicate(registration.incarnation, command.address, first_ns, now_ns)
        if conflict is not None:
            raise NodeInUse(conflict.message, hint=conflict.hint)
        raise NodeInUse(
            f"an agent with another boot ID holds the lease of node {registration.node}",
            hint="after a reboot, wait a few seconds; give a cloned machine its own node ID and an empty directory",
        )

    def duplicate_alerts(self) -> list[str]:
        """One alert per node that renewed its lease after a second agent was rejected, which shows that both run."""
        self._duplicates = {
            node: duplicate for node, duplicate in self._duplicates.items() if self._recent_duplicate(node)
        }
        return [
            f"duplicate agent for node {node} rejected (address {duplicate.address!r}): "
            "stop it, or give it its own node ID and an empty directory"
            for node, duplicate in self._duplicates.items()
            if self._table is not None and self._table.last_seen_ns(node) > duplicate.first_ns
        ][:DUPLICATE_ALERTS_MAX]

    def _recent_duplicate(self, node: str) -> _Duplicate | None:
        duplicate, registration = self._duplicates.get(node), self._state.registration(node)
        if duplicate is None or registration is None or registration.incarnation != duplicate.holder:
            return None
        return duplicate if self._now_ns() - duplicate.last_ns < DUPLICATE_ALERT_NS else None

    # -- leader loop -------------------------------------------------------------------------------

    def applied(self, index: int) -> None:
        """Update the lease table with newly registered and newly lost nodes."""
        table = self._table
        if table is None:
            return
        now_ns = self._now_ns()
        for node in self._state.changed_nodes(self._seen_index):
            self._sync_node(table, node, now_ns)
        self._seen_index = index
        if self._timing.scaled_ns(len(table)) != self._granted_ns:
            self._resized.set()

    def excuse(self, since_s: float, until_s: float) -> None:
        """Do not count a stall of this replica against any node. The times are monotonic seconds."""
        if self._table is not None:
            self._table.excuse(round(since_s * 1e9), round(until_s * 1e9))

    async def run(self) -> None:
        """Expire node leases until cancelled. All entries from earlier terms must be applied already."""
        table = self._start_term()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._scale_leases(table), name="scale-leases")
                wake_ns = self._now_ns()
                while True:
                    late_ns = self._now_ns() - wake_ns
                    if late_ns > LATE_LEASES * table.timing.lease_ns or self._unapplied() > UNAPPLIED_MAX:
                        self._behind_until_ns = self._now_ns() + table.timing.lease_ns // 2
                    wake_ns = max(self._expire_due(table, group), self._now_ns() + len(table) * CHECK_GAP_NS_PER_NODE)
                    await self._woken.wait(max(0.001, (wake_ns - self._now_ns()) / 1e9))
        finally:
            self._table = None
            self.alert = ""

    async def _scale_leases(self, table: LeaseTable) -> None:
        """Keep the lease duration in step with the number of nodes."""
        while self._term == self._current_term():
            wanted_ns, bound = self._timing.scaled_ns(len(table)), table.timing
            if wanted_ns > bound.lease_ns:
                # A later leader must know of a longer duration before any node is granted it.
                await self._commit_bound(table, wanted_ns)
            elif wanted_ns != self._granted_ns:
                self._granted_ns = wanted_ns
            elif wanted_ns == bound.lease_ns:
                await self._resized.wait()
            elif not await self._resized.wait(bound.horizon_ns(bound.lease_ns, 0) / 1e9):
                await self._commit_bound(table, wanted_ns)  # all longer leases have expired

    async def _commit_bound(self, table: LeaseTable, lease_ns: int) -> None:
        bound_ms = lease_ns // MS_NS if lease_ns > self._timing.lease_ns else 0
        if await self._propose_until_applied(SetLeaseBound(bound_ms)) is not None:
            table.timing = self._timing.with_bound(bound_ms)
            self._log.info("changed the lease duration", lease_ms=lease_ns // MS_NS, nodes=len(table))

    def _inherited_timing(self) -> LeaseTiming:
        """Return the timing that covers every lease that a former leader may have granted."""
        return self._timing.with_bound(self._state.store.nodes.lease_bound_ms)

    def _start_term(self) -> LeaseTable:
        self._term = self._current_term()
        now_ns = self._now_ns()
        table, self._flaps = LeaseTable(self._inherited_timing(), now_ns), FlapDetector(now_ns)
        self._unsettled, self._settling, self._rejected, self._duplicates = {}, {}, {}, {}
        self._seen_index, self._delay = self._state.index, ""
        for node in sorted(self._state.store.nodes.slot_of):
            registration = self._state.registration(node)
            if registration is not None and not registration.lost_index:
                table.inherit(LeaseHolder(node, registration.incarnation, registration.registered_index))
                if not registration.settled:
                    self._unsettled[node] = now_ns
        self._table, self._granted_ns = table, min(table.timing.lease_ns, self._timing.scaled_ns(len(table)))
        return table

    def _sync_node(self, table: LeaseTable, node: str, now_ns: int) -> None:
        registration = self._state.registration(node)
        if registration is None or registration.lost_index:
            table.remove(node)
            self._unsettled.pop(node, None)
            return
        table.registered(LeaseHolder(node, registration.incarnation, registration.registered_index), now_ns)
        if registration.settled:
            self._unsettled.pop(node, None)
        elif node not in self._unsettled:
            self._unsettled[node] = now_ns
            self._woken.set()

    def _expire_due(self, table: LeaseTable, group: asyncio.TaskGroup) -> int:
        """Declare overdue nodes lost and return when to check again, in nanoseconds."""
        now_ns = self._now_ns()
        if self._term != self._current_term():
            return now_ns + int(RETRY_S * 1e9)  # the leader loop is about to cancel this task
        self._detect_stall()
        expiry = table.check_expiry(now_ns, self._grace_ns)
        if expiry.lost and now_ns < self._behind_until_ns:  # their renewals may be queued on this replica
            expiry = ExpiryCheck((), "the leader itself is behind", self._behind_until_ns)
            table.is_outage = False
        self._report_pause(expiry.paused)
        delayed_by, self._delay = self._delay, expiry.paused or expiry.delayed
        if expiry.delayed and expiry.delayed != delayed_by:
            self._trace.emit("lease", do="wait", node="", number=0, deadline_ns=0, why=expiry.delayed)
        for first in range(0, len(expiry.lost), LOSSES_MAX):
            batch = expiry.lost[first : first + LOSSES_MAX]
            for overdue in batch:
                table.begin_loss(overdue, now_ns)
            group.create_task(self._declare_lost(table, batch, delayed_by), name="loss")
        if self._untainting is None or self._untainting.done():
            recovered = self._recovered_nodes(now_ns)
            if recovered:
                self._untainting = group.create_task(self._untaint(recovered), name="untaint")
        wakes = [now_ns + IDLE_NS, *self._settle(table, group, now_ns)]
        if expiry.next_ns is not None:
            wakes.append(expiry.next_ns)
        return min(wakes)

    def _grace_ns(self, node: str) -> int:
        grace_s = self._state.stop_grace_s(node)
        return 0 if grace_s is None else grace_s * 1000 * MS_NS

    def _report_pause(self, paused: str) -> None:
        if paused and not self.alert:
            self._log.warning("declaring nodes lost is paused", why=paused)
            self._trace.emit("lease", do="storm", node="", number=0, deadline_ns=0, why=paused)
        self.alert = f"declaring nodes lost is paused: {paused}" if paused else ""

    # -- proposing ---------------------------------------------------------------------------------

    async def _declare_lost(self, table: LeaseTable, batch: tuple[Overdue, ...], delayed_by: str) -> None:
        """Propose that these nodes are lost until the outcome is known. Their renewals are rejected in the meantime.

        `delayed_by` says what held back the previous check, for the trace.
        """
        timing, is_outage = self._timing, table.is_outage
        for overdue in batch:
            silent_ms, lease_ms = overdue.silent_ns // MS_NS, max(timing.lease_ns, overdue.lease_ns) // MS_NS
            self._log.warning("declaring a node lost", node=overdue.node, silent_ms=silent_ms)
            self._trace.emit(
                "lease",
                do="lost",
                node=overdue.node,
                number=overdue.number,
                deadline_ns=0,
                silent_ms=silent_ms,
                term=self._term,
                lease_ms=lease_ms,
                delta_ms=timing.fence_margin_ns // MS_NS,
                drift_ppm=timing.drift_ppm,
                grace_ms=self._grace_ns(overdue.node) // MS_NS,
                since_election=overdue.is_inherited,
                excused_ms=overdue.excused_ns // MS_NS,
                overdue_ms=overdue.overdue_ns // MS_NS,
                why=delayed_by,
            )
        losses = tuple(
            Loss(overdue.node, overdue.incarnation, overdue.registration, overdue.silent_ns // MS_NS)
            for overdue in batch
        )
        result = await self._propose_until_applied(NodesLost(losses, self._node, self._wall_ms()))
        refused = {node for node, _ in result.refused} if isinstance(result, LossResult) else set()
        for overdue in batch:
            if overdue.node in refused:
                table.cancel_loss(overdue.node)
        self._woken.set()
        if is_outage:  # the loss says nothing about these nodes
            return
        for node in result.lost if isinstance(result, LossResult) else ():
            if self._flaps.record_loss(node, self._now_ns()):
                self._log.warning("a node is flapping", node=node)
                await self._propose_until_applied(SetNodeTaints(node, (FLAPPING,), (), self._wall_ms()))

    def _recovered_nodes(self, now_ns: int) -> list[str]:
        """Return the nodes that have the flapping taint but no longer flap."""
        nodes = self._state.store.nodes
        entries = (nodes.entries[slot] for slot in nodes.label_index.taints.get(FLAPPING, ()))
        return self._flaps.recovered((entry.node for entry in entries if FLAPPING in entry.given_taints), now_ns)

    async def _untaint(self, nodes: list[str]) -> None:
        for node in nodes:
            await self._propose_until_applied(
                SetNodeTaints(node, (), ((FLAPPING.key, FLAPPING.effect.value),), self._wall_ms())
            )

    def _settle(self, table: LeaseTable, group: asyncio.TaskGroup, now_ns: int) -> Iterator[int]:
        """Make nodes schedulable once their previous incarnation's lease has expired. Yield the pending deadlines.

        They also wait until the other lost nodes have returned, or have had the time to.
        """
        awaits_others = bool(self._unsettled) and awaits_lost_nodes(self._state.store)
        for node, since_ns in list(self._unsettled.items()):
            if awaits_others and now_ns < since_ns + table.timing.reconnect_ns:
                yield now_ns + PAUSED_POLL_NS
            elif (due_ns := table.settled_at_ns(node, self._grace_ns(node))) > now_ns:
                yield due_ns
            elif node not in self._settling:
                self._settling[node] = None
                group.create_task(self._propose_settled(node), name="settle")

    async def _propose_settled(self, node: str) -> None:
        registration = self._state.registration(node)
        try:
            if registration is not None and not registration.settled:
                await self._propose_until_applied(NodeSettled(node, registration.registered_index, self._wall_ms()))
        finally:
            self._settling.pop(node, None)


def _registration_error(registration: Registration | None, renewal: Renewal) -> str:
    """Return the error code that requires the node to register again, or ""."""
    if registration is None:
        return "no-such-node"
    if registration.lost_index:
        return "node-lost"
    return "" if registration.incarnation == renewal.incarnation else "stale-incarnation"
