"""Choose the kind of plan that a seed runs: random faults, a full cluster, an outage of all nodes, or bad releases."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from chaos.faults.parameters import as_duration
from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.workloads.full_cluster import SETTLED_MS, draw_full_load, draw_outage_load, with_equal_nodes
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.fuzz.workloads.releases import ReleaseLoad
from chaos.simulation.profile import Profile, Transport, draw_profile, stream

FULL_CLUSTER_PERCENT: Final = 14
OUTAGE_PERCENT: Final = 6
RELEASES_PERCENT: Final = 15
ACTS_LARGE_PERCENT: Final = 30
"""Percentage of the seeds of every kind that set `Plan.acts_large`."""


def plan_of_seed(seed: int, transport: Transport | None = None, available: bool | None = None) -> Plan:
    """Return the plan that `skerry sim` runs for a seed. With `available`, it is always one with random faults."""
    acts_large = stream(seed, "acts large").randrange(100) < ACTS_LARGE_PERCENT
    return replace(_draw_any_kind(seed, transport, available), acts_large=acts_large)


def _draw_any_kind(seed: int, transport: Transport | None, available: bool | None) -> Plan:
    percentile = stream(seed, "kind of plan").randrange(100)
    if available or percentile >= FULL_CLUSTER_PERCENT + OUTAGE_PERCENT + RELEASES_PERCENT:
        return draw_plan(seed, transport, available)
    if percentile >= FULL_CLUSTER_PERCENT + OUTAGE_PERCENT:
        return draw_releases(seed, transport)
    draw = draw_full_cluster if percentile < FULL_CLUSTER_PERCENT else draw_outage
    return draw(seed, transport)


def draw_full_cluster(seed: int, transport: Transport | None = None) -> Plan:
    """Draw a plan with a full cluster, a queue and updates, but no faults."""
    profile = with_equal_nodes(draw_profile(seed, transport), 4)
    return _plan(profile, (), draw_full_load(stream(seed, "full cluster"), profile))


def draw_outage(seed: int, transport: Transport | None = None) -> Plan:
    """Draw a plan in which all nodes lose the replicas for longer than their leases. One node may lose them earlier."""
    rng = stream(seed, "outage")
    # With more than three silent nodes, the leader would declare none of them lost for a minute.
    profile = with_equal_nodes(draw_profile(seed, transport), rng.randint(2, 3))
    lease_ms = profile.lease.duration_ms
    at_ms, for_ms = SETTLED_MS + rng.randrange(3_000), lease_ms + rng.randint(2_000, 8_000)
    faults = []
    if rng.random() < 0.4:  # its work may be placed on a node that never hears of it
        lead_ms = rng.randint(lease_ms // 2, lease_ms)
        faults.append(step_on("isolate", at_ms, lead_ms + for_ms, [rng.choice(profile.agent_names)]))
        at_ms += lead_ms
    faults.append(Step(as_duration(at_ms), fault="isolate-agents", for_=as_duration(for_ms)))
    return _plan(profile, tuple(faults), draw_outage_load(rng, profile))


def draw_releases(seed: int, transport: Transport | None = None) -> Plan:
    """Draw a plan in which services get good and broken releases, amid ordinary events."""
    profile = with_equal_nodes(draw_profile(seed, transport), 4)
    load = ReleaseLoad(stream(seed, "releases"), profile)
    machines = (*profile.replica_names, *profile.agent_names)
    faults, calls, mishaps = tuple(load.faults), tuple(load.calls), tuple(load.mishaps)
    return Plan(profile, faults, calls, core=machines, rest=(), has_releases=True, mishaps=mishaps)


def _plan(profile: Profile, faults: tuple[Step, ...], load: tuple[Call, ...]) -> Plan:
    machines = (*profile.replica_names, *profile.agent_names)
    return Plan(profile, faults, load, core=machines, rest=(), has_simple_jobs=True)
