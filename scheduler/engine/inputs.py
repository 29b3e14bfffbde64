"""The inputs of node selection: the cluster view, the placement request and the scoring profile."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Any, Final, Protocol

import numpy as np
from msgspec import Struct

from scheduler.engine.capacity import NodeCapacities
from scheduler.engine.rules.cpus import CpuPool
from scheduler.engine.rules.domain_counts import WorkloadIndex
from scheduler.engine.rules.gpus import FragmentationModel
from scheduler.engine.rules.numa import Hardware, Layout, Need
from scheduler.engine.rules.pod_affinity import IncomingWorkload
from scheduler.engine.rules.selectors import ByResource, Int32s, Int64s, Mask, Topology
from scheduler.model.resources import RESOURCES
from scheduler.model.types import ALL_POOLS, NO_RULES, PlacementRules, Taint, Toleration

PREFERENCE_WEIGHT: Final = 256
"""The weight of each kind of preference. It counts only for requests that have such a preference."""

NO_WORKLOAD: Final = IncomingWorkload("", {})
LoadScores = Mapping[str, Mapping[str, int]]
NO_LOAD_SCORES: Final[LoadScores] = {}


class Scorer(Protocol):
    """Scores that a feature adds to the preferences of a request. Results are cached, so a scorer never changes."""

    def parts(self, view: ClusterView, request: PlacementRequest) -> ScoreParts:
        """Return a score from 0 to `scores.UNIT` per node, for each preference of the request that it handles."""

    def describe(self, view: ClusterView, request: PlacementRequest, slots: list[int]) -> dict[int, dict[str, str]]:
        """Return, by slot, the value behind each part, such as ``{"latency": "12.0 ms"}``."""


class ClusterView(Struct, frozen=True):
    """All nodes, indexed by slot. The arrays and mappings belong to the state and are read-only."""

    names: Sequence[str]
    capacity: ByResource
    """Allocatable amounts, in the order of `resources`."""
    used: ByResource
    generations: Sequence[int]
    ready: Mask
    present: Mask
    """Whether each node has a live session. This is not replicated."""
    ports: Mapping[int, Mapping[int, int]]
    """Port key -> the slots on which it is in use. Valid until the state changes."""
    resources: tuple[str, ...] = RESOURCES
    """The resource names: `RESOURCES`, then the extended resources that nodes have or had."""
    gpus: Int64s | None = None
    """(nodes, devices): thousandths left of each GPU; None where no node has any."""
    labels: Mapping[tuple[str, str], Mapping[int, object]] = {}
    """(key, value) -> the slots with that label."""
    taints: Mapping[Taint, Mapping[int, object]] = {}
    """Taint -> the slots with that taint."""
    workloads: WorkloadIndex | None = None
    """The existing workloads. None for a view of empty nodes."""
    topology: Topology | None = None
    """The cached topology of `labels`. None means that it must be computed."""
    capacities: NodeCapacities | None = None
    """The live amounts, for incremental updates. None for a static view."""
    largest: ByResource = ()
    """The physical capacity for `RESOURCES`, which limits a single request. Empty means the same as `capacity`."""
    local: Mask | None = None
    """The nodes of the planner's own shard, which are preferred. None for no preference."""
    profile_names: Mapping[str, str] = {}
    """Namespace -> profile name. The key "" is the cluster default."""
    profiles: Mapping[str, Profile] = {}
    """The available profiles by name, including plugins."""
    gpu_demand: Sequence[tuple[int, int, int]] = ()
    """Typical GPU requests as (millicores, thousandths of a GPU, count)."""
    removed: int = 0
    """The number of slots of removed nodes."""
    images: Mapping[str, Mapping[int, object]] = {}
    """An image's full name -> the slots that have cached it."""
    cpus: Mapping[int, CpuPool] = {}
    """Slot -> free exclusive CPUs, for the nodes with the static CPU policy. Valid until the state changes."""
    load_scores: LoadScores = {}
    """Pool -> node -> its measured-load score from 0 to 100. Replaced by a new object on each change."""
    scorers: tuple[Scorer, ...] = ()
    """The features' scores. A scorer is replaced by a new object on each change of its data."""
    numa: Mapping[int, Layout] = {}
    """By slot, the nodes whose topology policy applies to their GPUs or their memory."""
    gpu_pools: tuple[str, ...] = ()
    """The pools in which most nodes have GPUs. That may include `ALL_POOLS`."""

    def hardware(self, slot: int) -> Hardware:
        """Return the free GPUs and exclusive CPUs of one node."""
        devices = np.zeros(0, dtype=np.int64) if self.gpus is None else self.gpus[slot]
        return Hardware(devices, self.cpus.get(slot), self.numa.get(slot))

    def __len__(self) -> int:
        return len(self.names)

    @property
    def node_count(self) -> int:
        """The number of nodes, without removed ones. Thresholds for small clusters use this."""
        return len(self) - self.removed


class VolumeRule(Struct, frozen=True):
    """Where an allocation's local volumes let it run."""

    volume: str = ""
    """One of its volumes that is already bound, or ""."""
    node: str = ""
    """The node of that volume. "" allows any node."""
    conflict: str = ""
    """Why it cannot run anywhere now, or ""."""

    def objection(self, node: str) -> str:
        """Return why the allocation cannot run on `node`, or ""."""
        return self.conflict if self.node in ("", node) else f"volume {self.volume} is on {self.node}"


class PlacementRequest(Struct, frozen=True):
    """One allocation to place."""

    allocation: str
    need: tuple[int, ...]
    """Amounts in the order of `ClusterView.resources`."""
    ports: tuple[int, ...] = ()
    peers: Mapping[int, int] = {}
    """Node slot -> live attempts of the same job."""
    selector: tuple[tuple[str, str], ...] = ()
    """Labels that the node must have."""
    tolerations: tuple[Toleration, ...] = ()
    rules: PlacementRules = NO_RULES
    incoming: IncomingWorkload = NO_WORKLOAD
    """The allocation as affinity and spread rules see it."""
    gpu_thousandths: int = 0
    """Whole GPUs, or a share of one."""
    extended: Mapping[str, int] = {}
    """Extended resources. Resources that the view knows are in `need` too."""
    pool: str = ALL_POOLS
    profile: str = ""
    """The job's own profile. Empty means the profile of its namespace or the cluster."""
    image: str = ""
    """The full name of its image, if it has one."""
    volumes: VolumeRule | None = None
    """Read only by `filters`. Score tables are shared between allocations, so planners pass `volumes_mask` instead."""
    exclusive_cpus: int = 0
    """How many CPUs it gets for itself on a node with the static CPU policy."""
    bound_bytes: int = 0
    """The memory that a topology policy binds to the NUMA nodes of those CPUs."""
    shard: tuple[str, Mask] | None = None
    """The owner and the nodes of the shard to favour instead of `ClusterView.local`, unless the profile packs."""
    is_batch: bool = False
    """Whether it belongs to a batch job, which may have another default profile."""

    @property
    def hardware(self) -> Need:
        """The requested GPUs, exclusive CPUs and bound memory."""
        return Need(self.gpu_thousandths, self.exclusive_cpus, self.bound_bytes)

    def needs_unknown_resource(self, view: ClusterView) -> bool:
        """Return whether the request needs an extended resource that no node has."""
        return any(name not in view.resources for name in self.extended)


class NodeBatch(Struct, frozen=True):
    """The capacity and usage of a subset of the nodes."""

    capacity: ByResource
    used: ByResource
    gpus: Int64s | None = None
    """(nodes, devices): thousandths left of each GPU; None where no node has any."""
    fragmentation: FragmentationModel | None = None
    """Set if the nodes have GPUs and the profile scores them."""
    resources: Sequence[str] = ()
    """The resource names."""
    topology: Topology | None = None
    """The topology of all nodes. `slots` selects this batch."""
    slots: slice | Int64s = slice(None)


ScoreParts = dict[str, Int64s]


class Profile(Struct, frozen=True):
    """A way to score feasible nodes."""

    name: str
    weights: Mapping[str, int]
    """The weight of each part. The sum must stay below 2,800, so that totals fit in 28 bits."""
    score_nodes: Callable[[NodeBatch, PlacementRequest], ScoreParts]
    """Computes the parts that depend on free capacity. Each node is scored independently."""
    local_bonus: int
    """The bonus for nodes in the planner's own shard, which is not shown in scores.

    It is less than the cost of a soft taint. With job-spread, it applies only to nodes without an attempt of the job.
    """
    dynamic_total: Callable[[Any, Any, Any], Any] | None = None
    """A fast form of `score_nodes` without `static_total`, for arrays or scalars.

    It takes both results of `scores.free` and the request's own skew. None means that `score_nodes` must be called.
    """
    static_total: Callable[[Int32s], Int32s] | None = None
    """The part of the total that no allocation changes, from the request's weighted size."""
    packs: bool = False
    """Whether the profile fills nodes. On small clusters, all planners then ignore shards and fill the same nodes."""
    scores_gpus: bool = False
    """Whether `score_nodes` scores GPUs."""
    cache_key: Callable[[PlacementRequest], Hashable] = lambda request: None
    """Returns what `score_nodes` and `filter_nodes` read from a request, apart from its amounts."""
    filter_nodes: Callable[[NodeBatch, PlacementRequest], Mask] | None = None
    """Returns the nodes that may be used, regardless of free capacity. None allows all."""

    @property
    def spreads(self) -> bool:
        """Whether the profile spreads a job's allocations over nodes."""
        return "job-spread" in self.weights

    def total(self, parts: ScoreParts) -> Int64s:
        """Return the weighted sum of some parts."""
        total: Int64s = reduce(add, (self.weights[name] * values for name, values in parts.items()))
        return total

    def divisor(self, preferred: int) -> int:
        """Return the sum of all weights, given the number of preferences."""
        return sum(self.weights.values()) + PREFERENCE_WEIGHT * preferred
