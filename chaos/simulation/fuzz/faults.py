"""Choose the faults of a seed. `chaos.faults.schedules` draws their targets, values and times.

Each seed uses only a few kinds (swarm testing), and some seeds add faults that aim at rare situations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from chaos.faults.base import Family
from chaos.faults.parameters import as_duration
from chaos.faults.registry import FAULTS
from chaos.faults.schedules import Schedule, Scope, Timing, in_order
from chaos.faults.steps import Step
from chaos.simulation.profile import Profile, stream

QUIET_MS: Final = 2_000
"""No fault starts before this time, so that the cluster can elect a leader."""
FAULTS_MIN: Final = 3
FAULTS_MAX: Final = 9
ADD_MEMBER_ONE_IN: Final = 8
"""One seed in this many adds a replica. More would slow campaigns down."""
LEADER_ISOLATION_PERCENT: Final = {"isolate": 18, "kill-successor": 10, "interrupt-transfer": 12}
"""Percentages of seeds that isolate the leader in addition to their other faults, to make logs diverge."""
ADD_MEMBER_DELAY_MS: Final = 100
"""Delay from isolating the leader to adding a replica, so that the leader may accept a change it cannot commit."""
WINDOW_PERCENT: Final = 60
"""Percentage of seeds that aim one more fault at narrow windows."""
WRONG_CLOCK_PERCENT: Final = 20
"""Percentage of seeds in which one replica's clock is so wrong that the others must overrule it."""
WRONG_CLOCK_MS: Final = (600_000, 4 * 3_600_000, 400 * 86_400_000)
SEPARATE_GROUPS: Final = ("members", "leaders", "windows")
"""Fault groups that are drawn separately from the others."""


def selector_of(machine: str) -> str:
    """Return the selector of a simulated machine, such as ``n1`` or ``a1``, or of the role ``leader``."""
    return machine if machine == "leader" else f"{'agent' if machine.startswith('a') else 'replica'}:{machine}"


def step_on(kind: str, at_ms: int, for_ms: int, *groups: Sequence[str]) -> Step:
    """Return a step without values whose target is one group of machines, or that splits several groups."""
    step = Step(as_duration(at_ms), fault=kind, for_=as_duration(for_ms))
    selectors = tuple("+".join(map(selector_of, group)) for group in groups)
    return replace(step, groups=selectors) if len(groups) > 1 else replace(step, target=selectors[0])


def named_in(step: Step) -> list[str]:
    """Return the machines, and the roles such as ``leader``, that a step names."""
    selectors = step.selectors or [step.definition.implied_target or ""]
    return [part.rpartition(":")[2] for selector in selectors for part in selector.split("+")]


def scope_of(profile: Profile) -> Scope:
    """Return the machines and the times that the faults of a profile may use."""
    replicas, agents = (tuple(map(selector_of, names)) for names in (profile.replica_names, profile.agent_names))
    return Scope(
        backend="sim",
        replicas=profile.replica_names,
        agents=profile.agent_names,
        families=(Family("replica", replicas, replicas, ("leader",)), Family("agent", agents, agents)),
        timing=Timing(
            first_ms=QUIET_MS,
            last_ms=profile.safety_ms,
            election_ms=profile.raft.election_timeout_ms,
            lease_ms=profile.lease.duration_ms,
        ),
    )


def draw_faults(profile: Profile) -> Schedule:
    """Draw the fault schedule for the profile's seed from a random subset of the kinds, sorted by start time."""
    rng, scope = stream(profile.seed, "faults"), scope_of(profile)
    simulated = (fault for fault in FAULTS.values() if "sim" in fault.backends)
    candidates = [fault.name for fault in simulated if fault.group not in SEPARATE_GROUPS]
    # Beside other faults, a replica that has forgotten entries or votes can break any Raft.
    candidates.remove("revert-disk")
    chosen = [kind for kind in rng.sample(candidates, rng.randint(2, 6)) if scope.draw_step(rng, kind)]
    count = rng.randint(FAULTS_MIN, FAULTS_MAX)
    kinds = chosen[:count] + rng.choices(chosen, k=count - len(chosen))
    if rng.randrange(100) < WINDOW_PERCENT:
        kinds.append(rng.choice([name for name, fault in FAULTS.items() if fault.group == "windows"]))
    steps = [*scope.draw_schedule(rng, kinds), *_consensus_faults(profile, scope)]
    if rng.randrange(100) < WRONG_CLOCK_PERCENT and all(FAULTS[kind].group != "clock" for kind in kinds):
        times, target = scope.timing.draw(rng, "most"), selector_of(rng.choice(("leader", *profile.replica_names)))
        offset = rng.choice("-+") + as_duration(rng.choice(WRONG_CLOCK_MS))
        steps.append(Step(times["t"], fault="clock-offset", for_=times["for"], target=target, offset=offset))
    return make_survivable(in_order(steps), profile)


def _consensus_faults(profile: Profile, scope: Scope) -> list[Step]:
    """Maybe isolate the leader, and maybe add a replica."""
    rng, percentages = stream(profile.seed, "consensus"), list(LEADER_ISOLATION_PERCENT.values())
    steps: list[Step] = []
    if rng.randrange(100) < sum(percentages):
        only_leader = replace(scope, families=(replace(scope.families[0], targets=()),))
        steps += only_leader.draw_schedule(rng, rng.choices(list(LEADER_ISOLATION_PERCENT), percentages))
    if rng.randrange(ADD_MEMBER_ONE_IN) == 0:
        (added,) = scope.draw_schedule(rng, ["add-member"])
        at_ms = steps[0].at_ms + ADD_MEMBER_DELAY_MS if steps else added.at_ms
        for_ms = min(added.for_ms, profile.safety_ms - at_ms)
        steps.append(replace(added, t=as_duration(at_ms), for_=as_duration(for_ms)))
    return steps


def window_settings(steps: Schedule, profile: Profile) -> dict[str, int]:
    """Return the settings that make replicas write and install snapshots often, if a fault waits for that."""
    if any(step.fault == "power-mid-write" and named_in(step)[0] in profile.replica_names for step in steps):
        return {"raft.snapshot_entries": 16, "raft.snapshot_catchup_entries": 0}
    return {}


def make_survivable(steps: Schedule, profile: Profile) -> Schedule:
    """Replace faults that no correct cluster could survive with milder ones.

    Only a minority of replicas may lose synced data, once each. Further such faults become power losses. If lease reads
    are enabled, excessive clock drift on a replica becomes a wall clock step.
    """
    allowed = (len(profile.voter_names) - 1) // 2
    kept: list[Step] = []
    for step in steps:
        victims, drift_ppm = replicas_losing_data((*kept, step)), step.definition.effect().clock_drift_ppm
        if len(victims) > min(allowed, len(set(victims))):
            step = Step(step.t, fault="power", for_=step.for_, target=step.target)
        elif drift_ppm and profile.raft.read_lease_ms and named_in(step)[0] in profile.replica_names:
            step = Step(
                step.t, fault="clock-offset", for_=step.for_, target=step.target, offset=f"{drift_ppm // 100}ms"
            )
        kept.append(step)
    return tuple(kept)


def replicas_losing_data(steps: Schedule) -> tuple[str, ...]:
    """Return the replicas that lose synced data in this schedule."""
    destructive = [step for step in steps if step.definition.needs & {"wipe", "flip_bit"}]
    return tuple(named_in(step)[0] for step in destructive if step.definition.acts_on == "replica")
