"""Cache the total score of every node for each equivalence class of requests.

Requests are in one class if they need the same from a node, whichever job they belong to. A class has one row of
totals, with `NO_FIT` where a filter fails. When a row is used, it is updated for the nodes that the `AssumeCache` has
logged as changed. So a placement costs one argmax and one update, and unused classes cost nothing. `NodePicker` adds
the adjustments that are specific to a job.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import constraints, filters, profiles, scores
from scheduler.engine.assume_cache import AssumeCache
from scheduler.engine.capacity import CHANGES_KEPT
from scheduler.engine.inputs import PREFERENCE_WEIGHT, ClusterView, NodeBatch, PlacementRequest, Profile
from scheduler.engine.rules import gpus
from scheduler.engine.rules.gpus import FragmentationModel
from scheduler.engine.rules.selectors import Int32s, Int64s, Mask, Topology
from scheduler.engine.scores import FIT_THRESHOLD, NO_FIT

CLASSES_MAX: Final = 512
"""The most cached rows. The least recently used one is evicted."""
_NEVER: Final = -CHANGES_KEPT - 1
"""The log position of a row that was never computed. It is older than any log entry."""
_FEW: Final = 16
"""Up to this many changed nodes are updated one by one. Beyond that, recomputing the row is cheaper."""
SHARED_PACKING_NODES_MAX: Final = 64
"""On clusters up to this size, packing profiles ignore shards, so that all planners fill the same nodes."""


class _StaticScores(Struct, frozen=True):
    """The filter and score results that depend on labels and taints, but not on capacity."""

    feasible: Mask
    base: Int32s
    """The part of the total that no allocation changes."""
    local_bonus: Int32s
    """Each node's bonus for being in the planner's own shard."""
    preferred: int
    """The number of preference parts in `base`."""


class _ClassRow(Struct):
    """The cached row of one equivalence class."""

    need: tuple[tuple[int, int], ...]
    """The non-zero (resource, amount) pairs."""
    request: PlacementRequest
    """A representative request."""
    profile: Profile
    static: _StaticScores
    base: Int32s
    """The total without the free-capacity part. `NO_FIT` where a static filter fails."""
    skew: Int32s
    """The request's CPU share minus its memory share, by node."""
    row: Int32s
    seen: int
    """The position in the cache's change log up to which the row is current."""
    capacity_filtered: bool = False
    """Whether nodes without enough capacity are `NO_FIT` in the row. If not, the caller must check the chosen node."""


class ScoreTable:
    """An `AssumeCache` and one row of totals for each equivalence class.

    Attributes:
        rows_built: Counts the rows that were computed from scratch.

    Args:
        view: The nodes. Their arrays are only read.
    """

    def __init__(self, view: ClusterView) -> None:
        if view.topology is None:
            view = replace(view, topology=Topology(view.labels, len(view)))
        self.cache = AssumeCache(view)
        self._sizes, self._size_of = _sizes(self.cache.capacity)
        self._rows: dict[Hashable, _ClassRow] = {}
        self._static_scores: dict[Hashable, _StaticScores] = {}
        self._fragmentation: FragmentationModel | None = None
        self.rows_built = 0

    @property
    def view(self) -> ClusterView:
        """The current view of the nodes."""
        return self.cache.view

    def set_gpu_demand(self, gpu_demand: Sequence[tuple[int, int, int]]) -> None:
        """Update the typical GPU demand, and drop the rows that depend on it."""
        if gpu_demand is not self.view.gpu_demand:
            self.cache.view = replace(self.view, gpu_demand=gpu_demand)
            self._fragmentation = None
            self._rows = {name: entry for name, entry in self._rows.items() if not entry.profile.scores_gpus}

    def is_capacity_only(self, request: PlacementRequest) -> bool:
        """Return whether only amounts, labels and taints decide where the request fits."""
        return not (request.ports or self.needs_hardware(request) or self.has_workload_rules(request))

    def needs_hardware(self, request: PlacementRequest) -> bool:
        """Return whether the request may be assigned GPUs or exclusive CPUs."""
        return bool(request.gpu_thousandths or (request.exclusive_cpus and self.view.cpus))

    def row_for(self, request: PlacementRequest) -> _ClassRow:
        """Return the up-to-date row for a request."""
        need, rules, profile = request.need, request.rules, profiles.profile_of(self.view, request)
        # Requests with the same key share the result of `_compute_static`, so the key must cover all its inputs.
        static_key = (
            request.pool,
            profile.name,
            profile.cache_key(request),
            request.selector,
            request.tolerations,
            rules.node_terms,
            rules.node_preferences,
            rules.placement,
            constraints.has_workload_rules(rules),
            request.needs_unknown_resource(self.view),
            None if request.shard is None or constraints.needs_all_nodes(rules) else request.shard[0],
            request.image if request.image in self.view.images else "",
        )
        # Removing the row and inserting it again keeps the least recently used row first.
        entry = self._rows.pop((need, static_key), None)
        if entry is None:
            self.rows_built += 1
            entry = self._build_row(request, profile, self._cached_static(static_key, request))
            if len(self._rows) >= CLASSES_MAX:
                del self._rows[next(iter(self._rows))]
        self._rows[need, static_key] = entry
        self._refresh(entry)
        return entry

    def _build_row(self, request: PlacementRequest, profile: Profile, static: _StaticScores) -> _ClassRow:
        requested, skew = (by_size.take(self._size_of) for by_size in scores.requested(self._sizes, request.need))
        base_total = static.base if profile.static_total is None else static.base + profile.static_total(requested)
        feasible = static.feasible & filters.large_enough(self.view, request.need)
        base = np.where(feasible, base_total, np.int32(NO_FIT))
        wanted = tuple((resource, amount) for resource, amount in enumerate(request.need) if amount > 0)
        return _ClassRow(wanted, request, profile, static, base, skew, np.zeros(len(base), dtype=np.int32), _NEVER)

    def _cached_static(self, static_key: Hashable, request: PlacementRequest) -> _StaticScores:
        static = self._static_scores.get(static_key)
        if static is None:
            if len(self._static_scores) >= CLASSES_MAX:
                self._static_scores.clear()
            static = self._static_scores[static_key] = _compute_static(self.view, request)
        return static

    def _refresh(self, entry: _ClassRow) -> None:
        """Update a row for the nodes that changed since its last use."""
        cache, dynamic_total = self.cache, entry.profile.dynamic_total
        if dynamic_total is None:
            self._rescore_changed(entry)
        elif cache.log.end - entry.seen > _FEW:
            np.add(entry.base, dynamic_total(cache.free, cache.skew, entry.skew), out=entry.row)
            entry.capacity_filtered = False
        else:
            for slot in cache.log.since(entry.seen) or ():
                entry.row[slot] = self._total(entry, slot)
        entry.seen = cache.log.end

    def _rescore_changed(self, entry: _ClassRow) -> None:
        """Update a row of a profile without `dynamic_total`. This also filters by capacity."""
        if entry.profile.scores_gpus:
            self.cache.gpus()  # logs the nodes on which apply assigned other devices than assumed
        changed = self.cache.log.since(entry.seen)
        if changed is None:
            self._rescore(entry, slice(None))
            entry.capacity_filtered = True
        elif changed:
            self._rescore(entry, np.unique(changed))

    def _rescore(self, entry: _ClassRow, slots: slice | Int64s) -> None:
        """Recompute some entries of a row."""
        cache, request, profile = self.cache, entry.request, entry.profile
        capacity, left = cache.capacity[:, slots], cache.left[:, slots]
        fits = cache.free[slots] > FIT_THRESHOLD
        for resource, need in entry.need:
            fits &= left[resource] >= need
        view = self.view
        batch = NodeBatch(capacity, capacity - left, resources=view.resources, topology=view.topology, slots=slots)
        if profile.scores_gpus and (free := cache.gpus()) is not None:
            self._fragmentation = self._fragmentation or profiles.fragmentation_model(self.view)
            batch = replace(batch, gpus=free[slots], fragmentation=self._fragmentation)
            fits &= gpus.fit_mask(free[slots], request.gpu_thousandths)
        total = entry.base[slots] + profile.total(profile.score_nodes(batch, request))
        entry.row[slots] = np.where(fits, total, NO_FIT)

    def filter_by_capacity(self, entry: _ClassRow) -> None:
        """Set the nodes without enough capacity to `NO_FIT` in an up-to-date row."""
        if not entry.capacity_filtered:
            for resource, need in entry.need:
                entry.row[self.cache.left[resource] < need] = NO_FIT
            entry.capacity_filtered = True

    def _total(self, entry: _ClassRow, slot: int) -> int:
        """Compute one entry of a row."""
        cache, dynamic_total = self.cache, entry.profile.dynamic_total
        if dynamic_total is None:
            self._rescore(entry, slice(slot, slot + 1))
            return entry.row.item(slot)
        if entry.capacity_filtered and not cache.fits(slot, entry.need):
            return NO_FIT
        dynamic = dynamic_total(cache.free.item(slot), cache.skew.item(slot), entry.skew.item(slot))
        return entry.base.item(slot) + int(dynamic)

    def refresh_node(self, entry: _ClassRow, slot: int) -> int:
        """Update and return one entry of a row that was current before the last assumption, which was on `slot`."""
        total = entry.row[slot] = self._total(entry, slot)
        entry.seen = self.cache.log.end
        return total

    def taken_ports(self, request: PlacementRequest) -> list[int]:
        """Return the nodes on which one of the request's ports is in use."""
        taken = [slot for port in request.ports for slot in self.view.ports.get(port, ())]
        return taken + [slot for port, slot in self.cache.ports if port in request.ports]

    def has_workload_rules(self, request: PlacementRequest) -> bool:
        """Return whether pod affinity or spread rules may affect the request."""
        return constraints.depends_on_workloads(request.rules, request.incoming, self.view.workloads)


def _sizes(capacity: Int64s) -> tuple[Int64s, Int64s]:
    """Return the distinct (CPU, memory) sizes and each node's size index. This saves expensive divisions."""
    (_, cpu), (_, memory) = (np.unique(amounts, return_inverse=True) for amounts in capacity[:2])
    # `cpu` and `memory` are ranks among the distinct amounts, so this gives each distinct pair its own number.
    _, first, size_of = np.unique(cpu * len(memory) + memory, return_index=True, return_inverse=True)
    return capacity[:2, first], size_of


def _compute_static(view: ClusterView, request: PlacementRequest) -> _StaticScores:
    """Evaluate the filters and scores that do not depend on free capacity, for all nodes."""
    feasible = np.full(len(view), not request.needs_unknown_resource(view))
    for passes in filters.static_masks(view, request):
        feasible &= passes
    profile = profiles.profile_of(view, request)
    # Jobs share rows, so every node gets the full job-spread score here. `NodePicker` subtracts a job's penalties.
    job_spread = scores.JOB_SPREAD_MAX if profile.spreads else 0
    base = job_spread + profile.weights["untainted"] * scores.untainted(view, request)
    preferred = constraints.node_preference_scores(filters.node_metadata(view), request, scores.UNIT)
    preferred |= profiles.image_locality(view, request) | profiles.measured_load(view, request)
    for scorer in view.scorers:
        preferred |= scorer.parts(view, request)
    for values in preferred.values():
        base = base + PREFERENCE_WEIGHT * values
    ignores_shards = constraints.needs_all_nodes(request.rules) or (
        profile.packs and view.node_count <= SHARED_PACKING_NODES_MAX
    )
    # Two planners that pack one shard would compete for its fullest node.
    local = view.local if request.shard is None or profile.packs else request.shard[1]
    local_bonus = np.zeros(len(view), dtype=np.int32)
    if local is not None and not ignores_shards:
        local_bonus[local] = profile.local_bonus * scores.UNIT
    return _StaticScores(feasible, (base + local_bonus).astype(np.int32), local_bonus, len(preferred))
