"""What `/metrics` shows of a replica.

Owns: names and units.  Must not know: how they are served (`cluster.metrics`).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from prometheus_client.core import Metric

from cluster.metrics import Metrics, family
from raft.status import Standing
from scheduler.dimensions import GPU
from scheduler.engine.fragmentation import UsualWork
from scheduler.engine.gpus import WHOLE, by_node
from scheduler.engine.utilisation import fragmented, utilisation
from scheduler.state.books import Books
from scheduler.tally import Tally

if TYPE_CHECKING:
    from scheduler.assembly import Replica

_PARTS: Final = {"cpu": 1000, GPU: WHOLE}
"""Resources that are booked in so many parts, and shown whole."""


def add_metrics(metrics: Metrics, replica: Replica) -> None:
    """What `/metrics` shows of a replica, read from its parts at each scrape."""
    driver = replica.driver
    read = metrics.read
    read("term", "Current term", lambda: [((), float(driver.core.term))])
    read("leading", "1 while this replica leads", lambda: [((), float(driver.leader == replica.node))])
    read(
        "raft_election_timeout_ms",
        "How long a silent leader is borne, as measured lately",
        lambda: [((), driver.core.timeout_ns / 1e6)],
    )
    read("commit_index", "Highest committed index", lambda: [((), float(driver.core.commit_index))])
    read("applied_index", "Highest applied index", lambda: [((), float(driver.applied_index))])
    read(
        "state_standing",
        "1 for what the comparison of the replicas' states says of this one's",
        lambda: [((each.value,), float(driver.standing is each)) for each in Standing],
        labels=("standing",),
    )
    read("disk_full", "1 while there is no room for writes", lambda: [((), float(driver.status().disk_full))])
    read("sessions", "Agents' sessions held here", lambda: [((), float(len(replica.sessions.usage())))])
    read("client_sessions", "Client sessions open", lambda: [((), float(len(replica.state.books.clients)))])
    read("locks_held", "Locks held", lambda: [((), float(len(replica.state.books.locks.named)))])
    read("ring_epoch", "Epoch of the shard owners", lambda: [((), float(replica.state.books.shards.epoch))])
    read("proposals_waiting", "Proposals waiting here", lambda: [((), float(replica.proposals.waiting))])
    read("placements_in_flight", "Placements proposed, not decided", lambda: [((), float(replica.placing.in_flight))])
    read("elections_won", "Elections won", lambda: [((), float(driver.counters.elections))], counts=True)
    read("lease_reads", "Reads answered by lease", lambda: [((), float(driver.counters.lease_reads))], counts=True)
    read("entries_applied", "Entries applied", lambda: [((), float(driver.counters.applied))], counts=True)
    read("migrations", "Allocations moved for GPU requests", lambda: [((), float(replica.reserver.moves))], counts=True)
    metrics.read_many(lambda: of_placing(replica.placing.tally, replica.services.wall_ms() / 1000))
    metrics.read_many(lambda: of_cluster(replica.state.books))


def of_placing(tally: Tally, now_s: float) -> Iterator[Metric]:
    """What became of this replica's own plans; `now_s` are Unix seconds."""
    for name, words, label, counts in (
        ("placements", "Placements proposed here", "outcome", tally.outcomes),
        ("placement_refusals", "Placements proposed here and refused at apply", "code", tally.refusals),
    ):
        yield family(name, words, [((key,), count) for key, count in counts.items()], labels=(label,), counts=True)
    yield family("preemption_victims", "Attempts stopped to make room", [((), tally.victims)], counts=True)
    yield from tally.latency.families("placement_latency", "From submission to first committed placement", now_s)
    yield from tally.plans.families("plan_commit", "From proposing a plan until it is applied here", now_s)


def of_cluster(books: Books) -> Iterator[Metric]:
    """What waits, and how full the nodes are that take work: the same on every replica."""
    nodes, count = books.nodes, len(books.nodes)
    ready = nodes.table.columns["ready"].dense(count).astype(bool)
    yield family("jobs_waiting", "Jobs of which something waits to be placed", [((), len(books.jobs.waiting))])
    yield family("nodes", "Nodes registered", [((), len(nodes.slot_of))])
    yield family("nodes_ready", "Nodes that take work", [((), int(ready.sum()))])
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
        yield family("gpus_fragmented", "Idle GPUs that the usual work could not use", [((), unusable)])
    rows = [((resource,), each, _PARTS.get(resource, 1)) for resource, each in found.items() if each is not None]
    for name, words, samples in (
        ("offered", "What ready nodes offer", [(key, each.offered / parts) for key, each, parts in rows]),
        ("booked", "What is booked on ready nodes", [(key, each.booked / parts) for key, each, parts in rows]),
        ("free_max", "The most left on one ready node", [(key, each.free_max / parts) for key, each, parts in rows]),
        (
            "imbalance",
            "Standard deviation of ready nodes' booked shares",
            [(key, each.imbalance) for key, each, _ in rows],
        ),
    ):
        yield family(f"resource_{name}", words, samples, labels=("resource",))
