"""The leader's in-memory lease table: when a silent node may be declared lost, and which nodes flap.

Pure logic. Times are nanoseconds of the leader's CLOCK_BOOTTIME. Each new leader starts with a fresh table.

Safety: a node counts its lease from *sending* a confirmed renewal, and the table counts from *receiving* it, which is
later. A renewal is recorded before the quorum round that confirms it starts. Leases granted by a former leader predate
this leader's election, because the majority that confirmed them voted afterwards. So if clock rates differ by at most
the configured drift, and a node stops its fenced workloads within their grace period plus the fence margin, none of
them is still running at `lost_at_ns`.

Leases grow with the cluster. The table's duration is then the committed *lease bound*, and no grant exceeds it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from math import ceil, inf
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.agent_protocol import RENEWALS_PER_LEASE, SPARSE_RENEWALS_PER_LEASE
from scheduler.model.types import Taint, TaintEffect

MS_NS: Final = 1_000_000
STORM_WINDOW_NS: Final = 60_000 * MS_NS
STORM_NODES: Final = 3
STORM_PERCENT: Final = 20
PAUSED_POLL_NS: Final = 1_000 * MS_NS
"""How often to check again while node loss detection is paused."""
EXPIRED_MAX: Final = 256
"""Maximum number of expired leases that one check examines, because each needs a scan of the node's allocations."""

FLAPPING: Final = Taint("skerry/flapping", "", TaintEffect.PREFER_NO_SCHEDULE)
FLAP_LOSSES: Final = 3
FLAP_WINDOW_NS: Final = 600 * 10**9
"""A node flaps after `FLAP_LOSSES` losses within this window, until it has had none for a whole window."""


class LeaseTiming(Struct, frozen=True, kw_only=True):
    """Lease duration and safety margins, in nanoseconds and parts per million."""

    lease_ns: int
    reconnect_ns: int
    """How long nodes have to find a new leader after an election. They always get at least `lease_ns`."""
    drift_ppm: int
    fence_margin_ns: int
    renewals_per_s: float = inf
    """The rate of renewals from all nodes together at which leases grow."""
    lease_ns_max: int = 0
    """The longest duration to which leases may grow."""

    def scaled_ns(self, nodes: int) -> int:
        """Return the lease duration for this many nodes. It is a multiple of `lease_ns`, so that it rarely changes."""
        multiple = ceil(nodes * RENEWALS_PER_LEASE / self.renewals_per_s * 1e9 / self.lease_ns)
        return max(self.lease_ns, min(multiple * self.lease_ns, self.lease_ns_max))

    def with_bound(self, bound_ms: int) -> LeaseTiming:
        """Return the timing under a committed lease bound. The time to reconnect grows in proportion."""
        lease_ns = max(self.lease_ns, bound_ms * MS_NS)
        return replace(self, lease_ns=lease_ns, reconnect_ns=self.reconnect_ns * lease_ns // self.lease_ns)

    def heartbeat_ms(self, lease_ns: int, nodes: int) -> int:
        """Return the heartbeat interval for a lease of `lease_ns`, or 0 if the lease has not grown.

        Heartbeats become sparse if the nodes reach `renewals_per_s` even then, because the lease is at its limit.
        """
        if lease_ns <= self.lease_ns:
            return 0
        is_sparse = nodes * SPARSE_RENEWALS_PER_LEASE >= self.renewals_per_s * lease_ns / 1e9
        return lease_ns // (SPARSE_RENEWALS_PER_LEASE if is_sparse else RENEWALS_PER_LEASE) // MS_NS

    def horizon_ns(self, duration_ns: int, grace_ns: int) -> int:
        """Return how long after a renewal a node's fenced workloads are certain to have exited.

        Clock drift applies to both the lease and the grace period, since the node measures both.
        """
        counted = duration_ns + grace_ns
        return counted + -(-counted * self.drift_ppm // 1_000_000) + self.fence_margin_ns


class LeaseHolder(Struct, frozen=True):
    """A registered node or client session. `registration` is the log index of its latest registration."""

    node: str
    incarnation: str
    registration: int


class Overdue(Struct, frozen=True):
    """A node that may be declared lost."""

    node: str
    incarnation: str
    registration: int
    number: int
    """The number of its last renewal, or 0 if this leader has received none."""
    silent_ns: int
    lease_ns: int
    """The duration that the leader has waited for. After an election, it includes the time to reconnect."""
    is_inherited: bool = False
    """Whether the node's silence counts from this leader's election, and not from a renewal."""
    excused_ns: int = 0
    """The part of `silent_ns` that does not count, because the leader was stalled."""
    overdue_ns: int = 0
    """The time since the node could first have been declared lost."""


class ExpiryCheck(Struct, frozen=True):
    """The result of an expiry check.

    Attributes:
        lost: The nodes to declare lost now.
        paused: Why loss detection is paused, or "".
        next_ns: The latest time for the next check.
        delayed: Why overdue nodes are held back for a short while, without a pause, or "".
    """

    lost: tuple[Overdue, ...]
    paused: str
    next_ns: int | None
    delayed: str = ""


class _Entry(Struct, eq=False):
    """One node's registration and the time it was last seen."""

    holder: LeaseHolder
    seen_ns: int
    duration_ns: int
    previous: tuple[int, int]
    """`seen_ns` and `duration_ns` of the previous incarnation."""
    number: int = 0
    excused_ns: int = 0
    """For how long the leader has been stalled since `seen_ns`."""


class LeaseTable:
    """The leases of one leadership term.

    Invariant: `_entries` is ordered by `seen_ns`, oldest first, so an expiry check only visits the silent nodes.

    Args:
        timing: The lease timing. It may be replaced later, which affects only later renewals.
        elected_ns: When this leader was elected.
        pauses: Whether to pause loss detection while too many nodes are silent at once (a "storm").
    """

    def __init__(self, timing: LeaseTiming, elected_ns: int, *, pauses: bool = True) -> None:
        self.timing = timing
        self._pauses = pauses
        self._elected_ns = elected_ns
        self._inherited = (elected_ns, max(timing.lease_ns, timing.reconnect_ns))
        """The start and duration of the leases that former leaders may have granted."""
        self._entries: OrderedDict[str, _Entry] = OrderedDict()
        self._proposed: dict[str, int] = {}
        """Nodes with a pending loss proposal, mapped to the registration that it names."""
        self._declared: dict[str, int] = {}
        """Nodes proposed as lost within the last minute, mapped to the time, oldest first."""
        self.is_outage = False
        """Whether the last check found a storm, or all nodes silent."""
        self._reconnect_until_ns = elected_ns - timing.reconnect_ns
        self._first_back = ""
        """The node whose return from an outage began the wait until then."""

    def __len__(self) -> int:
        return len(self._entries)

    # -- registrations -----------------------------------------------------------------------------

    def inherit(self, holder: LeaseHolder) -> None:
        """Add a node that was registered before this term. Its lease counts from the election."""
        self._entries[holder.node] = _Entry(holder, *self._inherited, self._inherited)

    def registered(self, holder: LeaseHolder, now_ns: int) -> None:
        """Record a committed registration. A changed one restarts the lease.

        It also ends any loss proposal for an earlier registration, which was either applied before or will be rejected.
        """
        if self._proposed.get(holder.node, holder.registration) != holder.registration:
            self._proposed.pop(holder.node)
        entry = self._entries.get(holder.node)
        if entry is None:
            self._entries[holder.node] = _Entry(holder, now_ns, self.timing.lease_ns, self._inherited)
        elif entry.holder != holder:
            if entry.holder.incarnation != holder.incarnation:
                entry.previous, entry.number = (entry.seen_ns, entry.duration_ns), 0
            entry.holder = holder
            self._touch(entry, now_ns)

    def remove(self, node: str) -> None:
        """Remove a lost or deregistered node. It has no lease until it registers again."""
        self._entries.pop(node, None)
        self._proposed.pop(node, None)

    # -- renewals ----------------------------------------------------------------------------------

    def receive(self, node: str, incarnation: str, number: int, now_ns: int) -> bool:
        """Record a renewal before its quorum round starts. Returns False if it must not be confirmed.

        Only the registered incarnation can renew, and not while its loss is being proposed.
        """
        entry = self._entries.get(node)
        if entry is None or entry.holder.incarnation != incarnation or node in self._proposed:
            return False
        entry.number = max(entry.number, number)
        self._touch(entry, now_ns)
        return True

    def confirm(self, node: str, incarnation: str) -> LeaseHolder | None:
        """Return the registration for which a recorded renewal is confirmed after its quorum round, or None.

        Confirmations are withheld while the node's loss is being proposed.
        """
        entry = self._entries.get(node)
        if entry is None or entry.holder.incarnation != incarnation or node in self._proposed:
            return None
        return entry.holder

    def last_seen_ns(self, node: str) -> int:
        """When the node last renewed or registered; the time of the election if it has done neither since."""
        entry = self._entries.get(node)
        return self._elected_ns if entry is None else entry.seen_ns

    def lease_end_ns(self, node: str) -> int | None:
        """Return when the node's lease ends at the latest, or None if it has none from this leader."""
        entry = self._entries.get(node)
        return None if entry is None or entry.seen_ns == self._elected_ns else entry.seen_ns + entry.duration_ns

    def _touch(self, entry: _Entry, now_ns: int) -> None:
        if self.is_outage and now_ns - entry.seen_ns >= self.timing.lease_ns // 2:
            self._await_reconnects(entry.holder.node, now_ns)
        entry.seen_ns = max(entry.seen_ns, now_ns)
        entry.duration_ns, entry.excused_ns = self.timing.lease_ns, 0
        self._entries.move_to_end(entry.holder.node)

    def _await_reconnects(self, node: str, now_ns: int) -> None:
        """Give the other nodes time to follow the first one that returns from an outage.

        The waits are spaced out, so that a node with a bad link cannot keep a dead one from being declared lost.
        """
        if now_ns >= self._reconnect_until_ns + self.timing.reconnect_ns:
            self._reconnect_until_ns, self._first_back = now_ns + self.timing.reconnect_ns, node

    # -- losses ------------------------------------------------------------------------------------

    def excuse(self, since_ns: int, until_ns: int) -> None:
        """Do not count a stall of the leader as silence. The holders' own deadlines stay, so this is always safe."""
        for entry in self._entries.values():
            entry.excused_ns += max(0, until_ns - max(since_ns, entry.seen_ns))

    def lost_at_ns(self, node: str, grace_ns: int) -> int:
        """Return when `node` may be declared lost, given its longest grace period. The node must be in the table."""
        entry = self._entries[node]
        # After an election, `duration_ns` covers any lease that the former leader granted.
        return entry.seen_ns + entry.excused_ns + self.timing.horizon_ns(entry.duration_ns, grace_ns)

    def settled_at_ns(self, node: str, grace_ns: int) -> int:
        """Return when the lease of the node's previous incarnation is certain to have expired."""
        seen_ns, duration_ns = self._entries[node].previous
        return seen_ns + self.timing.horizon_ns(duration_ns, grace_ns)

    def check_expiry(self, now_ns: int, grace_ns: Callable[[str], int]) -> ExpiryCheck:
        """Decide which nodes to declare lost at `now_ns`, and when to check again.

        Overdue nodes are held back while so many are silent that the network is the likelier cause. Waiting is always
        safe, because it only delays the replacement of their work. `grace_ns` returns a node's longest grace period.
        """
        due, silent, next_ns = self._scan_silent_nodes(now_ns, grace_ns)
        paused = self._pause_reason(silent, now_ns) if self._pauses else ""
        last_heard = next(reversed(self._entries), "")
        quiet_ns = now_ns - self.last_seen_ns(last_heard)
        all_silent = self._pauses and len(self) > 1 and quiet_ns > self.timing.lease_ns // 2
        self.is_outage = bool(paused) or all_silent
        if due and paused:
            return ExpiryCheck((), paused, now_ns + PAUSED_POLL_NS)
        if due and now_ns < self._reconnect_until_ns:
            wait_s = self.timing.reconnect_ns / 1e9
            why = (
                f"many nodes had been silent at once, and the others got {wait_s:g} s to follow {self._first_back} back"
            )
            return ExpiryCheck((), "", min(self._reconnect_until_ns, now_ns + PAUSED_POLL_NS), why)
        if due and all_silent and self._has_undecided_node(last_heard, len(due), now_ns):
            # Declare them lost together: the cause is probably the network, and their work has nowhere to go.
            return ExpiryCheck((), "", next_ns, "all nodes were silent, and are declared lost together")
        return ExpiryCheck(tuple(due), "", next_ns)

    def _has_undecided_node(self, last_heard: str, overdue: int, now_ns: int) -> bool:
        """Return whether a node's lease or grace period still runs. With very many nodes, only the leases are known."""
        remaining = len(self) - len(self._proposed)
        return overdue < remaining if remaining <= EXPIRED_MAX else now_ns < self.lost_at_ns(last_heard, 0)

    def _scan_silent_nodes(self, now_ns: int, grace_ns: Callable[[str], int]) -> tuple[list[Overdue], int, int | None]:
        """Visit the nodes that have not renewed for half a lease.

        Returns:
            The overdue nodes, the number of nodes that count towards a storm, and the time of the next check.
        """
        due: list[Overdue] = []
        silent = expired = 0
        check_times_ns: list[int] = []
        half_lease_ns = self.timing.lease_ns // 2
        for node, entry in self._entries.items():
            silent_ns = now_ns - entry.seen_ns
            if silent_ns < half_lease_ns:
                check_times_ns.append(entry.seen_ns + half_lease_ns)
                break  # all later entries were renewed more recently
            if node in self._proposed:
                continue
            # The grace period is costly to find and only adds time. So it is looked up only for expired leases.
            lost_at_ns = self.lost_at_ns(node, 0)
            if lost_at_ns <= now_ns:
                expired += 1
                if expired <= EXPIRED_MAX:
                    lost_at_ns = self.lost_at_ns(node, grace_ns(node))
            # A node that has been overdue for a whole window no longer counts, so that a pause ends eventually.
            if lost_at_ns > now_ns - STORM_WINDOW_NS:
                silent += 1
            if lost_at_ns > now_ns:
                check_times_ns.append(lost_at_ns)
            elif expired > EXPIRED_MAX:  # its grace period was not looked up, so a later check must decide
                check_times_ns.append(now_ns + PAUSED_POLL_NS)
            else:
                due.append(self._overdue(entry, now_ns, lost_at_ns))
        return due, silent, min(check_times_ns, default=None)

    def _overdue(self, entry: _Entry, now_ns: int, lost_at_ns: int) -> Overdue:
        return Overdue(
            entry.holder.node,
            entry.holder.incarnation,
            entry.holder.registration,
            entry.number,
            silent_ns=now_ns - entry.seen_ns,
            lease_ns=entry.duration_ns,
            is_inherited=entry.seen_ns == self._elected_ns,
            excused_ns=entry.excused_ns,
            overdue_ns=now_ns - lost_at_ns,
        )

    def begin_loss(self, overdue: Overdue, now_ns: int) -> None:
        """Mark a node's loss as proposed. Its renewals are rejected from now on."""
        self._proposed[overdue.node] = overdue.registration
        self._declared.pop(overdue.node, None)
        self._declared[overdue.node] = now_ns

    def cancel_loss(self, node: str) -> None:
        """Clear a rejected loss proposal, so that the node can renew again.

        A proposal that was retried is rejected because its first copy took effect. That loss still counts.
        """
        if self._proposed.pop(node, None) is not None:
            self._declared.pop(node, None)

    def _pause_reason(self, silent: int, now_ns: int) -> str:
        """Return why loss detection must pause, or "". Many silent nodes at once suggest a network fault."""
        for node in [node for node, at_ns in self._declared.items() if at_ns <= now_ns - STORM_WINDOW_NS]:
            del self._declared[node]
        losing = silent + len(self._declared)
        total = len(self._entries) + sum(1 for node in self._declared if node not in self._entries)
        if losing <= STORM_NODES or losing * 100 <= STORM_PERCENT * total:
            return ""
        return f"{losing} of {total} nodes would be lost within a minute"


class FlapDetector:
    """Detect nodes that are lost repeatedly, within the leadership term that began at `elected_ns`.

    A returning node is empty, so it would attract new allocations and then lose them too. The flapping taint makes it
    the last choice instead. A new leader keeps existing taints and restarts their timers.
    """

    def __init__(self, elected_ns: int) -> None:
        self._elected_ns = elected_ns
        self._lost_ns: dict[str, list[int]] = {}

    def record_loss(self, node: str, now_ns: int) -> bool:
        """Record a loss and return whether the node is flapping."""
        times = self._lost_ns[node] = [*self._lost_ns.get(node, ()), now_ns][-FLAP_LOSSES:]
        return len(times) == FLAP_LOSSES and now_ns - times[0] < FLAP_WINDOW_NS

    def recovered(self, nodes: Iterable[str], now_ns: int) -> list[str]:
        """Return the `nodes` that no longer flap."""
        return [node for node in nodes if now_ns - self._lost_ns.get(node, [self._elected_ns])[-1] >= FLAP_WINDOW_NS]
