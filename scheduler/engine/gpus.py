"""GPUs: what nodes have left of them, what work asks for, and where it fits.

Owns: the arithmetic of whole and shared GPUs, and which devices a workload gets.
Must not know: why one place is better than another.

Amounts are thousandths of one GPU.  Work asks for whole GPUs, which it then has alone, or for a share of a single
one.  All GPUs of a node are of one model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from scheduler.engine.selectors import Flags, Int64s
from scheduler.model import GpuShare
from scheduler.units import format_gpu

WHOLE: Final = 1000


def asked(thousandths: int) -> tuple[int, int]:
    """How many GPUs a job asks for, and how much of each."""
    return (thousandths // WHOLE, WHOLE) if thousandths >= WHOLE else (int(thousandths > 0), thousandths)


def by_node(of_devices: Int64s | Flags) -> Int64s:
    """Sums of (nodes, devices) over the devices; `sum` takes three times as long along so short an axis."""
    sums: Int64s = np.einsum("ij->i", of_devices, dtype=np.int64)
    return sums


def room(free: Int64s, thousandths: int) -> Flags:
    """The nodes of (nodes, devices) `free` that have so much left."""
    gpus, share = asked(thousandths)
    enough: Flags = by_node(free >= max(share, 1)) >= gpus
    return enough


def missing(free: Int64s, thousandths: int) -> Int64s:
    """By node, how much of what is asked for it lacks: thousandths; of a share, on the device that has most left."""
    gpus, share = asked(thousandths)
    whole = np.maximum(gpus - np.count_nonzero(free >= WHOLE, axis=1), 0) * WHOLE
    short: Int64s = whole if share == WHOLE else np.clip(share - free.max(axis=1, initial=0), 0, share)
    return short


def has(free: Int64s, thousandths: int) -> bool:
    """`room` for the devices of one node."""
    gpus, share = asked(thousandths)
    return int(np.count_nonzero(free >= max(share, 1))) >= gpus


def times(free: Int64s, thousandths: int, most: int) -> int:
    """How many that ask for so much find room on the devices of one node, `most` at most."""
    gpus, share = asked(thousandths)
    return min(most, int((np.maximum(free, 0) // share).sum()) // gpus) if gpus else most


def counts(free: Int64s | None, thousandths: int) -> Int64s | int:
    """For how many that ask for so much each of (nodes, devices) `free` has room; None: no node has any GPU."""
    number, share = asked(thousandths)
    return 0 if free is None else (np.maximum(free, 0) // share).sum(axis=1) // number


def without(free: Int64s, thousandths: int) -> Int64s:
    """What would be left of (nodes, devices) `free` after this too, as `devices` gives it; anything without room."""
    gpus, share = asked(thousandths)
    if not gpus:
        return free
    if share == WHOLE:
        whole = free == WHOLE
        return np.where(whole & (whole.cumsum(axis=1) <= gpus), 0, free)
    left = free.copy()
    rows = np.arange(len(free))
    device = np.where(free >= share, free, WHOLE + 1).argmin(axis=1)
    left[rows, device] = np.maximum(left[rows, device] - share, 0)
    return left


def share_of(free: Int64s, thousandths: int) -> GpuShare:
    """What somebody who asks for so much gets of a node that has it."""
    gpus, share = asked(thousandths)
    return GpuShare(devices(free, gpus, share), share)


def left_after(free: Int64s, thousandths: int) -> Int64s:
    """What one node's devices have left for others once somebody has so much of them.

    Where that is not there yet all that there is counts as taken, since it is waited for.
    """
    left = free.copy()
    if not has(free, thousandths):
        return np.minimum(left, 0)
    held = share_of(free, thousandths)
    left[list(held.devices)] -= held.thousandths
    return left


def fullness(free: Int64s, unit: int) -> Int64s:
    """How few of the GPUs of a node are left, next to the node with the most: 0..unit."""
    left = by_node(np.maximum(free, 0))
    return unit - left * unit // max(int(left.max(initial=0)), 1)


def spelled_free(free: Sequence[int]) -> str:
    """What is left of a node's devices, in words."""
    left = [format_gpu(thousandths) for thousandths in sorted(free, reverse=True) if thousandths > 0]
    return " + ".join(left) or "none"


class GpuRoom:
    """What is left of all nodes' GPUs, by slot."""

    def __init__(self) -> None:
        self._free = np.zeros((0, 0), dtype=np.int64)
        self._counts: dict[int, int] = {}

    def put(self, slot: int, count: int) -> None:
        """The node has so many GPUs from now on.  What is held stays held, also of one that is gone."""
        before = self._counts.get(slot, 0)
        if count != before:
            self._reach(slot, count)
            self._free[slot, before:count] += WHOLE
            self._free[slot, count:before] -= WHOLE
            self._counts[slot] = count

    def _reach(self, slot: int, devices: int) -> None:
        rows, width = self._free.shape
        if slot >= rows or devices > width:
            more = max(0, 2 * slot + 1 - rows) if slot >= rows else 0
            self._free = np.pad(self._free, ((0, more), (0, max(0, devices - width))))

    def free(self, nodes: int) -> Int64s | None:
        """(nodes, devices): thousandths left, below 0 of one that is held but gone; None where no node has GPUs."""
        if not self._counts:
            return None
        self._reach(nodes - 1, 0)
        return self._free[:nodes]

    def whole(self, nodes: int) -> Int64s | None:
        """`free` as if nothing were booked."""
        free = self.free(nodes)
        if free is None:
            return None
        counts = np.array([self._counts.get(slot, 0) for slot in range(nodes)])
        return np.where(np.arange(free.shape[1]) < counts[:, None], WHOLE, 0)

    def slots(self, devices: int = 1) -> list[int]:
        """The nodes that have at least so many GPUs, in no particular order."""
        return [slot for slot, count in self._counts.items() if count >= devices]

    def free_of(self, slot: int) -> list[int]:
        """The same for one node."""
        self._reach(slot, 0)
        free: list[int] = self._free[slot].tolist()
        return free

    def fits(self, slot: int, thousandths: int) -> bool:
        """Whether a node has so much left."""
        self._reach(slot, 0)
        return has(self._free[slot], thousandths)

    def take(self, slot: int, thousandths: int) -> GpuShare:
        """Book GPUs on a node that has them; the same ones on every replica."""
        held = share_of(self._free[slot], thousandths)
        self.hold(slot, held)
        return held

    def hold(self, slot: int, held: GpuShare | None) -> None:
        """Book what is held already."""
        if held is not None:
            self._reach(slot, max(held.devices) + 1)
            self._free[slot, list(held.devices)] -= held.thousandths

    def give_back(self, slot: int, held: GpuShare | None) -> None:
        """Free what `take` booked."""
        if held is not None:
            self._free[slot, list(held.devices)] += held.thousandths


def devices(free: Int64s, gpus: int, share: int) -> tuple[int, ...]:
    """Devices for a demand that fits: whole ones from the first on, a share where it leaves least.

    Args:
        free: thousandths left of each device of the node.
        gpus: how many are asked for.
        share: how much of each.
    """
    if not gpus:
        return ()
    if share == WHOLE:
        return tuple(np.flatnonzero(free == WHOLE)[:gpus].tolist())
    return (int(np.where(free >= share, free, WHOLE + 1).argmin()),)
