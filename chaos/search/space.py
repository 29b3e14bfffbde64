"""The fault schedules that a search may try: the user's limits, and random steps within them.

Schedules are independent of each other. Guiding them by the coverage of earlier trials, and timing their faults at
elections, found failures no sooner.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import SearchInvalid
from chaos.faults.base import Family, MemberKind
from chaos.faults.clock import ONLY_SKERRY, ONLY_SKERRY_HINT
from chaos.faults.network import DnsFault
from chaos.faults.parameters import as_duration, parse_seconds
from chaos.faults.registry import FAULTS, find_fault
from chaos.faults.schedules import SHORT_MS, Schedule, Scope, Timing, in_order
from chaos.faults.selectors import check_selector, is_sample, job_selector, parts_of, terms_of
from chaos.faults.steps import Step
from chaos.scenario.schema import Scenario
from chaos.search.masking import Masking
from chaos.search.sync_points import SyncPoints
from chaos.system.suites.recognition import suite_servers

DRAW_VERSION: Final = 2
"""Raise it when a search with the same options would run other schedules. Older searches then cannot be resumed."""
DURATION_MS_MIN: Final = 2000
DURATION_MS_MAX: Final = 1_800_000
"""A trial lasts up to 1.7 times as long, and no scenario may last more than an hour."""
FIRST_MS: Final = 500
"""In a long run no fault starts earlier, so that the load has written something that can be lost."""
SUITE_FIRST_MS: Final = 3000
"""`FIRST_MS` for a suite. It is later because, unlike clients, a suite's drivers start only with the load."""
FIRST_PERCENT_MAX: Final = 5
OVERRUN_MS: Final = 1000
"""How long a fault may outlast the scenario's duration, so that one which starts at its end meets some load."""
TAIL_PERCENT: Final = 20
"""A trial's load then goes on for this share of the duration, so that recovery is measured under load."""
GRAIN_MS: Final = 50
"""All times are multiples of this, so that schedules are easy to read."""
CUT_WEIGHT: Final = 4
"""How much more often a fault that cuts links is drawn than another. It has far more shapes to try."""
PROCESS_SHARE: Final = 1 / 3
"""The least share of process faults in the schedules for a system. There are only three kinds of them."""
DECLARED_SHARE: Final = 1 / 4
"""The least share of the user's own commands and updates."""
REDRAWS_MAX: Final = 12


class Limits(Struct, frozen=True):
    """What the user allows. Empty `faults` and `targets` mean the defaults."""

    faults: tuple[str, ...] = ()
    targets: tuple[str, ...] = ()
    faults_max: int = 4


def rounded_ms(milliseconds: float) -> int:
    """Round a time down to `GRAIN_MS`."""
    return int(milliseconds) // GRAIN_MS * GRAIN_MS


class Space:
    """Draw steps and schedules for a scenario.

    Attributes:
        window_ms: The scenario's own duration. A fault can start at any time in it.
        kinds: The faults that can be drawn.
        examples: One step with each of them.
        sync_points: The syncs at which a fault can be drawn.

    Raises:
        SkerryError: A limit is invalid, or the limits leave nothing to draw.
    """

    def __init__(self, scenario: Scenario, limits: Limits, backend: str) -> None:
        self._faults_max = limits.faults_max
        self.window_ms = rounded_ms(1000 * parse_seconds(scenario.duration, "duration"))
        if self.window_ms < DURATION_MS_MIN:
            raise SearchInvalid(f"{scenario.duration} is too short to search", hint='set duration = "10s" or more')
        if self.window_ms > DURATION_MS_MAX:
            raise SearchInvalid(f"{scenario.duration} is too long to search", hint='set duration = "30m" or less')
        self._scope = _scope_of(scenario, limits, backend, self.window_ms)
        self._has_system = scenario.system is not None
        self.has_suite = scenario.suite is not None
        self._masking = Masking(scenario)
        self.allows = self._scope.allows
        wanted = _wanted_kinds(limits, self._scope, has_system=self._has_system)
        # A fault is usable if one step can be drawn with it. The fixed seed gives every search the same kinds.
        examples = (self._scope.draw_step(Random(0), kind) for kind in wanted)  # noqa: S311  a dry run
        self.examples = tuple(step for step in examples if step is not None)
        self.kinds = tuple(str(step.fault) for step in self.examples)
        _check_usable(self.kinds, scenario, limits, backend)
        self.sync_points = SyncPoints(self._scope, self.kinds)

    def draw_trial(self, seed: int, trial: int) -> tuple[Schedule, int]:
        """Return the schedule and the run's seed for a trial, numbered from 0, of the search with this seed."""
        rng = Random(f"search:{seed}:{trial}")  # noqa: S311  deterministic on purpose
        # Consecutive seeds take turns among a suite's templates and checks.
        run_seed = seed % (1 << 31) + trial if self.has_suite else rng.randrange(1 << 31)
        at_sync = self.sync_points.draw(seed, trial)
        return (at_sync,) if at_sync else self.draw_schedule(rng), run_seed

    def duration_of(self, schedule: Schedule) -> str:
        """Return how long a trial with a schedule that was drawn runs. Without faults, that is the scenario's time."""
        if not schedule:
            return as_duration(self.window_ms)
        last_ms = self.sync_points.last_ms if schedule[0].on else self._scope.timing.last_ms
        return as_duration(last_ms + rounded_ms(self.window_ms * TAIL_PERCENT / 100))

    def draw_schedule(self, rng: Random) -> Schedule:
        """Draw timed faults. Most schedules have as many as allowed, because shrinking removes the needless ones."""
        count = max(1, self._faults_max - rng.choice((0, 0, 0, 1, 2)))
        steps: list[Step] = []
        for kind in rng.choices(self.kinds, self._weights(), k=count):
            if _destroys_data(kind) and any(_destroys_data(str(step.fault)) and step.workloads_only for step in steps):
                continue  # no system can be expected to survive the loss of several copies
            candidates = filter(None, (self._scope.draw_step(rng, kind) for _ in range(REDRAWS_MAX)))
            fresh = (step for step in candidates if not any(_repeats(step, other) for other in steps))
            if step := next((step for step in fresh if self._masking.is_useful([*steps, step])), None):
                steps.append(step)
        return in_order(steps) or self._scope.draw_schedule(rng, [rng.choice(self.kinds)])

    def _weights(self) -> list[float]:
        weights: dict[str, float] = {kind: CUT_WEIGHT if "cut" in FAULTS[kind].needs else 1 for kind in self.kinds}
        processes = [kind for kind in self.kinds if FAULTS[kind].group == "process"]
        if self._has_system and processes:
            others = sum(weights.values()) - len(processes)
            total = others * PROCESS_SHARE / (1 - PROCESS_SHARE)
            weights |= dict.fromkeys(processes, max(1, total / len(processes)))
        if declared := [kind for kind in self.kinds if FAULTS[kind].group == "admin"]:
            total = sum(weights.values()) * DECLARED_SHARE / (1 - DECLARED_SHARE)
            weights |= dict.fromkeys(declared, max(1, total / len(declared)))
        return list(weights.values())


def _scope_of(scenario: Scenario, limits: Limits, backend: str, window_ms: int) -> Scope:
    """Return where and when a search may inject faults."""
    first_ms = min(SUITE_FIRST_MS if scenario.suite else FIRST_MS, rounded_ms(window_ms * FIRST_PERCENT_MAX / 100))
    names, count = scenario.cluster.names, scenario.cluster.replicas
    return Scope(
        backend=backend,
        replicas=tuple(names[:count]),
        agents=tuple(names[count:]),
        families=tuple(_families(scenario, limits.targets)),
        with_disks=_with_disks(scenario, limits),
        # The system's own timeouts are unknown. So many faults are long, and overlap until any timeout expires.
        timing=Timing(
            first_ms=first_ms,
            starts_until_ms=window_ms,
            last_ms=window_ms + OVERRUN_MS,
            election_ms=SHORT_MS[1] // 2,
            lease_ms=window_ms,
            grain_ms=GRAIN_MS,
            short_share=0 if scenario.system else 0.2,
            overlap_share=0.3 if scenario.system else 0.6,
        ),
        is_unlimited=not limits.targets and scenario.system is None,
        keep_majority=scenario.keep_majority,
        keep_replica_data=backend != "sim" and not limits.faults,  # a default search needs no root or new cluster
        declared=tuple(step for step in scenario.at if step.search),
    )


def _wanted_kinds(limits: Limits, scope: Scope, *, has_system: bool) -> list[str]:
    """Return the faults that the user named, or else the default faults that can test something in this scenario."""
    if limits.faults:
        named = [find_fault(kind, "--fault").name for kind in dict.fromkeys(limits.faults)]
        clocks = [kind for kind in named if FAULTS[kind].group == "clock"]
        if has_system and clocks:
            raise SearchInvalid(f"{clocks[0]} cannot test a [system]: {ONLY_SKERRY}", hint=ONLY_SKERRY_HINT)
        return named
    kinds = [name for name, fault in FAULTS.items() if not fault.breaks_assumptions and not fault.is_self_directed]
    # Many systems look up a name only once, so these faults would touch nothing, and the trial would end as unknown.
    kinds = [kind for kind in kinds if not isinstance(FAULTS[kind], DnsFault)]
    if has_system:
        # Clock faults do not reach workloads. A single allocation has no links, because its clients run inside it.
        is_single = [(family.kind, len(family.members)) for family in scope.families] == [("allocation", 1)]
        useless_groups = ("clock", "network") if is_single else ("clock",)
        return [kind for kind in kinds if FAULTS[kind].group not in useless_groups]
    if scope.backend != "sim":
        # A replica's log is preallocated, so a short trial would not meet a full disk, and end as unknown.
        return [kind for kind in kinds if not FAULTS[kind].effect().disk_full]
    return kinds


def _check_usable(usable: Sequence[str], scenario: Scenario, limits: Limits, backend: str) -> None:
    """Raise SearchInvalid if no fault is usable, or if the user named one that is not."""
    unusable = next((kind for kind in limits.faults if kind not in usable), None)
    if unusable and FAULTS[unusable].group == "admin":
        hint = f'add `search = true` to a step with fault = "{unusable}"'
        raise SearchInvalid(f"the scenario offers no {unusable} to the search", hint=hint)
    if unusable or not usable:
        subject = f"{unusable} cannot" if unusable else "no fault can"
        conditions = " with these targets" if limits.targets else ""
        conditions += " while keeping a majority" if scenario.keep_majority else ""
        size = f"{scenario.cluster.replicas} replicas and {scenario.cluster.agents} agents"
        raise SearchInvalid(
            f"{subject} be used{conditions} on the {backend} backend, in a cluster of {size}",
            hint=f"`skerry chaos faults {unusable or 'KIND'}` shows what it needs",
        )


def _repeats(step: Step, other: Step) -> bool:
    """Return whether both are the same declared step. A second removal or upgrade would only fail."""
    return step.is_admin and replace(step, t=other.t, for_=other.for_) == other


def _destroys_data(kind: str) -> bool:
    return FAULTS[kind].on_disks and FAULTS[kind].breaks_assumptions


def _with_disks(scenario: Scenario, limits: Limits) -> tuple[Family, ...]:
    """Return the allocations for disk faults. By default those are the jobs that declare a volume for data, if any.

    These faults are drawn only on request. They need root, volumes or syncs, and a refused trial ends the search.
    """
    if scenario.system is None or not limits.faults:
        return ()
    stateful = [
        f"job:{job['name']}"
        for job in scenario.system.bundle(scenario.params).jobs
        if any("local" in volume or "emptyDir" in volume for volume in job.get("volumes", ()))
    ]
    return tuple(family for family in _families(scenario, limits.targets or stateful) if family.kind == "allocation")


def _families(scenario: Scenario, selectors: Sequence[str]) -> list[Family]:
    """Expand the ``--target`` selectors into single targets, grouped into replicas, agents and allocations.

    The default is the system's allocations, or all nodes if there is no system. A family without targets is left out.
    No cluster runs yet, so the members come from the scenario file, and each is written as a selector.
    """
    size = scenario.cluster
    jobs = scenario.system.bundle(scenario.params).jobs if scenario.system else []
    roles = scenario.system.roles if scenario.system else {}
    replicas = tuple(f"replica:{number + 1}" for number in range(size.replicas))
    agents = tuple(f"agent:{number + 1}" for number in range(size.agents))
    allocations = {job["name"]: [f"job:{job['name']}/{n}" for n in range(job.get("replicas", 1))] for job in jobs}
    node_targets = _node_targets(replicas, agents)

    if scenario.system and scenario.suite and not selectors:
        servers = suite_servers(scenario.system.bundle(scenario.params))
        selectors = [*(f"job:{job['name']}" for job in servers), *(f"role:{role}" for role in roles)]

    allowed: list[str] = []
    for selector in selectors or (["job:*"] if jobs else ["replicas", "agent:*"]):
        check_selector(selector, "--target")
        for part in parts_of(selector):
            # Expanding a term also validates it. Only a sample, such as `(job:a+job:b)/any`, can have several terms.
            expanded = [
                node_targets[term] if term in node_targets else _of_system(term, allocations, list(roles))
                for term in terms_of(part)
            ]
            # A sample stays whole, because its members are chosen when the fault is injected.
            allowed += [part] if is_sample(part) else expanded[0]

    all_allocations = [member for members in allocations.values() for member in members]
    families = [
        _family("replica", replicas, allowed, prefixes=("leader", "follower", "replica")),
        _family("agent", agents, allowed, prefixes=("agent:",)),
        _family("allocation", all_allocations, allowed, prefixes=("job:", "role:")),
    ]
    targeted = [family for family in families if family.targets or family.roles]
    if not targeted:
        raise SearchInvalid("the targets match nothing in the scenario", hint="check its [cluster] table")
    return targeted


def _node_targets(replicas: Sequence[str], agents: Sequence[str]) -> dict[str, Sequence[str]]:
    """Map each term that selects nodes to the targets that it allows."""
    return {
        "replicas": (*replicas, "leader"),
        "replica:*": (*replicas, "leader"),
        "agent:*": agents,
        "leader": ("leader",),
        **({"follower": ("follower",), "followers": ("follower",)} if len(replicas) > 1 else {}),
        **{selector: (selector,) for selector in (*replicas, *agents)},
        # A node may also be given by its ID: `replica:n1` is `replica:1`.
        **{selector.replace(":", ":n"): (selector,) for selector in replicas},
        **{selector.replace(":", ":a"): (selector,) for selector in agents},
    }


def _family(kind: MemberKind, members: Sequence[str], allowed: Sequence[str], *, prefixes: tuple[str, ...]) -> Family:
    """Build a family from the allowed targets that begin with one of `prefixes`."""
    of_kind = [target for target in dict.fromkeys(allowed) if terms_of(target)[0].startswith(prefixes)]
    return Family(
        kind=kind,
        members=tuple(members),
        targets=tuple(member for member in members if member in allowed),
        roles=tuple(target for target in of_kind if target not in members),
    )


def _of_system(term: str, allocations: dict[str, list[str]], roles: Sequence[str]) -> list[str]:
    """Return the targets that a term stands for. Raise SearchInvalid unless it selects allocations of the system."""
    selector = job_selector(term)
    if selector and term.count(":") == 1 and selector.role in ("", *roles):
        jobs = selector.among(allocations)
        members = [member for job in jobs for member in allocations[job]]
        members = [member for member in members if selector.index in ("", member.rpartition("/")[2])]
        if members and (selector.role or selector.node):
            return [term]
        # Which job has a role is only known at run time, so a role is a target only if all jobs are.
        if members and not selector.index and len(jobs) == len(allocations):
            return [*members, *(f"job:{jobs[0]}/{role}" if len(jobs) == 1 else f"role:{role}" for role in roles)]
        if members:
            return members
    raise SearchInvalid(
        f"--target {term} is not a target in this scenario",
        hint="use replicas, leader, followers, replica:N, agent:*, agent:N, or a job, allocation or role of [system]",
    )
