"""The Prometheus metrics of a replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import Metric

from cluster.metrics import Metrics, family
from raft.driver import Driver
from raft.status import Standing
from scheduler.dimensions import GPU
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.gpus import WHOLE, by_node
from scheduler.engine.utilisation import fragmented, utilisation
from scheduler.placing import Placing
from scheduler.proposals import Proposals
from scheduler.reserver import Reserver
from scheduler.sessions import Sessions
from scheduler.state import State
from scheduler.state.books import Books
from scheduler.tally import Tally

_PARTS: Final = {"cpu": 1000, GPU: WHOLE}
"""Divisors for resources that are tracked in thousandths but exported in whole units."""


def add_metrics(
    metrics: Metrics,
    *,
    node: str,
    driver: Driver,
    state: State,
    sessions: Sessions,
    proposals: Proposals,
    placing: Placing,
    reserver: Reserver,
    wall_ms: Callable[[], int],
) -> None:
    """Register a replica's metrics. Their values are read from the given components at each scrape."""
    read = metrics.read
    read("term", "Current term", lambda: [((), float(driver.core.term))])
    read("leading", "1 while this replica leads", lambda: [((), float(driver.leader == node))])
    read(
        "raft_election_timeout_ms",
        "Current adaptive election timeout",
        lambda: [((), driver.core.timeout_ns / 1e6)],
    )
    read("commit_index", "Highest committed index", lambda: [((), float(driver.core.commit_index))])
    read("applied_index", "Highest applied index", lambda: [((), float(driver.applied_index))])
    read(
        "state_standing",
        "Result of the state consistency check (1 for the current status)",
        lambda: [((each.value,), float(driver.standing is each)) for each in Standing],
        labels=("standing",),
    )
    read("disk_full", "1 while the disk is full", lambda: [((), float(driver.status().disk_full))])
    read("sessions", "Agent sessions on this replica", lambda: [((), float(len(sessions.usage())))])
    read("client_sessions", "Client sessions open", lambda: [((), float(len(state.books.clients)))])
    read("locks_held", "Locks held", lambda: [((), float(len(state.books.locks.named)))])
    read("ring_epoch", "Epoch of the shard owners", lambda: [((), float(state.books.shards.epoch))])
    read("proposals_waiting", "Pending proposals on this replica", lambda: [((), float(proposals.waiting))])
    read("placements_in_flight", "Placements proposed, not decided", lambda: [((), float(placing.in_flight))])
    read("elections_won", "Elections won", lambda: [((), float(driver.counters.elections))], counts=True)
    read("lease_reads", "Reads answered by lease", lambda: [((), float(driver.counters.lease_reads))], counts=True)
    read("entries_applied", "Entries applied", lambda: [((), float(driver.counters.applied))], counts=True)
    read("migrations", "Allocations moved for GPU requests", lambda: [((), float(reserver.moves))], counts=True)
    metrics.read_many(lambda: of_placing(placing.tally, wall_ms() / 1000))
    metrics.read_many(lambda: of_cluster(state.books))


def of_placing(tally: Tally, now_s: float) -> Iterator[Metric]:
    """Yield the metrics of this replica's own plans. `now_s` is in Unix seconds."""
    for name, words, label, counts in (
        ("placements", "Placements proposed here", "outcome", tally.outcomes),
        ("placement_refusals", "Placements proposed here and rejected at apply", "code", tally.refusals),
    ):
        yield family(name, words, [((key,), count) for key, count in counts.items()], labels=(label,), counts=True)
    yield family("preemption_victims", "Attempts stopped by preemption", [((), tally.victims)], counts=True)
    yield from tally.latency.families("placement_latency", "From submission to first committed placement", now_s)
    yield from tally.plans.families("plan_commit", "From proposing a plan until it is applied here", now_s)


def of_cluster(books: Books) -> Iterator[Metric]:
    """Yield the queue and utilisation metrics, which are the same on every replica."""
    nodes, count = books.nodes, len(books.nodes)
    ready = nodes.table.columns["ready"].dense(count).astype(bool)
    yield family("jobs_waiting", "Jobs with pending allocations", [((), len(books.jobs.waiting))])
    yield family("nodes", "Nodes registered", [((), len(nodes.slot_of))])
    yield family("nodes_ready", "Schedulable nodes", [((), int(ready.sum()))])
    found = {
        resource: utilisation(offered.dense(count) * ready, booked.dense(count))
        for resource, offered, booked in zip(nodes.room.resources, nodes.sizes, nodes.taken, strict=True)
    }
    whole, free = nodes.gpus.whole(count), nodes.gpus.free(count)
    if whole is not None and free is not None:
        found[GPU] = utilisation(by_node(whole) * ready, by_node(whole - free))
        usual = UsualWork(books.jobs.usual.kinds(), free.shape[1])
        cpu_free = nodes.sizes[0].dense(count) - nodes.taken[0].dense(count)
        unusable = fragmented(usual, cpu_free[ready], free[ready]) / WHOLE
        yield family("gpus_fragmented", "Idle GPUs that the typical workload cannot use", [((), unusable)])
    rows = [((resource,), each, _PARTS.get(resource, 1)) for resource, each in found.items() if each is not None]
    for name, words, samples in (
        ("offered", "Allocatable capacity of ready nodes", [(key, each.offered / parts) for key, each, parts in rows]),
        ("booked", "Allocated capacity of ready nodes", [(key, each.booked / parts) for key, each, parts in rows]),
        ("free_max", "Most free capacity on one node", [(key, each.free_max / parts) for key, each, parts in rows]),
        (
            "imbalance",
            "Standard deviation of the allocated fraction of ready nodes",
            [(key, each.imbalance) for key, each, _ in rows],
        ),
    ):
        yield family(f"resource_{name}", words, samples, labels=("resource",))
