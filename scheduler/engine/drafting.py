from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import replace

from scheduler import evaluations
from scheduler.commands import Placement
from scheduler.engine import filters, gathering
from scheduler.engine.aside import CAUSES, LONG_QUEUE_JOBS, Cause
from scheduler.engine.flights import Flight, Key
from scheduler.engine.groups import Sieve
from scheduler.engine.ledger import Booking
from scheduler.engine.making_room import Made, lacks_room, make_room
from scheduler.engine.order import Accounts, turns
from scheduler.engine.profiles import BUILT_IN, name_of
from scheduler.engine.second_look import SecondLook
from scheduler.engine.table import Table
from scheduler.engine.turn import Turn
from scheduler.engine.world import PlacementRequest
from scheduler.state.views import request_for

if TYPE_CHECKING:
    from scheduler.engine.drafts import Drafter
    from scheduler.state.budgets import Held
    from scheduler.state.jobs import JobRecord
    from scheduler.state.reservations import Reservation

_EVICTION = 16
"""The cost of a preemption search, in placement decisions."""
_LOOKED_OVER: Final = 64
"""Jobs that may be blocked in one cycle: finding that a job's class is blocked takes time too."""
_CROWDED: Final = 64
"""Placements name fallback nodes on clusters up to this size, where planners often collide."""
Victims = tuple[tuple[str, int], ...]


class Stuck(Struct, frozen=True):
    """An unschedulable job in a short queue."""

    version: int
    plain: bool
    """Whether only freed capacity or a relaxed disruption budget could help it."""
    mark: tuple[int, int]
    """Changes when a retry is worthwhile."""


class Drafting:
    """One scheduling cycle: jobs take turns, and each placement is assumed before the next is made.

    Attributes:
        budget: Remaining decisions. Failed decisions and other expensive steps count too.
    """

    def __init__(
        self, drafter: Drafter, table: Table, skip: Collection[Key], limit: int, going: dict[int, None],
        awaited: list[Booking],
    ) -> None:  # fmt: skip
        self.table = table
        self.left = limit
        self.made: list[Placement] = []
        self.blocked: dict[str, None] = {}
        self._drafter = drafter
        self._state = drafter.state
        self._skip = skip
        self._going = going
        self._awaited = awaited
        """Assumptions for capacity that is only nominated or reserved."""
        self._accounts = Accounts(drafter.state.books, drafter.flights, drafter.whole)
        self._second_look = SecondLook(table)
        self._held: list[Booking] = []
        self._gang_holds: dict[str, dict[Key, Flight]] = {}
        """By job, the capacity that is held for gang members between two attempts."""
        self._regime: Hashable = None
        """Identifies the current assignment of jobs to planners. None unless the queue is long."""
        self._made_way = 0

    def is_long(self, regime: Hashable) -> None:
        """Block unschedulable jobs in this cycle, and requeue those that a cluster change may have helped."""
        self._regime = regime
        jobs, aside = self._state.books.jobs, self._drafter.aside
        for cause in CAUSES:
            jobs.line_up(aside.call_back(cause, self._news(cause), LONG_QUEUE_JOBS - len(jobs.lines)))

    def has_news(self) -> bool:
        """Return whether a blocked job may fit by now."""
        return any(self._drafter.aside.is_outdated(cause, self._news(cause)) for cause in CAUSES)

    def _news(self, cause: Cause) -> Hashable:
        """Return a stamp that changes whenever jobs blocked for `cause` may have become schedulable."""
        if cause == "foreign":
            return self._regime
        ledger, drafter, eased = self.table.ledger, self._drafter, self._state.books.jobs.eased
        # A failed attempt must change none of these, or each cycle would trigger another.
        news = (ledger.gains,) if cause == "full" else (ledger.heard, drafter.flights.moves)
        return drafter.era, eased, news

    def _make_way(self, job: JobRecord, cause: Cause) -> None:
        """Move a job from the queue to `BlockedEvals`, if the queue is long."""
        if self._regime is not None:
            self._drafter.aside.put(job, cause, self._kind(job, cause), self._news(cause))
            self._state.books.jobs.lines.leave(job.id)
            self._made_way += 1
            if self._made_way >= _LOOKED_OVER:
                self.left = 0

    def _kind(self, job: JobRecord, cause: Cause) -> Hashable:
        """Return a key that is equal for jobs that fit on the same nodes.

        A job is a class of its own if affinity rules, plugins (which see its labels) or recent failures apply.
        """
        spec, world = job.spec, self.table.world
        has_plugin = name_of(world.chosen, spec.profile, job.namespace) not in BUILT_IN
        if (
            spec.gang
            or cause == "foreign"
            or world.crowd is not None
            or has_plugin
            or self._state.books.failures.of(job)
        ):
            return job.id, job.version
        return job.namespace, spec.priority, spec.preemption, spec.profile, job.wants

    def keep(self, nominated: Sequence[Placement], takes: Callable[[str], bool] | None) -> None:
        """Place nominated allocations whose victims have exited. A gang is placed as a whole."""
        gangs: dict[int, list[Placement]] = {}
        for placement in nominated:
            job, ordinal = self._state.books.locate(placement.allocation)
            if job is None or (takes is not None and not takes(job.id)):
                continue
            if ordinal not in job.waiting:  # it is being migrated and has not exited yet
                continue
            key = placement.allocation, placement.attempt
            if key in self._skip:
                continue
            nominations = self._state.books.nominations.of(job.number) if job.spec.gang else ()
            if any(each.held and each.ordinal == ordinal for each in nominations):
                if (flight := self._drafter.flights.get(key)) is not None:
                    self._gang_holds.setdefault(job.id, {})[key] = flight
                continue
            if job.spec.gang:
                gangs.setdefault(job.number, []).append(placement)
            elif self._is_free(job, placement) and self._accounts.keep(job, 1):
                self.made.append(placement)
        for number, members in gangs.items():
            job = self._state.books.jobs.by_number[number]
            if self._state.books.has_stopping_member(job):
                continue
            # If a higher priority took one member's node, propose the rest: apply rejects them and drops their
            # nominations.
            partial = len(members) < len(job.waiting)
            if partial or (
                all(self._is_free(job, each) for each in members) and self._accounts.keep(job, len(members))
            ):
                self.made += members
        self.left -= len(self.made)

    def _is_free(self, job: JobRecord, placement: Placement) -> bool:
        """Return whether all victims of a nominated placement have exited."""
        nodes = self._state.books.nodes
        slot = nodes.slot_of[placement.node]
        with self._state.books.jobs.guard(job, "planning"):
            taken = any(slot in nodes.port_holders.get(port, ()) for port in job.ports)
            return not taken and self.table.ledger.is_free(slot) and not self._is_kept_out(job, slot)

    def _is_kept_out(self, job: JobRecord, slot: int) -> bool:
        """Return whether a workload that is still stopping keeps the job off a node by affinity or spread rules."""
        books, world = self._state.books, self.table.world
        if world.crowd is None or not any(books.attempts.stop_index[row] for row in books.nodes.rows[slot]):
            return False
        with world.crowd.beside(None):  # do not count the job's own assumed allocation
            return not filters.is_welcome(world, self._request_for(job), slot)

    def serve(self, priority: int, takes: Callable[[str], bool] | None) -> None:
        """Let the namespaces of one priority, and their jobs, take turns until nothing more can be placed."""
        jobs, accounts = self._state.books.jobs, self._accounts
        counts = jobs.lines.counts(priority)
        longest = self.left if sum(counts.values()) == 1 else evaluations.FAIR_SHARE
        for namespace, ahead in turns(counts, accounts, self.made):
            if self.left <= 0:
                return
            name = jobs.lines.take_turn(priority, namespace)
            if name is None:
                continue
            job = jobs.by_id[name]
            with jobs.guard(job, "planning"):
                if takes is not None and not takes(name):
                    self._make_way(job, "foreign")
                elif not self._is_stuck(job):
                    self._turn(job, longest, ahead, movable=len(counts) == 1 and self._regime is None)

    def hold(self, job: JobRecord, reservation: Reservation, takes: Callable[[str], bool] | None) -> None:
        """Try the job with the reservation first. If it does not fit yet, withhold its capacity from later jobs."""
        if self._drafter.flights.of(job.id):
            return
        if (takes is None or takes(job.id)) and not self._is_stuck(job):
            self._turn(job, 1, None, movable=False)
            if self._drafter.flights.of(job.id):
                return
        request = replace(self._request_for(job), ports=())
        self._held = [Booking(job.id, request, seat.slot) for seat in reservation.seats]
        self._awaited += self._held
        for booking in self._held:
            self.table.ledger.book(booking)
        self.table.ledger.undone(len(self._held))

    def let_go(self) -> None:
        """Undo `hold_reservation`. Each cycle reads the reservation from the state again."""
        for booking in self._held:
            self.table.ledger.book(booking, -1)
        self.table.ledger.undone(len(self._held))

    def _turn(self, job: JobRecord, most: int, ahead: int | None, *, movable: bool) -> None:
        """Place up to `limit` allocations of a job, within its quota and fair share. A gang is placed as a whole."""
        room, before = self._accounts.room(job), len(self.made)
        held = len(self._gang_holds.get(job.id, ()))  # these already count against the quota
        if room is not None and room + held < (job.waiting.ready_count() if job.spec.gang else 1):
            self.blocked[job.id] = None
            self._make_way(job, "held")
            return
        if job.spec.gang:
            self._take_gang(job)
        else:
            most = min(most, self.left if ahead is None else self._accounts.until(ahead, job))
            most = min(most, self.left if room is None else min(room, self.left))
            self._take(job, most, movable=movable and room is None)
        self._accounts.took(job, max(0, len(self.made) - before - held))

    def _is_stuck(self, job: JobRecord) -> bool:
        """Return whether the job was unschedulable and nothing relevant has changed since."""
        if self._regime is not None:
            return self._is_hopeless(job)
        stuck = self._drafter.stuck.get(job.id)
        if stuck is None:
            return False
        if stuck.version != job.version or stuck.mark != self._mark(plain=stuck.plain):
            del self._drafter.stuck[job.id]
            return False
        self.blocked[job.id] = None
        return True

    def _is_hopeless(self, job: JobRecord) -> bool:
        """Like `_is_unschedulable`, for a long queue, where one job stands for its whole class."""
        for cause in ("full", "held"):
            if self._drafter.aside.is_hopeless(cause, self._kind(job, cause), self._news(cause)):
                self.blocked[job.id] = None
                self._make_way(job, cause)
                return True
        return False

    def _take(self, job: JobRecord, most: int, *, movable: bool) -> None:
        """Place up to `limit` ready allocations of a job. If `movable`, they may be repacked later in the cycle."""
        request, turn = self._request_for(job), None
        movable, is_crowded = movable and self._second_look.is_for(request), self.table.world.node_count <= _CROWDED
        excluded = self._state.excluded_nodes(job)
        for key, ordinal in self._left_out(job):
            if turn is None:
                turn = Turn(self.table, job.id, request, (), self._awaited)
                self.left -= turn.start
            penalties = self._state.books.failures.penalties(job, ordinal)
            movable = movable and not penalties  # repacking ignores penalties
            slot = turn.least_penalized(key[0], penalties, excluded)
            self.left -= turn.cost
            victims = None
            if slot is None:
                made = self._make_room(job, request, within=gathering.excluding(self.table, excluded))
                if made is None:
                    self._give_up(job, request)
                    if movable:
                        self._second_look.hopeless.append(job)
                    return
                slot, victims = made.slot, self._named(made)
            spares = turn.spares(slot) if is_crowded and victims is None else ()
            if penalties:
                spares = [spare for spare in spares if spare not in penalties]
            flight = Flight(job.id, request, slot, job, ordinal, job.version)
            turn.book(flight)
            if movable and victims is None:
                self._second_look.placed[key] = flight
            self._add(key, flight, victims, spares)
            most -= 1
            if most == 0 or self.left <= 0:
                return

    def _take_gang(self, job: JobRecord) -> None:
        """Place all pending members of a gang, or none. The cycle's budget does not limit a gang.

        If any member needs preemption, all members are nominated until the victims have exited.
        """
        flights, request = self._drafter.flights, self._request_for(job)
        keys = {
            ordinal: (job.allocation(ordinal), evaluations.next_attempt(self._state, job, ordinal))
            for ordinal in job.waiting.ready()
        }
        holds, ledger = list[Booking](self._gang_holds.get(job.id, {}).values()), self.table.ledger
        if sum(flights.of(job.id).values()) > len(holds) or any(key in self._skip for key in keys.values()):
            return
        if job.waiting.backing_off() or self._state.books.has_stopping_member(job):
            return
        # Held capacity is free for this gang only, and takes precedence over another job's reservation on its node.
        reserved = [each for each in self._held if any(each.slot == hold.slot for hold in holds)]
        for booking in (*holds, *reserved):
            ledger.book(booking, -1)
            self._awaited = [each for each in self._awaited if each is not booking]
            self._held = [each for each in self._held if each is not booking]
        placed = bool(request.rules.neighbours.rather_near) and self._gather(job, request, keys)
        if not placed:
            within = gathering.roomy(self._state, self.table, job, request, len(keys))
            placed = self._take_all(job, request, keys, within, preempts=True)
        self._held += reserved
        for booking in reserved if placed else (*holds, *reserved):
            ledger.book(booking)
            ledger.undone(2)
            self._awaited.append(booking)
        if not placed:
            self._give_up(job, request)

    def _gather(self, job: JobRecord, request: PlacementRequest, keys: dict[int, Key]) -> bool:
        """Try to place a gang within one preferred domain, smallest topology first. Return whether it worked."""
        for place, roomy in gathering.preferred(self.table, request, len(keys)):
            turn = Turn(self.table, job.id, request, [roomy], self._awaited)
            slot = turn.least_penalized(job.id, self._state.books.failures.penalties(job, min(keys, default=0)))
            self.left -= turn.cost
            if slot is not None and self._take_all(job, request, keys, [roomy, gathering.around(place, slot)]):
                return True
        return False

    def _take_all(
        self, job: JobRecord, request: PlacementRequest, keys: dict[int, Key], within: Sequence[Sieve],
        *, preempts: bool = False,
    ) -> bool:  # fmt: skip
        """Place these allocations on nodes that pass `within`. Place none and return False unless all fit."""
        ledger, turn = self.table.ledger, Turn(self.table, job.id, request, within, self._awaited)
        found, victims = list[Flight](), list[Victims]()
        going, slot, roomy = dict(self._going), None, 0
        for ordinal, key in keys.items():
            leaving: Victims = ()
            if roomy:  # the last preemption freed capacity for this member too
                roomy -= 1
            else:
                slot = turn.least_penalized(key[0], self._state.books.failures.penalties(job, ordinal))
                self.left -= turn.cost
            if slot is None:
                made = self._make_room(job, request, len(keys) - len(found), within) if preempts else None
                if made is None:
                    for flight in reversed(found):
                        ledger.book(flight, -1)
                    ledger.undone(2 * len(found))
                    self._going = going
                    return False
                slot, leaving, roomy = made.slot, self._named(made), made.count - 1
            found.append(Flight(job.id, request, slot, job, ordinal, job.version))
            victims.append(leaving)
            turn.book(found[-1])
        for key in self._gang_holds.pop(job.id, ()):
            self._drafter.flights.withdraw(key)
        for flight, key, leaving in zip(found, keys.values(), victims, strict=True):
            self._add(key, flight, leaving if any(victims) else None)
        return True

    def _add(self, key: Key, flight: Flight, victims: Victims | None = None, spares: Sequence[int] = ()) -> None:
        """Add a placement that is already assumed to the plan."""
        self._drafter.flights.add(key, flight)
        if victims is not None:
            self._awaited.append(flight)
        world = self.table.world
        names, generations = world.names, world.generations
        slot = flight.slot
        others = tuple([(names[spare], generations[spare]) for spare in spares]) if spares else ()
        self.made.append(Placement(*key, flight.record.version, names[slot], generations[slot], victims, others))

    def look_again(self, now_ms: int) -> None:
        """If a job did not fit, rearrange this cycle's movable placements so that more allocations fit."""
        look, flights = self._second_look, self._drafter.flights
        if not look.hopeless:
            return
        with self._state.books.jobs.guard(look.hopeless[0], "repacking to fit it"):
            found = look.more_fitting(self._left_out, now_ms)
        if found is None:
            return
        for key, flight in look.placed.items():
            self.table.ledger.book(flight, -1)
            flights.remove(key)
        self.made = [each for each in self.made if (each.allocation, each.attempt) not in look.placed]
        for key, flight in found.items():
            self.table.ledger.book(flight)
            self._add(key, flight)
        for job in dict.fromkeys([*look.hopeless, *(flight.record for flight in look.placed.values())]):
            self.blocked.pop(job.id, None)
            self._drafter.stuck.pop(job.id, None)
            if next(self._left_out(job), None) is not None:
                with self._state.books.jobs.guard(job, "planning"):
                    self._give_up(job, self._request_for(job))

    def _request_for(self, job: JobRecord) -> PlacementRequest:
        return request_for(job, self.table.world.resources)

    def _left_out(self, job: JobRecord) -> Iterator[tuple[Key, int]]:
        """Yield (key, ordinal) for the job's ready allocations that are neither in flight nor skipped."""
        aloft = self._drafter.flights.of(job.id)
        for ordinal in job.waiting.ready():
            if ordinal not in aloft:
                key = job.allocation(ordinal), evaluations.next_attempt(self._state, job, ordinal)
                if key not in self._skip:
                    yield key, ordinal

    def _make_room(
        self, job: JobRecord, request: PlacementRequest, most: int = 1, within: Sequence[Sieve] = ()
    ) -> Made | None:
        """Find victims whose capacity fits one to `limit` allocations of the job. Return None if preemption cannot
        help.
        """
        if job.spec.preemption == "Never":
            return None
        if not self._state.books.nodes.levels.any_below(job.spec.priority):
            return None
        self.left -= _EVICTION
        if self._fits_soon(job, request, within):
            return None
        made = make_room(self._state, self.table, job, request, self._going, self._held_in_place, most, within)
        if made is not None:
            self._going.update(dict.fromkeys(made.rows))
        return made

    def _fits_soon(self, job: JobRecord, request: PlacementRequest, within: Sequence[Sieve]) -> bool:
        """Return whether affinity will admit the job to free capacity once the nominated allocations are placed.

        Reservations are not waited for, because they may take too long.
        """
        if not self._awaited or not (request.rules.neighbours.near or request.rules.spread):
            return False
        return Turn(self.table, job.id, request, within, self._held).best(job.id) is not None

    def _named(self, made: Made) -> Victims:
        """Return the victims as (allocation, epoch) pairs."""
        books = self._state.books
        return tuple((books.allocation_of(row), books.attempts.epoch[row]) for row in made.rows)

    def _give_up(self, job: JobRecord, request: PlacementRequest) -> None:
        self.blocked[job.id] = None
        # Lower-priority placements in flight become possible victims once applied, although no capacity is freed.
        plain = job.spec.priority <= self._least_aloft and self._waits_for_room(job, request)
        if self._regime is not None:
            self._make_way(job, "full" if plain else "held")
            return
        self._drafter.stuck[job.id] = Stuck(job.version, plain, self._mark(plain=plain))

    def _waits_for_room(self, job: JobRecord, request: PlacementRequest) -> bool:
        """Return whether only freed capacity can help the job, whatever happens to affinity and spread."""
        if request.ports or request.gpu_thousandths or self._state.books.failures.repeated(job):
            return False
        return not self.table.is_ruled(request) or lacks_room(self._state, self.table, job.spec.priority, request)

    def _mark(self, *, plain: bool) -> tuple[int, int]:
        return self.table.hope(plain=plain), self._state.books.jobs.eased

    @cached_property
    def _held_in_place(self) -> Held | None:
        """Attempts that disruption budgets protect. The state does not change during a cycle."""
        return self._state.books.budgets.held()

    @cached_property
    def _least_aloft(self) -> int:
        """The lowest priority of any placement in flight."""
        return self._drafter.flights.lowest_priority()
