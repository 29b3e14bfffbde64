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

from scheduler.engine import between, filters, gpus, profiles, scores
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.ledger import Ledger
from scheduler.engine.room import CHANGES_KEPT
from scheduler.engine.scores import LEAST, NO_FIT
from scheduler.engine.selectors import Flags, Int32s, Int64s, Topology
from scheduler.engine.world import PREFERENCE_WEIGHT, PlacementRequest, Profile, Stock, World

KINDS_MAX: Final = 512
"""The most cached rows. The least recently used one is evicted."""
_NEVER: Final = -CHANGES_KEPT - 1
"""The log position of a row that was never computed. It is older than any log entry."""
_FEW: Final = 16
"""Up to this many changed nodes are updated one by one. Beyond that, recomputing the row is cheaper."""
TOGETHER_MAX: Final = 64
"""On clusters up to this size, packing profiles ignore shards, so that all planners fill the same nodes."""


class _Ground(Struct, frozen=True):
    """The filter and score results that depend on labels and taints, but not on capacity."""

    admits: Flags
    worth: Int32s
    """The part of the total that no allocation changes."""
    own: Int32s
    """Each node's bonus for being in the planner's own shard."""
    preferred: int
    """The number of preference parts in `base`."""


class _Kind(Struct):
    """The cached row of one equivalence class."""

    need: tuple[tuple[int, int], ...]
    """The non-zero (resource, amount) pairs."""
    request: PlacementRequest
    """A representative request."""
    profile: Profile
    ground: _Ground
    worth: Int32s
    """The total without the free-capacity part. `NO_FIT` where a static filter fails."""
    lean: Int32s
    """The request's CPU share minus its memory share, by node."""
    row: Int32s
    seen: int
    """The position in the cache's change log up to which the row is current."""
    sifted: bool = False
    """Whether nodes without enough capacity are `NO_FIT` in the row. If not, the caller must check the chosen node."""


class Table:
    """An `AssumeCache` and one row of totals for each equivalence class.

    Attributes:
        rows_built: Counts the rows that were computed from scratch.

    Args:
        view: The nodes. Their arrays are only read.
    """

    def __init__(self, world: World) -> None:
        if world.topology is None:
            world = replace(world, topology=Topology(world.labels, len(world)))
        self.ledger = Ledger(world)
        self._sizes, self._size_of = _sizes(self.ledger.capacity)
        self._kinds: dict[Hashable, _Kind] = {}
        self._grounds: dict[Hashable, _Ground] = {}
        self._usual: UsualWork | None = None
        self.begun = 0

    @property
    def world(self) -> World:
        """The current view of the nodes."""
        return self.ledger.world

    def regard(self, usual: Sequence[tuple[int, int, int]]) -> None:
        """Update the typical GPU demand, and drop the rows that depend on it."""
        if usual is not self.world.usual:
            self.ledger.world = replace(self.world, usual=usual)
            self._usual = None
            self._kinds = {name: kind for name, kind in self._kinds.items() if not kind.profile.sees_gpus}

    def hope(self, *, plain: bool) -> int:
        """Return a stamp that changes whenever an unschedulable request may fit again."""
        return self.ledger.gains if plain else self.ledger.changes

    def is_plain(self, request: PlacementRequest) -> bool:
        """Return whether only amounts, labels and taints decide where the request fits."""
        return not request.ports and not request.gpu_thousandths and not self.is_ruled(request)

    def kind(self, request: PlacementRequest) -> _Kind:
        """Return the up-to-date row for a request."""
        need, rules, profile = request.need, request.rules, profiles.profile_of(self.world, request)
        marks = (
            request.pool,
            profile.name,
            profile.about(request),
            request.selector,
            request.tolerations,
            rules.node_terms,
            rules.node_preferences,
            between.crosses(rules),
            request.lacks(self.world),
        )
        kind = self._kinds.pop((need, marks), None)
        if kind is None:
            self.begun += 1
            kind = self._kind(request, profile, self._ground(marks, request))
            if len(self._kinds) >= KINDS_MAX:
                del self._kinds[next(iter(self._kinds))]
        self._kinds[need, marks] = kind
        self._repair(kind)
        return kind

    def _kind(self, request: PlacementRequest, profile: Profile, ground: _Ground) -> _Kind:
        asked, lean = (each.take(self._size_of) for each in scores.asked(self._sizes, request.need))
        alone = ground.worth if profile.rest is None else ground.worth + profile.rest(asked)
        admits = ground.admits & filters.large_enough(self.world, request.need)
        worth = np.where(admits, alone, np.int32(NO_FIT))
        wanted = tuple((resource, amount) for resource, amount in enumerate(request.need) if amount > 0)
        return _Kind(wanted, request, profile, ground, worth, lean, np.zeros(len(worth), dtype=np.int32), _NEVER)

    def _ground(self, marks: Hashable, request: PlacementRequest) -> _Ground:
        ground = self._grounds.get(marks)
        if ground is None:
            if len(self._grounds) >= KINDS_MAX:
                self._grounds.clear()
            ground = self._grounds[marks] = _ground(self.world, request)
        return ground

    def _repair(self, kind: _Kind) -> None:
        """Update a row for the nodes that changed since its last use."""
        ledger, live = self.ledger, kind.profile.live
        if live is None:
            self._judge_changed(kind)
        elif ledger.log.end - kind.seen > _FEW:
            np.add(kind.worth, live(ledger.free, ledger.lean, kind.lean), out=kind.row)
            kind.sifted = False
        else:
            for slot in ledger.log.since(kind.seen) or ():
                kind.row[slot] = self._total(kind, slot)
        kind.seen = ledger.log.end

    def _judge_changed(self, kind: _Kind) -> None:
        """Update a row of a profile without `dynamic_total`. This also filters by capacity."""
        if kind.profile.sees_gpus:
            self.ledger.gpus()  # logs the nodes on which apply assigned other devices than assumed
        changed = self.ledger.log.since(kind.seen)
        if changed is None:
            self._judge(kind, slice(None))
            kind.sifted = True
        elif changed:
            self._judge(kind, np.unique(changed))

    def _judge(self, kind: _Kind, slots: slice | Int64s) -> None:
        """Recompute some entries of a row."""
        ledger, request, profile = self.ledger, kind.request, kind.profile
        capacity, left = ledger.capacity[:, slots], ledger.left[:, slots]
        fits = ledger.free[slots] > LEAST
        for resource, need in kind.need:
            fits &= left[resource] >= need
        world = self.world
        stock = Stock(capacity, capacity - left, resources=world.resources, topology=world.topology, slots=slots)
        if profile.sees_gpus and (free := ledger.gpus()) is not None:
            self._usual = self._usual or profiles.usual_work(self.world)
            stock = replace(stock, gpus=free[slots], usual=self._usual)
            fits &= gpus.room(free[slots], request.gpu_thousandths)
        total = kind.worth[slots] + profile.total(profile.judge(stock, request))
        kind.row[slots] = np.where(fits, total, NO_FIT)

    def sift(self, kind: _Kind) -> None:
        """Set the nodes without enough capacity to `NO_FIT` in an up-to-date row."""
        if not kind.sifted:
            for resource, need in kind.need:
                kind.row[self.ledger.left[resource] < need] = NO_FIT
            kind.sifted = True

    def _total(self, kind: _Kind, slot: int) -> int:
        """Compute one entry of a row."""
        ledger, live = self.ledger, kind.profile.live
        if live is None:
            self._judge(kind, slice(slot, slot + 1))
            return kind.row.item(slot)
        if kind.sifted and not ledger.has_room(slot, kind.need):
            return NO_FIT
        return kind.worth.item(slot) + int(live(ledger.free.item(slot), ledger.lean.item(slot), kind.lean.item(slot)))

    def rebooked(self, kind: _Kind, slot: int) -> int:
        """Update and return one entry of a row that was current before the last assumption, which was on `slot`."""
        total = kind.row[slot] = self._total(kind, slot)
        kind.seen = self.ledger.log.end
        return total

    def taken_ports(self, request: PlacementRequest) -> list[int]:
        """Return the nodes on which one of the request's ports is in use."""
        taken = [slot for port in request.ports for slot in self.world.ports.get(port, ())]
        return taken + [slot for port, slot in self.ledger.ports if port in request.ports]

    def is_ruled(self, request: PlacementRequest) -> bool:
        """Return whether pod affinity or spread rules may affect the request."""
        return self.world.crowd is not None or between.crosses(request.rules)


def _sizes(capacity: Int64s) -> tuple[Int64s, Int64s]:
    """Return the distinct (CPU, memory) sizes and each node's size index. This saves expensive divisions."""
    (_, cpu), (_, memory) = (np.unique(amounts, return_inverse=True) for amounts in capacity[:2])
    _, first, size_of = np.unique(cpu * len(memory) + memory, return_index=True, return_inverse=True)
    return capacity[:2, first], size_of


def _ground(world: World, request: PlacementRequest) -> _Ground:
    admits = np.full(len(world), not request.lacks(world))
    for passes in filters.by_marks(world, request):
        admits &= passes
    profile = profiles.profile_of(world, request)
    worth = (scores.ALONE if profile.spreads else 0) + profile.weights["untainted"] * scores.untainted(world, request)
    preferred = between.of_nodes(filters.ground(world), request, scores.UNIT)
    for values in preferred.values():
        worth = worth + PREFERENCE_WEIGHT * values
    everywhere = between.prefers(request.rules) or (profile.packs and world.node_count <= TOGETHER_MAX)
    own = np.zeros(len(world), dtype=np.int32)
    if world.own is not None and not everywhere:
        own[world.own] = profile.own * scores.UNIT
    return _Ground(admits, (worth + own).astype(np.int32), own, len(preferred))
