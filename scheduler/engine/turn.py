"""A job's turn at the class table: what concerns it alone is laid over the row of its kind.

Owns: its other attempts, its ports, its GPUs and the rules between workloads, over all nodes.
Must not know: how a row is kept up, the queue, commands or time.

Most of this only takes from what a node is worth.  So when the best node of the row loses nothing by it, that node is
the best as the job sees it too, and nothing has to be laid over the others.
`engine.decision.place` decides exactly the same without a table (tested).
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
from scheduler.engine.world import PlacementRequest

SPARES_MAX: Final = 2
_BEGIN = 2
"""To begin with a job costs as much as so many decisions."""
_RULED, _LAID_ANEW, _NEW_KIND, _SMALL = 3, 5, 8, 1_000
"""To ask other workloads costs as much as so many decisions, to look at all nodes anew as so many, and to meet a new
kind of request as so many, where there are more than so few nodes."""
_TRIES: Final = 8
"""To look at so many nodes one by one costs less than to sift all."""
_FEW: Final = 4
"""Where less than one domain of so many passes, only their nodes are looked at."""
_NO_LIMIT: Final = np.iinfo(np.int32).max
_MANY: Final = 64
"""Attempts of a job on more nodes than that are laid over a row at once."""


def decide(table: Table, job: str, request: PlacementRequest) -> Decision:
    """The best node for `request`; books nothing."""
    turn = Turn(table, job, request)
    slot = turn.best(request.allocation)
    return NOWHERE if slot is None else Decision(slot, table.world.names[slot], turn.score(slot))


class Turn:
    """Placing like allocations of one job, one after the other; nothing else may be booked meanwhile."""

    def __init__(
        self, table: Table, job: str, request: PlacementRequest, within: Sequence[Sieve] = (),
        awaited: Sequence[Booking] = (),
    ) -> None:  # fmt: skip
        self._awaited = awaited
        """Bookings of room that is only kept: nobody is there yet."""
        self._table = table
        self._within = within
        """What else has to let a node pass; only for a request with rules between workloads."""
        self._job = job
        self._request = request
        kinds = table.begun
        self._kind = table.kind(request)
        self._spreads = self._kind.profile.spreads
        self._on_devices = request.gpu_thousandths > 0 and not self._kind.profile.sees_gpus
        """Which GPUs are left is laid over the row."""
        self._preferred = self._kind.ground.preferred
        self._ruled = table.is_ruled(request)
        self._count = len(table.world)
        self.start = _BEGIN + (_NEW_KIND * (table.begun - kinds) if self._count > _SMALL else 0)
        """What this cost, in decisions."""
        self._anew = self._ruled or self._on_devices
        """Each booking changes what is laid over the row in more than one place."""
        self._sieves: Sequence[Sieve] = ()
        """What rules between workloads let pass, as it was asked last."""
        leans = between.leans(request.rules)
        self._taking = not request.ports and not self._on_devices and not leans
        """What is laid over the row makes no node better: one that it takes nothing from is still the best."""
        self._row: Int32s | None = None
        """As this job sees it; None when it has to be worked out."""
        if leans:  # preferences are scaled by who fits
            table.sift(self._kind)

    @property
    def cost(self) -> int:
        """Of the last decision, in those that the class table alone answers."""
        if not self._anew or self._count <= _SMALL:
            return 1
        return _RULED if self._row is None else _LAID_ANEW

    def best(self, allocation: str) -> int | None:
        """The slot of the best node for the next allocation, None when none fits; books nothing."""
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
        """The same among nodes that may have no room, if the row is not sifted."""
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
        """The best node as the rules between workloads have it, if nothing else is laid over the row."""
        slot = ties.first_best(self._kind.row, start)
        if self._sieves and not _admits(self._sieves, slot):
            return self._best_let_pass(start)
        return slot if self._kind.row.item(slot) > LEAST else None

    def _best_let_pass(self, start: int) -> int | None:
        """The best node of the row that the sieves let pass, where the best of all does not."""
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
        """The same where one sieve lets few domains pass: these."""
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
        """What the rules between workloads let pass now, both with and without those for whom room is kept.

        kube-scheduler asks twice, too: who is not there yet may keep others away, but is nobody to be near.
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
        """Whether the job's other attempts take nothing from what a node is worth."""
        peers, assumed = self._request.peers, self._table.ledger.peers(self._job)
        return not self._spreads or (slot not in peers and slot not in assumed)

    def spares(self, slot: int) -> list[int]:
        """The best nodes besides the one that was found, for the case that another decider takes its room."""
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
        """The score of a node that fits, 0..`scores.UNIT`; to be asked before it is booked."""
        row = self._kind.row if self._row is None else self._row
        total = row.item(slot)
        if self._is_alone(slot):
            total -= self._kind.ground.own.item(slot)
        return total // self._kind.profile.divisor(self._preferred)

    def book(self, booking: Booking) -> None:
        """Assume that the allocation asked for last runs where this job's `booking` says."""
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
        """The row as this job sees it; a copy, unless nothing is ever laid over it."""
        row = self._crowded(self._kind.row)
        if self._request.ports:
            row = row.copy()
            row[self._table.taken_ports(self._request)] = NO_FIT
        self._preferred = self._kind.ground.preferred
        if self._on_devices:
            row = self._on_gpus(row)
        return self._around(row) if self._ruled else row

    def _crowded(self, row: Int32s) -> Int32s:
        """A row less what other attempts of the job on a node take from it; the row itself where there are none."""
        peers, assumed = self._request.peers, self._table.ledger.peers(self._job)
        if not self._spreads or (not peers and not assumed):
            return row
        if isinstance(peers, Counts) and len(peers) > _MANY:
            crowded = peers.dense(len(row), scores.crowded_of)
            row = row - crowded
            row -= np.minimum(crowded, self._kind.ground.own)  # one attempt takes more than own arcs give
        else:
            row = row.copy()
            for slot, count in peers.items():
                row[slot] = row.item(slot) - self._taken(slot, count)
        for slot, count in assumed.items():
            before = peers.get(slot, 0)
            row[slot] = row.item(slot) + self._taken(slot, before) - self._taken(slot, before + count)
        return row

    def _taken(self, slot: int, peers: int) -> int:
        """What so many attempts of the job take from a node: job-spread, and that it is on the decider's own arcs.

        Each further attempt costs less than the one before, so own arcs would otherwise draw all but one a node.
        """
        return scores.crowded_of(peers) + self._kind.ground.own.item(slot) if peers else 0

    def _on_gpus(self, row: Int32s) -> Int32s:
        """A row for what needs GPUs."""
        world = replace(self._table.world, gpus=self._table.ledger.gpus())
        row = np.where(filters.gpu_free(world, self._request.gpu_thousandths), row, np.int32(NO_FIT))
        return self._with(profiles.packing(world, self._request), row) if row.item(row.argmax()) > LEAST else row

    def _around(self, row: Int32s) -> Int32s:
        """A row under the rules between workloads."""
        row = _sifted(row, self._sieves)
        if not between.leans(self._request.rules):
            return row
        world, fits = self._table.world, row > LEAST
        assert world.crowd is not None, "a job with rules makes workloads be counted"
        preferred = between.of_workloads(filters.ground(world), self._request, world.crowd, fits, scores.UNIT)
        return np.where(fits, self._with(preferred, row), np.int32(NO_FIT))

    def _with(self, preferred: Mapping[str, Int64s], row: Int32s) -> Int32s:
        """A row with so many more preferences in it."""
        self._preferred += len(preferred)
        for values in preferred.values():
            row = row + profiles.PREFERENCE_WEIGHT * values.astype(np.int32)
        return row


def _admits(sieves: Sequence[Sieve], slot: int) -> bool:
    for sieve in sieves:  # noqa: SIM110  a generator costs more than the rest
        if not sieve.admits(slot):
            return False
    return True


def _sifted(row: Int32s, sieves: Sequence[Sieve]) -> Int32s:
    """A row without the nodes that some sieve does not let pass; the row itself where there are no sieves."""
    for sieve in sieves:
        row = np.minimum(row, np.where(sieve.passes, _NO_LIMIT, NO_FIT).astype(np.int32)[sieve.place])
    return row
