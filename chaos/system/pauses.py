"""Tell a generator when the scenario pauses its clients. Times are those of the event loop."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from chaos.faults.proof import Proof
from cluster.constant_functions import always_empty

LATE_S_MAX: Final = 2.0
"""A pause that is later than this may have been skipped."""


class PlannedPause(NamedTuple):
    """A pause of some allocations that only run clients."""

    at_s: float
    for_s: float
    allocations: frozenset[str]


@dataclass
class Pauses:
    """The pauses of a run. `proofs` returns the faults so far."""

    proofs: Callable[[], Iterable[Proof]] = always_empty
    planned: Sequence[PlannedPause] = ()

    def resumed_s(self, allocation: str, since_s: float, until_s: float) -> float:
        """Return the end of an allocation's pauses in a period: infinity while one lasts, and 0 if there is none.

        A pause does not count if the allocation was also killed, because its clients then do not resume.
        """
        stops = [proof for proof in self._active_since(since_s) if allocation in proof.stopped]
        if not all(proof.is_pause for proof in stops):
            return 0
        return max((proof.healed_s or math.inf for proof in stops if proof.injecting_s < until_s), default=0)

    def upcoming(self, now_s: float, within_s: float) -> PlannedPause | None:
        """Return a planned pause that begins within this time, unless another one is in effect."""
        for pause in self.planned:
            is_near = pause.at_s - within_s <= now_s < pause.at_s + LATE_S_MAX
            if is_near and not any(proof.is_pause for proof in self._active_since(min(now_s, pause.at_s))):
                return pause
        return None

    def _active_since(self, since_s: float) -> list[Proof]:
        return [proof for proof in self.proofs() if proof.injecting_s and (proof.healed_s or math.inf) > since_s]
