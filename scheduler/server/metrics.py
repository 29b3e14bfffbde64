"""The Prometheus metrics of a replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import Metric

from cluster.telemetry.metrics import Metrics, family
from raft.node.driver import Driver
from raft.node.telemetry import ConsistencyStatus
from scheduler.controllers.reservation import ReservationController
from scheduler.controllers.worker import PlanStats, SchedulingService
from scheduler.engine.rules.gpus import WHOLE, FragmentationModel, sum_devices
from scheduler.engine.usage import fragmented, utilisation
from scheduler.model.resources import GPU
from scheduler.replication.proposals import Proposals
from scheduler.sessions.registry import SessionRegistry
from scheduler.state import FSM
from scheduler.state.store import StateStore

_DIVISORS: Final = {"cpu": 1000, GPU: WHOLE}
"""Divisors for resources that are tracked in thousandths but exported in whole units."""


def add_metrics(
    metrics: Metrics,
    *,
    node: str,
    driver: Driver,
    state: FSM,
    sessions: SessionRegistry,
    proposals: Proposals,
    scheduling: SchedulingService,
    reservations: ReservationController,
    wall_ms: Callable[[], int],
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
        lambda: [((each.value,), float(driver.consistency is each)) for each in ConsistencyStatus],
        labels=("status",),
    )
    read("disk_full", "1 while the disk is full", lambda: driver.status().disk_full)
    read("sessions", "Agent sessions on this replica", lambda: len(sessions.usage()))
    read("client_sessions", "Client sessions open", lambda: len(state.store.clients))
    read("locks_held", "Locks held", lambda: len(state.store.locks.named))
    read("ring_epoch", "Epoch of the shard owners", lambda: state.store.shards.epoch)
    read("proposals_waiting", "Pending proposals on this replica", lambda: proposals.waiting)
    read("placements_in_flight", "Placements proposed, not decided", lambda: scheduling.in_flight)
    read("elections_won", "Elections won", lambda: driver.counters.elections, counts=True)
    read("lease_reads", "Reads answered by lease", lambda: driver.counters.lease_reads, counts=True)
    read("entries_applied", "Entries applied", lambda: driver.counters.applied, counts=True)
    read("migrations", "Allocations moved for GPU requests", lambda: reservations.moves, counts=True)
    metrics.read_many(lambda: plan_metrics(scheduling.stats, wall_ms() / 1000))
    metrics.read_many(lambda: cluster_metrics(state.store))


def plan_metrics(stats: PlanStats, now_s: float) -> Iterator[Metric]:
    """Yield the metrics of this replica's own plans. `now_s` is in Unix seconds."""
    for name, description, label, counts in (
        ("placements", "Placements proposed here", "outcome", stats.outcomes),
        ("placement_rejections", "Placements proposed here and rejected at apply", "code", stats.rejections),
    ):
        yield family(
            name, description, [((key,), count) for key, count in counts.items()], labels=(label,), counts=True
        )
    yield family("preemption_victims", "Attempts stopped by preemption", [((), stats.victims)], counts=True)
    yield from stats.latency.families("placement_latency", "From submission to first committed placement", now_s)
    yield from stats.plans.families("plan_commit", "From proposing a plan until it is applied here", now_s)


def cluster_metrics(store: StateStore) -> Iterator[Metric]:
    """Yield the queue and utilisation metrics, which are the same on every replica."""
    nodes, count = store.nodes, len(store.nodes)
    ready = nodes.table.columns["ready"].dense(count).astype(bool)
    yield family("jobs_waiting", "Jobs with pending allocations", [((), len(store.jobs.pending))])
    yield family("nodes", "Nodes registered", [((), len(nodes.slot_of))])
    yield family("nodes_ready", "Schedulable nodes", [((), int(ready.sum()))])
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
        ((resource,), each, _DIVISORS.get(resource, 1)) for resource, each in by_resource.items() if each is not None
    ]
    for name, description, samples in (
        (
            "offered",
            "Allocatable capacity of ready nodes",
            [(key, each.offered / divisor) for key, each, divisor in rows],
        ),
        (
            "allocated",
            "Allocated capacity of ready nodes",
            [(key, each.allocated / divisor) for key, each, divisor in rows],
        ),
        ("free_max", "Most free capacity on one node", [(key, each.free_max / divisor) for key, each, divisor in rows]),
        (
            "imbalance",
            "Standard deviation of the allocated fraction of ready nodes",
            [(key, each.imbalance) for key, each, _ in rows],
        ),
    ):
        yield family(f"resource_{name}", description, samples, labels=("resource",))
