"""Profiles: what makes a node a good place, by name.

Owns: the profiles that there are, their parts and weights, and which of them counts for a request.
Must not know: how totals are kept up (`engine.table`), or who chose a profile (`scheduler.state.profiles`).

A node's *total* is the sum of its parts, each a share of `UNIT`, times their weights; the score is the total over the
sum of the weights.  Some parts a profile judges by what is left on a node; they change with each booking there, and
with nothing else.  The others are the same for all profiles that have them:
  job-spread              1/(1 + live attempts of the same job on the node);
  untainted               1/(1 + PreferNoSchedule taints of the node that are not tolerated).

  spread         cpu-free, memory-free: what is free, less what the request takes (Kubernetes' LeastAllocated);
  binpack        cpu-used, memory-used: what is taken then (MostAllocated);
  balanced       balance: how near the shares taken of CPU and memory are to each other (BalancedAllocation);
  fragmentation  unfragmented: how little idle GPU becomes useless to the usual work (`engine.fragmentation`), in steps
                 of 0.04 GPU; of equal nodes the fullest: gpu-used, cpu-used, memory-used.

What a request prefers comes on top (`engine.between.preferences`), and gpu-packing: how few of the node's GPUs are
left, for work that asks for some and whose profile says nothing of GPUs.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Any, Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from scheduler.engine import gpus, resources, scores
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.gpus import WHOLE
from scheduler.engine.scores import APART, FREE, UNIT
from scheduler.engine.selectors import ByResource, Flags, Int32s, Int64s, Topology
from scheduler.engine.world import PlacementRequest, World

PREFERENCE_WEIGHT: Final = 256
"""Of each kind of preference that a request has; one without preferences is scored as if there were none."""
STEP: Final = 40
"""Thousandths of a GPU: gradients that round to the same step are equal.  To follow the exact gradient packs worse."""
STEPS: Final = 256
"""So many steps are told apart: from 5 GPUs that become useless to 5 that become useful again."""


class Stock(Struct, frozen=True):
    """Some nodes, by what they have and what is booked."""

    capacity: ByResource
    used: ByResource
    gpus: Int64s | None = None
    """(nodes, devices): thousandths left of each GPU; None where no node has any."""
    usual: UsualWork | None = None
    """By which fragmentation is measured, where there are GPUs."""
    resources: Sequence[str] = ()
    """Names of the amounts."""
    topology: Topology | None = None
    """Of all nodes; these are its `slots`."""
    slots: slice | Int64s = slice(None)


Parts = dict[str, Int64s]


class Profile(Struct, frozen=True):
    """One way to choose among nodes that fit."""

    name: str
    weights: Mapping[str, int]
    """Of all parts; together below 2,800, so that totals with preferences fit 28 bits (`scores.LEAST`)."""
    judge: Callable[[Stock, PlacementRequest], Parts]
    """The parts that change with each booking on a node; of one node or many, each by itself."""
    own: int
    """Weight of the decider's own arcs: less than that of a taint.  It is not shown.  Where job-spread counts, it is
    less than a second attempt costs, and only for nodes that have none of the job."""
    live: Callable[[Any, Any, Any], Any] | None = None
    """What `judge` comes to but for `rest`: from both of `scores.free`, and what the request takes of the second; for
    all nodes, or in plain numbers for one.  None: nodes have to be judged."""
    rest: Callable[[Int32s], Int32s] | None = None
    """What no booking changes, from what the request takes of the first."""
    packs: bool = False
    """Fills nodes.  On few of them all deciders then fill the same ones, wherever their arcs are."""
    sees_gpus: bool = False
    """`judge` says what GPUs are worth."""
    about: Callable[[PlacementRequest], Hashable] = lambda request: None
    """What `judge` and `admits` look at of a request besides the amounts."""
    admits: Callable[[Stock, PlacementRequest], Flags] | None = None
    """Which nodes may be taken at all, whatever is free there; None: every one."""

    @property
    def spreads(self) -> bool:
        """Whether allocations of a job are rather kept on different nodes."""
        return "job-spread" in self.weights

    def total(self, parts: Parts) -> Int64s:
        """The weighted sum of some parts."""
        total: Int64s = reduce(add, (self.weights[name] * values for name, values in parts.items()))
        return total

    def divisor(self, preferred: int) -> int:
        """The sum of all weights, with so many preferences: a score is the total over this."""
        return sum(self.weights.values()) + PREFERENCE_WEIGHT * preferred


def _free(stock: Stock, request: PlacementRequest) -> tuple[Int64s, Int64s]:
    """Shares of CPU and memory that stay free."""
    cpu, memory = (
        resources.free_share(whole, taken, 0, UNIT) - resources.used_share(whole, 0, need, UNIT)
        for whole, taken, need in zip(stock.capacity[:2], stock.used[:2], request.need[:2], strict=True)
    )
    return cpu, memory


def _least_allocated(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"cpu-free": cpu, "memory-free": memory}


def _most_allocated(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"cpu-used": UNIT - cpu, "memory-used": UNIT - memory}


def _balance(stock: Stock, request: PlacementRequest) -> Parts:
    cpu, memory = _free(stock, request)
    return {"balance": UNIT - np.abs(cpu - memory)}


def _unfragmented(stock: Stock, request: PlacementRequest) -> Parts:
    assert stock.gpus is not None, "where no node has GPUs, another profile counts"
    assert stock.usual is not None, "who shows GPUs says what they are usually good for"
    left = np.maximum(stock.gpus, 0)
    steps = stock.usual.spoiled(stock.capacity[0] - stock.used[0], left, request.need[0], request.gpu_thousandths, STEP)
    return {
        "unfragmented": np.clip(UNIT // 2 - steps * (UNIT // STEPS), 0, UNIT),
        "gpu-used": UNIT - left.sum(axis=1) * UNIT // (left.shape[1] * WHOLE),
        **_most_allocated(stock, request),
    }


SPREAD: Final = Profile(
    "spread", {"cpu-free": FREE, "memory-free": FREE, "job-spread": APART, "untainted": 96}, _least_allocated, own=36,
    live=lambda free, lean, asked: free, rest=lambda asked: -asked,
)  # fmt: skip
"""The default.  Nodes on own arcs are taken while they are about as free as others; but none is shared with a second
attempt of the job (40), or has a taint (48), that another node would spare it."""
BINPACK: Final = Profile(
    "binpack", {"cpu-used": FREE, "memory-used": FREE, "untainted": 176}, _most_allocated, own=84, packs=True,
    live=lambda free, lean, asked: -np.abs(free), rest=lambda asked: 2 * FREE * UNIT + asked,
)  # fmt: skip
"""Own arcs go before usage (80), so that deciders fill different nodes at a time."""
BALANCED: Final = Profile(
    "balanced", {"balance": 2 * FREE, "job-spread": APART, "untainted": 96}, _balance, own=36,
    live=lambda free, lean, asked: -2 * FREE * np.abs(lean - asked), rest=lambda asked: 2 * FREE * UNIT + 0 * asked,
)  # fmt: skip
FRAGMENTATION: Final = Profile(
    "fragmentation",
    {"unfragmented": 4 * STEPS, "gpu-used": 2, "cpu-used": 1, "memory-used": 1, "untainted": 4 * STEPS},
    _unfragmented, own=8, packs=True, sees_gpus=True,
    about=lambda request: request.gpu_thousandths,
)  # fmt: skip
"""One step of fragmentation outweighs how full a node is."""
BUILT_IN: Final[Mapping[str, Profile]] = {
    profile.name: profile for profile in (SPREAD, BINPACK, BALANCED, FRAGMENTATION)
}


def name_of(chosen: Mapping[str, str], own: str, namespace: str) -> str:
    """What a job names itself, else what was chosen for its namespace, else for the cluster."""
    return own or chosen.get(namespace) or chosen.get("") or SPREAD.name


def profile_of(world: World, request: PlacementRequest) -> Profile:
    """The profile that counts.

    Where no node has GPUs there is nothing to fragment, and such work is packed.  A profile that this replica does not
    have counts as the default.
    """
    name = name_of(world.chosen, request.profile, request.newcomer.namespace)
    profile = BUILT_IN.get(name) or world.profiles.get(name, SPREAD)
    return BINPACK if profile is FRAGMENTATION and world.gpus is None else profile


def usual_work(world: World) -> UsualWork | None:
    """What GPUs are usually asked for; None where there are none."""
    return None if world.gpus is None else UsualWork(world.usual, world.gpus.shape[1])


def admitted(world: World, request: PlacementRequest) -> Flags:
    """Which nodes the request's profile lets it go to."""
    admits = profile_of(world, request).admits
    return np.ones(len(world), dtype=bool) if admits is None else admits(stock_of(world, world.used), request)


def stock_of(world: World, used: ByResource) -> Stock:
    """All nodes, but for what their GPUs are usually good for."""
    topology = world.topology or Topology(world.labels, len(world))
    return Stock(world.capacity, used, world.gpus, resources=world.resources, topology=topology)


def parts(world: World, request: PlacementRequest, used: ByResource) -> Parts:
    """Each part's value for every node."""
    profile = profile_of(world, request)
    stock = stock_of(world, used)
    found = profile.judge(replace(stock, usual=usual_work(world)) if profile.sees_gpus else stock, request)
    if profile.spreads:
        found["job-spread"] = scores.apart(request.peers, len(world))
    return found | {"untainted": scores.untainted(world, request)}


def totals(world: World, request: PlacementRequest, used: ByResource, preferred: Mapping[str, Int64s]) -> Int64s:
    """The weighted sum of every node's parts; `preferred` are parts that only requests with preferences have."""
    total = profile_of(world, request).total(parts(world, request, used))
    for values in preferred.values():
        total += PREFERENCE_WEIGHT * values
    return total


def packing(world: World, request: PlacementRequest) -> Parts:
    """That GPUs which are begun are used up first; nothing for work that asks for none."""
    if not request.gpu_thousandths or world.gpus is None or profile_of(world, request).sees_gpus:
        return {}
    return {"gpu-packing": gpus.fullness(world.gpus, UNIT)}
