"""Decide which nodes must learn of a catalog change at once. The others get it with the next batch.

| Change | Urgent for |
| --- | --- |
| A service, or a job's endpoints | The subscribers of its topics |
| A job's own network rules | The job's nodes |
| Nodes, gateways, network policies, and services with a node port | All nodes |
| An available job, because a fork may start it anywhere, and sends only its own changes | All nodes |
| The end of an endpoint whose address or port may soon be reused | All nodes |
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec import Struct

from scheduler.model.networking.catalog import POLICY_MARK, Catalog, CatalogUpdate, Endpoint, JobEntry
from scheduler.model.networking.catalog_stream import EVERYTHING, docker_names_topic, label_topic
from scheduler.model.shares import namespace_of
from scheduler.model.types import ALL_NAMESPACES
from scheduler.state.store import StateStore
from scheduler.state.tables.nodes import REGISTRATION


class Audience(Struct):
    """The nodes for which some changes are urgent."""

    topics: dict[str, None] = {}
    nodes: dict[str, None] = {}
    is_everyone: bool = False

    def __bool__(self) -> bool:
        return self.is_everyone or bool(self.topics or self.nodes)

    def add(self, other: Audience) -> None:
        """Include another audience."""
        self.topics |= other.topics
        self.nodes |= other.nodes
        self.is_everyone |= other.is_everyone


class Urgency:
    """Classifies the deltas of one catalog."""

    def __init__(self) -> None:
        self._network_version = 0
        self._rules_version: dict[str, int] = {}

    def version_to_start(self, namespace: str) -> int:
        """Return the feed's version that a node needs before it starts a workload of this namespace."""
        return max(self._network_version, self._rules_version.get(namespace, 0))

    def classify(self, store: StateStore, before: Catalog, delta: CatalogUpdate, version: int) -> Audience:
        """Return the audience of a delta that `before` does not have yet, and that will be part of `version`."""
        audience = Audience({EVERYTHING: None})
        if delta.nodes or delta.gone_nodes or delta.gateways or delta.gone_gateways:
            audience.is_everyone, self._network_version = True, version
        for name in (*delta.gone_policies, *(policy.id for policy in delta.policies)):
            self._rules_version[namespace_of(name)] = version
            if POLICY_MARK in name:
                audience.is_everyone = True
            elif (job := store.jobs.get(name)) is not None:
                audience.is_everyone |= is_available(store, name)
                audience.nodes |= {store.nodes.names[slot]: None for slot in sorted(job.per_node)}
        _add_topics(audience, store, before, delta)
        return audience


def _add_topics(audience: Audience, store: StateStore, before: Catalog, delta: CatalogUpdate) -> None:
    """Add the topics of the changed entries, both as they were and as they are now."""
    jobs = dict.fromkeys((*delta.gone_jobs, *(entry.id for entry in delta.jobs)))
    for endpoint in (*filter(None, map(before.endpoint, delta.gone_endpoints)), *delta.endpoints):
        jobs[endpoint.job] = audience.topics[endpoint.address] = None
    for entry in (*map(before.job, jobs), *delta.jobs):
        audience.topics |= dict.fromkeys(job_topics(entry))
    names = dict.fromkeys((*jobs, *delta.gone_services, *(service.id for service in delta.services)))
    audience.is_everyone |= any(is_available(store, name) for name in names)
    for job in jobs:
        names |= store.jobs.selections.services_of.get(job, {})
    for service in (*filter(None, map(before.services.get, names)), *delta.services):
        audience.topics[service.id] = audience.topics[service.address] = None
        audience.is_everyone |= any(port.node_port for port in service.ports)


def is_available(store: StateStore, name: str) -> bool:
    """Return whether a job with this ID exists and has `consistency: available`."""
    job = store.jobs.get(name)
    return job is not None and job.number in store.jobs.available


def job_topics(entry: JobEntry) -> Iterator[str]:
    """Yield the topics of a job, apart from the topics of its services and addresses."""
    namespace = namespace_of(entry.id)
    yield entry.id
    if entry.subdomain:
        yield f"{namespace}/{entry.subdomain}"
    if entry.docker_names is not None:
        yield docker_names_topic(namespace)
    for labels in entry.label_sets().values():
        for key, value in labels.items():
            yield label_topic(namespace, key, value)
            yield label_topic(ALL_NAMESPACES, key, value)


class _Released(Struct):
    """The addresses that one node has released.

    `jobs` maps each address to the job that last had it. None is reused within the node's next `safe_starts` starts.
    """

    safe_starts: int
    jobs: dict[str, str] = {}

    def is_reused(self, store: StateStore, slot: int) -> bool:
        """Return whether another job already has one of these addresses.

        Counting starts would miss that, because the log does not see the starts of provisional attempts.
        """
        for row in store.nodes.with_endpoints.get(slot, ()):
            previous = self.jobs.get(store.address_of(row))
            if previous is not None and previous != store.job_of(row).id:
                return True
        return False


class ReuseGuard:
    """Notices that a node may soon reuse an address which other nodes still list for its previous owner.

    An agent hands out the address that has been free for the longest. An address is thus safe until the node has
    started as many attempts as it had free addresses. The guard counts every change of an attempt as a start, and
    counts only half of the subnet, so that it reacts well before the agent gets there.
    """

    def __init__(self) -> None:
        self._unbatched: dict[int, _Released] = {}
        """By slot, what was released since the last batch began."""
        self._in_batch: dict[int, _Released] = {}
        """By slot, the releases in the batch that is being sent."""

    def on_replaced(self, store: StateStore, slot: int, endpoint: Endpoint, new: Endpoint | None) -> None:
        """Record that an endpoint has changed or ended, which may have released its address."""
        if new and (new.allocation, new.epoch, new.address) == (endpoint.allocation, endpoint.epoch, endpoint.address):
            return
        network = store.nodes.subnets.network
        if endpoint.is_bridged and network is not None:
            starts = network.addresses_per_node // 2 - len(store.nodes.rows[slot])
            released = self._unbatched.setdefault(slot, _Released(starts))
            released.safe_starts = min(starts, released.safe_starts)
            released.jobs.setdefault(endpoint.address, endpoint.job)
        elif endpoint.address and endpoint.ports:  # on the host network, the next attempt may get the same port
            self._unbatched[slot] = _Released(0)

    def is_reuse_near(self, store: StateStore, slot: int, rows: Collection[int]) -> bool:
        """Count a node's changed rows, and return whether all nodes must now learn of its released addresses."""
        is_near = False
        for by_slot in (self._unbatched, self._in_batch):
            if (released := by_slot.get(slot)) is None:
                continue
            released.safe_starts -= len(rows)
            # An agent that registers again may have lost the order of its free addresses.
            if released.safe_starts <= 0 or REGISTRATION in rows or released.is_reused(store, slot):
                del by_slot[slot]
                is_near = True
        return is_near

    def begin_batch(self) -> None:
        """Record that a new batch has all releases so far."""
        self._in_batch, self._unbatched = self._unbatched, {}

    def end_batch(self) -> None:
        """Record that all nodes have been sent the batch."""
        self._in_batch = {}
