"""Give each node only the part of the catalog that it uses, in a cluster that cannot afford to send it all.

A node's *view* has:

- The nodes, the gateways, and the names that concern every node: network policies, node ports and available jobs.
- The names that match its topics. A *name* is an ID, with the service, policy, job entry and endpoints that have it.
- Excerpts of other names: the network rules of the jobs that it runs, and the owners of the addresses that it looks up.

Every change to a view is urgent, and a name that leaves the view is withdrawn. No node thus keeps an old address that
could pass to another job. Sending samples of the unused services now and then was rejected: the end of each sample
would have to reach every node before its address is reused, which again costs nodes times changes.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from ipaddress import IPv4Network
from itertools import takewhile
from typing import Final

from msgspec import Struct

from scheduler.model.networking.catalog import (
    POLICY_MARK,
    Catalog,
    CatalogChanges,
    CatalogUpdate,
    Endpoint,
    Service,
    join_pages,
)
from scheduler.model.networking.catalog_stream import EVERYTHING, RULES_PREFIX, CatalogBatch, rules_topic
from scheduler.state.catalog.parts import Delta, Part, batched
from scheduler.state.catalog.urgency import is_available, job_topics
from scheduler.state.store import StateStore

WITHDRAWN_MAX: Final = 1024
"""A view that loses more names at once is sent again from the start."""
HISTORY_ENTRIES_MIN: Final = 16
MERGED_ENTRIES_MAX: Final = 2000
"""Longer runs of changes are not merged, because that cannot be done in steps."""
_ALL_NODES: Final = ":all"
"""The topic that every view has."""

Index = dict[str, dict[str, None]]


class _History:
    """The encoded entries of a name or of the network, and their recent changes, shared by all views."""

    def __init__(self, read_all: Callable[[], CatalogUpdate]) -> None:
        self.version = 0
        self._read_all = read_all
        self._full: Delta | None = None
        self._deltas: deque[Delta] = deque()
        self._entries = 0
        self._after: dict[int, list[Delta]] = {}
        """The results of `after` for the current version."""

    def __len__(self) -> int:
        return len(self._deltas)

    def add(self, update: CatalogUpdate, size: int) -> None:
        """Record a change. The history is kept only while it is smaller than the `size` entries themselves."""
        self.version, self._after = self.version + 1, {}
        self._deltas.append(Delta(self.version - 1, self.version, update))
        self._entries += self._deltas[-1].size
        while self._entries > max(size, HISTORY_ENTRIES_MIN):
            self._entries -= self._deltas.popleft().size

    def after(self, version: int) -> list[Delta] | None:
        """Return the changes since a version, or None if they are no longer kept."""
        if version < self.version - len(self._deltas):
            return None
        if version not in self._after:
            deltas = list(takewhile(lambda delta: delta.version > version, reversed(self._deltas)))[::-1]
            # Small deltas are not compressed, but their sum is.
            if len(deltas) > 1 and sum(delta.size for delta in deltas) <= MERGED_ENTRIES_MAX:
                deltas = [Delta(version, self.version, join_pages([delta.update for delta in deltas]))]
            self._after[version] = deltas
        return self._after[version]

    def whole(self) -> list[Delta]:
        """Return all entries. An earlier encoding is reused while the changes since are small in comparison."""
        if self._full is not None:
            later = self.after(self._full.version)
            if later is not None and sum(delta.size for delta in later) <= self._full.size // 32:
                return [self._full, *later]
        self._full = Delta(0, self.version, self._read_all())
        return [self._full]


class View(Struct):
    """What one session has been sent."""

    node: str
    network_digest: int = 0
    """Identifies the nodes and gateways that the agent has, perhaps from another replica. 0 if it has none."""
    index: int = 0
    """The log index of the last update, or 0 if the next one starts afresh."""
    names: dict[str, tuple[_History, int]] = {}
    excerpts: dict[str, CatalogUpdate] = {}
    changed: dict[str, None] = {}
    """The names that may have changed, entered the view or left it."""
    is_outdated: bool = True


class Views:
    """The topics of a replica's nodes, and the views of the nodes that do not get the whole catalog.

    Attributes:
        subscribers: The nodes by topic, whether or not they have a view.
        by_node: The open views.
    """

    def __init__(self) -> None:
        self.subscribers: Index = {}
        self.by_node: dict[str, View] = {}
        self._topics_of_node: Index = {}
        self._stopping_jobs: Index = {}
        """By node, the jobs of its stop records: workloads that may still run, but have no live attempt."""
        self._stopping_nodes: Index = {}
        self._outdated: dict[str, None] = {}
        self.reset(Catalog(), {})

    def reset(self, catalog: Catalog, on_node: dict[int, dict[int, Endpoint]]) -> None:
        """Follow a feed that starts again with an empty catalog. `on_node` has its endpoints by slot and row."""
        self._catalog, self._on_node = catalog, on_node
        self._topics_of_name: Index = {}
        self._names_of_topic: Index = {}
        self._services_of_job: Index = {}
        self._node_of_subnet: dict[str, str] = {}
        self._histories: dict[str, _History] = {}
        self._network = _History(partial(_network_entries, catalog))
        self._network_digest = 0
        self._network_versions: dict[int, int] = {}
        """The recent versions of `_network` by their digest, oldest first."""
        for view in self.by_node.values():
            view.index = 0
        self._mark(self.by_node)

    def subscribe(self, node: str, topics: Iterable[str]) -> list[str]:
        """Replace a node's topics, and return the topics that had no subscriber before."""
        wanted = dict.fromkeys(topics)
        if EVERYTHING in wanted and node in self.by_node:
            # The view must keep its names until the whole catalog replaces it, which needs a read barrier.
            wanted = {**self._topics_of_node.get(node, {}), EVERYTHING: None}
        new = [topic for topic in wanted if topic not in self.subscribers]
        for topic in _relink(node, wanted, self._topics_of_node, self.subscribers):
            self._mark([node], self._names_of_topic.get(topic, ()))
        return new

    def open(self, node: str, network_digest: int) -> View:
        """Return a new view, which replaces the node's previous one."""
        self.by_node[node] = View(node, network_digest)
        return self.by_node[node]

    def close(self, node: str) -> None:
        """Forget a node's view, if it has one."""
        self.by_node.pop(node, None)
        _relink(node, {}, self._stopping_jobs, self._stopping_nodes)

    @property
    def has_outdated(self) -> bool:
        """Whether `take_outdated` would return a node."""
        return bool(self._outdated)

    def take_outdated(self) -> dict[str, None]:
        """Return the nodes whose views may have changed since the last call."""
        nodes, self._outdated = self._outdated, {}
        return nodes

    def retry(self, view: View) -> None:
        """Make the next `take_outdated` return a view that could not be read yet."""
        self._outdated[view.node] = None

    def slot_at(self, store: StateStore, topic: str) -> int | None:
        """If a topic is an address in the subnet of a node, return the node's slot."""
        network = self._catalog.network
        if network is None or not topic[:1].isdigit() or topic in self._names_of_topic:
            return None
        try:
            subnet = IPv4Network((topic, network.subnet_prefix), strict=False)
        except ValueError:
            return None
        return store.nodes.slot_of.get(self._node_of_subnet.get(str(subnet), ""))

    # Following the catalog.

    def before_merge(self, delta: CatalogUpdate) -> list[str]:
        """Look at the entries that a delta will replace. Return the jobs whose services it changes."""
        catalog = self._catalog
        if delta.nodes or delta.gone_nodes or delta.gateways or delta.gone_gateways:
            self._update_network(delta)
        if self.by_node and (self.subscribers or catalog.policies):
            keys = (*delta.gone_endpoints, *((endpoint.allocation, endpoint.epoch) for endpoint in delta.endpoints))
            self._mark_excerpts((*filter(None, map(catalog.endpoint, keys)), *delta.endpoints))
        jobs: list[str] = []
        for name in delta.gone_services:
            jobs += self._link_service(name, catalog.services[name], None)
        for service in delta.services:
            jobs += self._link_service(service.id, catalog.services.get(service.id), service)
        return jobs

    def after_merge(self, store: StateStore, delta: CatalogUpdate, nodes: Iterable[str]) -> None:
        """Mark the views that a delta changes. It has also changed the rules of workloads on `nodes`."""
        self._mark(nodes)
        for name, changes in _by_name(delta).items():
            endpoints = self._catalog.endpoints.get(name, {})
            if changes.jobs or not endpoints or name not in self._topics_of_name:
                self.index_names(store, [name])
            if changes.policies:
                self._mark(self.subscribers.get(rules_topic(name), ()))
            if name in self._stopping_nodes:
                self._mark(self._stopping_nodes[name])
            if changes.jobs and self.by_node:
                self._mark_excerpts(endpoints.values())
            if not self._mark_followers(name, self._topics_of_name.get(name, ())):
                self._histories.pop(name, None)
            elif name in self._histories:
                self._histories[name].add(changes.as_update(0), len(endpoints))

    def index_names(self, store: StateStore, names: Iterable[str]) -> None:
        """Derive the topics of these names again."""
        for name in names:
            topics = dict.fromkeys(self._topics(store, name))
            self._mark_followers(name, _relink(name, topics, self._topics_of_name, self._names_of_topic))

    def _topics(self, store: StateStore, name: str) -> Iterator[str]:
        catalog = self._catalog
        if name not in catalog.endpoints and name not in catalog.services and name not in catalog.policies:
            return
        if POLICY_MARK in name or is_available(store, name):
            yield _ALL_NODES
        yield from job_topics(catalog.job(name))
        for service_id in (name, *self._services_of_job.get(name, ())):
            yield from _service_topics(catalog.services.get(service_id))

    def _link_service(self, name: str, old: Service | None, new: Service | None) -> list[str]:
        """Update `_services_of_job`, and return the jobs whose topics change."""
        before, after = dict.fromkeys(old.jobs if old else ()), dict.fromkeys(new.jobs if new else ())
        moved = _relink(name, after, {name: before}, self._services_of_job)
        return moved if _service_topics(old) == _service_topics(new) else [*before | after]

    def _update_network(self, delta: CatalogUpdate) -> None:
        change = CatalogUpdate(
            0,
            0,
            nodes=delta.nodes,
            gone_nodes=delta.gone_nodes,
            gateways=delta.gateways,
            gone_gateways=delta.gone_gateways,
            network=delta.network,
        )
        self._node_of_subnet.update((node.subnet, node.node) for node in delta.nodes)
        self._network.add(change, len(self._catalog.nodes) // 8)
        self._network_digest ^= self._catalog.digest_change(change)
        versions = self._network_versions
        versions.pop(self._network_digest, None)
        versions[self._network_digest] = self._network.version
        while len(versions) > len(self._network) + 1:
            del versions[next(iter(versions))]
        self._mark(self.by_node)

    def _mark_excerpts(self, endpoints: Iterable[Endpoint]) -> None:
        for endpoint in endpoints:
            self._mark(self.subscribers.get(endpoint.address, ()))

    def _mark_followers(self, name: str, topics: Iterable[str]) -> bool:
        """Mark a name in the views that have one of these topics, and return whether there may be any."""
        is_followed = False
        for topic in topics if self.by_node else ():
            nodes = self.by_node if topic == _ALL_NODES else self.subscribers.get(topic)
            if nodes:
                self._mark(nodes, [name])
                is_followed = True
        return is_followed

    def _mark(self, nodes: Iterable[str], names: Iterable[str] = ()) -> None:
        changed = dict.fromkeys(names)
        for node in nodes:
            if (view := self.by_node.get(node)) is not None:
                view.changed |= changed
                view.is_outdated = True
                self._outdated[node] = None

    # Reading.

    def read(
        self, store: StateStore, view: View, generation: int, index: int, subscription: int = 0
    ) -> Iterator[CatalogBatch]:
        """Return the pages that bring a view up to date. The catalog must be current for `store`, at log `index`."""
        topics = {_ALL_NODES: None, **self._topics_of_node.get(view.node, {})}
        if not view.index:
            view.names, view.excerpts = {}, {}
            view.changed = {name: None for topic in topics for name in self._names_of_topic.get(topic, ())}
        withdrawn: list[str] = []
        deltas = self._read_names(view, topics, withdrawn)
        deltas += self._read_excerpts(store, view, topics, withdrawn)
        if len(withdrawn) > WITHDRAWN_MAX:
            view.index = 0
            return self.read(store, view, generation, index, subscription)
        view.changed, view.is_outdated = {}, False
        is_network_current = view.network_digest == self._network_digest
        if view.index and is_network_current and not (deltas or withdrawn or subscription):
            return iter(())
        kept_digest, network = self._read_network(view)
        header = CatalogBatch(
            generation,
            index,
            since=view.index,
            subscription=subscription,
            network_digests=(kept_digest, self._network_digest),
            withdrawn=tuple(withdrawn),
        )
        view.index, view.network_digest = index, self._network_digest
        parts: list[Part] = [part for delta in (*network, *deltas) for part in delta.parts]
        return batched(parts, header)

    def _read_network(self, view: View) -> tuple[int, list[Delta]]:
        """Return the digest of the nodes and gateways that the agent keeps, or 0, and the changes to them."""
        if view.network_digest == self._network_digest:
            return view.network_digest, []
        version = self._network_versions.get(view.network_digest)
        deltas = None if version is None else self._network.after(version)
        return (0, self._network.whole()) if deltas is None else (view.network_digest, deltas)

    def _read_names(self, view: View, topics: dict[str, None], withdrawn: list[str]) -> list[Delta]:
        """Return the changes of the followed names. Add to `withdrawn` the names that the agent must first forget."""
        deltas: list[Delta] = []
        for name in view.changed:
            sent_history, sent_version = view.names.pop(name, (None, 0))
            missed = None
            if any(topic in topics for topic in self._topics_of_name.get(name, ())):
                if name not in self._histories:
                    self._histories[name] = _History(partial(_entries, self._catalog, name))
                history = self._histories[name]
                if history is sent_history:
                    missed = history.after(sent_version)
                deltas += history.whole() if missed is None else missed
                view.names[name] = history, history.version
            if sent_history is not None and missed is None:
                withdrawn.append(name)
        return deltas

    def _read_excerpts(self, store: StateStore, view: View, topics: Iterable[str], withdrawn: list[str]) -> list[Delta]:
        """Like `_read_names`. Excerpts are few, so they are derived again and compared."""
        catalog, before = self._catalog, view.excerpts
        view.excerpts = {}
        stopping = stopping_jobs(store, view.node)
        _relink(view.node, stopping, self._stopping_jobs, self._stopping_nodes)
        needed = {name: tuple(rows.values()) for name, rows in self._excerpted(store, view.node, topics).items()}
        for name in stopping:
            needed.setdefault(name, ())
        for name, endpoints in needed.items():
            if name not in view.names and (endpoints or name in catalog.policies):
                view.excerpts[name] = CatalogUpdate(
                    0,
                    0,
                    endpoints=endpoints,
                    policies=(catalog.policies[name],) if name in catalog.policies else (),
                    jobs=(catalog.jobs[name],) if endpoints and name in catalog.jobs else (),
                )
        withdrawn += [name for name, excerpt in before.items() if excerpt != view.excerpts.get(name)]
        return [Delta(0, 0, excerpt) for name, excerpt in view.excerpts.items() if excerpt != before.get(name)]

    def _excerpted(self, store: StateStore, node: str, topics: Iterable[str]) -> dict[str, dict[int, Endpoint]]:
        """Return the jobs of which a node needs an excerpt, each with the needed endpoints by row."""
        jobs: dict[str, dict[int, Endpoint]] = {}
        own_slot = store.nodes.slot_of.get(node)
        if own_slot is not None and self._catalog.policies:
            jobs = {store.job_of(row).id: {} for row in store.nodes.rows[own_slot]}
        for topic in topics:
            if topic.startswith(RULES_PREFIX):
                jobs.setdefault(topic.removeprefix(RULES_PREFIX), {})
            elif (slot := self.slot_at(store, topic)) is not None:
                for row, endpoint in self._on_node.get(slot, {}).items():
                    if endpoint.address == topic:
                        jobs.setdefault(endpoint.job, {})[row] = endpoint
        return jobs


def stopping_jobs(store: StateStore, node: str) -> dict[str, None]:
    """Return the jobs of a node's stop records."""
    slot = store.nodes.slot_of.get(node)
    records = () if slot is None else store.nodes.stops.of(slot)
    return {allocation.rpartition(".")[0]: None for allocation, _ in records}


def _relink(key: str, values: dict[str, None], forward: Index, backward: Index) -> list[str]:
    """Replace the values of a key in an index and its inverse. Return the values that were added or removed."""
    before = forward.pop(key, {})
    if values:
        forward[key] = values
    removed = [value for value in before if value not in values]
    added = [value for value in values if value not in before]
    for value in removed:
        del backward[value][key]
        if not backward[value]:
            del backward[value]
    for value in added:
        backward.setdefault(value, {})[key] = None
    return removed + added


def _service_topics(service: Service | None) -> list[str]:
    if service is None:
        return []
    if any(port.node_port for port in service.ports):
        return [_ALL_NODES]
    return [service.id, service.address] if service.address else [service.id]


def _network_entries(catalog: Catalog) -> CatalogUpdate:
    nodes, gateways = tuple(catalog.nodes.values()), tuple(catalog.gateways)
    return CatalogUpdate(0, 0, nodes=nodes, gateways=gateways, network=catalog.network)


def _entries(catalog: Catalog, name: str) -> CatalogUpdate:
    return CatalogUpdate(
        0,
        0,
        services=(catalog.services[name],) if name in catalog.services else (),
        endpoints=tuple(catalog.endpoints.get(name, {}).values()),
        policies=(catalog.policies[name],) if name in catalog.policies else (),
        jobs=(catalog.jobs[name],) if name in catalog.jobs else (),
    )


def _by_name(delta: CatalogUpdate) -> dict[str, CatalogChanges]:
    changes, by_name = CatalogChanges(), defaultdict[str, CatalogChanges](CatalogChanges)
    changes.add(delta)
    for key, endpoint in changes.endpoints.items():
        by_name[key[0].rpartition(".")[0]].endpoints[key] = endpoint
    for kind in ("services", "policies", "jobs"):
        for name, entry in getattr(changes, kind).items():
            getattr(by_name[name], kind)[name] = entry
    return by_name
