"""Draw kills and power cuts at syncs that the run without faults has shown to be within reach."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from chaos.faults.parameters import as_duration
from chaos.faults.schedules import Scope
from chaos.faults.selectors import job_selectors
from chaos.faults.steps import SYNC_FAULTS, Step
from chaos.faults.triggers import SYNC

SHARE: Final = 1 / 3
"""The share of trials that are a fault at a sync. It is their only fault, because another could stop the syncs."""
REACH: Final = 0.6
"""The share of the expected syncs that may be drawn. No two runs have the same number."""
DOWN_MS: Final = 500


class SyncPoints:
    """The highest `count` worth drawing for each fault and target.

    Attributes:
        kinds: The faults of the search that can start at a sync.
    """

    def __init__(self, scope: Scope, kinds: Sequence[str], duration_ms: float) -> None:
        self.kinds = [kind for kind in kinds if kind in SYNC_FAULTS]
        self._scope = scope
        self._within_ms = scope.timing.last_ms - scope.timing.first_ms - DOWN_MS
        self._reach = REACH * self._within_ms / duration_ms
        self._counts_max: dict[tuple[str, str], int] = {}

    def learn(self, syncs: Mapping[str, int]) -> None:
        """Take the `RunResult.syncs` of the run without faults."""
        for kind in self.kinds:
            for family in self._scope.families_for(kind):
                for target in (*family.targets, *family.roles):
                    terms = job_selectors([target])
                    counts = [syncs[name] for name in syncs if any(term.names(f"default/{name}") for term in terms)]
                    self._counts_max[kind, target] = int(self._reach * min(counts, default=0))

    def missed(self, step: Step) -> None:
        """Draw only much earlier syncs than that of a step which never began."""
        self._counts_max[step.fault or "", step.target or ""] = (step.count or 1) // 4

    def draw(self, rng: Random) -> Step | None:
        """Return a fault at a sync, or None if the trial should have timed faults."""
        choices = [choice for choice, count_max in self._counts_max.items() if count_max]
        if not choices or rng.random() >= SHARE:
            return None
        kind, target = rng.choice(choices)
        return Step(
            t=as_duration(self._scope.timing.first_ms),
            on=SYNC,
            count=rng.randint(1, self._counts_max[kind, target]),
            within=as_duration(self._within_ms),
            fault=kind,
            target=target,
            for_=as_duration(DOWN_MS),
        )
