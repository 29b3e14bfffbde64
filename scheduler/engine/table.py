"""The class table: what every node would score for each kind of request, kept from one decision to the next.

Owns: one row of totals a kind.
Must not know: whose turn it is, the queue, commands or time.

Requests of one *kind* ask the same of a node by itself, whichever job they belong to.  A row holds the total of every
node, `NO_FIT` where a filter fails.  Each change of a node is logged (`engine.ledger`), and a row takes in what was
logged since it was last asked; so a placement costs one arg-max and one entry, and kinds that nobody asks for
cost nothing.  What concerns one job is laid over a row by `engine.turn`.

What most profiles say of a node follows from what the ledger keeps of it for all kinds; others judge the changed nodes
anew for each kind.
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
from scheduler.engine.profiles import Profile, Stock
from scheduler.engine.room import CHANGES_KEPT
from scheduler.engine.scores import LEAST, NO_FIT
from scheduler.engine.selectors import Flags, Int32s, Int64s, Topology
from scheduler.engine.world import PlacementRequest, World

KINDS_MAX: Final = 512
"""Rows kept; beyond, the one asked for longest ago is dropped and would be worked out anew."""
_NEVER: Final = -CHANGES_KEPT - 1
"""Position of a row that was never worked out: further back than any log reaches."""
_FEW: Final = 16
"""So many changed nodes are worked out one by one; for more the whole row costs less."""
TOGETHER_MAX: Final = 64
"""On so few nodes deciders that pack fill the same ones, wherever their arcs are."""


class _Ground(Struct, frozen=True):
    """What nodes' marks say of a request, whatever room there is."""

    admits: Flags
    worth: Int32s
    """The parts of the total that no booking changes."""
    own: Int32s
    """What each node was given for being on the decider's own arcs."""
    preferred: int
    """Kinds of preferences in `worth`."""


class _Kind(Struct):
    """One row."""

    need: tuple[tuple[int, int], ...]
    """(resource, amount) of what is needed at all."""
    request: PlacementRequest
    """One of this kind."""
    profile: Profile
    ground: _Ground
    worth: Int32s
    """What the total is without what is free; `NO_FIT` where the marks rule a node out."""
    lean: Int32s
    """By how much more of its CPU than of its memory the request takes of each node."""
    row: Int32s
    seen: int
    """Position in the ledger's log up to which the row is right."""
    sifted: bool = False
    """Whether nodes without room are `NO_FIT` in the row; else whoever takes one has to look."""


class Table:
    """The nodes with bookings on top, and a row for each kind of request seen.

    Attributes:
        begun: how often a row was worked out from nothing.

    Args:
        world: the nodes; their arrays are read, never written.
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
        """The nodes as they were read last."""
        return self.ledger.world

    def regard(self, usual: Sequence[tuple[int, int, int]]) -> None:
        """Something else is asked for usually (`World.usual`)."""
        if usual is not self.world.usual:
            self.ledger.world = replace(self.world, usual=usual)
            self._usual = None
            self._kinds = {name: kind for name, kind in self._kinds.items() if not kind.profile.sees_gpus}

    def hope(self, *, plain: bool) -> int:
        """A mark that is another one once something has changed that may help a (plain) request that fits nowhere."""
        return self.ledger.gains if plain else self.ledger.changes

    def is_plain(self, request: PlacementRequest) -> bool:
        """Whether amounts and a node's marks alone say where the request fits."""
        return not request.ports and not request.gpu_thousandths and not self.is_ruled(request)

    def kind(self, request: PlacementRequest) -> _Kind:
        """The row of a request, with all changes taken in."""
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
        """Take in what has changed since the row was last asked."""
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
        """The same for a profile that judges nodes by what is left there; the row is sifted by it."""
        if kind.profile.sees_gpus:
            self.ledger.gpus()  # logs nodes on which other devices are taken than was assumed
        changed = self.ledger.log.since(kind.seen)
        if changed is None:
            self._judge(kind, slice(None))
            kind.sifted = True
        elif changed:
            self._judge(kind, np.unique(changed))

    def _judge(self, kind: _Kind, slots: slice | Int64s) -> None:
        """Work out some entries of a row."""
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
        """Rule out the nodes without room, in a row that is right otherwise."""
        if not kind.sifted:
            for resource, need in kind.need:
                kind.row[self.ledger.left[resource] < need] = NO_FIT
            kind.sifted = True

    def _total(self, kind: _Kind, slot: int) -> int:
        """One entry of a row."""
        ledger, live = self.ledger, kind.profile.live
        if live is None:
            self._judge(kind, slice(slot, slot + 1))
            return kind.row.item(slot)
        if kind.sifted and not ledger.has_room(slot, kind.need):
            return NO_FIT
        return kind.worth.item(slot) + int(live(ledger.free.item(slot), ledger.lean.item(slot), kind.lean.item(slot)))

    def rebooked(self, kind: _Kind, slot: int) -> int:
        """The entry of a row that was right until the last booking, which was on `slot`."""
        total = kind.row[slot] = self._total(kind, slot)
        kind.seen = self.ledger.log.end
        return total

    def taken_ports(self, request: PlacementRequest) -> list[int]:
        """Nodes on which a port that the request needs is taken."""
        taken = [slot for port in request.ports for slot in self.world.ports.get(port, ())]
        return taken + [slot for port, slot in self.ledger.ports if port in request.ports]

    def is_ruled(self, request: PlacementRequest) -> bool:
        """Whether other workloads have a say in where the request goes."""
        return self.world.crowd is not None or between.crosses(request.rules)


def _sizes(capacity: Int64s) -> tuple[Int64s, Int64s]:
    """CPU and memory of each size that nodes have, and each node's size: there are few, and divisions are dear."""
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
        worth = worth + profiles.PREFERENCE_WEIGHT * values
    everywhere = between.prefers(request.rules) or (profile.packs and world.node_count <= TOGETHER_MAX)
    own = np.zeros(len(world), dtype=np.int32)
    if world.own is not None and not everywhere:
        own[world.own] = profile.own * scores.UNIT
    return _Ground(admits, (worth + own).astype(np.int32), own, len(preferred))
