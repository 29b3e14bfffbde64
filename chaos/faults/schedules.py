"""Draw random fault schedules, as scenario steps. The fuzzer and the search differ only in the `Scope` that they give.

Each fault draws its own selectors and lists its own values. The generator keeps the steps that the scenario format,
the cluster and the backend accept, so a new fault needs no code here.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import permutations, product
from random import Random
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from chaos.backends.link_matrix import LinkMatrix
from chaos.errors import ScenarioInvalid, SelectorUnresolved
from chaos.faults.base import Draw, Family, Length
from chaos.faults.majority import keeps_majority
from chaos.faults.parameters import as_duration
from chaos.faults.registry import FAULTS
from chaos.faults.resolution import check_resolvable
from chaos.faults.selectors import Roles, job_selectors
from chaos.faults.steps import ScheduledFault, Step, check_fault

Schedule = tuple[Step, ...]

SHORT_MS: Final = (50, 1_000)
"""The range of a short fault's duration."""
DRAWS_MAX: Final = 200
BY_ROLE_SHARE: Final = 0.4
"""The share of targets that are a role, such as ``leader``, rather than a fixed member."""


class Timing(Struct, frozen=True, kw_only=True):
    """When random faults may be active, and the timeouts that they should outlast.

    Attributes:
        starts_until_ms: If set, starts are spread evenly up to this time, and a late fault is cut short at `last_ms`.
            Otherwise a fault starts early enough for its whole length, so few start late.
        grain_ms: All times are multiples of this.
        short_share: The share of faults that are short, whatever their kind.
        overlap_share: The share of faults that last most of the time, whatever their kind.
    """

    first_ms: int
    last_ms: int
    election_ms: int
    lease_ms: int
    starts_until_ms: int = 0
    grain_ms: int = 1
    short_share: float = 0
    overlap_share: float = 0

    def draw(self, rng: Random, length: Length) -> dict[str, str]:
        """Draw the ``t`` and ``for`` of a step."""
        window_ms, share = self.last_ms - self.first_ms, rng.random()
        ranges_ms: dict[Length, tuple[float, float]] = {
            "brief": (SHORT_MS[0], 2_000),
            "outage": (SHORT_MS[0], 2 * self.lease_ms),
            "long": (2 * self.election_ms, min(0.6 * window_ms, 3 * self.lease_ms)),
            "lease": (self.lease_ms / 2, 2 * self.lease_ms + 5_000),  # often until the node's work has been replaced
            "most": (0.6 * window_ms, window_ms),
        }
        lasts_most = share >= 1 - self.overlap_share
        if share < self.short_share:
            drawn_ms = math.exp(rng.uniform(*map(math.log, SHORT_MS))) + 1
        else:
            low_ms, high_ms = ranges_ms["most" if lasts_most else length]
            drawn_ms = rng.uniform(min(low_ms, window_ms), min(high_ms, window_ms))
        for_ms = int(drawn_ms) // self.grain_ms * self.grain_ms
        starts_until_ms = self.last_ms - for_ms + 1
        if self.starts_until_ms:
            starts_until_ms = min(starts_until_ms, self.starts_until_ms) if lasts_most else self.starts_until_ms
        at_ms = rng.randrange(self.first_ms, starts_until_ms, self.grain_ms)
        return {"t": as_duration(at_ms), "for": as_duration(min(for_ms, self.last_ms - at_ms))}


class Scope(Struct, frozen=True, kw_only=True):
    """The cluster for which steps are drawn, and the limits on them.

    Attributes:
        families: The members that faults may act on.
        with_disks: The allocations that disk faults may act on.
        is_unlimited: The families are all nodes, so a fault may choose its own targets.
        keep_majority: Draw no fault that would by itself leave no majority connected.
        keep_replica_data: Draw no fault that destroys the data of a replica.
        declared: The `command` and `apply` steps that the user allows. Only their times are drawn.
    """

    backend: str
    replicas: tuple[str, ...]
    agents: tuple[str, ...]
    families: tuple[Family, ...]
    timing: Timing
    with_disks: tuple[Family, ...] = ()
    is_unlimited: bool = True
    keep_majority: bool = False
    keep_replica_data: bool = False
    declared: tuple[Step, ...] = ()

    def draw_schedule(self, rng: Random, kinds: Iterable[str]) -> Schedule:
        """Draw a step with each of these faults, sorted by start. A fault that cannot be used is left out."""
        return in_order(filter(None, (self.draw_step(rng, kind) for kind in kinds)))

    def draw_step(self, rng: Random, kind: str) -> Step | None:
        """Draw the targets, parameters and times of a step with this fault.

        This is rejection sampling: candidates are drawn until `allows` accepts one, so the generator need not know each
        fault's constraints. Return None if the fault has no targets, or `DRAWS_MAX` candidates were rejected.
        """
        fault = FAULTS[kind]
        if fault.group == "admin":
            return self._draw_declared(rng, kind)
        families = self.families_for(kind)
        if not families:
            return None
        agents = tuple(agent for family in self.families if family.kind == "agent" for agent in family.targets)
        weights = [2 if family.kind == "agent" else 3 for family in families]
        for _ in range(DRAWS_MAX):
            (family,) = rng.choices(families, weights)
            # A schedule can only ration the faults that break assumptions if it knows which members they hit.
            prefers_role = family.roles and not fault.breaks_assumptions and rng.random() < BY_ROLE_SHARE
            target = rng.choice(family.roles if prefers_role or not family.targets else family.targets)
            selectors = fault.draw_selectors(Draw(rng, family, target, agents, self.keep_majority))
            if selectors is None:
                continue
            # An optional parameter keeps its default half of the time.
            names = [name for name in fault.values if name in fault.required or rng.random() < 0.5]
            parameters = {name: rng.choice(fault.values[name]) for name in names}
            times = self.timing.draw(rng, fault.lasts)
            step = msgspec.convert({"fault": kind, **times, **parameters, **selectors}, Step)
            if self.allows(step):
                return step
        return None

    def families_for(self, kind: str) -> list[Family]:
        """Return the families from which a fault's target may be drawn."""
        fault = FAULTS[kind]
        # A fault that chooses its own targets could hit members that the user excluded, or too many of them.
        chooses_targets = fault.is_self_directed or fault.implied_target is not None
        if (chooses_targets and not self.is_unlimited) or (fault.is_self_directed and self.keep_majority):
            return []
        families = [family for family in self.families if fault.acts_on in ("node", family.kind)]
        if fault.on_disks and fault.on_workloads:
            return [*(family for family in families if family.kind != "allocation"), *self.with_disks]
        return families

    def _draw_declared(self, rng: Random, kind: str) -> Step | None:
        if not (steps := [step for step in self.declared if step.fault == kind]):
            return None
        step = replace(rng.choice(steps), id=None)
        if step.undo:
            times = self.timing.draw(rng, "outage")
            return replace(step, t=times["t"], for_=times["for"])
        timing = self.timing
        at_ms = rng.randrange(timing.first_ms, timing.starts_until_ms or timing.last_ms, timing.grain_ms)
        return replace(step, t=as_duration(at_ms), for_=None)

    def allows(self, step: Step) -> bool:
        """Return whether a step is valid, and could be injected into the cluster if it were the only one."""
        if self.backend not in step.backends or (self.keep_replica_data and step.destroys_replica_data):
            return False
        matrix = LinkMatrix([*permutations(self.replicas, 2), *product(self.agents, self.replicas)])
        try:
            check_fault(step, "step")
            # Which allocations exist, and their roles, is only known once the system runs.
            on_nodes = [] if job_selectors(step.selectors) else [ScheduledFault("f", step, 0, 1)]
            resolved = check_resolvable(on_nodes, Roles(self.replicas[0], self.replicas, self.agents), matrix)
        except (ScenarioInvalid, SelectorUnresolved):
            return False
        return not self.keep_majority or keeps_majority(resolved, self.replicas, ())


def in_order(steps: Iterable[Step]) -> Schedule:
    """Return the steps sorted by their start."""
    return tuple(sorted(steps, key=lambda step: step.at_ms))
