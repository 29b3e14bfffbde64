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

from scheduler.engine import scores
from scheduler.engine.capacity import NodeCapacities, NodeChangeLog
from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.rules import gpus
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.domain_counts import DomainCounter, WorkloadGroup, WorkloadIndex
from scheduler.engine.rules.numa import Hardware, Need
from scheduler.engine.rules.selectors import Int64s, Mask

_NO_PEERS: Final[Mapping[int, int]] = {}
_MASKS_MAX: Final = 64
_REBUILD_SPEEDUP: Final = 8
"""Building a new cache takes about this many times less per node than updating a changed node."""
_REBUILD_NODES_MIN: Final = 1024
"""Up to this many changed nodes never cause a rebuild, which would also make the planner retry its blocked jobs."""


class AssumedWorkloads:
    """A planner's assumed allocations, counted by topology domain.

    Apply shares the `WorkloadIndex` with the planner and must not see assumed allocations. So they are counted here and
    added to the index's answers only during a scheduling cycle. `workloads` are the committed ones.
    """

    def __init__(self, workloads: WorkloadIndex) -> None:
        self._workloads = workloads
        self._counts: dict[str, dict[int, int]] = {}
        """Group -> node slot -> assumed allocations."""
        self._sums: dict[DomainCounter, Int64s] = {}
        """Sums by domain for each counter that was requested."""
        self._generation = workloads.generation
        self._new_groups: dict[str, WorkloadGroup] = {}
        """The groups of the jobs that were planned at submission, which the index did not have then."""

    def record_change(self, assumption: Assumption, number: int) -> None:
        """Count an assumption, or remove it if `number` is -1."""
        job, slot = assumption.group, assumption.slot
        _add_count(self._counts, job, slot, number)
        if job in self._new_groups:
            # The index cannot say which sums count this job: by now it may have another job of the same name.
            self._sums.clear()
            if job not in self._counts:
                del self._new_groups[job]
        elif number > 0 and job and job not in self._workloads:
            self._sums.clear()
            self._new_groups[job] = assumption.request.incoming.as_group()
        elif self._sums and self._validate_cache():
            for counter, weight in self._workloads.counters_of(job):
                if (sums := self._sums.get(counter)) is not None:
                    sums[counter.domain(slot)] += number * weight

    def sums_with(self, counter: DomainCounter) -> Int64s:
        """Return a counter's sums including the assumed allocations. The result is read-only."""
        sums = self._sums.get(counter) if self._validate_cache() else None
        if sums is None:
            sums = self._sums[counter] = np.zeros_like(counter.sums)
            for job, counts in self._counts.items():
                group = self._new_groups.get(job)
                weight = self._workloads.weight(counter, job) if group is None else counter.query.weigh(group)
                if weight:
                    for slot, number in counts.items():
                        sums[counter.domain(slot)] += number * weight
        total: Int64s = counter.sums + sums
        total[-1] = 0  # nodes without a domain were added at index -1, but count nowhere
        return total

    def counts(self, job: str) -> Mapping[int, int]:
        """Return a group's assumed allocations by slot."""
        return self._counts.get(job, {})

    def _validate_cache(self) -> bool:
        """Return whether the cached sums are still valid, and drop them if not."""
        if self._generation != self._workloads.generation:
            self._sums.clear()
            self._generation = self._workloads.generation
            return False
        return True


class Assumption(Struct, frozen=True):
    """An allocation that is assumed to be on a node."""

    job: str
    request: PlacementRequest
    slot: int

    @property
    def group(self) -> str:
        """The group in which it counts for affinity and spread. It has none if it has no job."""
        return self.job and (self.request.incoming.group or self.job)


def _add_count(by_job: dict[str, dict[int, int]], job: str, slot: int, number: int) -> None:
    """Add to a job's count on a node, and drop the entries that become empty."""
    counts = by_job.get(job)
    if counts is None:
        counts = by_job[job] = {}
    if count := counts.get(slot, 0) + number:
        counts[slot] = count
    else:
        del counts[slot]
        if not counts:
            del by_job[job]


class AssumeCache:
    """The free capacity of all nodes, with assumed placements subtracted.

    Attributes:
        view: The nodes as first read. Only `ready` and `present` are kept up to date.
        capacity, left: Total and remaining amounts by resource and node. `left` may be negative.
        free, skew: The results of `scores.free`, or `NO_FIT` and `NO_SKEW` on unschedulable nodes.
        log: The nodes on which any of these changed.
        gains: Counts the changes that may have freed capacity.
        ports: (port, slot) -> number of assumptions. A nomination and an in-flight placement may share a port.
    """

    def __init__(self, view: ClusterView) -> None:
        self.view = view
        self.capacity = np.array(view.capacity)
        used = np.array(view.used)
        self.left: Int64s = self.capacity - used
        free, skew = scores.free(self.capacity, used)
        is_schedulable = view.ready & view.present
        self.free = np.where(is_schedulable, free, np.int32(scores.NO_FIT))
        self.skew = np.where(is_schedulable, skew, np.int32(scores.NO_SKEW))
        self._left_of = [row.data for row in self.left]
        self._free_of, self._skew_of = self.free.data, self.skew.data
        """Memory views of the same arrays, which are much faster for single nodes."""
        self.log = NodeChangeLog()
        self.gains = 0
        self.ports: dict[tuple[int, int], int] = {}
        self._read, self._resizes = (
            (view.capacities.changes.end, view.capacities.resizes) if view.capacities else (0, 0)
        )
        """The position in the state's change log, and the state's number of resizes, at the last `sync`."""
        self._present: Mask | None = None
        """The last mask passed to `sync`. The same object means no change."""
        self._gpus = view.gpus
        """Free GPUs in the applied state."""
        self._gpus_left: Int64s | None = None
        """Free GPUs less the assumptions. None if they must be computed again."""
        self._gpus_reported: Int64s | None = None
        """Free GPUs at the last call of `gpus`."""
        self._on_gpus: dict[int, Assumption] = {}
        """Assumptions with GPUs by `id`, oldest first."""
        self._on_hardware: dict[int, dict[int, Need]] = {}
        """By node, the GPUs and exclusive CPUs of assumptions by their `id`, oldest first."""
        self._hardware_log = NodeChangeLog()
        """The nodes whose free GPUs or CPUs may have changed. `log` omits changes that leave the amounts equal."""
        self._hardware_masks: dict[Need, tuple[int, Mask]] = {}
        """The results of `hardware_mask`, each with its position in that log, least recently used first."""
        self._sizes = [tuple(sizes) for sizes in self.capacity.T.tolist()]
        self._used: list[list[int]] = used.T.tolist()
        self._assumed_amounts: dict[int, tuple[int, ...]] = {}
        """The assumed part of `_used`, by node."""
        self._peers: dict[str, dict[int, int]] = {}
        self._assumed = None if view.workloads is None else AssumedWorkloads(view.workloads)

    @property
    def state_version(self) -> int:
        """A number that changes whenever the applied state changes a node's capacity or usage."""
        return self._read

    def gpus(self) -> Int64s | None:
        """Return the free thousandths as (nodes, devices), less assumptions. None if no node has GPUs.

        Nodes whose free devices differ from the last call are added to `log`.
        """
        if self._gpus is None or self._gpus_left is not None:
            return self._gpus_left
        self._gpus_left = self._gpus.copy()
        for assumption in self._on_gpus.values():
            self._take_gpus(self._gpus_left, assumption)
        if self._gpus_reported is not None:
            slots = np.flatnonzero(self._gpus_left != self._gpus_reported) // _devices(self._gpus)
            self.log.extend(list(dict.fromkeys(slots.tolist())))
        self._gpus_reported = self._gpus_left
        return self._gpus_left

    def _take_gpus(self, left: Int64s, assumption: Assumption) -> None:
        """Take the devices that apply will assign."""
        slot = assumption.slot
        if slot in self.view.numa:
            left[slot] = self.hardware(slot).devices
        else:
            left[slot] = gpus.left_after(left[slot], assumption.request.gpu_thousandths)

    def assumed_hardware(self, slot: int) -> Iterable[Need]:
        """Return the requests for GPUs and CPUs that are assumed on a node, in the order in which apply sees them."""
        return self._on_hardware.get(slot, {}).values()

    def hardware(self, slot: int) -> Hardware:
        """Return a node's free GPUs and exclusive CPUs, less assumptions."""
        devices = np.zeros(0, dtype=np.int64) if self._gpus is None else self._gpus[slot]
        applied = Hardware(devices, self.view.cpus.get(slot), self.view.numa.get(slot))
        return applied.after(*self.assumed_hardware(slot))

    def cpus(self) -> Mapping[int, CpuPool]:
        """Return `ClusterView.cpus` less assumptions."""
        pools = dict(self.view.cpus)
        for slot in self._on_hardware:
            if slot in pools and (left := self.hardware(slot).cpus) is not None:
                pools[slot] = left
        return pools

    def admits_hardware(self, slot: int, need: Need) -> bool:
        """Return whether a node's CPU and topology policies, if it has any, admit a request besides the assumed."""
        if slot not in self.view.cpus and slot not in self.view.numa:
            return True
        free = self.hardware(slot)
        return (free.cpus is None or free.cpus.fits(need.exclusive_cpus)) and free.is_aligned(need)

    def hardware_mask(self, need: Need) -> Mask:
        """Return `admits_hardware` for all nodes. Only changed nodes are evaluated again. The result is read-only."""
        position, mask = self._hardware_masks.pop(need, (0, None))
        changed = None if mask is None else self._hardware_log.since(position)
        if mask is None or changed is None:
            mask, changed = np.ones(len(self._sizes), dtype=bool), [*self.view.cpus, *self.view.numa]
        for slot in dict.fromkeys(changed):
            mask[slot] = self.admits_hardware(slot, need)
        self._hardware_masks[need] = self._hardware_log.end, mask
        if len(self._hardware_masks) > _MASKS_MAX:
            del self._hardware_masks[next(iter(self._hardware_masks))]
        return mask

    def sync(
        self, capacities: NodeCapacities, present: Mask, free_gpus: Int64s | None, ended: Sequence[Assumption] = ()
    ) -> bool:
        """Catch up with the applied state. Return False if the cache must be rebuilt.

        Args:
            capacities: The current capacity and usage of the nodes.
            present: The nodes with a live session.
            free_gpus: Free thousandths as (nodes, devices).
            ended: Assumptions that were applied or abandoned.
        """
        changed = capacities.changes.since(self._read)
        if capacities is not self.view.capacities or capacities.resources is not self.view.resources or changed is None:
            return False
        if capacities.resizes != self._resizes or _devices(free_gpus) != _devices(self._gpus):
            return False
        changed = list(dict.fromkeys(changed))
        if len(changed) > max(_REBUILD_NODES_MIN, len(self._sizes) // _REBUILD_SPEEDUP):
            return False
        self._read = capacities.changes.end
        self._gpus, self._gpus_left = free_gpus, None
        self._hardware_log.extend(changed)
        for assumption in ended:
            self._track(assumption, -1)
        # Most changes are plans that were applied as assumed, so the totals stay the same.
        assumed_amounts, cached_used, was_ready = self._assumed_amounts, self._used, self.view.ready
        for slot in dict.fromkeys([*changed, *[assumption.slot for assumption in ended]]):
            held, used = assumed_amounts.get(slot), capacities.allocated[slot]
            if held is not None:
                used = list(map(add, held, used))
            if used != cached_used[slot] or capacities.ready[slot] != was_ready.item(slot):
                self._update_node(slot, used, ready=capacities.ready[slot])
        if present is not self._present:
            self._present = present
            for slot in np.flatnonzero(present != self.view.present).tolist():
                self.view.present[slot] = present[slot]
                self._update_node(slot, self._used[slot], ready=capacities.ready[slot])
        return True

    def reread(self, capacities: NodeCapacities, slots: Sequence[int]) -> None:
        """Catch up with a temporary change of these nodes. It is not one of the `gains`, and so wakes no job."""
        gains = self.gains
        self._gpus_left = None
        self._hardware_log.extend(slots)
        for slot in slots:
            assumed, used = self._assumed_amounts.get(slot), capacities.allocated[slot]
            used = used if assumed is None else list(map(add, assumed, used))
            self._update_node(slot, used, ready=self.view.ready.item(slot))
        self.gains = gains

    def _update_node(self, slot: int, used: list[int], *, ready: bool) -> None:
        """Set a node's usage, which includes its assumptions, and recompute everything that follows from it."""
        used_before, free_before, total = self._used[slot], self._free_of[slot], self._sizes[slot]
        self._used[slot] = list(used)
        for left, size, now in zip(self._left_of, total, used, strict=True):
            left[slot] = size - now
        self.view.ready[slot] = ready
        is_schedulable = ready and self.view.present.item(slot)
        free, skew = scores.free_of(total, used) if is_schedulable else (scores.NO_FIT, scores.NO_SKEW)
        self._free_of[slot], self._skew_of[slot] = free, skew
        self.gains += free > free_before or any(map(lt, used, used_before))
        self.log.append(slot)

    def assume(self, assumption: Assumption, sign: int = 1) -> None:
        """Assume an allocation on a node, or forget it if `sign` is -1."""
        slot, left_of = assumption.slot, self._left_of
        total, used = self._sizes[slot], self._used[slot]
        for resource, amount in enumerate(assumption.request.need):
            if amount:
                used[resource] = now = used[resource] + sign * amount
                left_of[resource][slot] = total[resource] - now
        if self._free_of[slot] != scores.NO_FIT:  # an unschedulable node must stay unschedulable
            self._free_of[slot], self._skew_of[slot] = scores.free_of(total, used)
        self.log.append(slot)
        self._track(assumption, sign)
        if assumption.request.gpu_thousandths and self._gpus_reported is not None:
            self._update_reported_gpus(self._gpus_reported, assumption, sign)

    def _update_reported_gpus(self, reported: Int64s, assumption: Assumption, sign: int) -> None:
        """Update the free GPUs that were last reported, so that `gpus` does not log the assumption's node again."""
        if sign < 0:
            reported[assumption.slot] = self.hardware(assumption.slot).devices
        elif self._gpus_left is None:
            self._take_gpus(reported, assumption)

    def fits(self, slot: int, need: Sequence[tuple[int, int]]) -> bool:
        """Return whether the (resource, amount) pairs fit on a node."""
        total, used = self._sizes[slot], self._used[slot]
        for resource, amount in need:  # noqa: SIM110  hot path: a generator would dominate the cost
            if total[resource] - used[resource] < amount:
                return False
        return True

    def _track(self, assumption: Assumption, sign: int) -> None:
        """Add an assumption to the indexes, or remove it if `sign` is -1."""
        job, slot, request = assumption.job, assumption.slot, assumption.request
        held = self._assumed_amounts.get(slot)
        if held is None:
            self._assumed_amounts[slot] = request.need
        elif held is request.need and sign < 0:  # the common case: it was the only one on the node
            del self._assumed_amounts[slot]
        else:
            held = self._assumed_amounts[slot] = tuple(map(add if sign > 0 else sub, held, request.need))
            if not any(held):
                del self._assumed_amounts[slot]
        _add_count(self._peers, job, slot, sign)
        if request.gpu_thousandths or (request.exclusive_cpus and (self.view.cpus or self._on_hardware)):
            self._track_hardware(assumption, sign)
        if request.gpu_thousandths:
            self._track_gpus(assumption, sign)
        for port in request.ports:
            holders = self.ports.pop((port, slot), 0) + sign
            if holders:
                self.ports[port, slot] = holders
        if self._assumed is not None:
            self._assumed.record_change(assumption, sign)

    def _track_hardware(self, assumption: Assumption, sign: int) -> None:
        slot = assumption.slot
        self._hardware_log.append(slot)
        assumed = self._on_hardware.setdefault(slot, {})
        if sign > 0:
            assumed[id(assumption)] = assumption.request.hardware
            return
        assumed.pop(id(assumption), None)
        if not assumed:
            del self._on_hardware[slot]
        elif slot in self.view.numa:  # with other CPUs free, later assumptions may get other GPUs
            self._gpus_left = None

    def _track_gpus(self, assumption: Assumption, sign: int) -> None:
        if sign < 0:
            # Later assumptions may now get other devices, so the free GPUs must be computed again.
            del self._on_gpus[id(assumption)]
            self._gpus_left = None
            return
        self._on_gpus[id(assumption)] = assumption
        if self._gpus_left is not None:
            self._take_gpus(self._gpus_left, assumption)

    def peers(self, job: str) -> Mapping[int, int]:
        """Return the job's assumed allocations by node."""
        return self._peers.get(job, _NO_PEERS)

    def counting_assumed(self) -> AbstractContextManager[None]:
        """Return a context in which affinity and spread rules count the assumed allocations."""
        workloads = self.view.workloads
        return nullcontext() if workloads is None or self._assumed is None else workloads.assuming(self._assumed)


def _devices(free: Int64s | None) -> int:
    """Return the largest number of GPUs on any node."""
    return 0 if free is None else free.shape[1]
