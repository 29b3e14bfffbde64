"""Select the best node for an allocation: filter, score and break ties.

`place` computes everything from scratch. `NodePicker` reaches the same decision from a cached `ScoreTable` row, by
adding what is specific to one job: its other attempts, ports, GPUs, pod affinity and spread. Most of these adjustments
only lower totals. So if the row's best node is unaffected, the other nodes need no adjustment.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final

import numpy as np
from msgspec.structs import replace

from scheduler.engine import between, filters, profiles, scores, ties
from scheduler.engine.decision import NOWHERE, Decision
from scheduler.engine.groups import Counts, Sieve
from scheduler.engine.ledger import Booking
from scheduler.engine.scores import LEAST, NO_FIT
from scheduler.engine.selectors import Int32s, Int64s
from scheduler.engine.table import Table
from scheduler.engine.world import PREFERENCE_WEIGHT, PlacementRequest

SPARES_MAX: Final = 2
_BEGIN = 2
"""The cost of starting on a job, in decisions."""
_RULED, _LAID_ANEW, _NEW_KIND, _SMALL = 3, 5, 8, 1_000
"""Costs in decisions: evaluating workload rules, adjusting a whole row and building a new row. They apply only to
clusters with more than `_SMALL` nodes.
"""
_TRIES: Final = 8
"""Checking this many nodes one by one is cheaper than filtering all."""
_FEW: Final = 4
"""If fewer than one in this many domains pass, only their nodes are examined."""
_NO_LIMIT: Final = np.iinfo(np.int32).max
_MANY: Final = 64
"""For a job on more nodes than this, the job-spread penalty is vectorized."""


def decide(table: Table, job: str, request: PlacementRequest) -> Decision:
    """Return the best node for `request` without assuming it."""
    turn = Turn(table, job, request)
    slot = turn.best(request.allocation)
    return NOWHERE if slot is None else Decision(slot, table.world.names[slot], turn.score(slot))


class Turn:
    """Pick nodes for the allocations of one job in sequence. Nothing else may be assumed in the meantime."""

    def __init__(
        self, table: Table, job: str, request: PlacementRequest, within: Sequence[Sieve] = (),
        awaited: Sequence[Booking] = (),
    ) -> None:  # fmt: skip
        self._awaited = awaited
        """Assumptions for capacity that is only nominated or reserved."""
        self._table = table
        self._within = within
        """Additional filters. They apply only to requests with workload rules."""
        self._job = job
        self._request = request
        kinds = table.begun
        self._kind = table.kind(request)
        self._spreads = self._kind.profile.spreads
        self._on_devices = request.gpu_thousandths > 0 and not self._kind.profile.sees_gpus
        """Whether the row must be adjusted for free GPUs."""
        self._preferred = self._kind.ground.preferred
        self._ruled = table.is_ruled(request)
        self._count = len(table.world)
        self.start = _BEGIN + (_NEW_KIND * (table.begun - kinds) if self._count > _SMALL else 0)
        """The cost of this setup, in decisions."""
        self._anew = self._ruled or self._on_devices
        """Whether an assumption changes the adjustments on more than one node."""
        self._sieves: Sequence[Sieve] = ()
        """The most recent filters from pod affinity and spread."""
        leans = between.leans(request.rules)
        self._taking = not request.ports and not self._on_devices and not leans
        """Whether adjustments can only lower totals, so that an unaffected best node stays the best."""
        self._row: Int32s | None = None
        """The row with this job's adjustments. None if it must be computed."""
        if leans:  # preferences are normalized over the feasible nodes
            table.sift(self._kind)

    @property
    def cost(self) -> int:
        """The cost of the last decision. A plain table lookup costs 1."""
        if not self._anew or self._count <= _SMALL:
            return 1
        return _RULED if self._row is None else _LAID_ANEW

    def best(self, allocation: str) -> int | None:
        """Return the slot of the best node for the next allocation, or None. Nothing is assumed."""
        if not self._count:
            return None
        slot = self._best(allocation)
        if slot is not None and not self._kind.sifted and not self._table.ledger.has_room(slot, self._kind.need):
            self._table.sift(self._kind)
            self._row = None
            slot = self._best(allocation)
        return slot

    def least_penalized(
        self, allocation: str, penalties: Mapping[int, int], excluded: Sequence[int] = ()
    ) -> int | None:
        """Like `best`, among the feasible nodes with the lowest penalty.  Every `excluded` node has a penalty."""
        slot = self.best(allocation)
        if slot is None or slot not in penalties:
            return slot
        self._table.sift(self._kind)
        self._row = None
        row = self._seen().copy()
        row[list(excluded)] = NO_FIT
        if not (fits := row > LEAST).any():
            return None
        penalty = np.zeros(self._count, dtype=np.int64)
        penalty[list(penalties)] = list(penalties.values())
        row[penalty > penalty[fits].min()] = NO_FIT
        return ties.first_best(row, ties.start_of(allocation, self._count))

    def _best(self, allocation: str) -> int | None:
        """Like `best`, but the node may lack capacity if the row is not filtered by capacity."""
        row, start = self._row, ties.start_of(allocation, self._count)
        if row is None:
            self._sieves = self._asked() if self._ruled else ()
            if self._taking:
                slot = self._best_of_all(start)
                if slot is None or self._is_alone(slot):
                    return slot
            row = self._row = self._seen()
        slot = ties.first_best(row, start)
        return slot if row.item(slot) > LEAST else None

    def _best_of_all(self, start: int) -> int | None:
        """Return the best node of the unadjusted row that passes the domain filters."""
        slot = ties.first_best(self._kind.row, start)
        if self._sieves and not _admits(self._sieves, slot):
            return self._best_let_pass(start)
        return slot if self._kind.row.item(slot) > LEAST else None

    def _best_let_pass(self, start: int) -> int | None:
        """Return the best node that passes the domain filters, given that the overall best does not."""
        row, sieves = self._kind.row, self._sieves
        for sieve in sieves:
            passing = np.flatnonzero(sieve.passes)
            if _FEW * len(passing) < len(sieve.passes) and not sieve.passes.item(-1):
                return self._best_in(sieve, passing.tolist(), start)
        row = row.copy()
        for _ in range(_TRIES):
            slot = ties.first_best(row, start)
            if _admits(sieves, slot):
                break
            row[slot] = NO_FIT
        else:
            row = _sifted(row, sieves)
            slot = ties.first_best(row, start)
        return slot if row.item(slot) > LEAST else None

    def _best_in(self, sieve: Sieve, domains: Sequence[int], start: int) -> int | None:
        """Return the best passing node within the few `domains` that one filter allows."""
        topology = self._table.world.topology
        assert topology is not None, "the table has one"
        nodes = topology.nodes_in(sieve.place, domains)
        for other in self._sieves:
            if other is not sieve:
                nodes = nodes[other.passes[other.place[nodes]]]
        if not len(nodes):
            return None
        row = self._kind.row[nodes]
        best = ties.first_best(row, int(np.searchsorted(nodes, start)) % len(nodes))
        return nodes.item(best) if row.item(best) > LEAST else None

    def _asked(self) -> list[Sieve]:
        """Return the filters of pod affinity and spread, evaluated both with and without the withheld capacity.

        kube-scheduler also evaluates twice: a nominated allocation can repel others, but cannot satisfy their affinity.
        """
        world, rules = self._table.world, self._request.rules
        asked = filters.between_workloads(world, self._request)
        if self._awaited and world.crowd is not None and (rules.neighbours.near or rules.spread):
            with ExitStack() as away:
                for each in self._awaited:
                    away.enter_context(world.crowd.without(each.job, each.slot))
                asked += filters.between_workloads(world, self._request)
        return [*self._within, *(sieve for rule in asked for sieve in rule)]

    def _is_alone(self, slot: int) -> bool:
        """Return whether the node has no job-spread penalty."""
        peers, assumed = self._request.peers, self._table.ledger.peers(self._job)
        return not self._spreads or (slot not in peers and slot not in assumed)

    def spares(self, slot: int) -> list[int]:
        """Return the next best nodes, for apply to use if another planner fills `slot` first."""
        row = self._row
        if row is None:
            row = self._seen() if self._sieves else self._kind.row
        row = row.copy()
        row[slot], found = NO_FIT, list[int]()
        while len(found) < SPARES_MAX and row.item(best := int(row.argmax())) > LEAST:
            if self._table.ledger.has_room(best, self._kind.need):
                found.append(best)
            row[best] = NO_FIT
        return found

    def score(self, slot: int) -> int:
        """Return a feasible node's score, from 0 to `scores.UNIT`. Call it before `assume`."""
        row = self._kind.row if self._row is None else self._row
        total = row.item(slot)
        if self._is_alone(slot):
            total -= self._kind.ground.own.item(slot)
        return total // self._kind.profile.divisor(self._preferred)

    def book(self, booking: Booking) -> None:
        """Assume the allocation that was just picked."""
        table, kind, row, slot = self._table, self._kind, self._row, booking.slot
        table.ledger.book(booking)
        total = table.rebooked(kind, slot)
        if row is None or self._anew:
            self._row = None
            return
        if self._request.ports or total < LEAST:
            total = NO_FIT
        elif self._spreads:
            total -= self._taken(slot, self._request.peers.get(slot, 0) + table.ledger.peers(self._job)[slot])
        row[slot] = total

    def _seen(self) -> Int32s:
        """Return the row with this job's adjustments. It is a copy unless there are none."""
        row = self._crowded(self._kind.row)
        if self._request.ports:
            row = row.copy()
            row[self._table.taken_ports(self._request)] = NO_FIT
        self._preferred = self._kind.ground.preferred
        if self._on_devices:
            row = self._on_gpus(row)
        return self._around(row) if self._ruled else row

    def _crowded(self, row: Int32s) -> Int32s:
        """Return the row less the job-spread penalties, or the row itself if there are none."""
        peers, assumed = self._request.peers, self._table.ledger.peers(self._job)
        if not self._spreads or (not peers and not assumed):
            return row
        if isinstance(peers, Counts) and len(peers) > _MANY:
            crowded = peers.dense(len(row), scores.crowded_of)
            row = row - crowded
            row -= np.minimum(crowded, self._kind.ground.own)  # a node with an attempt loses the local shard bonus
        else:
            row = row.copy()
            for slot, count in peers.items():
                row[slot] = row.item(slot) - self._taken(slot, count)
        for slot, count in assumed.items():
            before = peers.get(slot, 0)
            row[slot] = row.item(slot) + self._taken(slot, before) - self._taken(slot, before + count)
        return row

    def _taken(self, slot: int, peers: int) -> int:
        """Return a node's job-spread penalty, including the loss of the local shard bonus.

        Each further attempt costs less than the one before, so the bonus would otherwise pile attempts onto local
        nodes.
        """
        return scores.crowded_of(peers) + self._kind.ground.own.item(slot) if peers else 0

    def _on_gpus(self, row: Int32s) -> Int32s:
        """Adjust a row for a GPU request."""
        world = replace(self._table.world, gpus=self._table.ledger.gpus())
        row = np.where(filters.gpu_free(world, self._request.gpu_thousandths), row, np.int32(NO_FIT))
        return self._with(profiles.packing(world, self._request), row) if row.item(row.argmax()) > LEAST else row

    def _around(self, row: Int32s) -> Int32s:
        """Adjust a row for pod affinity and spread."""
        row = _sifted(row, self._sieves)
        if not between.leans(self._request.rules):
            return row
        world, fits = self._table.world, row > LEAST
        assert world.crowd is not None, "a job with rules makes workloads be counted"
        preferred = between.of_workloads(filters.ground(world), self._request, world.crowd, fits, scores.UNIT)
        return np.where(fits, self._with(preferred, row), np.int32(NO_FIT))

    def _with(self, preferred: Mapping[str, Int64s], row: Int32s) -> Int32s:
        """Add preference parts to a row."""
        self._preferred += len(preferred)
        for values in preferred.values():
            row = row + PREFERENCE_WEIGHT * values.astype(np.int32)
        return row


def _admits(sieves: Sequence[Sieve], slot: int) -> bool:
    for sieve in sieves:  # noqa: SIM110  a generator costs more than the rest
        if not sieve.admits(slot):
            return False
    return True


def _sifted(row: Int32s, sieves: Sequence[Sieve]) -> Int32s:
    """Return the row with `NO_FIT` where a filter fails, or the row itself if there are no filters."""
    for sieve in sieves:
        row = np.minimum(row, np.where(sieve.passes, _NO_LIMIT, NO_FIT).astype(np.int32)[sieve.place])
    return row
