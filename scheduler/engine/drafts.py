"""Turn pending allocations into a plan.

`Planner` lives as long as its replica and holds the caches. Each call of `Planner.plan` runs one `SchedulingCycle`
against the applied state. The caller proposes the result, and apply checks it again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from msgspec import Struct

from scheduler.commands import Placement
from scheduler.engine.aside import LONG_QUEUE_JOBS, Aside
from scheduler.engine.drafting import Drafting, Stuck
from scheduler.engine.flights import Flight, Flights, Key
from scheduler.engine.ledger import Booking
from scheduler.engine.resources import Amounts
from scheduler.engine.selectors import Flags
from scheduler.engine.shares import whole
from scheduler.engine.table import Table
from scheduler.evaluations import next_attempt
from scheduler.state.views import request_for

if TYPE_CHECKING:
    from scheduler.state.jobs import JobRecord
    from scheduler.state.reservations import Reservation
    from scheduler.state.state import State

DRAFT_PLACEMENTS_MAX: Final = 256
_LANDED: Final = 4
"""Retiring this many in-flight placements costs as much as one decision."""
NOTHING: Final[Mapping[Key, Placement]] = {}


class Draft(Struct, frozen=True):
    """The outcome of one scheduling cycle.

    Attributes:
        placements: The placements to propose.
        blocked: Ids of the jobs with unschedulable allocations. `scheduler.explain` computes the reasons on demand.
        more: The cycle reached its limit with work left, so plan again.
        ring_epoch: The epoch of the shard assignment that the plan is based on.
    """

    placements: tuple[Placement, ...]
    blocked: tuple[str, ...]
    more: bool
    ring_epoch: int = 0


class Drafter:
    """Make plans against one FSM, and cache what does not change between cycles.

    The caches never affect a decision: a new planner makes the same plan.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self.flights = Flights(state)
        self.stuck: dict[str, Stuck] = {}
        self.aside = Aside()
        state.books.jobs.line_up(state.books.jobs.waiting)  # requeue the jobs that an earlier planner blocked
        self.era = object()
        """Replaced whenever all unschedulable jobs must be retried."""
        self._table: Table | None = None
        self._reserved: Reservation | None = None
        self._nominated: tuple[int, Mapping[Key, Placement]] = (-1, NOTHING)
        """(log index, the nominations at that index)."""
        self._victims: tuple[int, dict[tuple[str, int], int | None]] = (-1, {})
        """(log index, the rows of in-flight victims by allocation and epoch at that index)."""
        self._present: tuple[object, Flags] = (None, np.zeros(0, dtype=bool))
        self.whole: Amounts = {}  # the total capacity of all nodes

    def draft(
        self,
        now_ms: int,
        *,
        limit: int = DRAFT_PLACEMENTS_MAX,
        absent: Sequence[str] = (),
        in_flight: Mapping[Key, Placement] = NOTHING,
        skip: Collection[Key] = (),
        owner: str = "",
        takes: Callable[[str], bool] | None = None,
        regime: Hashable = None,
    ) -> Draft:
        """Run one scheduling cycle over the allocations that are ready.

        Args:
            now_ms: Unix milliseconds. Decides which back-offs have ended.
            limit: The most placements in the plan.
            absent: Nodes without a live session. They get no placements.
            in_flight: Placements that are proposed but not yet applied. They are assumed first and not planned again.
            skip: (allocation, attempt) pairs that were rejected too often to retry now.
            owner: This replica, whose shard is preferred. Empty for no preference.
            is_local: Whether this planner is responsible for a job. None means all jobs.
            ownership: Changes whenever `is_local` may answer differently within one shard epoch.

        Raises:
            JobError: Planning failed on one job. Discard this planner: its caches may be half updated.
        """
        jobs = self.state.books.jobs
        jobs.promote(now_ms)
        many = len(jobs.waiting) > LONG_QUEUE_JOBS
        if self.aside and not many:
            jobs.line_up(self.aside.clear())
        if not jobs.lines.priorities() and not self.aside:
            return Draft((), (), more=False)
        if self._nominated[0] != self.state.index:
            self._nominated = self.state.index, self.state.nominations()
        nominated = self._nominated[1]
        if not nominated and not many and self._is_idle(in_flight, skip, takes):
            return Draft((), (), more=False)
        moves = self.flights.moves
        table = self._followed(absent, owner, {**nominated, **in_flight} if nominated else in_flight)
        kept = self._reservation()
        limit = max(1, limit - (self.flights.moves - moves) // _LANDED)
        drafting = Drafting(self, table, skip, limit, self._going(in_flight), self._awaited(nominated, in_flight))
        if many:
            drafting.is_long((self.state.books.shards.epoch, regime))
        with table.ledger.joined():
            drafting.keep([placement for key, placement in nominated.items() if key not in in_flight], takes)
            for priority in jobs.lines.priorities():
                if kept is not None and priority <= kept[0].spec.priority:
                    with jobs.guard(kept[0], "planning"):
                        drafting.hold(*kept, takes)
                    kept = None
                drafting.serve(priority, takes)
            drafting.look_again(now_ms)
            drafting.let_go()
        more = drafting.left <= 0 or (many and drafting.has_news())
        return Draft(tuple(drafting.made), tuple(drafting.blocked), more, self.state.books.shards.epoch)

    def _forget(self) -> None:
        """Make all unschedulable jobs eligible for a retry."""
        self.stuck.clear()
        self.era = object()

    def _is_idle(
        self, in_flight: Mapping[Key, Placement], skip: Collection[Key], takes: Callable[[str], bool] | None
    ) -> bool:
        """Return whether every ready allocation is in flight, skipped or another planner's."""
        jobs = self.state.books.jobs
        for name in jobs.lines:
            if takes is None or takes(name):
                job = jobs.by_id[name]
                if job.waiting.ready_count() > len(in_flight) + len(skip):
                    return False
                for ordinal in job.waiting.ready():
                    key = job.allocation(ordinal), next_attempt(self.state, job, ordinal)
                    if key not in in_flight and key not in skip:
                        return False
        return True

    def _reservation(self) -> tuple[JobRecord, Reservation] | None:
        """Return the active reservation. If it changed, unschedulable jobs are retried."""
        kept = self.state.books.reservations.standing()
        now = None if kept is None else kept[1]
        if now is not self._reserved:
            self._reserved = now
            self._forget()
        return kept

    def _going(self, in_flight: Mapping[Key, Placement]) -> dict[int, None]:
        """Return the rows of live attempts whose preemption is in flight. A plan with an unknown outcome may outlast
        them.
        """
        if self._victims[0] != self.state.index:
            self._victims = self.state.index, {}
        rows, books = self._victims[1], self.state.books
        victims = [victim for placement in in_flight.values() if placement.victims for victim in placement.victims]
        for victim in victims:
            if victim not in rows:
                found = books.find(*victim)
                rows[victim] = found if books.is_live(found) else None
        return {row: None for victim in victims if (row := rows[victim]) is not None}

    def _awaited(self, nominated: Iterable[Key], in_flight: Mapping[Key, Placement]) -> list[Booking]:
        """Return the assumptions that wait for victims to exit. Only affinity and spread rules need them."""
        if not self.state.books.jobs.ruled:
            return []
        keys = dict.fromkeys([*nominated, *[key for key, each in in_flight.items() if each.victims is not None]])
        return [flight for key in keys if (flight := self.flights.get(key)) is not None]

    def _followed(self, absent: Sequence[str], owner: str, in_flight: Mapping[Key, Placement]) -> Table:
        """Return the score table for the current state, with the in-flight placements assumed."""
        if self._table is None or not self._is_followed(self._table, absent, owner, in_flight):
            self._table = Table(self.state.world(absent, owner))
            world, nodes = self._table.world, self.state.books.nodes
            self.whole = whole(world.resources, world.capacity, nodes.gpus.whole(len(nodes)))
            self.flights.clear()
            self._forget()
        self._table.regard(self.state.books.jobs.usual.kinds())
        for key, placement, job, ordinal in self.flights.unknown(in_flight):
            slot = self.state.books.nodes.last_slot(placement.node)
            with self.state.books.jobs.guard(job, "planning"):
                flight = Flight(job.id, request_for(job, self._table.world.resources), slot, job, ordinal, job.version)
                self._table.ledger.book(flight)
            self.flights.add(key, flight)
        return self._table

    def _is_followed(self, table: Table, absent: Sequence[str], owner: str, in_flight: Mapping[Key, Placement]) -> bool:
        """Update the table incrementally. Return False if it must be rebuilt."""
        books, world = self.state.books, table.world
        same = (
            books.nodes.topology() is world.topology
            and (books.jobs.crowd if books.jobs.ruled else None) is world.crowd
            and (books.shards.owned_by(owner, books.nodes.names) if owner else None) is world.own
            and books.profiles.chosen is world.chosen
        )
        nodes, landed = books.nodes, self.flights.landed(in_flight)
        if any(job.spec.gpu_thousandths for _, _, job, _ in self.flights.unknown(in_flight)):
            return False  # the free devices depend on the order of the assumptions
        asked = (nodes, len(nodes), tuple(absent))  # restoring a snapshot replaces the node table
        if self._present[0] != asked:
            self._present = asked, nodes.present(absent)
            self.era = object()
        return same and table.ledger.follows(nodes.room, self._present[1], nodes.gpus.free(len(nodes)), landed)


def draft(state: State, now_ms: int, *, in_flight: Sequence[Placement] = (), **options: Any) -> Draft:
    """Make one plan with a new planner. `options` are those of `Planner.plan`."""
    flying = {(placement.allocation, placement.attempt): placement for placement in in_flight}
    return Drafter(state).draft(now_ms, in_flight=flying, **options)
