"""Track pending calls (proposals, reads and membership changes), their deadlines and their errors.

A proposal fails with `ProposalDropped` only when a different entry is applied at its index. An entry that was merely
overwritten here may still be committed by another leader (Figure 8).
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import Any, Protocol

from msgspec import Struct

from cluster.errors import NoQuorum, OutcomeUnknown, SkerryError
from raft.errors import (
    DiskFull,
    LogFull,
    MembershipRefused,
    NoSuccessor,
    NotLeader,
    Overloaded,
    ProposalDropped,
    SnapshotLate,
    StateDiverged,
)

_BUCKET_BITS = 23
"""Deadlines are rounded up to a multiple of 2**23 ns, about 8 ms."""


class Outcome(Struct, frozen=True, gc=False):
    """The position of an applied proposal and the state machine's result."""

    index: int
    term: int
    result: Any


class Waiter(Protocol):
    """The subset of `asyncio.Future` that is needed here."""

    def done(self) -> bool:
        """Return whether the future is resolved or cancelled."""
        ...

    def set_result(self, result: Any, /) -> None:
        """Resolve with a result."""
        ...

    def set_exception(self, exception: BaseException, /) -> None:
        """Resolve with an exception."""
        ...


class PendingCall:
    """A pending call. `position` is the (term, index) of its proposal, or None until that is appended."""

    __slots__ = ("bucket", "id", "needs_apply", "position", "timeout_error", "waiter")

    def __init__(self, call_id: int, waiter: Waiter, bucket: int, timeout_error: Callable[[], SkerryError]) -> None:
        self.id = call_id
        self.waiter = waiter
        self.bucket = bucket
        self.timeout_error = timeout_error
        self.position: tuple[int, int] | None = None
        self.needs_apply = True


class PendingCalls:
    """The pending calls of one driver."""

    def __init__(self) -> None:
        self._ids = count(1)
        self._pending: dict[int, PendingCall] = {}
        self._buckets: dict[int, dict[int, PendingCall]] = {}
        self._by_index: dict[int, list[PendingCall]] = {}
        self._by_applied: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._pending)

    # -- registering --

    def add(self, waiter: Waiter, deadline_ns: int, timeout_error: Callable[[], SkerryError]) -> int:
        """Register a call and return its id. If `deadline_ns` passes first, it fails with `timeout_error()`."""
        call_id = next(self._ids)
        bucket = (deadline_ns >> _BUCKET_BITS) + 1
        call = PendingCall(call_id, waiter, bucket, timeout_error)
        self._pending[call_id] = call
        slot = self._buckets.get(bucket)
        if slot is None:
            self._buckets[bucket] = {call_id: call}
        else:
            slot[call_id] = call
        return call_id

    def wait_applied(self, call_id: int, index: int) -> None:
        """Resolve the call with `index` once that index is applied."""
        heappush(self._by_applied, (index, call_id))

    def skip_apply(self, call_id: int) -> None:
        """Let a read end as soon as it is confirmed."""
        self._pending[call_id].needs_apply = False

    def read_confirmed(self, call_id: int, read_index: int, applied_index: int) -> None:
        """Resolve a read once the index that it needs is applied and readable."""
        call = self._pending.get(call_id)
        if call is not None:
            self.wait_applied(call_id, read_index if call.needs_apply else min(read_index, applied_index))

    def appended(self, call_id: int, term: int, index: int) -> None:
        """Record that the call's proposal became entry (term, index)."""
        call = self._pending.get(call_id)
        if call is not None:
            call.position = (term, index)
            self._by_index.setdefault(index, []).append(call)

    # -- resolving --

    def applied_entry(self, term: int, index: int, result: Any) -> None:
        """Resolve the proposal that became entry (term, index), and fail other proposals at that index."""
        calls = self._by_index.pop(index, None)
        if calls is None:
            return
        for call in calls:
            if call.position != (term, index):
                self.fail(call.id, dropped_error(index))
            elif isinstance(result, SkerryError):
                self.fail(call.id, result)
            else:
                self.done(call.id, Outcome(index, term, result))

    def skipped(self, index: int) -> None:
        """Fail proposals up to `index` with an unknown outcome, because a snapshot replaced those entries."""
        for passed in sorted(waiting_index for waiting_index in self._by_index if waiting_index <= index):
            for call in self._by_index.pop(passed):
                self.fail(call.id, call.timeout_error())

    def applied_upto(self, index: int) -> None:
        """Resolve the calls that wait for an index up to `index` to be applied."""
        waiting = self._by_applied
        while waiting and waiting[0][0] <= index:
            wanted, call_id = heappop(waiting)
            self.done(call_id, wanted)

    def done(self, call_id: int, value: Any) -> None:
        """Resolve a call with a value."""
        call = self._close(call_id)
        if call is not None and not call.waiter.done():
            call.waiter.set_result(value)

    def fail(self, call_id: int, error: SkerryError) -> None:
        """Fail a call with an error."""
        call = self._close(call_id)
        if call is not None and not call.waiter.done():
            call.waiter.set_exception(error)

    def fail_all(self) -> None:
        """Fail all calls with their timeout errors, because the replica is stopping."""
        for call in list(self._pending.values()):
            self.fail(call.id, call.timeout_error())
        self._by_index.clear()
        self._by_applied.clear()

    # -- deadlines -----------------------------------------------------------------------------

    def next_deadline_ns(self) -> int | None:
        """Return when `expire` should next be called, or None if no call is pending."""
        return min(self._buckets) << _BUCKET_BITS if self._buckets else None

    def expire(self, now_ns: int) -> None:
        """Fail the calls whose deadline has passed."""
        reached = now_ns >> _BUCKET_BITS
        for bucket in sorted(bucket for bucket in self._buckets if bucket <= reached):
            for call in list(self._buckets[bucket].values()):
                self._unwatch_index(call)
                self.fail(call.id, call.timeout_error())
        if len(self._by_applied) > 2 * len(self._pending) + 64:
            self._by_applied = sorted(item for item in self._by_applied if item[1] in self._pending)

    def _close(self, call_id: int) -> PendingCall | None:
        call = self._pending.pop(call_id, None)
        if call is not None:
            slot = self._buckets[call.bucket]
            del slot[call_id]
            if not slot:
                del self._buckets[call.bucket]
        return call

    def _unwatch_index(self, call: PendingCall) -> None:
        """Stop watching the index of an expired proposal."""
        if call.position is None:
            return
        others = [other for other in self._by_index.get(call.position[1], ()) if other is not call]
        if others:
            self._by_index[call.position[1]] = others
        else:
            self._by_index.pop(call.position[1], None)


def rejection_error(code: str, leader: str | None) -> SkerryError:
    """Return the error for the code of a `ProposalRefused`, `ReadRefused`, `TransferRefused` or `ChangeRefused`."""
    match code:
        case "not-leader":
            return NotLeader(
                "this replica is not the leader",
                hint=f"retry on {leader}" if leader else "retry shortly",
                leader=leader,
            )
        case "handing-over":
            return NotLeader("this replica is transferring its leadership", hint="retry shortly", leader=None)
        case "state-diverged":
            return StateDiverged(
                "writes are halted: the replicas' states differ and no majority of the voters agrees",
                hint="bring missing voters back; if all are up, run `skerry recover` on one of them",
            )
        case "no-successor":
            return NoSuccessor(
                "no other voter became the leader within an election timeout",
                hint="another voter must be reachable, and have the whole log and disk space; see `skerry status`",
            )
        case "overloaded":
            return Overloaded("too many bytes are waiting to be committed", hint="retry later")
        case "log-full":
            return LogFull(
                "the log reached its size limit before a snapshot could compact it",
                hint="retry later; if this persists, the disk is full or too slow for snapshots",
            )
        case "disk-full":
            return DiskFull(
                "too few replicas have disk space for the log",
                hint="free space on the disks of the data directories; `skerry status` names the replicas",
            )
        case "no-quorum":
            return no_quorum_error()
    raise AssertionError(f"unknown rejection code {code}")


_CHANGE_HINTS = {
    "member-exists": "choose another id; to move or replace this one, stop it first",
    "too-many-members": "remove members that are gone first; see `skerry member ls`",
    "no-such-member": "see `skerry member ls`",
    "too-many-voters": "remove a voter first; more voters would slow down every write",
    "last-voter": "add another replica first; a cluster needs at least one voter",
    "quorum-at-risk": "the cluster would lose its quorum: bring those voters back or remove them first",
}


def membership_error(code: str, message: str) -> MembershipRefused:
    """Return the error for a code from `check_change`."""
    return MembershipRefused(code, message, hint=_CHANGE_HINTS[code])


def not_running_error() -> NotLeader:
    """Return the error for a call made while the driver is not running."""
    return NotLeader("Raft is not running on this replica", hint="try another replica", leader=None)


def dropped_error(index: int) -> ProposalDropped:
    """Return the error for a proposal whose index was taken by another leader's entry."""
    return ProposalDropped("the proposal was overwritten by another leader's entry", hint="retry", index=index)


def outcome_unknown_error() -> OutcomeUnknown:
    """Return the error for a proposal whose outcome was unknown at its deadline or at shutdown."""
    return OutcomeUnknown(
        "the proposal was not applied in time; it may still be applied later", hint="retry with the same request id"
    )


def snapshot_late_error() -> SnapshotLate:
    """Return the error for a snapshot request that timed out."""
    return SnapshotLate("no snapshot was written in time", hint="the disk is full or slow; try another replica")


def no_quorum_error() -> NoQuorum:
    """Return the error for a read or barrier that timed out."""
    return NoQuorum("no majority confirmed this leader in time", hint="check the connections between replicas")
