"""Leases on faults, so that a killed injector leaves no fault in place.

The injector sends a `Lease` with each fault and renews it in the background (`LeaseHolder`). The chaos proxy and the
process supervisors keep their faults in a `LeaseTable`, which undoes a fault when the renewals stop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, Any

from msgspec import Meta, Struct

from chaos.redaction import hide_in
from cluster.errors import SkerryError
from cluster.faults.effects import EVERY_NAMESPACE
from raft.protocols import Observer

LEASE_MS = 10_000
RENEWALS_PER_LEASE = 10
EVENTS_MAX = 64
EXPIRED, BY_HAND = "lease-expired", "by-hand"
"""Values of ``by`` in the `heal` event of a fault that its injector did not heal."""

Text = Annotated[str, Meta(max_length=1024)]


class FaultEvent(Struct, frozen=True):
    """The fields that a `heal` event repeats from its `fault` event."""

    id: Text
    kind: Text
    target: Text


class Lease(Struct, frozen=True):
    """The lease on one fault.

    Attributes:
        holder: Identifies the injector. One renewal extends all its leases.
        ttl_ms: The fault is undone this long after the last renewal.
        events: The injector's `fault` events. If anyone else ends the fault, the table traces their `heal` events.
    """

    holder: Annotated[str, Meta(pattern="^[0-9a-zA-Z-]{1,64}$")]
    ttl_ms: Annotated[int, Meta(ge=1, le=600_000)] = LEASE_MS
    events: Annotated[tuple[FaultEvent, ...], Meta(max_length=EVENTS_MAX)] = ()


def trace_cluster_fault(tracer: Observer, fault: str) -> None:
    """Record a fault on replicas, agents or their links, so that the runs of other clients can notice it."""
    tracer.emit("note", text=f"fault {fault} affects the cluster", fault=fault, namespace=EVERY_NAMESPACE)


class _Entry(Struct):
    lease: Lease
    undo: Callable[[], Awaitable[object]]
    timer: asyncio.TimerHandle


class LeaseTable:
    """The leased faults of one proxy or supervisor, by a key of its choice."""

    def __init__(self, tracer: Observer) -> None:
        self._tracer = tracer
        self._entries: dict[str, _Entry] = {}
        self._undoing: set[asyncio.Task[None]] = set()

    def grant(self, key: str, lease: Lease, undo: Callable[[], Awaitable[object]]) -> None:
        """Call `undo` when `lease` expires. An earlier lease on `key` is merged into this one."""
        if (earlier := self._entries.get(key)) is not None:
            earlier.timer.cancel()
            events = tuple(dict.fromkeys((*earlier.lease.events, *lease.events)))
            lease = Lease(lease.holder, lease.ttl_ms, events[-EVENTS_MAX:])
        self._entries[key] = _Entry(lease, undo, self._start_timer(key, lease))

    def renew(self, holder: str) -> None:
        """Extend every lease of `holder`."""
        for key, entry in self._entries.items():
            if entry.lease.holder == holder:
                entry.timer.cancel()
                entry.timer = self._start_timer(key, entry.lease)

    def release(self, key: str, holder: str | None) -> None:
        """Drop the lease on a fault that `holder` has healed. None stands for a client without leases."""
        if (entry := self._entries.pop(key, None)) is not None:
            entry.timer.cancel()
            if holder != entry.lease.holder:
                self._trace_heals(entry.lease, BY_HAND)

    def trace_end(self, key: str) -> None:
        """Trace the end of a fault that someone has changed by hand. The rest of it is still undone on expiry."""
        if (entry := self._entries.get(key)) is not None:
            self._trace_heals(entry.lease, BY_HAND)
            entry.lease = Lease(entry.lease.holder, entry.lease.ttl_ms)

    async def close(self) -> None:
        """Drop every lease without undoing its fault."""
        for entry in self._entries.values():
            entry.timer.cancel()
        self._entries.clear()
        await asyncio.gather(*self._undoing, return_exceptions=True)

    def _start_timer(self, key: str, lease: Lease) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(lease.ttl_ms / 1000, self._expire, key)

    def _expire(self, key: str) -> None:
        task = asyncio.create_task(self._undo(self._entries.pop(key)))
        self._undoing.add(task)
        task.add_done_callback(self._undoing.discard)

    async def _undo(self, entry: _Entry) -> None:
        with contextlib.suppress(SkerryError):  # a fault that could not be undone gets no `heal` event
            await entry.undo()
            self._trace_heals(entry.lease, EXPIRED)

    def _trace_heals(self, lease: Lease, by: str) -> None:
        for event in lease.events:
            self._tracer.emit("heal", id=event.id, kind=event.kind, target=event.target, by=by)


class LeaseHolder:
    """The injector's side of its leases. It wraps the injector's tracer to learn which `fault` events are open."""

    def __init__(self, id: str, tracer: Observer, ttl_ms: int = LEASE_MS) -> None:
        self.id = id
        self._tracer = tracer
        self._ttl_ms = ttl_ms
        self._open: dict[str, FaultEvent] = {}
        self._node_effects: dict[str, dict[str, Any]] = {}

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Trace an event."""
        if kind == "fault":
            self._open[fields["id"]] = FaultEvent(fields["id"], fields["kind"], fields["target"])
            self._node_effects[fields["id"]] = fields.get("node_effect", {})
        elif kind == "heal":
            self._open.pop(fields["id"], None)
            self._node_effects.pop(fields["id"], None)
        return self._tracer.emit(kind, **hide_in(fields))

    def lease(self, covers: Callable[[FaultEvent], bool] = lambda _: False) -> Lease:
        """Return a lease for the fault whose open events `covers` selects."""
        return Lease(self.id, self._ttl_ms, tuple(filter(covers, self._open.values()))[-EVENTS_MAX:])

    def lease_on_node(self, node: str, field: str) -> Lease:
        """Return a lease for the faults that set this field of a node's `NodeEffect`."""
        return self.lease(lambda event: event.target == node and field in self._node_effects[event.id])

    @contextlib.asynccontextmanager
    async def renewing(self, renew: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
        """Call `renew` periodically in the background. A failed renewal is retried at the next period."""

        async def repeat() -> None:
            while True:
                await asyncio.sleep(self._ttl_ms / 1000 / RENEWALS_PER_LEASE)
                with contextlib.suppress(SkerryError):
                    await renew()

        task = asyncio.create_task(repeat())  # a TaskGroup would wrap the caller's errors in an ExceptionGroup
        try:
            yield
        finally:
            task.cancel()
