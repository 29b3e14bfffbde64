"""Cache what reservations claim of their nodes' free capacity. Working it out reads every attempt on those nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from scheduler.engine.assume_cache import Assumption
from scheduler.engine.inputs import PlacementRequest
from scheduler.state.capacity.free import Claim
from scheduler.state.capacity.holds import Reservation
from scheduler.state.store import StateStore


class ReservedRequests:
    """The results of `Precedence.reserved_claims` for the current reservations."""

    def __init__(self) -> None:
        self._claims: dict[tuple[int, int], list[Claim]] = {}
        """By job number and slot."""
        self._stamps: dict[tuple[int, int], object] = {}

    def refresh(self, store: StateStore, reservations: Sequence[Reservation]) -> bool:
        """Evaluate the reserved nodes that may have changed, and return whether any claim has."""
        nodes, old_claims, old_stamps = store.nodes, self._claims, self._stamps
        self._claims, self._stamps = {}, {}
        for reservation in reservations:
            job = reservation.job
            # An update can change an attempt's estimate, priority or disruption budget without touching its node.
            common = job, reservation.holds[0], nodes.capacities.resources, nodes.capacities.resizes, store.jobs.updates
            for slot, count in Counter(hold.slot for hold in reservation.holds).items():
                key = job.number, slot
                stamp = self._stamps[key] = (
                    common,
                    count,
                    nodes.changed_at(slot),
                    tuple(nodes.capacities.allocated[slot]),
                    tuple(store.placeholders.on.get(slot, ())),
                )
                if stamp == old_stamps.get(key):
                    self._claims[key] = old_claims[key]
                    continue
                with store.jobs.guard(job, "planning"):
                    self._claims[key] = store.precedence.reserved_claims(reservation, slot, count)
        return self._claims != old_claims

    def assumptions(self, reservation: Reservation, whole: PlacementRequest) -> list[Assumption]:
        """Return an assumption for each hold of a reservation. `whole` is the request of its job."""
        assumptions = []
        for slot in dict.fromkeys(hold.slot for hold in reservation.holds):
            for claim in self._claims[reservation.job.number, slot]:
                request = replace(
                    whole,
                    need=claim.amounts,
                    gpu_thousandths=claim.gpu_thousandths,
                    exclusive_cpus=claim.exclusive_cpus,
                    bound_bytes=claim.bound_bytes,
                )
                assumptions.append(Assumption(reservation.job.id, request, slot))
        return assumptions
