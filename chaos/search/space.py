"""The fault schedules that a search may try: the user's limits, and random steps within them.

The fuzzer's generators (`chaos.fuzz.faults`) name simulated machines and tune each fault to a seed's profile. A search
must also name roles and allocations, on any backend. So it builds scenario steps from the registry's description of
each fault, and keeps those that the scenario format and the backend accept. A new fault needs no code here.

Schedules are independent of each other. Guiding them by the coverage of earlier trials, and timing their faults with
triggers, found failures no sooner; chaos/DESIGN.md has the measurements.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import permutations, product
from random import Random
from typing import Any, Final

import msgspec
from msgspec import Struct

from chaos.backends.links import LinkMatrix
from chaos.errors import ScenarioInvalid, SearchInvalid, SelectorUnresolved
from chaos.faults.majority import keeps_majority
from chaos.faults.parameters import CRASH_POINTS, parse_seconds
from chaos.faults.registry import FAULTS, FaultSpec, find_fault
from chaos.faults.resolution import check_resolvable
from chaos.faults.selectors import Roles, check_selector, job_selectors
from chaos.faults.triggers import MemberKind
from chaos.scenario.schema import Scenario, ScheduledFault, Step, check_fault

Schedule = tuple[Step, ...]

FIRST_MS: Final = 500
"""No fault starts earlier, so that the load has written something that can be lost."""
TAIL_PERCENT: Final = 20
"""The last part of a run has no fault, so that recovery is measured under load."""
SHORT_MS: Final = (50, 1_000)
"""The range of a short fault's duration. All times are multiples of its lower end."""
DRAWS_MAX: Final = 200
CUT_WEIGHT: Final = 4
"""How much more often a fault that cuts links is drawn than another. It has far more shapes to try."""

ON_REQUEST: Final = ("wipe", "bit-rot", "wipe-agent", "clock-drift", "upgrade")
"""Faults that break what a correct system may assume, if they are large or repeated. They need ``--fault``."""
AMOUNTS: Final[dict[str, Sequence[str | int]]] = {
    "latency": ("20ms", "100ms", "400ms"),
    "jitter": ("20ms", "100ms"),
    "loss": ("10%", "30%"),
    "rate": ("16KB/s", "128KB/s"),
    "period": ("200ms", "500ms", "1500ms"),
    "offset": ("-30s", "-1s", "1s", "30s"),
    "drift": ("-20%", "20%"),
    "point": range(CRASH_POINTS),
}
"""The values to try for a parameter. Any other parameter keeps the value of the registry's example."""


class Limits(Struct, frozen=True):
    """What the user allows. Empty `faults` and `targets` mean the defaults."""

    faults: tuple[str, ...] = ()
    targets: tuple[str, ...] = ()
    faults_max: int = 4


class _Family(Struct, frozen=True):
    """The replicas, the agents or the system's allocations, as selectors.

    Attributes:
        members: All of them.
        targets: Those that faults may act on.
        roles: Further targets, whose member is only known at run time, such as ``leader``.
    """

    kind: MemberKind
    members: tuple[str, ...]
    targets: tuple[str, ...]
    roles: tuple[str, ...]


def as_duration(milliseconds: int) -> str:
    """Write a time as in a scenario file."""
    return f"{milliseconds / 1000:.10g}s"


def to_ms(duration: str | None) -> int:
    """Parse a time of a step. A missing one is 0."""
    return round(1000 * parse_seconds(duration, "step")) if duration else 0


def rounded_ms(milliseconds: float) -> int:
    """Round a time down, so that schedules are easy to read."""
    return int(milliseconds) // SHORT_MS[0] * SHORT_MS[0]


def in_order(steps: Sequence[Step]) -> Schedule:
    """Return the steps sorted by their start."""
    return tuple(sorted(steps, key=lambda step: to_ms(step.t)))


class Space:
    """Draw steps and schedules for a scenario.

    Attributes:
        kinds: The faults that can be drawn.
        examples: One step with each of them.

    Raises:
        SkerryError: A limit is invalid, or the limits leave nothing to draw.
    """

    def __init__(self, scenario: Scenario, limits: Limits, backend: str) -> None:
        self._faults_max = limits.faults_max
        self._last_ms = rounded_ms(to_ms(scenario.duration) * (100 - TAIL_PERCENT) / 100)
        if self._last_ms < FIRST_MS + SHORT_MS[1]:
            raise SearchInvalid(f"{scenario.duration} is too short to search", hint='set duration = "10s" or more')
        self._backend = backend
        self._keep_majority = scenario.keep_majority
        self._families = _families(scenario, limits.targets)
        self._is_unlimited = not limits.targets and scenario.system is None
        names, count = scenario.cluster.names, scenario.cluster.replicas
        self._roles = Roles(names[0], tuple(names[:count]), tuple(names[count:]))
        replicas = self._roles.replicas
        self._matrix = LinkMatrix([*permutations(replicas, 2), *product(self._roles.agents, replicas)])
        examples = (
            self._example(find_fault(kind, "--fault")) for kind in dict.fromkeys(limits.faults or _default_kinds())
        )
        self.examples = tuple(step for step in examples if step is not None)
        self.kinds = tuple(str(step.fault) for step in self.examples)
        unusable = [kind for kind in limits.faults if kind not in self.kinds]
        if unusable or not self.kinds:
            subject = f"{unusable[0]} cannot" if unusable else "no fault can"
            given = " with these targets" * bool(limits.targets) + " while keeping a majority" * scenario.keep_majority
            size = f"{scenario.cluster.replicas} replicas and {scenario.cluster.agents} agents"
            raise SearchInvalid(
                f"{subject} be used{given} on the {backend} backend, in a cluster of {size}",
                hint=f"`skerry chaos faults {unusable[0] if unusable else 'KIND'}` shows what it needs",
            )

    def _example(self, spec: FaultSpec) -> Step | None:
        if spec.is_self_directed and (self._keep_majority or not self._is_unlimited):
            return None
        return self._draw_step(Random(0), spec.name)  # noqa: S311  a dry run

    def allows(self, step: Step) -> bool:
        """Return whether a step is valid, and could be injected into the scenario's cluster if it were the only one."""
        try:
            check_fault(step, "search")
            # Which allocations exist, and their roles, is only known once the system runs.
            on_nodes = [] if job_selectors(step.selectors) else [ScheduledFault("f", step, 0, 1)]
            resolved = check_resolvable(on_nodes, self._roles, self._matrix)
        except (ScenarioInvalid, SelectorUnresolved):
            return False
        would_be_skipped = self._keep_majority and not keeps_majority(resolved, self._roles.replicas, ())
        return self._backend in step.backends and not would_be_skipped

    def draw_schedule(self, rng: Random) -> Schedule:
        """Draw a schedule. Most have as many faults as allowed, because shrinking removes the needless ones."""
        count = max(1, self._faults_max - rng.choice((0, 0, 0, 1, 2)))
        weights = [CUT_WEIGHT if _cuts_links(FAULTS[kind]) else 1 for kind in self.kinds]
        steps = (self._draw_step(rng, kind) for kind in rng.choices(self.kinds, weights, k=count))
        return in_order([step for step in steps if step is not None])

    def _draw_times(self, rng: Random) -> dict[str, str]:
        """Draw a fault's start and duration. Most are long, so that faults overlap until timeouts expire."""
        window_ms, share = self._last_ms - FIRST_MS, rng.random()
        if share < 0.2:
            for_ms = rounded_ms(math.exp(rng.uniform(*map(math.log, SHORT_MS))) + 1)
        else:
            for_ms = rounded_ms(rng.uniform(SHORT_MS[1] if share < 0.5 else 0.6 * window_ms, window_ms))
        at_ms = rounded_ms(rng.uniform(FIRST_MS, self._last_ms - for_ms))
        return {"t": as_duration(at_ms), "for": as_duration(for_ms)}

    def _draw_step(self, rng: Random, kind: str) -> Step | None:
        """Draw a step with this fault. Return None if none seems to exist."""
        for _ in range(DRAWS_MAX):
            spec, family = FAULTS[kind], rng.choice(self._families)
            by_role = family.roles and (not family.targets or rng.random() < 0.4)
            target = rng.choice(family.roles if by_role else family.targets)
            if (selectors := self._draw_selectors(rng, spec, family, target)) is None:
                continue
            amounts = {name: rng.choice(AMOUNTS.get(name, [spec.example[name]])) for name in spec.required}
            step = msgspec.convert({"fault": spec.name, **self._draw_times(rng), **amounts, **selectors}, Step)
            if self.allows(step):
                return step
        return None

    def _draw_selectors(self, rng: Random, spec: FaultSpec, family: _Family, target: str) -> dict[str, Any] | None:
        """Draw the selectors of a fault on `target`. Return None if the fault does not suit it."""
        if spec.acts_on not in ("node", family.kind):
            return None
        needs_peer = "groups" in spec.parameters or "from" in spec.parameters
        if needs_peer and family.kind == "allocation" and len(family.members) < 2:
            return {"target": target} if spec.directional else None
        if "groups" in spec.parameters:
            return self._draw_groups(rng, family, target, bridged="bridge" in spec.required)
        if spec.name == "ring":
            is_possible = family.targets == family.members and len(family.members) >= 4
            return {"target": "+".join(rng.sample(family.members, len(family.members)))} if is_possible else None
        if "from" in spec.parameters and not (spec.directional and rng.random() < 0.5):
            peers = [member for member in family.members if member != target and target in family.members]
            peer = rng.choice(peers) if peers and rng.random() < 0.6 else "rest"
            return dict(zip(("from", "to"), rng.sample([target, peer], 2), strict=True))
        if "target" in spec.parameters:
            return {"target": target}
        # The fault chooses its own targets, so it would escape a limit on them.
        return {} if self._is_unlimited else None

    def _draw_groups(self, rng: Random, family: _Family, target: str, *, bridged: bool) -> dict[str, Any] | None:
        """Split a family. The members that may not be targets stay together, in the group ``rest``."""
        others = [member for member in family.members if member != target]
        if family.kind == "agent" or target not in family.members:
            rest = "+".join([*others, "rest"]) if family.kind == "agent" else "rest"
            return None if bridged else {"groups": rng.sample([target, rest], 2)}
        if len(others) < 1 + bridged:
            return None
        rng.shuffle(others)
        others.sort(key=lambda member: member in family.targets)
        others.pop(0)  # so that `rest` is not empty
        bridge = {"bridge": others.pop(rng.randrange(len(others)))} if bridged else {}
        movable = [member for member in others if member in family.targets]
        if self._keep_majority and not bridged:  # larger splits would only be skipped
            movable = movable[: max(0, (len(family.members) - 1) // 2 - 1)]
        groups = [[target], *([movable.pop()] for _ in range(rng.randint(0, len(movable)))), ["rest"]]
        agents = [agent for each in self._families if each.kind == "agent" for agent in each.targets]
        for member in (*movable, *(agents if family.kind == "replica" and rng.random() < 0.5 else ())):
            group = rng.choice(groups)
            if group[0] != "rest" or member in agents:
                group.append(member)
        rng.shuffle(groups)
        return {"groups": ["+".join(group) for group in groups], **bridge}


def _cuts_links(spec: FaultSpec) -> bool:
    return spec.group == "network" and "netns" in spec.backends and not spec.directional


def _default_kinds() -> list[str]:
    return [name for name, spec in FAULTS.items() if name not in ON_REQUEST and not spec.is_self_directed]


def _families(scenario: Scenario, selectors: Sequence[str]) -> list[_Family]:
    """Return the families that have targets. By default those are the system's allocations, or else all nodes."""
    size = scenario.cluster
    jobs = scenario.system.bundle(scenario.params).jobs if scenario.system else []
    roles = scenario.system.roles if scenario.system else {}
    replicas = tuple(f"replica:{number + 1}" for number in range(size.replicas))
    agents = tuple(f"agent:{number + 1}" for number in range(size.agents))
    allocations = {job["name"]: [f"job:{job['name']}/{n}" for n in range(job.get("replicas", 1))] for job in jobs}
    # A role may belong to any of the jobs. Without asking the cluster, it can be attributed only if there is one.
    by_job = {
        f"job:{name}": [*members, *(f"job:{name}/{role}" for role in roles if len(jobs) == 1)]
        for name, members in allocations.items()
    }
    meanings: dict[str, Sequence[str]] = {
        "replicas": (*replicas, "leader"),
        "replica:*": (*replicas, "leader"),
        "agent:*": agents,
        "leader": ("leader",),
        **({"follower": ("follower",), "followers": ("follower",)} if size.replicas > 1 else {}),
        **{selector: (selector,) for selector in (*replicas, *agents)},
        **{selector.replace(":", ":n"): (selector,) for selector in replicas},
        **{selector.replace(":", ":a"): (selector,) for selector in agents},
        **by_job,
    }
    allowed: list[str] = []
    for selector in selectors or list(by_job) or ["replicas", "agent:*"]:
        check_selector(selector, "--target")
        for part in selector.split("+"):
            allowed += meanings[part] if part in meanings else [_of_system(part, allocations, list(roles))]

    def family(kind: MemberKind, members: Sequence[str], role_prefixes: tuple[str, ...]) -> _Family:
        own_roles = (name for name in dict.fromkeys(allowed) if name.startswith(role_prefixes) and name not in members)
        return _Family(kind, tuple(members), tuple(name for name in members if name in allowed), tuple(own_roles))

    families = [
        family("replica", replicas, ("leader", "follower")),
        family("agent", agents, ()),
        family("allocation", [member for members in allocations.values() for member in members], ("job:",)),
    ]
    if not (families := [each for each in families if each.targets or each.roles]):
        raise SearchInvalid("the targets match nothing in the scenario", hint="check its [cluster] table")
    return families


def _of_system(part: str, allocations: dict[str, list[str]], roles: Sequence[str]) -> str:
    """Return a ``job:`` selector unchanged. Raise SearchInvalid unless it selects allocations of the system."""
    for selector in job_selectors([part]):
        name = selector.job.partition("/")[2]
        is_known = part in allocations.get(name, ()) if selector.index else selector.role in ("", *roles)
        if part.count(":") == 1 and name in allocations and is_known:
            return part
    raise SearchInvalid(
        f"--target {part} is not a target in this scenario",
        hint="use replicas, leader, followers, replica:N, agent:*, agent:N, or a job, allocation or role of [system]",
    )
