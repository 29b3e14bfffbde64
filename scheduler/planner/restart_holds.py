"""Withhold the capacity of restart holds during one scheduling cycle. See `scheduler.state.restart_holds`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from scheduler.engine.assume_cache import AssumeCache, Assumption
from scheduler.engine.rules.resources import Amounts
from scheduler.planner.inflight import InFlightTracker
from scheduler.state.holds import RestartHold, respected_by
from scheduler.state.restart_holds import quota_of
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import request_for


class WithheldRestarts:
    """The restart holds of a cycle. Each is assumed when the cycle, which works downwards, reaches its priority.

    Args:
        by_slot: The result of `RestartHolds.active`.
    """

    def __init__(
        self, store: StateStore, cache: AssumeCache, tracker: InFlightTracker, by_slot: Mapping[int, list[RestartHold]]
    ) -> None:
        self._store = store
        self._cache = cache
        self._by_slot = by_slot
        # An allocation that is in flight or nominated is assumed already.
        waiting = [hold for holds in by_slot.values() for hold in holds if hold.ordinal not in tracker.of(hold.job.id)]
        self._lower = sorted(waiting, key=lambda hold: -hold.job.spec.priority)[::-1]
        """The holds that are not assumed yet. The last is next."""
        self._assumed: dict[RestartHold, Assumption] = {}
        self._by_job: dict[int, dict[int, RestartHold]] = {}
        for hold in waiting:
            self._by_job.setdefault(hold.job.number, {})[hold.ordinal] = hold

    def reach(self, priority: int) -> None:
        """Assume the holds of this priority and above."""
        while self._lower and self._lower[-1].job.spec.priority >= priority:
            hold = self._lower.pop()
            # It names no job, because a hold must not satisfy another job's affinity.
            assumption = Assumption("", request_for(hold.sized_as, self._cache.view.resources), hold.slot)
            self._assumed[hold] = assumption
            self._assume([assumption], 1)

    def release(self) -> None:
        """Undo `reach`. Each cycle reads the holds from the state again."""
        self._assume(list(self._assumed.values()), -1)

    def of(self, job: JobRecord) -> Mapping[int, RestartHold]:
        """Return the job's holds by ordinal."""
        return self._by_job.get(job.number, {})

    def note_placed(self, job: JobRecord, ordinal: int) -> None:
        """Drop the hold of an allocation that has been planned."""
        if self._by_job and (hold := self._by_job.get(job.number, {}).pop(ordinal, None)):
            self._assume([self._assumed.pop(hold)], -1)

    @contextmanager
    def lent_to(self, own: RestartHold, reserved: Sequence[Assumption]) -> Iterator[None]:
        """Free for a holder its own hold, those that it need not respect, and `reserved`."""
        holds = self._by_slot[own.slot]
        on_node = [self._assumed[hold] for hold in holds if hold in self._assumed]
        respected = [self._assumed[hold] for hold in respected_by(own.job, own.ordinal, holds) if hold in self._assumed]
        # All are assumed afresh, because the GPUs and CPUs that they leave depend on their order.
        self._assume([*on_node, *reserved], -1)
        self._assume(respected, 1)
        yield
        self._assume(respected, -1)
        self._assume([*on_node, *reserved], 1)

    def quota_held_against(self, job: JobRecord, own: RestartHold | None = None) -> Amounts:
        """Like `RestartHolds.quota_held_against`."""
        return quota_of(self._assumed, job, own) if self._store.namespaces.has_quota(job.namespace) else {}

    def closed_to(self, job: JobRecord) -> list[int]:
        """Return the nodes where the job would shut out a holder, or take its address or ports."""
        if not self._assumed:
            return []
        rules, count = self._store.restart_holds, len(job.pending) if job.spec.gang else 1
        closed = rules.repelled(job, self._assumed)
        for slot, holds in self._by_slot.items():
            if not rules.leaves_network(job, slot, [hold for hold in holds if hold in self._assumed], count):
                closed.append(slot)
        return closed

    def with_penalties(self, penalties: Mapping[int, int]) -> Mapping[int, int]:
        """Add penalties, so that a higher priority takes a tied holder's node last, although it looks emptiest."""
        if not self._lower:
            return penalties
        return {**{hold.slot: 1 for hold in self._lower if hold.is_tied}, **penalties}

    def _assume(self, assumptions: Sequence[Assumption], sign: int) -> None:
        for assumption in assumptions:
            self._cache.assume(assumption, sign)
        self._cache.discount_changes(len(assumptions))
