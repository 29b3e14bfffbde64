"""Derive the service catalog from the state, and keep it up to date with work proportional to each change."""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Final, TypeVar

from msgspec import Struct
from msgspec.structs import asdict

from scheduler.model.networking.catalog import (
    POLICY_MARK,
    Catalog,
    CatalogChanges,
    CatalogUpdate,
    Endpoint,
    JobEntry,
    LabelPairs,
    Policy,
    Service,
    ServicePort,
)
from scheduler.model.networking.catalog_stream import EVERYTHING, CatalogBatch
from scheduler.model.networking.network import NodeSubnet
from scheduler.model.networking.routes import Backend
from scheduler.model.responses.services import ServiceEndpoint, ServicePortSummary, ServiceSummary
from scheduler.model.types import PortMapping, ResolvedJob, job_id
from scheduler.state.apply.jobs.deployment import canary_versions
from scheduler.state.catalog.listing import Listing
from scheduler.state.catalog.parts import ITEMS_PER_ENTRY, STEP_ENTRIES, Delta, Part, batched, numbered
from scheduler.state.catalog.urgency import Audience, ReuseGuard, Urgency
from scheduler.state.catalog.views import View, Views, stopping_jobs
from scheduler.state.cluster_state import ClusterState
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import REGISTRATION
from scheduler.state.tables.services import format_address

K = TypeVar("K")
V = TypeVar("V")

DELTAS_KEPT: Final = 2048
DELTA_ENTRIES_KEPT: Final = 100_000
"""A reader that is behind by more entries than this, or by more than `DELTAS_KEPT` deltas, gets the full catalog."""
JOBS_LISTED_MAX: Final = 100


class Cursor(Struct):
    """What a reader has been sent: the feed's `version` and the log index of the last update, or zeros."""

    version: int = 0
    index: int = 0
    resume_index: int = 0
    """The index of the catalog that a new reader has from an earlier session, perhaps with another replica."""


class CatalogFeed:
    """One replica's catalog and its recent deltas, shared by all sessions and API calls.

    Changes accumulate until `seal` makes one delta of them, and deltas until `begin_batch` merges them. The feed
    consumes the tables' lists of changes, so there must be at most one per state. Without `name_all_jobs`, or while
    nodes get partial catalogs, it lists only some of the jobs without ports; see `Listing`.
    """

    supports_subscriptions = True

    def __init__(self, state: ClusterState, *, name_all_jobs: bool = True) -> None:
        self.views = Views()
        self.is_partial = False
        """Whether nodes get only their views, unless they subscribe to everything."""
        self._name_all_jobs = self._lists_all = name_all_jobs
        self._listing = Listing(on_demand=name_all_jobs)
        self.catalog = Catalog()
        """The catalog is consistent only while the feed is not stale."""
        self.version = 0
        """Counts the changes of `catalog`. Unlike an index, it has a meaning only for this feed."""
        self.sealed_version = 0
        self.batch_version = 0
        self.routed_index = 0
        """The log index of the last change to the routes, their services or those services' endpoints."""
        self.urgency = Urgency()
        self.reuse_guard = ReuseGuard()
        self._state = state
        self._store: StateStore | None = None
        self._routed: dict[str, None] = {}
        self._digest = 0
        self._audience, self._sealed_audience = Audience(), Audience()
        self._deltas: deque[Delta] = deque()
        self._delta_entries = 0
        self._base_index = 0
        """The log index of the catalog that the oldest delta starts from."""
        self._batch: Delta | None = None
        self._unbatched = CatalogChanges()
        """The changes from `batch_version` to `sealed_version`."""
        self._changes: CatalogChanges | None = None
        """The changes after `sealed_version`. None while a new store's catalog is built, which no delta leads to."""
        self._has_changed = False
        self._index = 0
        """The log index of `version`."""
        self._unsealed: Delta | None = None
        self._full: Delta | None = None
        self._slots: dict[int, dict[int, None]] = {}
        self._names: dict[str, None] = {}
        """The IDs of the changed jobs, services and policies that `advance` has yet to process."""
        self._asked: dict[str, None] = {}
        """The jobs in `_names` that have got their first subscriber."""
        self._on_node: dict[int, dict[int, Endpoint]] = {}
        """The listed endpoints by slot and row."""
        self._kinds: dict[str, dict[Endpoint, int]] = {}
        """By job ID, how many of its endpoints are of each `_kind`."""
        self._canaries: dict[str, range] = {}
        """The job versions that canaries run, by the ID of each job that has an unpromoted rollout."""
        self._labels: dict[str, LabelPairs] = {}
        """By job ID, the job's labels at the last update, in order to detect a change. Omitted if empty."""

    @property
    def is_stale(self) -> bool:
        """Whether `refresh` may find a change."""
        store = self._state.store
        pending = store.nodes.endpoints_changed or store.jobs.networked_changed or store.services.changed
        pending = pending or store.jobs.selections.changed or store.network_policies.changed
        routing_changed = store.routes.changed or store.routes.gateways_changed
        return store is not self._store or bool(pending or self._slots or self._names) or routing_changed

    @property
    def has_new_store(self) -> bool:
        """Whether the next `advance` starts the catalog afresh."""
        return self._state.store is not self._store

    @property
    def has_unpublished(self) -> bool:
        """Whether `take_audience` or `begin_batch` may have something new after the next `seal`."""
        has_audience = bool(self._audience or self._sealed_audience) or self.views.has_outdated
        return self.is_stale or self.version != self.batch_version or has_audience

    @property
    def node_count(self) -> int:
        """How many nodes the cluster has."""
        return len(self._state.store.nodes.slot_of)

    def entries_for_all_nodes(self) -> int:
        """Return about how many entries it takes to give every node the whole catalog."""
        store = self._state.store
        nodes = self.node_count
        endpoints = store.nodes.with_endpoints if self._name_all_jobs else self._on_node
        return nodes * (nodes + len(self.catalog.services) + sum(map(len, endpoints.values())))

    def set_partial(self, is_partial: bool) -> None:
        """Change `is_partial`. Each session follows at its next push."""
        self.is_partial = is_partial
        self.review_listing()

    def review_listing(self) -> None:
        """List all jobs without ports only if some node gets the whole catalog."""
        if self.is_partial and EVERYTHING not in self.views.subscribers:
            self._lists_all = False  # an endpoint that nobody needs is removed when it next changes
        else:
            self._list_all()

    def _list_all(self) -> None:
        if self._name_all_jobs and not self._lists_all:
            self._lists_all = True
            self._review(self._state.store, self._state.store.nodes.with_endpoints)

    def subscribe(self, node: str, topics: Iterable[str]) -> None:
        """Replace a node's topics, and list the jobs without ports that it is the first to ask for."""
        store, new_topics = self._state.store, self.views.subscribe(node, topics)
        if self._lists_all or not self._name_all_jobs:
            return
        for topic in new_topics:
            if topic == EVERYTHING:
                self._list_all()
            elif topic in store.jobs.by_id:
                self._names[topic] = self._asked[topic] = None
            elif (slot := self.views.slot_at(store, topic)) is not None:
                self._review(store, [slot])

    def has_stop_records(self, node: str) -> bool:
        """Return whether a node may run workloads that have no live attempt."""
        return bool(stopping_jobs(self._state.store, node))

    def view_batches(self, generation: int, view: View, subscription: int = 0) -> Iterator[CatalogBatch]:
        """Like `batches`, for a node that gets only its view."""
        self.refresh()
        return self.views.read(self._state.store, view, generation, self._state.index, subscription)

    def updates(self, generation: int, cursor: Cursor, until: int | None = None) -> Iterator[CatalogUpdate]:
        """Return the pages of one update that brings a reader up to date, and move its cursor there.

        The pages share their encoded lists with other readers, so they are only good for sending.

        Args:
            generation: The cluster generation.
            cursor: The reader's position.
            until: Stop at this sealed version, unless the reader needs the full catalog.
        """
        since, parts = self._read(cursor, until)
        return numbered(parts, generation, cursor.index, since)

    def batches(
        self, generation: int, cursor: Cursor, until: int | None = None, subscription: int = 0
    ) -> Iterator[CatalogBatch]:
        """Like `updates`, but in few frames. The response to a `subscription` is sent even if it is empty."""
        is_resumed = self._resume(cursor)
        since, parts = self._read(cursor, None if is_resumed else until)
        if is_resumed:
            cursor.index = self._state.index
        elif not parts and not subscription:
            return iter(())
        digest = self._digest if is_resumed else None
        return batched(parts, CatalogBatch(generation, cursor.index, since, digest=digest, subscription=subscription))

    def _resume(self, cursor: Cursor) -> bool:
        """Move a new cursor to the last sealed version before its `resume_index`. Return whether that one is kept."""
        index, cursor.resume_index = cursor.resume_index, 0
        if not index:
            return False
        self.refresh()
        if not self._base_index <= index <= self._state.index:
            return False
        missed = list(takewhile(lambda delta: delta.index > index, reversed(self._deltas)))
        cursor.version, cursor.index = missed[-1].since if missed else self.sealed_version, index
        return True

    def _read(self, cursor: Cursor, until: int | None) -> tuple[int, list[Part]]:
        """Move a cursor forward, and return the update's `since` and its parts."""
        if until is None or self.needs_full(cursor):
            self.refresh()
        if self.needs_full(cursor):
            # another replica may have sent the same content with a higher index than our last change
            deltas, since, index = self._whole(), 0, self._state.index
        elif deltas := self._after(cursor.version, until):
            since, index = cursor.index, deltas[-1].index
        else:
            return cursor.index, []
        cursor.version, cursor.index = deltas[-1].version, index
        return since, [part for delta in deltas for part in delta.parts]

    def needs_full(self, cursor: Cursor) -> bool:
        """Return whether a reader is new, or is behind the deltas that are kept."""
        return not cursor.index or not self._reaches(cursor.version)

    def _reaches(self, version: int) -> bool:
        return self._changes is not None and version >= (self._deltas[0].since if self._deltas else self.sealed_version)

    def _after(self, version: int, until: int | None = None) -> list[Delta]:
        last = self.version if until is None else until
        if version >= last:
            return []
        if self._batch is not None and self._batch.since == version and self._batch.version <= last:
            return [self._batch, *self._after(self._batch.version, until)]
        later = takewhile(lambda delta: delta.version > version, reversed(self._deltas))
        deltas = [delta for delta in later if delta.version <= last]
        deltas.reverse()
        if until is None and self._changes:
            if self._unsealed is None or self._unsealed.version != self.version:
                self._unsealed = Delta(self.sealed_version, self.version, self._changes.as_update(self._index))
            deltas.append(self._unsealed)
        return deltas

    def _whole(self) -> list[Delta]:
        """Return an earlier full catalog and the deltas since, as long as the deltas are small in comparison."""
        if self._full is not None and self._reaches(self._full.version):
            later = self._after(self._full.version)
            if sum(delta.size for delta in later) <= self._full.size // 8:
                return [self._full, *later]
        self._full = Delta(0, self.version, self.catalog.full())
        return [self._full]

    def seal(self) -> None:
        """Make one delta of the changes since the last call. Does nothing in the middle of a large change."""
        if self._has_changed or self._changes is None:
            return
        self._sealed_audience.add(self._audience)
        self._audience = Audience()
        for delta in self._after(self.sealed_version):
            # Room is made first, so that even the largest delta reaches the readers that are up to date.
            while len(self._deltas) >= DELTAS_KEPT or self._delta_entries > DELTA_ENTRIES_KEPT:
                dropped = self._deltas.popleft()
                self._base_index = dropped.index
                self._delta_entries -= dropped.size
            self._deltas.append(delta)
            self._delta_entries += delta.size
        self._unbatched.extend(self._changes)
        self.sealed_version, self._changes = self.version, CatalogChanges()

    def take_audience(self) -> Audience:
        """Return the nodes that urgently need `sealed_version`, because of what was sealed since the last call."""
        audience, self._sealed_audience = self._sealed_audience, Audience()
        return audience

    def begin_batch(self) -> int:
        """Merge the deltas since the last batch into one, in which each changed entry appears once. Return its size."""
        self._batch = None
        if self._deltas and self._deltas[-1].since > self.batch_version:  # a single delta needs no merging
            update = self._unbatched.as_update(self._deltas[-1].index)
            self._batch = Delta(self.batch_version, self.sealed_version, update)
        entries = sum(delta.size for delta in self._after(self.batch_version, self.sealed_version))
        self.batch_version, self._unbatched = self.sealed_version, CatalogChanges()
        if not self._changes:  # otherwise the batch may lack a release, so all of them stay guarded
            self.reuse_guard.begin_batch()
        return entries

    def refresh(self) -> None:
        """Bring `catalog` up to date with the state."""
        self.advance(sys.maxsize)

    def advance(self, entries: int) -> bool:
        """Derive about this many entries of the catalog again, and return whether it is now up to date."""
        if not self.is_stale:
            return True
        store = self._collect()
        names, slots = [], {}
        for name in self._names:
            if entries <= 0:
                break
            names.append(name)
            has_new_canaries, has_new_labels = self._update_canaries(store, name), self._update_labels(store, name)
            if name in self._asked or (name in self._kinds and (has_new_canaries or has_new_labels)):
                self._asked.pop(name, None)
                entries -= self._review_job(store, name) // ITEMS_PER_ENTRY
            entries -= 1 + len(store.jobs.selections.jobs_of.get(name, ())) // ITEMS_PER_ENTRY
        _remove(self._names, names)
        if names:
            self._update_listing(store, names)
        for slot, rows in self._slots.items():
            if entries <= 0:
                break
            slots[slot] = rows
            entries -= 1 + len(rows)
        _remove(self._slots, slots)
        delta = self._delta(store, slots, names)
        if delta != CatalogUpdate(0, delta.index):
            self._merge(store, delta)
        self.views.index_names(store, names)
        if self._slots or self._names:
            return False
        if self._has_changed:
            self.version, self._has_changed = self.version + 1, False
            self._index = self.catalog.index = self._state.index
        if self._changes is None:
            self.sealed_version = self.batch_version = self.version
            self._changes, self._base_index = CatalogChanges(), self._index
            self._audience = Audience(is_everyone=True)
        elif len(self._changes) > STEP_ENTRIES:
            self.seal()
        return True

    def _merge(self, store: StateStore, delta: CatalogUpdate) -> None:
        audience = self.urgency.classify(store, self.catalog, delta, self.version + 1)
        if not self._routed.keys().isdisjoint(audience.topics.keys()):
            self.routed_index = delta.index
        self._digest ^= self.catalog.digest_change(delta)
        reselected = self.views.before_merge(delta)
        self.catalog.merge(delta)
        self.views.index_names(store, reselected)
        self.views.after_merge(store, delta, audience.nodes)
        self._has_changed = True
        if self._changes is not None:
            self._changes.add(delta)
            self._audience.add(audience)

    def _collect(self) -> StateStore:
        """Take over the tables' lists of changes, or start again if the store has been replaced."""
        store = self._state.store
        for slot, rows in store.nodes.endpoints_changed.items():
            if slot in self._slots:
                self._slots[slot].update(rows)
            else:
                self._slots[slot] = rows
        self._names |= store.jobs.networked_changed | store.services.changed | store.jobs.selections.changed
        self._names |= store.network_policies.changed
        store.nodes.endpoints_changed, store.jobs.networked_changed = {}, {}
        store.services.changed, store.jobs.selections.changed, store.network_policies.changed = {}, {}, {}
        store.routes.gateways_changed = False
        is_new = store is not self._store
        if is_new:
            self._store, self.catalog, self._changes, self._has_changed = store, Catalog(), None, True
            self._on_node, self._kinds, self._canaries, self._labels, self._asked = {}, {}, {}, {}, {}
            self._listing = Listing(on_demand=self._name_all_jobs)
            self._slots = {slot: {REGISTRATION: None} for slot in store.nodes.slot_of.values()}
            self._review(store, store.nodes.with_endpoints)
            self._names = dict.fromkeys([*store.services.named.number_of, *store.jobs.networked])
            self._names |= dict.fromkeys(spec.catalog_id for spec in store.network_policies.named)
            self._deltas.clear()
            self._batch, self._unbatched, self._delta_entries = None, CatalogChanges(), 0
            self.urgency, self.reuse_guard, self._digest = Urgency(), ReuseGuard(), 0
            self.views.reset(self.catalog, self._on_node)
        if is_new or store.routes.changed:
            store.routes.changed = False
            self.catalog.routes = {route.id: route for route in store.routes.named}
            self.catalog.index = self.routed_index = self._state.index
            routes = self.catalog.routes.values()
            self._routed = {job_id(route.namespace, to.service): None for route in routes for to in route.backends}
        return store

    def _review(self, store: StateStore, slots: Iterable[int]) -> None:
        """Make `advance` look at every endpoint of these nodes."""
        for slot in slots:
            self._slots.setdefault(slot, {}).update(store.nodes.with_endpoints.get(slot, {}))

    def _review_job(self, store: StateStore, name: str) -> int:
        """Make `advance` look at a job's endpoints. Return the number of the job's attempts."""
        job = store.jobs.get(name)
        if job is None:
            return 0
        rows = store.attempts.chains(job.newest)
        for row, slot in zip(rows.tolist(), store.attempts.node.gather(rows).tolist(), strict=True):
            if row in store.nodes.with_endpoints.get(slot, ()):
                self._slots.setdefault(slot, {})[row] = None
        return len(rows)

    def _update_listing(self, store: StateStore, names: Iterable[str]) -> None:
        """Follow the changes of these jobs, services and policies, which may list or unlist jobs without ports."""
        jobs, slots = self._listing.update(store, self.catalog, {name: _policy(store, name) for name in names})
        if not self._lists_all:
            self._review(store, slots)
            for job in jobs:
                self._review_job(store, job)

    def _update_canaries(self, store: StateStore, name: str) -> bool:
        """Record a job's canaries, and return whether they have changed."""
        job, before = store.jobs.get(name), self._canaries.pop(name, None)
        if job is not None and (after := canary_versions(job)) is not None:
            self._canaries[name] = after
        return before != self._canaries.get(name)

    def _update_labels(self, store: StateStore, name: str) -> bool:
        """Record a job's labels, and return whether they have changed."""
        job, before = store.jobs.get(name), self._labels.pop(name, None)
        if job is not None and job.spec.rules.labels:
            self._labels[name] = job.spec.rules.labels
        return before != self._labels.get(name)

    def _delta(self, store: StateStore, slots: Mapping[int, Collection[int]], names: Iterable[str]) -> CatalogUpdate:
        """Derive some entries from the state again, and return how they differ from the catalog.

        Args:
            store: The state.
            slots: By node, the rows of the attempts that may have changed. `REGISTRATION` stands for the node itself.
            names: The jobs, services and network policies that may have changed.
        """
        now = self.catalog
        services, gone_services = _compare(now.services, {name: self._service(store, name) for name in names})
        policies, gone_policies = _compare(now.policies, {name: _policy(store, name) for name in names})
        endpoints, gone_endpoints = self._update_endpoints(store, slots)
        changed_nodes = [store.nodes.names[slot] for slot, rows in slots.items() if REGISTRATION in rows]
        nodes, gone_nodes = _compare(now.nodes, {name: _node(store, name) for name in changed_nodes})
        # A job has an entry only while it has endpoints, so a change of its endpoints may add or remove the entry.
        touched = {allocation.rpartition(".")[0]: None for allocation, _ in (*endpoints, *gone_endpoints)}
        jobs, gone_jobs = _compare(now.jobs, {name: self._job(store, name) for name in (*names, *touched)})
        gateways = {address: None for feature in store.features for address in feature.gateway_addresses()}
        return CatalogUpdate(
            0,
            self._state.index,
            services=tuple(services.values()),
            endpoints=tuple(endpoints.values()),
            policies=tuple(policies.values()),
            nodes=tuple(nodes.values()),
            jobs=tuple(jobs.values()),
            gone_services=gone_services,
            gone_endpoints=tuple(gone_endpoints),
            gone_policies=gone_policies,
            gone_nodes=gone_nodes,
            gone_jobs=gone_jobs,
            network=store.nodes.subnets.network if nodes else None,
            gateways=tuple(address for address in gateways if address not in now.gateways),
            gone_gateways=tuple(address for address in now.gateways if address not in gateways),
        )

    def _update_endpoints(
        self, store: StateStore, slots: Mapping[int, Collection[int]]
    ) -> tuple[dict[tuple[str, int], Endpoint], list[tuple[str, int]]]:
        """Derive the endpoints of these rows again, and update the feed's indexes of endpoints.

        Returns:
            The new or changed endpoints by (allocation, epoch), and the keys of the endpoints that are gone.
        """
        endpoints: dict[tuple[str, int], Endpoint] = {}
        gone_endpoints: list[tuple[str, int]] = []
        for slot, rows in slots.items():
            listed, live = self._on_node.setdefault(slot, {}), store.nodes.with_endpoints.get(slot, ())
            for row in rows:
                old = listed.get(row)
                new = self._endpoint(store, slot, row) if row in live else None
                if old == new:
                    continue
                if new is not None:
                    listed[row] = endpoints[new.allocation, new.epoch] = new
                    self._count(new, 1)
                else:
                    del listed[row]
                if old is not None:
                    self._count(old, -1)
                    if (old.allocation, old.epoch) not in endpoints:  # `new` may be another attempt in a reused row
                        gone_endpoints.append((old.allocation, old.epoch))
                    self.reuse_guard.on_replaced(store, slot, old, new)
            self._audience.is_everyone |= self.reuse_guard.is_reuse_near(store, slot, rows)
        return endpoints, gone_endpoints

    def _endpoint(self, store: StateStore, slot: int, row: int) -> Endpoint | None:
        """Return the endpoint of a live attempt, or None if it is not to be listed."""
        attempts, job = store.attempts, store.job_of(row)
        ports = attempts.mappings.get(row, ())
        if not (ports or self._lists_all or self._listing.includes(job) or self._is_asked_for(store, job, row)):
            return None
        node = store.nodes.entries[slot]
        labels = store.jobs.spec_of(job, attempts.version[row]).rules.labels
        return Endpoint(
            job.allocation(attempts.ordinal[row]),
            attempts.epoch[row],
            store.address_of(row),
            node.node,
            node.address,
            ports,
            attempts.is_ready(row),
            terminating=bool(attempts.stop_index[row] or node.lost_index),
            canary=job.id in self._canaries and attempts.version[row] in self._canaries[job.id],
            last_known=attempts.is_last_known(row) and not job.stopped,
            restarting=attempts.is_restarting(row),
            labels=None if labels == job.spec.rules.labels else labels,
        )

    def _is_asked_for(self, store: StateStore, job: JobRecord, row: int) -> bool:
        topics = self.views.subscribers
        return self._name_all_jobs and bool(topics) and (job.id in topics or store.address_of(row) in topics)

    def _job(self, store: StateStore, name: str) -> JobEntry | None:
        job = store.jobs.get(name)
        if job is None or name not in self._kinds:
            return None
        labels, workload, task = job.spec.rules.labels, job.spec.workload, job.spec.workload.task
        earlier = sorted(dict.fromkeys(kind.labels for kind in self._kinds[name] if kind.labels is not None))
        entry = JobEntry(name, labels, workload.subdomain, task.hostname, task.docker_names, tuple(earlier))
        return None if entry == JobEntry(name) else entry

    def _count(self, endpoint: Endpoint, change: int) -> None:
        job, kind = endpoint.job, _kind(endpoint)
        kinds = self._kinds.get(job) or self._kinds.setdefault(job, {})
        kinds[kind] = count = kinds.get(kind, 0) + change
        if not count:
            del kinds[kind]
        if not kinds:
            del self._kinds[job]

    def _service(self, store: StateStore, name: str) -> Service | None:
        row, job = store.services.named.get(name), store.jobs.get(name)
        if row is None:
            return None
        if (spec := row.spec) is not None:
            jobs = tuple(sorted(store.jobs.selections.jobs_of[name]))
            address = "" if spec.headless else format_address(row.address)
            return Service(
                spec.namespace, spec.name, address, spec.ports, jobs, spec.publish_not_ready, spec.allocation_index
            )
        if job is None or job.stopped or not (ports := _own_ports(job, store.jobs.outgoing_specs(job))):
            return None
        # A virtual IP can have only one entry for each number. The newest revision names it.
        numbered = tuple({(port.port, port.protocol): port for port in ports}.values())
        renamed = tuple(port for port in dict.fromkeys(ports) if port not in numbered)
        return Service(job.namespace, job.name, format_address(row.address), numbered, (name,), renamed_ports=renamed)

    def _kinds_of(self, service: Service) -> list[tuple[Endpoint, int]]:
        if (ordinal := service.allocation_index) is None:
            return [kind_and_count for job in service.jobs for kind_and_count in self._kinds.get(job, {}).items()]
        store = self._state.store
        keys = [
            (job.allocation(ordinal), store.attempts.epoch[row])
            for job in filter(None, map(store.jobs.get, service.jobs))
            for row in store.attempts.chain(job.newest_row(ordinal))
        ]
        return [(endpoint, 1) for endpoint in map(self.catalog.endpoint, keys) if endpoint is not None]

    def count_targets(self, namespace: str, backend: Backend) -> int:
        """Return the length of `Catalog.targets`, without looking at each endpoint."""
        if (found := self.catalog.port_of(namespace, backend)) is None:
            return 0
        service, port = found
        return sum(
            count
            for kind, count in self._kinds_of(service)
            if service.publishes(kind) and port.target(kind.ports)
            if backend.revision in (None, "canary" if kind.canary else "stable")
        )

    def job_without_port(self, service: Service, port: ServicePort) -> str | None:
        """Return a job that does not declare the target of a service's port. Only the first jobs are checked."""
        for name in service.jobs[:JOBS_LISTED_MAX]:
            job = self._state.store.jobs.get(name)
            if job is not None and not job.stopped and port.target(job.spec.workload.port_mappings()) is None:
                return name
        return None

    def summary(self, service: Service) -> ServiceSummary:
        """Describe a service for lists."""
        served = [(endpoint, count) for endpoint, count in self._kinds_of(service) if _serves(service, endpoint)]
        spec = self._state.store.services.specs.get(service.id)
        return ServiceSummary(
            service=service.id,
            address=service.address or None,
            ports=[ServicePortSummary(**asdict(port)) for port in service.ports],
            selector=None if spec is None else spec.selector,
            allocation_index=service.allocation_index,
            jobs=list(service.jobs[:JOBS_LISTED_MAX]),
            jobs_omitted=max(0, len(service.jobs) - JOBS_LISTED_MAX),
            ready=sum(count for endpoint, count in served if endpoint.ready),
            total=sum(count for _, count in served),
        )

    def warnings(self, service: Service) -> list[str]:
        """Warn about the jobs that a service selects but cannot reach, and about ports that no node protects."""
        return _warnings(self._state.store, service) + _unprotected_ports(self._state.store, service)


def describe_endpoint(store: StateStore, service: Service, endpoint: Endpoint) -> ServiceEndpoint | None:
    """Describe an endpoint of one of a service's jobs, or return None if it does not serve the service."""
    if not service.includes(endpoint) or not _serves(service, endpoint):
        return None
    targets = (port.target(endpoint.ports) for port in service.ports)
    node = store.nodes.entry(endpoint.node)
    return ServiceEndpoint(
        allocation=endpoint.allocation,
        name=f"{endpoint.hostname}.{service.name}",
        address=endpoint.address,
        node=endpoint.node,
        node_address=endpoint.node_address,
        ready=endpoint.ready,
        terminating=endpoint.terminating,
        last_known=endpoint.last_known,
        on_all_addresses=node is not None and not node.bridge,
        ports=[target for target in targets if target is not None],
    )


def _own_ports(job: JobRecord, outgoing: Sequence[ResolvedJob]) -> list[ServicePort]:
    """Return the ports of a job's own service, after those of the `outgoing` revisions, whose copies still serve."""
    mappings = [port for spec in (*outgoing, job.spec) for port in spec.workload.port_mappings()]
    numbers = Counter(name for name, _ in dict.fromkeys((port.name, port.container_port) for port in mappings))
    return [
        ServicePort(
            name=port.name,
            port=port.container_port,
            protocol=port.protocol,
            # If a port has changed its number, both numbers lead to all copies.
            target_port=port.name if outgoing and port.name and numbers[port.name] > 1 else None,
        )
        for port in mappings
    ]


def _kind(endpoint: Endpoint) -> Endpoint:
    """Return an endpoint without its identity and addresses: the part that decides which traffic it gets."""
    ports = tuple([PortMapping(port.name, port.protocol, port.container_port, 0) for port in endpoint.ports])
    state = endpoint.ready, endpoint.terminating, endpoint.canary, endpoint.last_known
    return Endpoint("", 0, "", "", "", ports, *state, labels=endpoint.labels)


def _remove(backlog: dict[K, V], keys: Iterable[K]) -> None:
    for key in keys:
        del backlog[key]


def _compare(before: Mapping[K, V], after: Mapping[K, V | None]) -> tuple[dict[K, V], tuple[K, ...]]:
    """Return (changed entries, removed keys). `after` has only the keys that may have changed, with None if absent."""
    changed = {key: value for key, value in after.items() if value is not None and before.get(key) != value}
    return changed, tuple(key for key, value in after.items() if value is None and key in before)


def _policy(store: StateStore, name: str) -> Policy | None:
    if POLICY_MARK in name:
        spec = store.network_policies.named.get(name.replace(POLICY_MARK, ""))
        return None if spec is None else Policy(name, spec.ingress, spec.egress, spec.selector.requirements())
    job = store.jobs.get(name)
    if job is None or (job.spec.ingress is None and job.spec.egress is None):
        return None
    return Policy(name, job.spec.ingress, job.spec.egress)


def _node(store: StateStore, name: str) -> NodeSubnet | None:
    entry = store.nodes.entry(name)
    return NodeSubnet(name, entry.address, entry.subnet) if entry and entry.subnet and entry.bridge else None


def _serves(service: Service, endpoint: Endpoint) -> bool:
    if not service.ports or not service.address:
        return True
    return any(_is_number(port) or port.target(endpoint.ports) for port in service.ports)


def _is_number(port: ServicePort) -> bool:
    """Return whether a port's target is a number, which a job on the bridge network need not declare."""
    return not isinstance(port.target_port, str)


def _warnings(store: StateStore, service: Service) -> list[str]:
    spec = store.services.specs.get(service.id)
    if spec is None:
        return []
    selected = map(store.jobs.by_id.__getitem__, sorted(store.jobs.selections.jobs_of[service.id]))
    jobs = [job for job in selected if not job.stopped]
    if not jobs:
        return [f"no job in namespace {spec.namespace} has the selector's labels"]
    return [warning for job in jobs[:JOBS_LISTED_MAX] for warning in _missing_ports(service, job)][:JOBS_LISTED_MAX]


def _unprotected_ports(store: StateStore, service: Service) -> list[str]:
    for job in filter(None, map(store.jobs.get, service.jobs[:JOBS_LISTED_MAX])):
        for slot in job.per_node:
            node = store.nodes.entries[slot]
            if not node.bridge:
                return [f"node {node.node} has no bridge network, so job {job.id} may listen on all of its addresses"]
    return []


def _missing_ports(service: Service, job: JobRecord) -> list[str]:
    declared = job.spec.workload.port_mappings()
    is_bridged = job.spec.workload.network != "host"
    needed = [port for port in service.ports if not (is_bridged and _is_number(port))]
    return [
        f"job {job.id} matches the selector but does not declare port {port.target_port or port.port}/{port.protocol}; "
        "add it to the job's ports"
        for port in needed
        if port.target(declared) is None
    ]
