"""The test plan: everything that a seed decides, as one value that can be saved as JSON, shrunk and replayed."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from chaos.sim.swarm.errands import BackupRequest, NodeLoss, Watch, draw_backup, draw_node_loss, draw_watch
from chaos.sim.swarm.kinds import Fault
from chaos.sim.swarm.load import Call, draw_load
from chaos.sim.swarm.lock_load import LockUse, draw_locks
from chaos.sim.swarm.profile import Policy, Profile, Transport, draw_profile, stream
from chaos.sim.swarm.schedule import draw_faults, replicas_losing_data
from chaos.sim.swarm.vigil_load import FailoverProbe, draw_failover_probes

Frozen = Literal["off", "cut", "paused", "left"]
_FROZEN: Final[tuple[Frozen, ...]] = ("off", "cut", "paused", "left")
SUCCESSOR_PERCENT: Final = 20
"""Percentage of seeds that end with a leadership transfer to a specific replica."""


class Plan(Struct, frozen=True):
    """The cluster, faults and workloads of one run.

    `core` names the replicas and agents that are healed first. `rest` gives the state of each other machine during that
    phase: ``off`` (no power), ``cut`` (isolated), ``paused`` or ``left`` (keeps its faults).
    """

    profile: Profile
    faults: tuple[Fault, ...]
    load: tuple[Call, ...]
    core: tuple[str, ...]
    rest: tuple[tuple[str, Frozen], ...]
    locks: tuple[LockUse, ...] = ()
    failover_probes: tuple[FailoverProbe, ...] = ()
    successor: str = ""
    """The replica to transfer leadership to after everything is healed, or "" for no transfer."""
    node_loss: NodeLoss | None = None
    watch: Watch | None = None
    backup: BackupRequest | None = None

    @property
    def surviving_agents(self) -> tuple[str, ...]:
        """The agents that are not permanently lost."""
        return tuple(name for name in self.profile.agent_names if self.node_loss is None or name != self.node_loss.node)

    @property
    def seed(self) -> int:
        """The seed that this plan was drawn from."""
        return self.profile.seed

    def with_faults(self, faults: tuple[Fault, ...]) -> Plan:
        """Return a copy with a different fault schedule."""
        return msgspec.structs.replace(self, faults=faults)

    def with_policy(self, policy: Policy) -> Plan:
        """Return a copy with a different task scheduling policy."""
        return msgspec.structs.replace(self, profile=msgspec.structs.replace(self.profile, policy=policy))


def draw_plan(seed: int, transport: Transport | None = None) -> Plan:
    """Draw the plan for a seed."""
    profile = draw_profile(seed, transport)
    faults = draw_faults(profile)
    core = draw_core(profile, faults)
    return Plan(
        profile,
        faults,
        draw_load(profile),
        core,
        draw_rest(profile, core),
        draw_locks(profile),
        draw_failover_probes(profile, faults),
        draw_successor(profile),
        draw_node_loss(profile),
        draw_watch(profile),
        draw_backup(profile),
    )


def draw_core(profile: Profile, faults: tuple[Fault, ...]) -> tuple[str, ...]:
    """Draw a majority of the replicas and at least half of the agents.

    Replicas that lose their disk cannot vote until they rejoin, so they are excluded. `make_survivable` leaves enough
    others.
    """
    rng = stream(profile.seed, "core")
    lost = replicas_losing_data(faults)
    intact = [name for name in profile.replica_names if name not in lost]
    majority = len(profile.replicas) // 2 + 1
    replicas = rng.sample(intact, rng.randint(majority, len(intact)))
    agents = rng.sample(profile.agent_names, rng.randint((len(profile.agents) + 1) // 2, len(profile.agents)))
    return (*sorted(replicas), *sorted(agents))


def draw_rest(profile: Profile, core: tuple[str, ...]) -> tuple[tuple[str, Frozen], ...]:
    """Draw the state of each machine outside the core during the recovery phase."""
    rng = stream(profile.seed, "rest")
    machines = (*profile.replica_names, *profile.agent_names)
    return tuple((name, rng.choice(_FROZEN)) for name in machines if name not in core)


def draw_successor(profile: Profile) -> str:
    """Maybe pick a replica for the final leadership transfer."""
    rng = stream(profile.seed, "successor")
    return rng.choice(profile.replica_names) if rng.randrange(100) < SUCCESSOR_PERCENT else ""


def plan_to_builtins(plan: Plan) -> dict[str, Any]:
    """Convert a plan to JSON-compatible data."""
    built: dict[str, Any] = msgspec.to_builtins(plan)
    return built


def plan_from_builtins(value: Any) -> Plan:
    """Convert JSON-compatible data to a plan. Raises msgspec.ValidationError."""
    return msgspec.convert(value, Plan)
