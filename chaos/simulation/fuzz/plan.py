"""The test plan: everything that a seed decides, as one value that can be saved as JSON, shrunk and replayed."""

from __future__ import annotations

from random import Random
from typing import Final, Literal

import msgspec
from msgspec import Struct

from chaos.faults.schedules import in_order
from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import draw_faults, named_in, replicas_losing_data, step_on, window_settings
from chaos.simulation.fuzz.gray_failures import Impairment, SharedStall, draw_half_broken, draw_shared_stall
from chaos.simulation.fuzz.knobs import OVERRIDE_PROBABILITY
from chaos.simulation.fuzz.splits import AvailableLoad, draw_available, has_available_jobs
from chaos.simulation.fuzz.workloads.generator import START_MS, Call, draw_load, qualified_name
from chaos.simulation.fuzz.workloads.job_fields import LABELS
from chaos.simulation.fuzz.workloads.releases import Mishap
from chaos.simulation.profile import Policy, Profile, Transport, draw_profile, stream
from cluster.config.settings import Topology
from scheduler.model.containers.drivers import AVAILABLE, DRIVERS, PROCESS, driver_label

NODE_LOSS_PERCENT: Final = 15
"""Percentage of seeds that lose a node permanently."""
WATCH_PERCENT: Final = 25
"""Percentage of seeds that have an event watcher."""
BACKUP_PERCENT: Final = 15
"""Percentage of seeds that take a backup."""
ISOLATION_PERCENT: Final = 12
APPLICATIONS_PERCENT: Final = 8
SLOW_REPLACEMENT_PERCENT: Final = 3
"""Percentage of seeds that aim at a surplus copy which must serve until its replacement is ready."""
AUTOSCALED_PERCENT: Final = 12
"""Percentage of seeds with an autoscaled service."""
AUTOSCALED_LEVEL_MS: Final = 3_000
SUBNET_PREFIXES: Final = (24, 24, 24, 28, 29)
"""A /29 has five addresses, so nodes reuse them and run out of them."""
PEER_REQUESTS_MAX: Final = 24
"""A limit that bursts of forwarded writes reach. Like a knob, it applies to some seeds."""

MIGRATIONS_PERCENT: Final = 20
"""Percentage of seeds in which an operator migrates allocations."""
MIGRATED_JOBS: Final = ("live-stop", "live-replace", "cold-stop", "cold-replace")

RESOURCES_PERCENT: Final = 40
"""Percentage of seeds in which operators use some of the resources in `RESOURCE_STEPS`."""
_WRITES: Final = ("put", "put", "remove")
RESOURCE_STEPS: Final = {
    **dict.fromkeys(("config-map", "service", "route", "network-policy", "site", "node-facts", "profile"), _WRITES),
    "secret": (*_WRITES, "put", "rotate"),
    "learned-policy": (*_WRITES, "activate", "activate"),
    "volume": ("adopt", "adopt", "discard"),
}
"""The steps to draw from for each resource, after the one that creates it. `ResourceWorkload` defines them."""

LOCKS_PERCENT: Final = 30
"""Percentage of seeds with lock clients."""
LOCK_CLIENTS: Final = (2, 3)
LOCK_TTLS_MS: Final = (1_500, 3_000, 3_000)
LockEnding = Literal["release", "repeat", "vanish"]
"""How a client finishes. ``repeat`` resends old requests after the release. ``vanish`` stops renewing without one."""

PROBES_MAX: Final = 2
_RANK_NEVER: Final = 2
"""The rank of a fault that cannot affect a leader."""
PROBE_BEFORE_MS, PROBE_AFTER_MS = 10, 60
"""A probe starts in this window around its fault, so its writes are either in flight or never replicated."""
PROBE_WRITES: Final = (1, 2, 3)
KILL_SUCCESSOR_WRITE_FACTOR: Final = 4
"""Write multiplier for ``kill-successor``, so that the old leader returns with the longest log."""
PROBE_TRANSFER_PERCENT: Final = 30
"""Percentage of probes that also request a leadership transfer."""

TRANSACTIONS_PERCENT: Final = 20
"""Percentage of seeds with atomic submissions and reads at timestamps."""
COMMIT_WAIT_PERCENT: Final = 60
"""Percentage of seeds with transactions that turn commit wait on, if their clock faults allow it."""
RUN_S_MAX: Final = 300
"""A configured clock error covers the drift of this long a run."""
CONFIGURED_ERROR_MS_MAX: Final = 700

Frozen = Literal["off", "cut", "paused", "left"]
_FROZEN: Final[tuple[Frozen, ...]] = ("off", "cut", "paused", "left")
SUCCESSOR_PERCENT: Final = 20
"""Percentage of seeds that end with a leadership transfer to a specific replica."""


class NodeLoss(Struct, frozen=True):
    """The permanent loss of a node. The operator removes the node if `removed` is set, and taints it otherwise."""

    node: str
    at_ms: int
    removed: bool = False


class Watch(Struct, frozen=True):
    """When the event watcher starts, and the replica it connects to first."""

    at_ms: int
    replica: str


class BackupRequest(Struct, frozen=True):
    """When a backup is requested, and from which replica first."""

    at_ms: int
    replica: str


def draw_node_loss(profile: Profile) -> NodeLoss | None:
    """Maybe pick a node to lose. The first node is spared, so that unconstrained jobs can always be placed."""
    rng = stream(profile.seed, "node-loss")
    if rng.randrange(100) >= NODE_LOSS_PERCENT:
        return None
    node, at_ms = rng.choice(profile.agent_names[1:]), rng.randint(4_000, profile.safety_ms - 2_000)
    return NodeLoss(node, at_ms, rng.random() < 0.5)


def draw_watch(profile: Profile) -> Watch | None:
    """Maybe add an event watcher. Requires the direct transport."""
    rng = stream(profile.seed, "follower")
    if rng.randrange(100) >= WATCH_PERCENT or profile.transport != "direct":
        return None
    return Watch(rng.randint(1_000, profile.safety_ms // 2), rng.choice(profile.replica_names))


def draw_backup(profile: Profile) -> BackupRequest | None:
    """Maybe add a backup. Requires the direct transport."""
    rng = stream(profile.seed, "backup")
    if rng.randrange(100) >= BACKUP_PERCENT or profile.transport != "direct":
        return None
    return BackupRequest(rng.randint(profile.safety_ms // 3, profile.safety_ms), rng.choice(profile.replica_names))


class AutoscaledLoad(Struct, frozen=True):
    """The load of an autoscaled service."""

    levels: tuple[int, ...]
    """The replicas that it needs, for `AUTOSCALED_LEVEL_MS` each."""
    cpu: bool
    """Whether it also scales on CPU."""
    silent_ms: tuple[int, int]
    """The time in which one of its two gateways does not report."""
    edits_ms: int
    """When a burst of edits to the job begins."""


def draw_isolation(profile: Profile) -> tuple[str, ...]:
    """Maybe add the steps of an `IsolationWorkload`."""
    rng = stream(profile.seed, "isolation")
    if rng.randrange(100) >= ISOLATION_PERCENT:
        return ()
    steps = ("submit", "auto", "stop", "stop", "container", "sandbox", "vm")
    return tuple(rng.choice(steps) for _ in range(profile.safety_ms // 1_000))


class ApplicationStep(Struct, frozen=True):
    """Make an application consist of these objects, or remove it if there are none."""

    application: str
    objects: tuple[str, ...]


def draw_applications(profile: Profile) -> tuple[ApplicationStep, ...]:
    """Maybe add the steps of an `ApplicationWorkload`."""
    rng = stream(profile.seed, "applications")
    if rng.randrange(100) >= APPLICATIONS_PERCENT:
        return ()
    objects = ("job", "first", "second", "third", "foreign")
    return tuple(
        ApplicationStep(rng.choice(("a", "a", "b")), tuple(rng.sample(objects, rng.randint(0, 3))))
        for _ in range(profile.safety_ms // 600)
    )


def draw_autoscaled(profile: Profile) -> AutoscaledLoad | None:
    """Maybe add an autoscaled service."""
    rng = stream(profile.seed, "autoscaled")
    if rng.randrange(100) >= AUTOSCALED_PERCENT:
        return None
    levels = tuple(rng.choice((0, 0, 1, 4, 6)) for _ in range(profile.safety_ms // AUTOSCALED_LEVEL_MS + 1))
    silent_ms = rng.randint(2_000, profile.safety_ms)
    silent = silent_ms, silent_ms + rng.randint(4_000, 8_000)
    return AutoscaledLoad(levels, rng.random() < 0.6, silent, rng.randint(1_000, profile.safety_ms - 3_000))


class MigrationCall(Struct, frozen=True):
    """A request to migrate an allocation to `node`, or to any node if that is empty."""

    at_ms: int
    allocation: str
    node: str
    timeout_ms: int


def draw_migrations(profile: Profile, faults: tuple[Step, ...], load: tuple[Call, ...]) -> tuple[MigrationCall, ...]:
    """Maybe draw migrations. Half of them begin just before a fault, so that it hits one of their steps."""
    rng = stream(profile.seed, "migrations")
    if rng.randrange(100) >= MIGRATIONS_PERCENT:
        return ()
    jobs = [*MIGRATED_JOBS, *MIGRATED_JOBS[:2]], [call.target for call in load if call.job] or MIGRATED_JOBS
    times = [fault.at_ms - rng.randrange(800) for fault in faults for _ in range(3)][:15]
    times += [rng.randint(2_000, profile.safety_ms) for _ in range(15)]
    return tuple(
        MigrationCall(
            max(0, at_ms),
            f"{qualified_name(rng.choice(rng.choice(jobs)))}.0",
            rng.choice(("", rng.choice(profile.agent_names))),
            rng.choice((1_000, 8_000, 8_000)),
        )
        for at_ms in sorted(times)
    )


class ResourceUse(Struct, frozen=True):
    """An operator's steps on one resource, as (time in milliseconds, step)."""

    resource: str
    steps: tuple[tuple[int, str], ...]


def draw_resources(profile: Profile) -> tuple[ResourceUse, ...]:
    """Maybe draw steps on about half of the resources. A volume is created by restoring its files on a node."""
    rng = stream(profile.seed, "resources")
    if rng.randrange(100) >= RESOURCES_PERCENT:
        return ()
    uses = []
    for resource, choices in RESOURCE_STEPS.items():
        first = START_MS, "restore" if resource == "volume" else "put"
        later = sorted((rng.randint(START_MS, profile.safety_ms), rng.choice(choices)) for _ in range(5))
        if rng.random() < 0.5:
            uses.append(ResourceUse(resource, (first, *later)))
    return tuple(uses)


def with_drivers(profile: Profile, load: tuple[Call, ...]) -> Profile:
    """Let every node advertise all drivers, if the load has jobs that may need them."""
    if all(call.job.get("labels") != LABELS for call in load):
        return profile
    labels = {driver_label(name): AVAILABLE for name in DRIVERS if name != PROCESS}
    nodes = tuple(msgspec.structs.replace(node, labels=node.labels | labels) for node in profile.nodes)
    return msgspec.structs.replace(profile, nodes=nodes)


class LockUse(Struct, frozen=True):
    """One client's attempt to acquire, hold and release a lock."""

    at_ms: int
    name: str
    lock: str
    ttl_ms: int
    wait_ms: int
    hold_ms: int
    end: LockEnding
    replica: str
    """The replica to try first."""


def draw_locks(profile: Profile) -> tuple[LockUse, ...]:
    """Maybe draw a few clients that compete for one lock, sorted by start time."""
    rng = stream(profile.seed, "locks")
    if rng.randrange(100) >= LOCKS_PERCENT:
        return ()
    first_ms = rng.randint(START_MS, profile.safety_ms - 9_000)
    uses = [
        LockUse(
            at_ms=first_ms + rng.randrange(1_500),
            name=f"k{number}",
            lock="l1",
            ttl_ms=rng.choice(LOCK_TTLS_MS),
            wait_ms=rng.choice((0, 300, 4_000, 4_000)),
            hold_ms=rng.randint(50, 1_000),
            end=rng.choice(("release", "repeat", "repeat", "vanish")),
            replica=rng.choice(profile.replica_names),
        )
        for number in range(1, rng.randint(*LOCK_CLIENTS) + 1)
    ]
    return tuple(sorted(uses, key=lambda use: use.at_ms))


class FailoverProbe(Struct, frozen=True):
    """A burst of writes at the leader as a fault begins, followed after `wait_ms` by a write elsewhere and by reads.

    Without these, a failing leader would rarely have entries that no other replica has.
    """

    at_ms: int
    name: str
    writes: int
    wait_ms: int
    other: int
    """The second replica, as an offset from the leader."""
    transfer: bool = False
    to: str = ""
    """The target of the leadership transfer, or "" for any."""


def draw_failover_probes(profile: Profile, faults: tuple[Step, ...]) -> tuple[FailoverProbe, ...]:
    """Draw probes for the faults that are most likely to disconnect a leader, sorted by time."""
    rng = stream(profile.seed, "failover-probes")
    ranked = sorted(faults, key=lambda fault: (_rank(fault, profile), rng.random()))
    kept = sorted(
        [fault for fault in ranked if _rank(fault, profile) < _RANK_NEVER][:PROBES_MAX], key=lambda f: f.at_ms
    )
    return tuple(_draw_probe(rng, profile, fault, f"v{number}") for number, fault in enumerate(kept, 1))


def _rank(fault: Step, profile: Profile) -> int:
    """Rank a fault by how likely it is to disconnect a leader. 0 is the most likely."""
    named = set(named_in(fault))
    if fault.definition.group == "clock" or named.isdisjoint(("leader", "replicas", *profile.replica_names)):
        return _RANK_NEVER
    return 0 if "leader" in named or len(fault.selectors) > 1 else 1


def _draw_probe(rng: Random, profile: Profile, fault: Step, name: str) -> FailoverProbe:
    """Draw a probe. For ``interrupt-transfer``, it reads while the old leader may still think that it leads."""
    timeout_ms = profile.raft.election_timeout_ms
    hit = [name for name in named_in(fault) if name in profile.replica_names]
    interrupts_transfer = fault.fault == "interrupt-transfer"
    soon_ms, at_ms = rng.randint(5, 100), fault.at_ms + rng.randint(-PROBE_BEFORE_MS, PROBE_AFTER_MS)
    return FailoverProbe(
        at_ms=fault.at_ms if interrupts_transfer else at_ms,  # any later, and the successor would already lead
        name=name,
        writes=rng.choice(PROBE_WRITES) * (KILL_SUCCESSOR_WRITE_FACTOR if fault.fault == "kill-successor" else 1),
        wait_ms=soon_ms if interrupts_transfer else rng.choice((soon_ms, rng.randint(timeout_ms // 2, 2 * timeout_ms))),
        other=rng.randint(1, len(profile.replicas) - 1),
        transfer=not interrupts_transfer and rng.randrange(100) < PROBE_TRANSFER_PERCENT,
        to=rng.choice(("", *hit)),
    )


class Transaction(Struct, frozen=True):
    """An atomic submission of `jobs`, between reads of the first of them."""

    at_ms: int
    name: str
    jobs: tuple[str, ...]
    checked: tuple[str, ...]
    """The jobs that must still have their last acknowledged version."""
    conflicts: bool
    """Whether the last job expects a version that it never has."""
    read_ahead_ms: int
    """The timestamp of the read, relative to its start."""
    replica: int


def draw_transactions(profile: Profile) -> tuple[Transaction, ...]:
    """Maybe draw atomic submissions of overlapping sets of jobs."""
    rng = stream(profile.seed, "transactions")
    if rng.randrange(100) >= TRANSACTIONS_PERCENT:
        return ()
    found = []
    for number in range(1, 9):
        jobs = tuple(rng.sample(("t1", "t2", "t3"), rng.randint(2, 3)))
        found.append(
            Transaction(
                at_ms=rng.randint(START_MS, profile.safety_ms - 3_000),
                name=f"x{number}",
                jobs=jobs,
                checked=tuple(job for job in jobs if rng.random() < 0.3),
                conflicts=rng.random() < 0.25,
                read_ahead_ms=rng.choice((-3_000, 0, 300, 800)),
                replica=rng.randrange(len(profile.replicas)),
            )
        )
    return tuple(found)


def draw_commit_wait(plan: Plan) -> dict[str, bool | int]:
    """Maybe return the settings for commit wait, with the simulated kernel's error estimate or a configured bound.

    A leader whose clock stays wrong rightly rejects writes. So commit wait stays off if a replica's clock drifts, which
    leaves an offset. Only the kernel's estimate covers the other clock faults.
    """
    rng, profile = stream(plan.seed, "commit-wait"), plan.profile
    on_replicas = [step.definition for step in plan.faults if named_in(step)[0] not in profile.agent_names]
    faults = [fault for fault in on_replicas if fault.group == "clock"]
    lasting = any(fault.effect().clock_drift_ppm for fault in faults)
    if not plan.transactions or lasting or rng.randrange(100) >= COMMIT_WAIT_PERCENT:
        return {}
    clocks = [machine.clock for machine in profile.replicas]
    bound_ms = 1 + max(abs(clock.offset_ms) + abs(clock.rate_ppm) * RUN_S_MAX // 1000 for clock in clocks)
    configured = not faults and bound_ms <= CONFIGURED_ERROR_MS_MAX and rng.random() < 0.5
    return {"clock.commit_wait": True, "clock.error_ms": bound_ms if configured else 0, "clock.error_max_ms": 2_000}


class Plan(Struct, frozen=True):
    """The cluster, faults and workloads of one run.

    `core` names the replicas and agents that are healed first. `rest` gives the state of each other machine during that
    phase: ``off`` (no power), ``cut`` (isolated), ``paused`` or ``left`` (running, but not waited for).
    """

    profile: Profile
    faults: tuple[Step, ...]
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
    available: AvailableLoad | None = None
    autoscaled: AutoscaledLoad | None = None
    isolation: tuple[str, ...] = ()
    transactions: tuple[Transaction, ...] = ()
    migrations: tuple[MigrationCall, ...] = ()
    resources: tuple[ResourceUse, ...] = ()
    settings: dict[str, bool | int] = {}
    """Overrides of the replicas' settings, by ``SECTION.KEY``."""
    half_broken: tuple[Impairment, ...] = ()
    shared_stall: SharedStall | None = None
    has_simple_jobs: bool = False
    """Whether the jobs have so few constraints that an oracle can tell where they fit. No replica has a fault then."""
    subnet_prefix: int = 24
    applications: tuple[ApplicationStep, ...] = ()
    catalog_messages_per_s: int = 100
    """With 0, the catalog's batches are as slow as in a large and busy cluster."""
    catalog_bytes_per_s: int = 2 << 20
    """With 0, nodes get partial catalogs from the start. With a few bytes, they change to them during the run."""
    has_releases: bool = False
    """Whether the load comes from `workloads.releases`, so that an oracle can tell which revisions work."""
    mishaps: tuple[Mishap, ...] = ()
    acts_large: bool = False
    """Whether the scheduler's limits are so low that it takes the paths for large clusters and jobs."""

    @property
    def surviving_agents(self) -> tuple[str, ...]:
        """The agents that are not permanently lost."""
        return tuple(name for name in self.profile.agent_names if self.node_loss is None or name != self.node_loss.node)

    @property
    def seed(self) -> int:
        """The seed that this plan was drawn from."""
        return self.profile.seed

    def with_faults(self, faults: tuple[Step, ...]) -> Plan:
        """Return a copy with a different fault schedule."""
        return msgspec.structs.replace(self, faults=faults)

    def with_topology(self, topology: Topology) -> Plan:
        """Return a copy with a different topology between the replicas."""
        return msgspec.structs.replace(self, profile=msgspec.structs.replace(self.profile, topology=topology))

    def with_policy(self, policy: Policy) -> Plan:
        """Return a copy with a different task scheduling policy."""
        return msgspec.structs.replace(self, profile=msgspec.structs.replace(self.profile, policy=policy))


def draw_plan(seed: int, transport: Transport | None = None, available: bool | None = None) -> Plan:
    """Draw the plan for a seed. `available` overrides whether it has available jobs and the splits that test them."""
    profile = draw_profile(seed, transport)
    faults = draw_faults(profile)
    core = draw_core(profile, faults)
    calls = draw_load(profile)
    if stream(seed, "slow replacement").randrange(100) < SLOW_REPLACEMENT_PERCENT:
        submission, isolation = _slow_replacement(profile)
        calls = tuple(sorted((*calls, submission), key=lambda call: call.at_ms))
        faults = in_order((*faults, isolation))
    plan = Plan(
        with_drivers(profile, calls),
        faults,
        calls,
        core,
        draw_rest(profile, core),
        draw_locks(profile),
        draw_failover_probes(profile, faults),
        draw_successor(profile),
        draw_node_loss(profile),
        draw_watch(profile),
        draw_backup(profile),
        autoscaled=draw_autoscaled(profile),
        isolation=draw_isolation(profile),
        transactions=draw_transactions(profile),
        resources=draw_resources(profile),
        applications=draw_applications(profile),
        half_broken=draw_half_broken(profile),
        shared_stall=draw_shared_stall(profile),
        subnet_prefix=stream(seed, "subnets").choice(SUBNET_PREFIXES),
        catalog_messages_per_s=stream(seed, "catalog").choice((0, 100)),
        catalog_bytes_per_s=stream(seed, "catalog-bytes").choice((0, 25, *[2 << 20] * 4)),
    )
    if has_available_jobs(seed) if available is None else available:
        load, splits = draw_available(profile)
        faults = tuple(sorted((*faults, *splits), key=lambda fault: fault.at_ms))
        plan = msgspec.structs.replace(plan, available=load, faults=faults)
    settings = draw_commit_wait(plan) | window_settings(faults, profile)
    if stream(seed, "peer requests").random() < OVERRIDE_PROBABILITY:
        settings["links.requests_max"] = PEER_REQUESTS_MAX
    return msgspec.structs.replace(plan, settings=settings, migrations=draw_migrations(profile, faults, plan.load))


def _slow_replacement(profile: Profile) -> tuple[Call, Step]:
    """Return a service that is slow to become ready, and a cut that ends just after one of its copies was replaced."""
    job = {
        "name": "warming",
        "kind": "service",
        "replicas": len(profile.agents),
        "command": ["/bin/sim-run", "forever", "0", "unhealthy=0-4500"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1},
        "ports": [{"containerPort": 80}],
        "resources": {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}},
        "nodeSelector": {},
        "tolerations": [{"operator": "Exists"}],
        "pool": "all",
        "priority": 0,
        "on_disconnect": "replace",
        "terminationGracePeriodSeconds": 0,
    }
    # The cut comes last, because a node is declared lost only while the replicas have a quorum.
    isolation = step_on("isolate", profile.safety_ms, profile.lease.duration_ms + 3_500, profile.agent_names[:2])
    return Call(3_000, "submit", "warming", "warming.1", profile.replica_names[0], job=job), isolation


def draw_core(profile: Profile, faults: tuple[Step, ...]) -> tuple[str, ...]:
    """Draw a majority of the voters, some observers and at least half of the agents.

    Replicas that lose their disk cannot vote until they rejoin, so they are excluded. `make_survivable` leaves enough
    others.
    """
    rng = stream(profile.seed, "core")
    lost = replicas_losing_data(faults)
    intact = [name for name in profile.voter_names if name not in lost]
    majority = len(profile.voter_names) // 2 + 1
    replicas = rng.sample(intact, rng.randint(majority, len(intact)))
    replicas += [name for name in profile.observers if name not in lost and rng.random() < 0.5]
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
    return rng.choice(profile.voter_names) if rng.randrange(100) < SUCCESSOR_PERCENT else ""
