"""The Prometheus metrics of a replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from prometheus_client.core import Metric

from cluster.http.tenants import Tenants
from cluster.identity.certificates import Credentials
from cluster.telemetry.metrics import Durations, Metrics, family, histogram_family
from raft.node.driver import Driver
from raft.node.telemetry import ConsistencyStatus, Counters
from raft.transport.transport import PeerTransport
from scheduler.controllers.worker import PlanStats, SchedulingService
from scheduler.engine.rules.gpus import WHOLE, FragmentationModel, sum_devices
from scheduler.engine.usage import fragmented, stranded_shares, utilisation
from scheduler.fsm import FSM
from scheduler.model.resources import GPU
from scheduler.replication.condition import ReplicaCondition
from scheduler.replication.overload import SubmissionLimiter
from scheduler.replication.proposals import Proposals
from scheduler.replication.timestamps import CommitClock
from scheduler.sessions.registry import SessionRegistry
from scheduler.state.store import StateStore

_DIVISORS: Final = {"cpu": 1000, GPU: WHOLE}
"""Divisors for resources that are tracked in thousandths but exported in whole units."""


def add_metrics(
    metrics: Metrics,
    *,
    node: str,
    driver: Driver,
    condition: Callable[[], ReplicaCondition],
    state: FSM,
    sessions: SessionRegistry,
    proposals: Proposals,
    scheduling: SchedulingService,
    submissions: SubmissionLimiter,
    tenants: Tenants,
    credentials: Credentials | None,
    commit_clock: CommitClock,
    log_damaged: bool,
    wall_ms: Callable[[], int],
    links: PeerTransport,
    gc_pauses: Durations,
) -> None:
    """Register a replica's metrics. Their values are read from the given components at each scrape."""

    def read(name: str, description: str, value: Callable[[], float], *, counts: bool = False) -> None:
        metrics.read(name, description, lambda: [((), float(value()))], counts=counts)

    read("term", "Current term", lambda: driver.core.term)
    read("leading", "1 while this replica leads", lambda: driver.leader == node)
    read("raft_election_timeout_ms", "Current adaptive election timeout", lambda: driver.core.timeout_ns / 1e6)
    read("commit_index", "Highest committed index", lambda: driver.core.commit_index)
    read("applied_index", "Highest applied index", lambda: driver.applied_index)
    metrics.read(
        "state_consistency",
        "Result of the state consistency check (1 for the current status)",
        lambda: [((status.value,), float(condition().consistency == status)) for status in ConsistencyStatus],
        labels=("status",),
    )
    read("disk_full", "1 while the disk is full", lambda: condition().is_disk_full)
    read("can_append", "0 while the disk is too full for the log, or hangs", lambda: condition().can_append)
    read("log_damaged", "1 if the log was corrupt at the start, or its last record incomplete", lambda: log_damaged)
    read(
        "clock_error_seconds",
        "Bound on the wall clock's error; +Inf if it is unknown",
        lambda: (commit_clock.error_us or inf) / 1e6,
    )
    read("clock_uncertain", "1 while the clock is not good enough for commit wait", lambda: bool(commit_clock.alert))
    read("sessions", "Agent sessions on this replica", lambda: len(sessions.by_node()))
    read("catalog_partial", "1 while agents get only the services that they use", lambda: sessions.catalog.is_partial)
    read("lease_duration_seconds", "Duration of node leases", lambda: sessions.lease_ms() / 1000)
    read("scheduling_backlog", "Jobs by which the scheduler is behind", scheduling.backlog)
    read("submissions_shed", "Submissions rejected with overloaded", lambda: submissions.rejected, counts=True)
    read(
        "tenant_paused_seconds",
        "Time for which tenants waited because they were over http.tenant_time_percent",
        lambda: tenants.paused_ns / 1e9,
        counts=True,
    )
    read("client_sessions", "Client sessions open", lambda: len(state.store.clients))
    read("locks_held", "Locks held", lambda: len(state.store.locks.named))
    read("ring_epoch", "Epoch of the shard owners", lambda: state.store.shards.epoch)
    read("proposals_waiting", "Pending proposals on this replica", lambda: proposals.waiting)
    read("placements_in_flight", "Placements proposed, not decided", lambda: scheduling.in_flight)
    read("elections_won", "Elections won", lambda: driver.counters.elections, counts=True)
    read("lease_reads", "Reads answered by lease", lambda: driver.counters.lease_reads, counts=True)
    read("entries_applied", "Entries applied", lambda: driver.counters.applied, counts=True)
    read("placements_applied", "Placements applied", lambda: state.store.placements_applied, counts=True)
    read(
        "placement_batches",
        "Batches in which placements were applied",
        lambda: state.store.placement_batches,
        counts=True,
    )
    metrics.read_many(lambda: plan_metrics(scheduling.stats, wall_ms() / 1000))
    metrics.read_many(lambda: gc_pauses.families("gc_pause", "Pauses of Python's garbage collector", wall_ms() / 1000))
    metrics.read_many(lambda: link_metrics(links))
    metrics.read_many(lambda: raft_metrics(driver.counters))
    metrics.read_many(lambda: cluster_metrics(state.store) if driver.leader == node else ())
    if credentials is not None:
        read(
            "can_sign_certificates",
            "1 while this replica has the CA's key and the CA is valid",
            lambda: credentials.authority is not None and not credentials.ca_problem,
        )
        metrics.read(
            "certificate_expiry_timestamp_seconds",
            "When this replica's certificate and the CA's expire",
            lambda: [(("replica",), credentials.expires_s), (("ca",), credentials.ca_expires_s)],
            labels=("certificate",),
        )


def link_metrics(links: PeerTransport) -> Iterator[Metric]:
    """Yield the routes to the other replicas, and what this replica has relayed."""
    routes, router = links.routes(), links.router
    delays = [((route.to,), route.round_trip_ms / 1000) for route in routes if route.round_trip_ms is not None]
    hops = [((route.to,), 0 if route.round_trip_ms is None else len(route.via) + 1) for route in routes]
    direct = [((route.to,), int(route.direct)) for route in routes]
    yield family("peer_round_trip_seconds", "End-to-end round trip to a replica", delays, labels=("peer",))
    yield family("peer_hops", "Links on the route to a replica; 0 if it does not respond", hops, labels=("peer",))
    yield family("peer_link_up", "1 while the direct link to a replica works", direct, labels=("peer",))
    changes = [((), router.changes if router else 0)]
    yield family("peer_route_changes", "Changes of the routes to other replicas", changes, counts=True)
    outcomes = [((outcome,), count) for outcome, count in router.outcomes.items()] if router else []
    description = "Relayed messages received: forwarded, delivered, or why they were dropped"
    yield family("relayed_messages", description, outcomes, labels=("outcome",), counts=True)


def raft_metrics(counters: Counters) -> Iterator[Metric]:
    """Yield the latency histograms of consensus."""
    for name, description, durations in (
        ("election", "Elections won here, from noticing that there is no leader", counters.leaderless),
        ("commit", "On the leader, from appending a batch of proposals until it is committed", counters.commits),
        ("apply", "Applying a batch of committed entries", counters.applies),
        ("fsync", "Writing a batch to the log and syncing it", counters.writes),
    ):
        yield histogram_family(f"raft_{name}_seconds", description, [((), durations)])


def plan_metrics(stats: PlanStats, now_s: float) -> Iterator[Metric]:
    """Yield the metrics of this replica's own plans. `now_s` is in Unix seconds."""
    for name, description, label, counts in (
        ("placements", "Placements proposed here", "outcome", stats.outcomes),
        ("submissions", "Jobs submitted here: planned at once, or queued", "path", stats.submissions),
        ("placement_rejections", "Placements proposed here and rejected at apply", "code", stats.rejections),
    ):
        yield family(
            name, description, [((key,), count) for key, count in counts.items()], labels=(label,), counts=True
        )
    yield family("preemption_victims", "Attempts stopped by preemption", [((), stats.victims)], counts=True)
    yield from stats.latency.families("placement_latency", "From submission to first committed placement", now_s)
    description = "Placement latency by phase: queue, plan and commit"
    phases = [((phase,), durations) for phase, durations in stats.phases.items()]
    yield histogram_family(
        "placement_phase_seconds", description, [(key, durations.histogram) for key, durations in phases], ("phase",)
    )
    longest = [(key, durations.longest_s(now_s)) for key, durations in phases]
    yield family("placement_phase_max_seconds", f"{description}: recent maximum", longest, labels=("phase",))


def cluster_metrics(store: StateStore) -> Iterator[Metric]:
    """Yield the queue and utilisation metrics, which only the leader exports so that sums are right."""
    nodes, count = store.nodes, len(store.nodes)
    ready = nodes.table.columns["ready"].dense(count).astype(bool)
    yield family("jobs_waiting", "Jobs with pending allocations", [((), len(store.jobs.pending))])
    held_by_resource = zip(nodes.capacities.resources, nodes.held, strict=True)
    held = [((name,), int(column.dense(count).sum()) / _DIVISORS.get(name, 1)) for name, column in held_by_resource]
    yield family("resource_held", "Capacity kept for allocations that are about to start", held, labels=("resource",))
    yield family("nodes", "Nodes registered", [((), len(nodes.slot_of))])
    yield family("nodes_ready", "Schedulable nodes", [((), int(ready.sum()))])
    lost = sum(nodes.entries[slot].lost_index > 0 for slot in nodes.slot_of.values())
    yield family("nodes_lost", "Nodes whose lease has expired", [((), lost)])
    live = sum(len(nodes.rows[slot]) for slot in nodes.slot_of.values())
    yield family("allocations", "Attempts that are placed and have not ended", [((), live)])
    stranded = stranded_shares(
        [column.dense(count)[ready] for column in nodes.allocatable[:2]],
        [column.dense(count)[ready] for column in nodes.allocated[:2]],
        sum(len(nodes.rows[slot]) for slot in ready.nonzero()[0].tolist()),
    )
    yield family(
        "resource_fragmentation",
        "Share of the free capacity that is on nodes too full for an allocation of average size",
        [((resource,), share) for resource, share in zip(nodes.capacities.resources, stranded, strict=False)],
        labels=("resource",),
    )
    by_resource = {
        resource: utilisation(offered.dense(count) * ready, allocated.dense(count))
        for resource, offered, allocated in zip(
            nodes.capacities.resources, nodes.allocatable, nodes.allocated, strict=True
        )
    }
    whole, free = nodes.gpus.total(count), nodes.gpus.free(count)
    if whole is not None and free is not None:
        by_resource[GPU] = utilisation(sum_devices(whole) * ready, sum_devices(whole - free))
        fragmentation = FragmentationModel(store.jobs.gpu_demand.sizes(), free.shape[1])
        cpu_free = nodes.allocatable[0].dense(count) - nodes.allocated[0].dense(count)
        unusable = fragmented(fragmentation, cpu_free[ready], free[ready]) / WHOLE
        yield family("gpus_fragmented", "Idle GPUs that the typical workload cannot use", [((), unusable)])
    rows = [
        ((resource,), summary, _DIVISORS.get(resource, 1))
        for resource, summary in by_resource.items()
        if summary is not None
    ]
    for name, description, samples in (
        (
            "offered",
            "Allocatable capacity of ready nodes",
            [(key, summary.offered / divisor) for key, summary, divisor in rows],
        ),
        (
            "allocated",
            "Allocated capacity of ready nodes",
            [(key, summary.allocated / divisor) for key, summary, divisor in rows],
        ),
        (
            "free_max",
            "Most free capacity on one node",
            [(key, summary.free_max / divisor) for key, summary, divisor in rows],
        ),
        (
            "imbalance",
            "Standard deviation of the allocated fraction of ready nodes",
            [(key, summary.imbalance) for key, summary, _ in rows],
        ),
    ):
        yield family(f"resource_{name}", description, samples, labels=("resource",))
