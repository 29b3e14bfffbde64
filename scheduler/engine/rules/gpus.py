"""GPU fit, device assignment and fragmentation.

Amounts are thousandths of one GPU. A request is either whole GPUs, used exclusively, or a share of a single GPU. All
GPUs of a node are the same model. `free` arrays have the shape (nodes, devices), or (devices,) for one node.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import combinations
from math import comb
from typing import Final

import numpy as np

from scheduler.engine.rules.selectors import Int64s, Mask
from scheduler.model.types import Gpus, GpuShare
from scheduler.model.units import format_gpu

WHOLE: Final = 1000

_WIDTH: Final = WHOLE + 1
_SETS_MAX: Final = 1000
"""The most sets of GPUs that are compared, which covers every request on 12 idle GPUs. Apply must stay fast."""
_NUMA, _SWITCH, _NVLINK = 1, 1 << 13, 1 << 26
"""The weights of a pair of GPUs. Each exceeds the sum of the previous one over all pairs of `GPUS_MAX` devices."""


def split_request(thousandths: int) -> tuple[int, int]:
    """Split a request into (number of GPUs, thousandths of each)."""
    return (thousandths // WHOLE, WHOLE) if thousandths >= WHOLE else (int(thousandths > 0), thousandths)


def sum_devices(of_devices: Int64s | Mask) -> Int64s:
    """Sum a (nodes, devices) array over its devices. `sum` is three times slower on such a short axis."""
    sums: Int64s = np.einsum("ij->i", of_devices, dtype=np.int64)
    return sums


def fit_mask(free: Int64s, thousandths: int) -> Mask:
    """Return the nodes on which the request fits."""
    gpus, share = split_request(thousandths)
    enough: Mask = sum_devices(free >= max(share, 1)) >= gpus
    return enough


def missing(free: Int64s, thousandths: int) -> Int64s:
    """Return the thousandths that each node lacks. A share is compared with the emptiest device."""
    gpus, share = split_request(thousandths)
    whole = np.maximum(gpus - np.count_nonzero(free >= WHOLE, axis=1), 0) * WHOLE
    short: Int64s = whole if share == WHOLE else np.clip(share - free.max(axis=1, initial=0), 0, share)
    return short


def fits_node(free: Int64s, thousandths: int) -> bool:
    """Return whether the request fits on one node."""
    gpus, share = split_request(thousandths)
    return int(np.count_nonzero(free >= max(share, 1))) >= gpus


def fit_count(free: Int64s, thousandths: int, limit: int) -> int:
    """Return how many copies of the request fit on one node, up to `limit`."""
    gpus, share = split_request(thousandths)
    return min(limit, int((np.maximum(free, 0) // share).sum()) // gpus) if gpus else limit


def counts(free: Int64s | None, thousandths: int) -> Int64s | int:
    """Return how many copies of the request fit on each node. `free` is None if no node has GPUs."""
    number, share = split_request(thousandths)
    return 0 if free is None else (np.maximum(free, 0) // share).sum(axis=1) // number


def after_placing(free: Int64s, thousandths: int) -> Int64s:
    """Return `free` after placing the request on every node. Rows where it does not fit are meaningless."""
    gpus, share = split_request(thousandths)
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


def assign(free: Int64s, thousandths: int) -> GpuShare:
    """Assign devices on a node where the request fits: the first idle ones, or the tightest fit for a share."""
    gpus, share = split_request(thousandths)
    if not gpus or share == WHOLE:
        return GpuShare(tuple(np.flatnonzero(free == WHOLE)[:gpus].tolist()), share)
    return GpuShare((int(np.where(free >= share, free, WHOLE + 1).argmin()),), share)


def link_weights(gpus: Gpus) -> Int64s:
    """Return how closely each pair of a node's GPUs is connected, with the shape (devices, devices)."""
    numa, switch = np.array(gpus.places, dtype=np.int64).T
    weights: Int64s = _NUMA * (numa[:, None] == numa) + _SWITCH * (switch[:, None] == switch)
    linked = np.zeros(weights.shape, dtype=bool)
    linked[[first for first, _ in gpus.nvlinks], [second for _, second in gpus.nvlinks]] = True
    weights += _NVLINK * (linked | linked.T)
    np.fill_diagonal(weights, 0)
    return weights


def best_connected(gpus: Gpus, idle: Sequence[int], count: int, near: Collection[int] = ()) -> tuple[int, ...]:
    """Choose `count` of the idle GPUs of a node whose topology is known.

    The best set has most pairs joined by NVLink, then most that share a PCIe switch, then most that share a NUMA node.
    Ties go to the set with most GPUs in the NUMA nodes `near`, and then to the one that leaves the best connected rest.
    If there are more than `_SETS_MAX` sets, only the sets that grow greedily from each GPU are compared.
    """
    weights = link_weights(gpus)[np.ix_(idle, idle)]
    # Each row of `chosen` is a candidate set, with a 1 for each idle GPU in it.
    if comb(len(idle), count) <= _SETS_MAX:
        sets = np.array(list(combinations(range(len(idle)), count)))
        chosen = np.zeros((len(sets), len(idle)), dtype=np.int64)
        np.put_along_axis(chosen, sets, 1, axis=1)
    else:
        chosen, gain = np.eye(len(idle), dtype=np.int64), weights.copy()
        for _ in range(count - 1):
            added = np.where(chosen, -1, gain).argmax(axis=1)
            chosen[np.arange(len(idle)), added] = 1
            gain += weights[added]
    # The total weight of the links within each set, and within the GPUs that it leaves.
    inside, rest = (sum_devices((subset @ weights) * subset) for subset in (chosen, 1 - chosen))
    nearby = chosen @ np.array([gpus.places[device][0] in near for device in idle], dtype=np.int64)
    best = chosen[np.lexsort((-rest, -nearby, -inside))[0]]  # `lexsort` sorts by its last key first
    return tuple(idle[position] for position in np.flatnonzero(best).tolist())


def left_after(free: Int64s, thousandths: int) -> Int64s:
    """Return one node's free devices after the request.

    If the request does not fit yet, it is waiting for those devices, so nothing is left for others.
    """
    left = free.copy()
    if not fits_node(free, thousandths):
        return np.minimum(left, 0)
    held = assign(free, thousandths)
    left[list(held.devices)] -= held.thousandths
    return left


def fullness(free: Int64s, unit: int) -> Int64s:
    """Score each node from 0 to `unit` by how little GPU it has free, relative to the emptiest node."""
    left = sum_devices(np.maximum(free, 0))
    return unit - left * unit // max(int(left.max(initial=0)), 1)


def format_free(free: Sequence[int]) -> str:
    """Format a node's free devices, such as ``1 + 0.5``."""
    left = [format_gpu(thousandths) for thousandths in sorted(free, reverse=True) if thousandths > 0]
    return " + ".join(left) or "none"


class GpuCapacity:
    """The free GPU capacity of all nodes, by slot."""

    def __init__(self) -> None:
        self._free = np.zeros((0, 0), dtype=np.int64)
        self._counts: dict[int, int] = {}

    def put(self, slot: int, count: int) -> None:
        """Set a node's number of GPUs. Allocated shares stay allocated, even on a removed device."""
        before = self._counts.get(slot, 0)
        if count != before:
            self._ensure_size(slot, count)
            self._free[slot, before:count] += WHOLE
            self._free[slot, count:before] -= WHOLE
            self._counts[slot] = count

    def _ensure_size(self, slot: int, devices: int) -> None:
        rows, width = self._free.shape
        if slot >= rows or devices > width:
            more = max(0, 2 * slot + 1 - rows) if slot >= rows else 0
            self._free = np.pad(self._free, ((0, more), (0, max(0, devices - width))))

    def free(self, nodes: int) -> Int64s | None:
        """Return the free thousandths, or None if no node has GPUs. A removed device still in use is negative."""
        if not self._counts:
            return None
        self._ensure_size(nodes - 1, 0)
        return self._free[:nodes]

    def total(self, nodes: int) -> Int64s | None:
        """Return `free` as if nothing were allocated."""
        free = self.free(nodes)
        if free is None:
            return None
        counts = np.array([self._counts.get(slot, 0) for slot in range(nodes)])
        return np.where(np.arange(free.shape[1]) < counts[:, None], WHOLE, 0)

    def slots(self, devices: int = 1) -> list[int]:
        """Return the nodes with at least this many GPUs, in no particular order."""
        return [slot for slot, count in self._counts.items() if count >= devices]

    def free_of(self, slot: int) -> list[int]:
        """Return the free thousandths of one node's devices."""
        self._ensure_size(slot, 0)
        free: list[int] = self._free[slot].tolist()
        return free

    def fits(self, slot: int, thousandths: int) -> bool:
        """Return whether the request fits on a node."""
        self._ensure_size(slot, 0)
        return fits_node(self._free[slot], thousandths)

    def allocate(self, slot: int, thousandths: int, gpus: Gpus, near: Collection[int], unclaimed: Int64s) -> GpuShare:
        """Allocate GPUs on a node where they fit. Every replica picks the same devices.

        Idle GPUs are interchangeable for planners, so only this step uses the topology. See `best_connected`.
        `unclaimed` is the free part of each device that no hold reserves. A share goes there if it fits, because
        planners assume so.
        """
        free = self._free[slot]
        share_fits_unclaimed = thousandths < WHOLE and fits_node(unclaimed, thousandths)
        held = assign(unclaimed if share_fits_unclaimed else free, thousandths)
        if gpus.places and free[held.devices[0]] == WHOLE:
            idle = np.flatnonzero(free == WHOLE).tolist()
            held = GpuShare(best_connected(gpus, idle, len(held.devices), near), held.thousandths)
        self.mark_allocated(slot, held)
        return held

    def mark_allocated(self, slot: int, held: GpuShare | None) -> None:
        """Mark an existing assignment as allocated."""
        if held is not None:
            self._ensure_size(slot, max(held.devices) + 1)
            self._free[slot, list(held.devices)] -= held.thousandths

    def release(self, slot: int, held: GpuShare | None) -> None:
        """Free an assignment."""
        if held is not None:
            self._free[slot, list(held.devices)] += held.thousandths


class FragmentationModel:
    """Measure GPU fragmentation against the typical mix of requests.

    A node's fragmentation is the expected amount of idle GPU that a task drawn from the mix cannot use. A task can use
    the devices that have its share free, provided that the node has enough CPU and GPUs for it. See Weng et al.,
    "Beware of Fragmentation" (USENIX ATC 2023), §3-4.

    Amounts are thousandths of a GPU times tasks, so they are exact integers. The usable amount of a device depends only
    on its free share and the node's free CPU, so it is precomputed.

    Args:
        demand: (millicores, thousandths of a GPU, count) for each request size.
        devices: The largest number of GPUs on any node.
    """

    def __init__(self, demand: Sequence[tuple[int, int, int]], devices: int) -> None:
        self.tasks = sum(count for *_, count in demand)
        fitting = [kind for kind in demand if 0 < kind[1] <= devices * WHOLE]
        self._levels = np.unique(np.array([cpu for cpu, *_ in fitting], dtype=np.int64))
        # Both tables count tasks, with a row for each distinct CPU request. Row 0 is for nodes with too little CPU for
        # any task. The columns of `one` are shares of one GPU, and the columns of `several` are numbers of GPUs.
        one = np.zeros((len(self._levels) + 1, _WIDTH), dtype=np.int64)
        several = np.zeros((len(self._levels) + 1, devices + 1), dtype=np.int64)
        for cpu, thousandths, count in fitting:
            number, share = split_request(thousandths)
            table, need = (one, share) if number == 1 else (several, number)
            table[np.searchsorted(self._levels, cpu, side="right"), need] += count
        self._one = self._cumulative(one, np.arange(_WIDTH))
        self._several = self._cumulative(several, WHOLE * np.arange(devices + 1))
        self._devices = devices

    @staticmethod
    def _cumulative(tasks: Int64s, amounts: Int64s) -> Int64s:
        """Turn task counts by exact need into a flat table of usable amounts by free CPU and free GPU."""
        usable: Int64s = tasks.cumsum(axis=0).cumsum(axis=1) * amounts
        return usable.ravel()

    def fragmented(self, cpu_free: Int64s, gpus_free: Int64s) -> Int64s:
        """Return each node's unusable idle GPU, in thousandths times tasks.

        Args:
            cpu_free: free millicores, by node.
            gpus_free: free thousandths, with shape (nodes, devices).
        """
        row = np.searchsorted(self._levels, cpu_free, side="right")
        idle_devices = sum_devices(gpus_free == WHOLE)
        usable = sum_devices(self._usable_single(row, gpus_free)) + self._usable_multi(row, idle_devices)
        return sum_devices(gpus_free) * self.tasks - usable

    def gradient(self, cpu_free: Int64s, gpus_free: Int64s, cpu: int, thousandths: int, step: int) -> Int64s:
        """Return the fragmentation that one request would add to each node, in units of `step` thousandths.

        The value is meaningless for nodes on which the request does not fit.
        """
        after = self.fragmented(cpu_free - cpu, after_placing(gpus_free, thousandths))
        added = after - self.fragmented(cpu_free, gpus_free)
        size = step * max(self.tasks, 1)
        steps: Int64s = (2 * added + size) // (2 * size)  # rounds to the nearest step
        return steps

    def _usable_single(self, row: Int64s, free: Int64s) -> Int64s:
        """Return how much of each device is usable by tasks that need at most one GPU."""
        return self._one.take((row * _WIDTH)[:, None] + free)

    def _usable_multi(self, row: Int64s, whole: Int64s) -> Int64s:
        """Return how much of `whole` idle devices is usable by multi-GPU tasks."""
        return self._several.take(row * (self._devices + 1) + whole)
