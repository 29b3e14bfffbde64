"""The inputs of node selection: the cluster as arrays over node slots, the placement request and the scoring
profile.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Any, Final

from msgspec import Struct

from scheduler.dimensions import RESOURCES
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.groups import Crowd
from scheduler.engine.neighbours import Newcomer
from scheduler.engine.room import Room
from scheduler.engine.selectors import ByResource, Flags, Int32s, Int64s, Topology
from scheduler.model import ALL_POOLS, NO_RULES, Rules, Taint, Toleration

PREFERENCE_WEIGHT: Final = 256
"""The weight of each kind of preference. It counts only for requests that have such a preference."""

NOBODY: Final = Newcomer("", {})


class World(Struct, frozen=True):
    """All nodes, indexed by slot. The arrays and mappings belong to the state and are read-only."""

    names: Sequence[str]
    capacity: ByResource
    """Allocatable amounts, in the order of `resources`."""
    used: ByResource
    generations: Sequence[int]
    ready: Flags
    present: Flags
    """Whether each node has a live session. This is not replicated."""
    ports: Mapping[int, Mapping[int, int]]
    """Port key -> the slots on which it is in use. Valid until the state changes."""
    resources: tuple[str, ...] = RESOURCES
    """The resource names: `RESOURCES`, then the named resources that nodes have or had."""
    gpus: Int64s | None = None
    """(nodes, devices): thousandths left of each GPU; None where no node has any."""
    labels: Mapping[tuple[str, str], Mapping[int, object]] = {}
    """(key, value) -> the slots with that label."""
    taints: Mapping[Taint, Mapping[int, object]] = {}
    """Taint -> the slots with that taint."""
    crowd: Crowd | None = None
    """The existing workloads. None while no job has pod affinity or spread rules."""
    topology: Topology | None = None
    """The cached topology of `labels`. None means that it must be computed."""
    room: Room | None = None
    """The live amounts, for incremental updates. None for a static view."""
    largest: ByResource = ()
    """The physical capacity for `RESOURCES`, which limits a single request. Empty means the same as `capacity`."""
    own: Flags | None = None
    """The nodes of the planner's own shard, which are preferred. None for no preference."""
    chosen: Mapping[str, str] = {}
    """Namespace -> profile name. The key "" is the cluster default."""
    profiles: Mapping[str, Profile] = {}
    """The available profiles by name, including plugins."""
    usual: Sequence[tuple[int, int, int]] = ()
    """Typical GPU requests as (millicores, thousandths of a GPU, count)."""
    removed: int = 0
    """The number of slots of removed nodes."""

    def __len__(self) -> int:
        return len(self.names)

    @property
    def node_count(self) -> int:
        """The number of nodes, without removed ones. Thresholds for small clusters use this."""
        return len(self) - self.removed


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
    rules: Rules = NO_RULES
    newcomer: Newcomer = NOBODY
    """The allocation as affinity and spread rules see it."""
    gpu_thousandths: int = 0
    """Whole GPUs, or a share of one."""
    extended: Mapping[str, int] = {}
    """Named resources. Those that the view knows are in `need` too."""
    pool: str = ALL_POOLS
    profile: str = ""
    """The job's own profile. Empty means that of its namespace or the cluster."""

    def lacks(self, world: World) -> bool:
        """Return whether the request needs a named resource that no node has."""
        return any(name not in world.resources for name in self.extended)


class Stock(Struct, frozen=True):
    """The capacity and usage of a subset of the nodes."""

    capacity: ByResource
    used: ByResource
    gpus: Int64s | None = None
    """(nodes, devices): thousandths left of each GPU; None where no node has any."""
    usual: UsualWork | None = None
    """Set if the nodes have GPUs and the profile scores them."""
    resources: Sequence[str] = ()
    """The resource names."""
    topology: Topology | None = None
    """The topology of all nodes. `slots` selects this batch."""
    slots: slice | Int64s = slice(None)


Parts = dict[str, Int64s]


class Profile(Struct, frozen=True):
    """A way to score feasible nodes."""

    name: str
    weights: Mapping[str, int]
    """The weights of all parts. Their sum must stay below 2,800, so that totals fit in 28 bits
    (`scores.FIT_THRESHOLD`).
    """
    judge: Callable[[Stock, PlacementRequest], Parts]
    """Computes the parts that depend on free capacity. Each node is scored independently."""
    own: int
    """The hidden bonus for nodes in the planner's own shard. It is less than the cost of a soft taint. With job-spread,
    it applies only to nodes without an attempt of the job.
    """
    live: Callable[[Any, Any, Any], Any] | None = None
    """A fast form of `score_nodes`, less `static_total`, for arrays or scalars. Takes both results of `scores.free` and
    the request's own skew. None means that `score_nodes` must be called.
    """
    rest: Callable[[Int32s], Int32s] | None = None
    """The part of the total that no allocation changes, from the request's weighted size."""
    packs: bool = False
    """Whether the profile fills nodes. On small clusters, all planners then ignore shards and fill the same nodes."""
    sees_gpus: bool = False
    """Whether `score_nodes` scores GPUs."""
    about: Callable[[PlacementRequest], Hashable] = lambda request: None
    """Returns what `score_nodes` and `filter_nodes` read from a request, apart from its amounts."""
    admits: Callable[[Stock, PlacementRequest], Flags] | None = None
    """Returns the nodes that may be used, regardless of free capacity. None allows all."""

    @property
    def spreads(self) -> bool:
        """Whether the profile spreads a job's allocations over nodes."""
        return "job-spread" in self.weights

    def total(self, parts: Parts) -> Int64s:
        """Return the weighted sum of some parts."""
        total: Int64s = reduce(add, (self.weights[name] * values for name, values in parts.items()))
        return total

    def divisor(self, preferred: int) -> int:
        """Return the sum of all weights, given the number of preferences."""
        return sum(self.weights.values()) + PREFERENCE_WEIGHT * preferred
