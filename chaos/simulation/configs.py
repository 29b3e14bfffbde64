"""Build the production configuration of simulated replicas and agents from a profile."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from agents.settings import AgentSettings, settings_from
from chaos.simulation.profile import FPGA, LeaseProfile, NodeProfile, Profile
from cluster.config.loader import load
from cluster.config.settings import (
    ClusterSection,
    Config,
    LeaseSection,
    LinksSection,
    RaftSection,
    ReplicaSection,
    RetentionSection,
    SecuritySection,
    TraceSection,
)
from cluster.identity.principal import node_token
from scheduler.model.agent_protocol import SPARSE_RENEWALS_PER_LEASE
from scheduler.model.types import NO_CPUS, NO_GPUS, Cpus, Gpus, parse_taint
from scheduler.state.apply.jobs import gc

PEER_PORT: Final = 7100
API_PORT: Final = 7200
LINK_TOKEN: Final = "simulated-link-token"  # noqa: S105  not a real secret
API_TOKEN: Final = "simulated-api-token"  # noqa: S105
SECRETS_KEY: Final = b"5e" * 32
DATA: Final = "/data"
TRACE: Final = "/trace"
HEARTBEAT_SAMPLE: Final = 20
DIGEST_EVERY: Final = 64
PING_MS: Final = 1_000
"""Rare pings save time in a star. A ring or mesh keeps the production interval, because its routes depend on it."""
USAGE_MS: Final = 5_000
REBALANCED_USAGE_MS: Final = 400


def peer_address(name: str) -> str:
    """Return the address at which peers and agents reach a replica."""
    return f"{name}:{PEER_PORT}"


def api_address(name: str) -> str:
    """Return a replica's API address."""
    return f"{name}:{API_PORT}"


def replica_config(profile: Profile, name: str) -> Config:
    """Return a replica's configuration. A replica that is not in the profile joins the existing cluster."""
    raft, initial_members = profile.raft, profile.replica_names
    return Config(
        cluster=ClusterSection(name="sim"),
        replica=ReplicaSection(
            id=name,
            data_dir=DATA,
            listen_links=peer_address(name),
            listen_api=api_address(name),
            peers={peer: peer_address(peer) for peer in dict.fromkeys((*initial_members, name))},
            observers=profile.observers,
            join=() if name in initial_members else (api_address(initial_members[0]),),
        ),
        raft=RaftSection(
            election_timeout_ms=raft.election_timeout_ms,
            max_inflight_messages=raft.max_inflight_messages,
            read_lease_ms=raft.read_lease_ms,
            snapshot_entries=raft.snapshot_entries,
            snapshot_chunk_bytes=raft.snapshot_chunk_bytes,
            snapshot_catchup_entries=raft.snapshot_catchup_entries,
            segment_bytes=raft.segment_bytes,
            digest_every=DIGEST_EVERY,
        ),
        lease=_lease_section(profile.lease),
        security=SecuritySection(link_token=LINK_TOKEN, api_token=API_TOKEN, audit_bytes_max=0),
        retention=RetentionSection(finished_jobs_s=gc.FINISHED_KEPT_MS // 1000),  # a knob may have changed it
        trace=TraceSection(dir=TRACE, heartbeat_sample=HEARTBEAT_SAMPLE),
        links=LinksSection(ping_ms=PING_MS) if profile.topology == "star" else LinksSection(topology=profile.topology),
    )


def _lease_section(lease: LeaseProfile) -> LeaseSection:
    section = LeaseSection(duration_ms=lease.duration_ms, drift_ppm=lease.drift_ppm, fence_margin_ms=lease.delta_ms)
    if not lease.scaled:
        return section
    base_ms = lease.duration_ms // 3
    # Two nodes get the profile's duration, and four also get sparse heartbeats.
    rate = max(1, 4 * SPARSE_RENEWALS_PER_LEASE * 1000 // lease.duration_ms)
    return replace(section, duration_ms=base_ms, duration_max_ms=lease.duration_ms, renewals_per_s=rate)


def agent_settings(profile: Profile, name: str) -> AgentSettings:
    """Return an agent's settings. The replica list is rotated so that agents connect to different replicas."""
    number = profile.agent_names.index(name)
    node = profile.nodes[number]
    offset = number % len(profile.replica_names)
    order = (*profile.replica_names[offset:], *profile.replica_names[:offset])
    return AgentSettings(
        node=name,
        directory=Path(DATA),
        cluster="sim",
        replicas=tuple(peer_address(replica) for replica in order),
        token=node_token(LINK_TOKEN, name, (node.pool,)),
        address=f"machine{number // 2}",  # pairs of agents share an address, and so their dynamic ports
        pool=node.pool,
        cpu_millicores=node.cpu_millicores,
        memory_bytes=node.memory_bytes,
        pids=4_096,
        storage_bytes=1 << 40,
        gpus=Gpus(node.gpus, "sim", _gpu_places(node)) if node.gpus else NO_GPUS,
        cpus=_cpus(node),
        extended={FPGA: node.fpgas} if node.fpgas else {},
        labels=node.labels,
        taints=tuple(parse_taint(text) for text in node.taints),
        cgroups="v2",
        heartbeat_s=profile.lease.heartbeat_ms / 1000,
        usage_s=(REBALANCED_USAGE_MS if profile.rebalances else USAGE_MS) / 1000,
        trace_directory=Path(TRACE),
        heartbeat_sample=HEARTBEAT_SAMPLE,
    )


def override_config(config: Config, settings: Mapping[str, str]) -> Config:
    """Apply settings, given as on the command line, to a replica's configuration."""
    if settings.get("links.topology", "star") != "star":
        config = replace(config, links=LinksSection())  # see `PING_MS`
    for key, text in settings.items():
        section, _, name = key.partition(".")
        value = getattr(getattr(load(None, {}, {key: text}).config, section), name)
        config = replace(config, **{section: replace(getattr(config, section), **{name: value})})
    return config


def override_agent(agent: AgentSettings, settings: Mapping[str, str]) -> AgentSettings:
    """Apply settings, given as on the command line, to an agent's settings."""
    if not settings:
        return agent
    required = {"agent.id": agent.node, "agent.data_dir": DATA, "agent.replicas": agent.replicas}
    required |= {"security.node_token": agent.token, "security.allow_clear_text": "true"}
    default, changed = (
        asdict(settings_from(load(None, {}, required | dict(overrides)))) for overrides in ({}, settings)
    )
    agent = replace(agent, **{name: value for name, value in changed.items() if value != default[name]})
    return replace(agent, token=node_token(LINK_TOKEN, agent.node, (agent.pool,)))


def _gpu_places(node: NodeProfile) -> tuple[tuple[int, int], ...]:
    """Return (NUMA node, PCIe switch) for each GPU of a node with a topology policy."""
    return tuple((device % 2, device) for device in range(node.gpus)) if node.topology_policy else ()


def _cpus(node: NodeProfile) -> Cpus:
    """Return the CPUs that a node can assign exclusively, in two NUMA nodes. CPU 0 is reserved."""
    if not node.topology_policy:
        return NO_CPUS
    cores = [(cpu % 2, (cpu,)) for cpu in range(1, node.cpu_millicores // 1000 + 1)]
    memory_bytes = [node.numa_memory_bytes] * 2 if node.numa_memory_bytes and node.topology_policy != "none" else []
    return msgspec.convert((cores, node.topology_policy, memory_bytes), Cpus)
