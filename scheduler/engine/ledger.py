"""The nodes as a decider sees them from one decision to the next: what the world says, and bookings on top.

Owns: which bookings are assumed, and the log of nodes whose room has changed.
Must not know: requests but for what they take, or how good a node is but for what is free on it.

Amounts are kept twice: as arrays, for questions about all nodes, and as plain numbers, for one node at a time.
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
from scheduler.engine.selectors import Flags
from scheduler.engine.world import Int64s, PlacementRequest, World
from scheduler.model import GpuShare

_NOBODY: Final[Mapping[int, int]] = {}


class Booking(Struct, frozen=True):
    """An allocation that is assumed to be on a node."""

    job: str
    request: PlacementRequest
    slot: int


class Ledger:
    """The room on all nodes.

    Attributes:
        world: the nodes as they were read first; `ready` and `present` are kept up.
        capacity, left: amounts by resource and node; what is left may be negative.
        free, lean: what is free of each node's CPU and memory (`scores.free`); `scores.NO_FIT` and `scores.NO_LEAN`
            where it takes no work.
        log: nodes of which any of this has changed.
        gains: how often some node may have got more room than it had.
        ports: (port, slot) taken by bookings, and by how many: room may be made for one where another is in flight.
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
        """The same arrays, for one node at a time: much faster."""
        self.log = Changes()
        self.gains = 0
        self.ports: dict[tuple[int, int], int] = {}
        self._read, self._measures = (world.room.changes.end, world.room.measures) if world.room else (0, 0)
        self._present: Flags | None = None
        """As it was said last: the same array says the same."""
        self._ended = 0
        """Bookings that no longer hold: their ports and GPUs may be free even where no amount has changed."""
        self._gpus = world.gpus
        """As the world has them."""
        self._gpus_left: Int64s | None = None
        self._gpus_shown: Int64s | None = None
        """What was left when somebody asked last."""
        self._on_gpus: dict[int, Booking] = {}
        """Bookings with GPUs, by identity, oldest first."""
        self._sizes = [tuple(sizes) for sizes in self.capacity.T.tolist()]
        self._taken: list[list[int]] = used.T.tolist()
        self._held: dict[int, tuple[int, ...]] = {}
        """The bookings' part of `_taken`, by node."""
        self._peers: dict[str, dict[int, int]] = {}
        self._assumed = None if world.crowd is None else Assumed(world.crowd, self._peers)

    @property
    def heard(self) -> int:
        """A number that changes with anything that the state says of a node's room."""
        return self._read

    @property
    def changes(self) -> int:
        """A number that changes with anything that happens to a node."""
        return self._read + self.log.end + self._ended

    def gpus(self) -> Int64s | None:
        """(nodes, devices): thousandths left of each GPU, bookings taken off; None where no node has any.

        Nodes on which others are left than was said before are logged.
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
        """As apply will."""
        left[booking.slot] = gpus.left_after(left[booking.slot], booking.request.gpu_thousandths)

    def devices(self, slot: int, leaving: Iterable[GpuShare]) -> Int64s:
        """What is left of each GPU of one node, bookings taken off, once these have given back what they have."""
        assert self._gpus is not None, "asked where some node has GPUs"
        left: Int64s = self._gpus[slot].copy()
        for held in leaving:
            left[list(held.devices)] += held.thousandths
        for booking in self._on_gpus.values():
            if booking.slot == slot:
                left = gpus.left_after(left, booking.request.gpu_thousandths)
        return left

    def follows(self, room: Room, present: Flags, free_gpus: Int64s | None, ended: Sequence[Booking] = ()) -> bool:
        """Take in what changed of the same nodes; False when a new ledger has to be made.

        Args:
            room: what the nodes have now.
            present: which have a live session now.
            free_gpus: (nodes, devices): what `room` has left of each GPU.
            ended: bookings made here that no longer hold, or that `room` has by now.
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
        # Most changes are plans that were applied as they were assumed: then nothing is different.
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
        """Take in that a node is not what it was."""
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
        """Assume an allocation on a node; with a `sign` of -1, no longer."""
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
        """Have what a booking takes, or gives back, be no further news: its node is logged already."""
        if sign < 0:
            shown[booking.slot] = self.devices(booking.slot, ())
        elif self._gpus_left is None:
            self._take_gpus(shown, booking)

    def undone(self, count: int) -> None:
        """So many bookings, made or taken back just now, are no news to whoever fits nowhere.

        `changes` must not count them before it is asked again: a number that goes down may come back.
        """
        self._ended -= count

    def has_room(self, slot: int, need: Sequence[tuple[int, int]]) -> bool:
        """Whether (resource, amount) pairs fit on a node."""
        whole, taken = self._sizes[slot], self._taken[slot]
        for resource, amount in need:  # noqa: SIM110  asked for each placement: a generator costs more than the rest
            if whole[resource] - taken[resource] < amount:
                return False
        return True

    def is_free(self, slot: int) -> bool:
        """Whether everything that is booked on a node, here too, has room there."""
        enough = all(taken <= whole for taken, whole in zip(self._taken[slot], self._sizes[slot], strict=True))
        return enough and self._has_gpus(slot)

    def _has_gpus(self, slot: int) -> bool:
        """Whether those of all bookings on a node are there."""
        left = None
        for booking in self._on_gpus.values():
            if booking.slot == slot and self._gpus is not None:
                left = self._gpus[slot] if left is None else left
                if not gpus.has(left, booking.request.gpu_thousandths):
                    return False
                left = gpus.left_after(left, booking.request.gpu_thousandths)
        return True

    def _hold(self, booking: Booking, sign: int) -> None:
        """Count one more allocation that is assumed here, or one less."""
        job, slot, request = booking.job, booking.slot, booking.request
        held = self._held.get(slot)
        if held is None:
            self._held[slot] = request.need
        elif held is request.need and sign < 0:  # as mostly: it was alone there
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
        """Attempts of a job that are assumed here, by node."""
        return self._peers.get(job, _NOBODY)

    def joined(self) -> AbstractContextManager[None]:
        """Count what is assumed among the world's workloads meanwhile; their holder must not see it after."""
        crowd = self.world.crowd
        return nullcontext() if crowd is None or self._assumed is None else crowd.beside(self._assumed)


def _devices(free: Int64s | None) -> int:
    """The most GPUs that a node has."""
    return 0 if free is None else free.shape[1]
