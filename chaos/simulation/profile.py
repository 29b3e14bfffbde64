"""The profile of a simulated cluster (size, latencies, clocks, Raft and lease settings), and drawing one from a seed.

Each group of decisions has its own named RNG stream, so changing one group does not affect the others. Leases, log
segments and snapshot intervals are small, so that a lot happens in 30 seconds of virtual time.
"""

from __future__ import annotations

from random import Random
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster.config.settings import Topology

Transport = Literal["direct", "http"]
Policy = Literal["fifo", "random", "pct"]

REBALANCING_PERCENT: Final = 20
"""Percentage of seeds that balance or consolidate the default pool."""
HTTP_ONE_IN: Final = 20
"""One seed in each aligned block of this size uses aiohttp instead of the direct transport."""
REPLICAS: Final = (*[3] * 12, 4, 5)
OBSERVERS_PERCENT: Final = 12
"""Percentage of the seeds with three voters that also have `OBSERVERS`. The leader may then give up its shard."""
OBSERVERS: Final = ("n4", "n5")
TOPOLOGIES: Final[tuple[Topology, ...]] = ("star",) * 17 + ("ring", "mesh", "mesh")
AGENTS: Final = (*[4] * 10, 5, 6)
ZONES: Final = ("east", "west")
SPECIAL_TAINT: Final = "special=yes:NoSchedule"
EVICTING_TAINT: Final = "leave=now:NoExecute"
OTHER_POOL: Final = "batch"
OTHER_POOL_PERCENT: Final = 15
"""Percentage of nodes, other than the first two, that are in a second pool."""
FPGA: Final = "example.com/fpga"
DEVICES_PERCENT: Final = 25
"""Percentage of seeds with GPUs and an extended resource on some nodes."""
STATIC_CPUS_PERCENT: Final = 25
"""Percentage of seeds in which most nodes have the static CPU policy."""
MIB: Final = 1 << 20


class Range(Struct, frozen=True, array_like=True):
    """An inclusive range to draw from uniformly."""

    low: int
    high: int


class ClockProfile(Struct, frozen=True):
    """A machine's initial wall clock offset and clock drift."""

    offset_ms: int
    rate_ppm: int


class MachineProfile(Struct, frozen=True):
    """One machine. With `torn`, a power loss keeps a random part of the unsynced writes."""

    name: str
    clock: ClockProfile
    sync_us: Range
    torn: bool


class NodeProfile(Struct, frozen=True):
    """A worker node's capacity, labels, taints and pool."""

    cpu_millicores: int
    memory_bytes: int
    labels: dict[str, str]
    taints: tuple[str, ...]
    pool: str = "default"
    gpus: int = 0
    fpgas: int = 0
    """The amount of the extended resource `FPGA`."""
    topology_policy: str = ""
    """If set, the node has the static CPU policy and two NUMA nodes."""
    numa_memory_bytes: int = 0
    """The memory of each of them. With 0, the agent reports none."""


class RaftProfile(Struct, frozen=True):
    """Raft settings. Segments are far smaller than any user's, so that a short log has many of them."""

    election_timeout_ms: int
    snapshot_entries: int
    snapshot_catchup_entries: int
    segment_bytes: int
    snapshot_chunk_bytes: int
    max_inflight_messages: int
    read_lease_ms: int = 0


class LeaseProfile(Struct, frozen=True):
    """Node lease settings."""

    duration_ms: int
    drift_ppm: int
    delta_ms: int
    heartbeat_ms: int
    scaled: bool = False
    """Whether leases grow with the number of nodes, from a third of `duration_ms` up to all of it."""


class Profile(Struct, frozen=True):
    """The machines and settings of one simulated cluster."""

    seed: int
    transport: Transport
    policy: Policy
    replicas: tuple[MachineProfile, ...]
    agents: tuple[MachineProfile, ...]
    nodes: tuple[NodeProfile, ...]
    """One for each of `agents`."""
    raft: RaftProfile
    lease: LeaseProfile
    latency_us: Range
    loss_permille: int
    """Baseline segment loss on every link, without any fault."""
    safety_ms: int
    """The duration of the safety phase, in which faults are injected."""
    topology: Topology = "star"
    rebalances: bool = False
    """Whether the default pool is balanced or consolidated. Agents then sample usage more often."""
    observers: tuple[str, ...] = ()
    """The names of the `replicas` that do not vote."""

    @property
    def voter_names(self) -> tuple[str, ...]:
        """The names of the replicas that vote."""
        return tuple(name for name in self.replica_names if name not in self.observers)

    @property
    def replica_names(self) -> tuple[str, ...]:
        """The replica names: ``n1``, ``n2`` and so on."""
        return tuple(machine.name for machine in self.replicas)

    @property
    def agent_names(self) -> tuple[str, ...]:
        """The agent names: ``a1``, ``a2`` and so on."""
        return tuple(machine.name for machine in self.agents)


def stream(seed: int, name: str) -> Random:
    """Return an independent RNG derived from the seed and `name`. It does not depend on PYTHONHASHSEED."""
    return Random(f"skerry:{seed}:{name}")  # noqa: S311  reproducible on purpose


def draw_profile(seed: int, transport: Transport | None = None) -> Profile:
    """Draw the profile for a seed. `transport` overrides the drawn transport."""
    row, number = divmod(seed, HTTP_ONE_IN)
    drawn: Transport = "http" if stream(row, "transport").randrange(HTTP_ONE_IN) == number else "direct"
    sizes = stream(seed, "sizes")
    voters = sizes.choice(REPLICAS)
    observers = OBSERVERS if voters == 3 and stream(seed, "with observers").randrange(100) < OBSERVERS_PERCENT else ()
    agents = sizes.choice(AGENTS)
    raft, lease = _raft(stream(seed, "raft"), stream(seed, "reads")), _lease(stream(seed, "lease"))
    network = stream(seed, "network")
    slow = network.random() < 0.25
    return Profile(
        seed=seed,
        transport=transport or drawn,
        policy=stream(seed, "policy").choice(("fifo", "random", "random", "pct")),
        replicas=_machines(stream(seed, "replicas"), "n", voters + len(observers), lease),
        agents=_machines(stream(seed, "agents"), "a", agents, lease),
        nodes=_assign_cpu_policies(
            stream(seed, "cpus"),
            _assign_devices(
                stream(seed, "devices"), _assign_pools(stream(seed, "pools"), _nodes(stream(seed, "nodes"), agents))
            ),
        ),
        raft=raft,
        lease=lease,
        latency_us=Range(5_000, 30_000) if slow else Range(200, 200 + network.randrange(3_000)),
        loss_permille=network.choice((0, 0, 0, 2, 10)),
        safety_ms=stream(seed, "length").randint(13_200, 14_800),
        topology=stream(seed, "topology").choice(TOPOLOGIES),
        rebalances=stream(seed, "rebalanced").randrange(100) < REBALANCING_PERCENT,
        observers=observers,
    )


def _machines(rng: Random, letter: str, count: int, lease: LeaseProfile) -> tuple[MachineProfile, ...]:
    """Draw machines whose clocks drift apart by no more than the lease settings allow."""
    half = lease.drift_ppm // 2
    return tuple(
        MachineProfile(
            name=f"{letter}{number}",
            clock=ClockProfile(offset_ms=rng.choice((0, 0, rng.randint(-500, 500))), rate_ppm=rng.randint(-half, half)),
            sync_us=Range(100, rng.choice((400, 2_000, 8_000))),
            torn=rng.random() < 0.5,
        )
        for number in range(1, count + 1)
    )


def _nodes(rng: Random, count: int) -> tuple[NodeProfile, ...]:
    """Draw nodes. The first two are never tainted, so that unconstrained jobs can always be placed."""
    shapes = []
    for number in range(count):
        special = number >= 2 and rng.random() < 0.3
        shapes.append(
            NodeProfile(
                cpu_millicores=rng.choice((2_000, 4_000, 8_000)),
                memory_bytes=rng.choice((2, 4, 8)) * 1024 * MIB,
                labels={"zone": ZONES[number % len(ZONES)]},
                taints=(SPECIAL_TAINT,) if special else (),
            )
        )
    return tuple(shapes)


def _assign_pools(rng: Random, nodes: tuple[NodeProfile, ...]) -> tuple[NodeProfile, ...]:
    """Maybe move some nodes, other than the first two, to a second pool."""
    others = [number >= 2 and rng.randrange(100) < OTHER_POOL_PERCENT for number in range(len(nodes))]
    return tuple(replace(node, pool=OTHER_POOL) if other else node for node, other in zip(nodes, others, strict=True))


def _assign_devices(rng: Random, nodes: tuple[NodeProfile, ...]) -> tuple[NodeProfile, ...]:
    """Maybe give some nodes devices, fewer than the workload requests."""
    if rng.randrange(100) >= DEVICES_PERCENT:
        return nodes
    return tuple(replace(node, gpus=rng.choice((0, 1, 2)), fpgas=rng.choice((0, 1, 3))) for node in nodes)


def _assign_cpu_policies(rng: Random, nodes: tuple[NodeProfile, ...]) -> tuple[NodeProfile, ...]:
    """Maybe give most nodes the static CPU policy."""
    if rng.randrange(100) >= STATIC_CPUS_PERCENT:
        return nodes
    policies = ("", "none", "best-effort", "restricted", "single-numa-node")
    nodes = tuple(replace(node, topology_policy=rng.choice(policies)) for node in nodes)
    # Enough for one or two of the workload's jobs with exclusive CPUs, so that memory runs out before the CPUs do.
    return tuple(replace(node, numa_memory_bytes=rng.choice((0, 24, 24, 40)) << 20) for node in nodes)


def _raft(rng: Random, reads: Random) -> RaftProfile:
    return RaftProfile(
        read_lease_ms=reads.choice((0, 0, 0, 1_500, 6_000)),
        election_timeout_ms=rng.choice((800, 1_200, 1_600, 2_400)),
        snapshot_entries=rng.choice((48, 96, 192, 50_000)),
        snapshot_catchup_entries=rng.choice((0, 8, 32)),
        segment_bytes=rng.choice((1 << 13, 1 << 16)),
        snapshot_chunk_bytes=rng.choice((1 << 10, 1 << 12, 256 << 10)),
        max_inflight_messages=rng.choice((1, 4, 8)),
    )


def _lease(rng: Random) -> LeaseProfile:
    duration_ms = rng.choice((2_500, 3_500, 4_500, 6_000))
    return LeaseProfile(
        duration_ms=duration_ms,
        drift_ppm=rng.choice((1_000, 10_000)),
        delta_ms=rng.choice((200, 500)),
        heartbeat_ms=duration_ms // 3,
        scaled=rng.randrange(3) == 0,
    )
