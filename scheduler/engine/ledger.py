"""A planner's view of node capacity: the applied state plus assumed placements, like kube-scheduler's cache.

Amounts are stored twice: as arrays for operations on all nodes, and as Python integers for single nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from operator import add, lt, sub
from typing import Final

import numpy as np
from msgspec import Struct

from scheduler.engine import gpus, scores
from scheduler.engine.assumed import Assumed
from scheduler.engine.room import Changes, Room
from scheduler.engine.selectors import Flags, Int64s
from scheduler.engine.world import PlacementRequest, World
from scheduler.model import GpuShare

_NOBODY: Final[Mapping[int, int]] = {}


class Booking(Struct, frozen=True):
    """An allocation that is assumed to be on a node."""

    job: str
    request: PlacementRequest
    slot: int


class Ledger:
    """The free capacity of all nodes, with assumed placements subtracted.

    Attributes:
        view: The nodes as first read. Only `ready` and `present` are kept up to date.
        capacity, left: Total and remaining amounts by resource and node. `left` may be negative.
        free, skew: The results of `scores.free`, or `NO_FIT` and `NO_SKEW` on unschedulable nodes.
        log: The nodes on which any of these changed.
        gains: Counts the changes that may have freed capacity.
        ports: (port, slot) -> number of assumptions. A nomination and an in-flight placement may share a port.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.capacity = np.array(world.capacity)
        used = np.array(world.used)
        self.left: Int64s = self.capacity - used
        free, lean = scores.free(self.capacity, used)
        is_open = world.ready & world.present
        self.free = np.where(is_open, free, np.int32(scores.NO_FIT))
        self.lean = np.where(is_open, lean, np.int32(scores.NO_LEAN))
        self._left_of = [row.data for row in self.left]
        self._free_of, self._lean_of = self.free.data, self.lean.data
        """Memory views of the same arrays, which are much faster for single nodes."""
        self.log = Changes()
        self.gains = 0
        self.ports: dict[tuple[int, int], int] = {}
        self._read, self._measures = (world.room.changes.end, world.room.measures) if world.room else (0, 0)
        self._present: Flags | None = None
        """The last mask passed to `sync`. The same object means no change."""
        self._ended = 0
        """Counts retired assumptions. They may free ports and GPUs even if no amount changes."""
        self._gpus = world.gpus
        """Free GPUs in the applied state."""
        self._gpus_left: Int64s | None = None
        self._gpus_shown: Int64s | None = None
        """Free GPUs at the last call of `gpus`."""
        self._on_gpus: dict[int, Booking] = {}
        """Assumptions with GPUs by `id`, oldest first."""
        self._sizes = [tuple(sizes) for sizes in self.capacity.T.tolist()]
        self._taken: list[list[int]] = used.T.tolist()
        self._held: dict[int, tuple[int, ...]] = {}
        """The assumed part of `_used`, by node."""
        self._peers: dict[str, dict[int, int]] = {}
        self._assumed = None if world.crowd is None else Assumed(world.crowd, self._peers)

    @property
    def heard(self) -> int:
        """A number that changes whenever the applied state changes a node's capacity or usage."""
        return self._read

    @property
    def changes(self) -> int:
        """A number that changes with every change to a node, including assumptions."""
        return self._read + self.log.end + self._ended

    def gpus(self) -> Int64s | None:
        """Return the free thousandths as (nodes, devices), less assumptions. None if no node has GPUs.

        Nodes whose free devices differ from the last call are added to `log`.
        """
        if self._gpus is None or self._gpus_left is not None:
            return self._gpus_left
        self._gpus_left = self._gpus.copy()
        for booking in self._on_gpus.values():
            self._take_gpus(self._gpus_left, booking)
        if self._gpus_shown is not None:
            slots = np.flatnonzero(self._gpus_left != self._gpus_shown) // _devices(self._gpus)
            self.log.note_all(list(dict.fromkeys(slots.tolist())))
        self._gpus_shown = self._gpus_left
        return self._gpus_left

    def _take_gpus(self, left: Int64s, booking: Booking) -> None:
        """Take the devices that apply will assign."""
        left[booking.slot] = gpus.left_after(left[booking.slot], booking.request.gpu_thousandths)

    def devices(self, slot: int, leaving: Iterable[GpuShare]) -> Int64s:
        """Return one node's free GPUs, less assumptions, after the `leaving` shares are released."""
        assert self._gpus is not None, "only called if some node has GPUs"
        left: Int64s = self._gpus[slot].copy()
        for held in leaving:
            left[list(held.devices)] += held.thousandths
        for booking in self._on_gpus.values():
            if booking.slot == slot:
                left = gpus.left_after(left, booking.request.gpu_thousandths)
        return left

    def follows(self, room: Room, present: Flags, free_gpus: Int64s | None, ended: Sequence[Booking] = ()) -> bool:
        """Catch up with the applied state. Return False if the cache must be rebuilt.

        Args:
            capacities: The current capacity and usage of the nodes.
            present: The nodes with a live session.
            free_gpus: Free thousandths as (nodes, devices).
            ended: Assumptions that were applied or abandoned.
        """
        changed = room.changes.since(self._read)
        if room is not self.world.room or room.resources is not self.world.resources or changed is None:
            return False
        if room.measures != self._measures or _devices(free_gpus) != _devices(self._gpus):
            return False
        self._read = room.changes.end
        self._gpus, self._gpus_left = free_gpus, None
        self._ended += len(ended)
        for booking in ended:
            self._hold(booking, -1)
        # Most changes are plans that were applied as assumed, so the totals stay the same.
        holding, booked, was_ready = self._held, self._taken, self.world.ready
        for slot in dict.fromkeys([*changed, *[booking.slot for booking in ended]]):
            held, taken = holding.get(slot), room.taken[slot]
            if held is not None:
                taken = list(map(add, held, taken))
            if taken != booked[slot] or room.ready[slot] != was_ready.item(slot):
                self._reckon(slot, taken, ready=room.ready[slot])
        if present is not self._present:
            self._present = present
            for slot in np.flatnonzero(present != self.world.present).tolist():
                self.world.present[slot] = present[slot]
                self._reckon(slot, self._taken[slot], ready=room.ready[slot])
        return True

    def _reckon(self, slot: int, taken: list[int], *, ready: bool) -> None:
        """Record a node's new usage and readiness."""
        before, had, whole = self._taken[slot], self._free_of[slot], self._sizes[slot]
        self._taken[slot] = list(taken)
        for left, size, now in zip(self._left_of, whole, taken, strict=True):
            left[slot] = size - now
        self.world.ready[slot] = ready
        is_open = ready and self.world.present.item(slot)
        free, lean = scores.free_of(whole, taken) if is_open else (scores.NO_FIT, scores.NO_LEAN)
        self._free_of[slot], self._lean_of[slot] = free, lean
        self.gains += free > had or any(map(lt, taken, before))
        self.log.note(slot)

    def book(self, booking: Booking, sign: int = 1) -> None:
        """Assume an allocation on a node, or forget it if `sign` is -1."""
        slot, left_of = booking.slot, self._left_of
        whole, taken = self._sizes[slot], self._taken[slot]
        for resource, amount in enumerate(booking.request.need):
            if amount:
                taken[resource] = now = taken[resource] + sign * amount
                left_of[resource][slot] = whole[resource] - now
        if self._free_of[slot] != scores.NO_FIT:
            self._free_of[slot], self._lean_of[slot] = scores.free_of(whole, taken)
        self.log.note(slot)
        self._hold(booking, sign)
        if booking.request.gpu_thousandths and self._gpus_shown is not None:
            self._show_gpus(self._gpus_shown, booking, sign)

    def _show_gpus(self, shown: Int64s, booking: Booking, sign: int) -> None:
        """Update `shown`, so that `gpus` does not log the assumption's node a second time."""
        if sign < 0:
            shown[booking.slot] = self.devices(booking.slot, ())
        elif self._gpus_left is None:
            self._take_gpus(shown, booking)

    def undone(self, count: int) -> None:
        """Exclude `count` recent assumptions from `changes`, so that they do not wake unschedulable jobs.

        Call this before `changes` is read again. Otherwise the number could go down and repeat a value.
        """
        self._ended -= count

    def has_room(self, slot: int, need: Sequence[tuple[int, int]]) -> bool:
        """Return whether the (resource, amount) pairs fit on a node."""
        whole, taken = self._sizes[slot], self._taken[slot]
        for resource, amount in need:  # noqa: SIM110  hot path: a generator would dominate the cost
            if whole[resource] - taken[resource] < amount:
                return False
        return True

    def is_free(self, slot: int) -> bool:
        """Return whether all allocations on a node, including assumed ones, fit its capacity."""
        enough = all(taken <= whole for taken, whole in zip(self._taken[slot], self._sizes[slot], strict=True))
        return enough and self._has_gpus(slot)

    def _has_gpus(self, slot: int) -> bool:
        """Return whether the GPUs of all assumptions on a node are free."""
        left = None
        for booking in self._on_gpus.values():
            if booking.slot == slot and self._gpus is not None:
                left = self._gpus[slot] if left is None else left
                if not gpus.has(left, booking.request.gpu_thousandths):
                    return False
                left = gpus.left_after(left, booking.request.gpu_thousandths)
        return True

    def _hold(self, booking: Booking, sign: int) -> None:
        """Add an assumption to the indexes, or remove it if `sign` is -1."""
        job, slot, request = booking.job, booking.slot, booking.request
        held = self._held.get(slot)
        if held is None:
            self._held[slot] = request.need
        elif held is request.need and sign < 0:  # the common case: it was the only one on the node
            del self._held[slot]
        else:
            held = self._held[slot] = tuple(map(add if sign > 0 else sub, held, request.need))
            if not any(held):
                del self._held[slot]
        peers = self._peers.get(job)
        if peers is None:
            peers = self._peers[job] = {}
        count = peers.get(slot, 0) + sign
        if count:
            peers[slot] = count
        else:
            del peers[slot]
            if not peers:
                del self._peers[job]
        if request.gpu_thousandths:
            self._hold_gpus(booking, sign)
        for port in request.ports:
            holders = self.ports.pop((port, slot), 0) + sign
            if holders:
                self.ports[port, slot] = holders
        if self._assumed is not None:
            self._assumed.grew(job, slot, sign)

    def _hold_gpus(self, booking: Booking, sign: int) -> None:
        if sign < 0:
            del self._on_gpus[id(booking)]
            self._gpus_left = None
            return
        self._on_gpus[id(booking)] = booking
        if self._gpus_left is not None:
            self._take_gpus(self._gpus_left, booking)

    def peers(self, job: str) -> Mapping[int, int]:
        """Return the job's assumed allocations by node."""
        return self._peers.get(job, _NOBODY)

    def joined(self) -> AbstractContextManager[None]:
        """Return a context in which affinity and spread rules count the assumed allocations."""
        crowd = self.world.crowd
        return nullcontext() if crowd is None or self._assumed is None else crowd.beside(self._assumed)


def _devices(free: Int64s | None) -> int:
    """Return the largest number of GPUs on any node."""
    return 0 if free is None else free.shape[1]
