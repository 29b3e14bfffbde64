"""Draw kills and power cuts at the syncs that the run without faults has counted, from the first to the last."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from chaos.faults.parameters import as_duration
from chaos.faults.schedules import Scope
from chaos.faults.selectors import job_selectors
from chaos.faults.steps import SYNC_FAULTS, Step
from chaos.faults.triggers import SYNC

GROUP_TRIALS: Final = 3
"""One of this many trials is a fault at a sync. That is its only fault, because another could stop the syncs."""
DOWN_MS: Final = 500
WAIT_PERCENT: Final = 150
"""How long a trial waits for its sync, relative to the run without faults. That ran alone, and so perhaps faster."""
MISSES_MAX: Final = 2
"""A target is given up if its first syncs that were drawn never came."""
_GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2


class SyncPoints:
    """The syncs that can be drawn for each fault and target.

    Attributes:
        kinds: The faults of the search that can start at a sync.
        last_ms: When such a fault ends at the latest.
    """

    def __init__(self, scope: Scope, kinds: Sequence[str]) -> None:
        self.kinds = [kind for kind in kinds if kind in SYNC_FAULTS]
        self.last_ms = scope.timing.starts_until_ms * WAIT_PERCENT // 100 + DOWN_MS
        self._scope = scope
        self._totals: dict[tuple[str, str], int] = {}
        self._misses: Counter[str] = Counter()
        self._hit: set[str] = set()

    def learn(self, syncs: Mapping[str, int]) -> None:
        """Take the `RunResult.syncs` of the run without faults."""
        for kind in self.kinds:
            for family in self._scope.families_for(kind):
                for target in (*family.targets, *family.roles):
                    terms = job_selectors([target])
                    counts = [syncs[name] for name in syncs if any(term.names(f"default/{name}") for term in terms)]
                    if counts:
                        # Any of these members may get a role, and followers often sync less than their leader.
                        self._totals[kind, target] = min(counts)

    @property
    def total_max(self) -> int:
        """The most syncs that a target made in the run without faults."""
        return max(self._totals.values(), default=0)

    def position(self, step: Step) -> float:
        """Return the share of its target's syncs that come before a step which `draw` returned."""
        return ((step.count or 1) - 1) / self._totals[step.fault or "", step.target or ""]

    def record(self, step: Step, *, has_begun: bool) -> None:
        """Note whether a step's sync came. A single miss means little, because no two runs have the same number."""
        if has_begun:
            self._hit.add(step.target or "")
        else:
            self._misses[step.target or ""] += 1

    def draw(self, seed: int, trial: int) -> Step | None:
        """Return the fault at a sync for a trial of the search with this seed, or None if it has timed faults."""
        choices = [
            (kind, target) for kind, target in self._totals if target in self._hit or self._misses[target] < MISSES_MAX
        ]
        group, place = divmod(trial, GROUP_TRIALS)
        rng = Random(f"syncs:{seed}:{group}")  # noqa: S311  deterministic on purpose
        if not choices or place != rng.randrange(GROUP_TRIALS):
            return None
        kind, target = rng.choice(choices)
        # Multiples of the golden ratio spread evenly, whereas a few random positions would leave large gaps.
        position = (Random(f"syncs:{seed}").random() + group * _GOLDEN_RATIO) % 1  # noqa: S311
        return Step(
            t="0s",
            on=SYNC,
            count=1 + int(position * self._totals[kind, target]),
            within=as_duration(self.last_ms - DOWN_MS),
            fault=kind,
            target=target,
            for_=as_duration(DOWN_MS),
        )
