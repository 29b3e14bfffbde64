"""Services and the service catalog: which names and addresses exist, where traffic goes, and what is allowed.

The catalog is a function of the replicated state. Replicas send it to agents as `CatalogUpdate` messages, first in full
and then as deltas, and `Catalog` applies them. Endpoints are listed once per attempt, however many services select
them. `Catalog.backends` joins the two.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, field
from msgspec.msgpack import Encoder, encode
from msgspec.structs import replace

from scheduler.model.containers.task import DockerNames
from scheduler.model.limits import SELECTOR_LABELS_MAX
from scheduler.model.networking.network import SERVICE_RANGE as SERVICE_RANGE
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from scheduler.model.networking.routes import Backend, RouteSpec
from scheduler.model.types import (
    JOB_LABEL,
    NAMESPACE_NAME,
    PORTS_MAX,
    REPLICAS_MAX,
    LabelKey,
    LabelSelector,
    LabelValue,
    Name,
    NetworkRule,
    NetworkRules,
    PortMapping,
    PortNumber,
    Requirement,
    run_names,
)

DYNAMIC_PORTS: Final = range(61_000, 65_536)
"""The dynamic host ports. Linux's default ephemeral ports end at 60999."""
NODE_PORTS: Final = range(30_000, 32_768)
POLICY_MARK: Final = "policy:"
"""Precedes the name in the catalog ID of a network policy. No job's name has a colon."""
_SORT_RUN: Final = 2048
_encode_sorted: Final = Encoder(order="deterministic").encode

LabelPairs = tuple[tuple[str, str], ...]


class ServicePort(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, rename="camel"):
    """A port of a service."""

    name: Annotated[str, Meta(pattern=r"^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$(?!\n)", max_length=63)] = ""
    """The port's name, such as `http`."""
    port: PortNumber
    """The port on the service's virtual IP."""
    target_port: PortNumber | Name | None = None
    """The container port, or the name of an entry in the job's `ports`. Default: `port`."""
    protocol: Annotated[str, Meta(pattern=r"^(TCP|UDP)$(?!\n)")] = "TCP"
    """`TCP` or `UDP`."""
    node_port: Annotated[int, Meta(ge=NODE_PORTS[0], le=NODE_PORTS[-1])] | None = None
    """Also publish the service on this port of every node."""

    def target(self, ports: Iterable[PortMapping]) -> PortMapping | None:
        """Return the workload port among `ports` that receives this service port's traffic, if any."""
        wanted = self.target_port or self.port
        return next((p for p in ports if p.protocol == self.protocol and wanted in (p.container_port, p.name)), None)


class ServiceSpec(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A service that selects jobs by label, like a Kubernetes Service."""

    name: Name
    """The service's DNS name within its namespace."""
    namespace: Name = "default"
    """The namespace of the service and of the jobs that it selects."""
    selector: Annotated[dict[LabelKey, LabelValue], Meta(min_length=1, max_length=SELECTOR_LABELS_MAX)]
    """The labels that a job must have. Every job has the label `skerry/job` with its name."""
    ports: Annotated[tuple[ServicePort, ...], Meta(max_length=PORTS_MAX)] = ()
    """The service's ports. Only a headless service may have none."""
    headless: bool = False
    """Resolve the name to the addresses of the allocations, instead of a virtual IP."""
    publish_not_ready: bool = False
    """Also send traffic to allocations that are not ready."""
    allocation_index: Annotated[int, Meta(ge=0, lt=REPLICAS_MAX)] | None = None
    """Use only the allocation with this index in each selected job, such as 0 for `db.0`. Default: all."""

    def __post_init__(self) -> None:
        """Raise ValueError if the ports contradict each other. This also runs on decoding."""
        if not self.ports and not self.headless:
            raise ValueError("a service needs ports unless it is headless")
        if self.headless and self.node_ports():
            raise ValueError("a headless service cannot have a nodePort")
        numbers = [(port.port, port.protocol) for port in self.ports]
        names = [port.name for port in self.ports if port.name]
        for what, values in (("port", numbers), ("port name", names), ("nodePort", self.node_ports())):
            if len(dict.fromkeys(values)) < len(values):
                raise ValueError(f"a service cannot use the same {what} twice")

    def node_ports(self) -> list[tuple[int, str]]:
        """Return (number, protocol) for each node port."""
        return [(port.node_port, port.protocol) for port in self.ports if port.node_port]

    def selects(self, labels: Mapping[str, str]) -> bool:
        """Return whether a job of the service's namespace with these labels belongs to it."""
        return self.selector.items() <= labels.items()


class NetworkPolicySpec(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Network rules for the jobs that a selector matches, like a Kubernetes NetworkPolicy."""

    name: Name
    """The policy's name within its namespace."""
    namespace: Name = "default"
    """The namespace of the policy and of the jobs that it selects."""
    selector: LabelSelector = field(default_factory=LabelSelector)
    """The jobs that it applies to. Default: all jobs of the namespace."""
    ingress: NetworkRules | None = None
    """The peers that may connect to these jobs. An empty list allows none. Default: the policy does not restrict it."""
    egress: NetworkRules | None = None
    """The peers that these jobs may connect to, in the same way."""

    def __post_init__(self) -> None:
        """Raise ValueError if the policy has no effect. This also runs on decoding."""
        if self.ingress is None and self.egress is None:
            raise ValueError("a network policy needs ingress, egress or both")

    @property
    def id(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"

    @property
    def catalog_id(self) -> str:
        """The ID of its `Policy`."""
        return f"{self.namespace}/{POLICY_MARK}{self.name}"


class Service(Struct, frozen=True):
    """A service in the catalog."""

    namespace: str
    name: str
    address: str
    """The virtual IP, or "" if the service is headless."""
    ports: tuple[ServicePort, ...]
    jobs: tuple[str, ...]
    """The IDs of the jobs whose endpoints it uses, sorted."""
    publish_not_ready: bool = False
    allocation_index: int | None = None
    renamed_ports: tuple[ServicePort, ...] = ()
    """Some of the `ports` under the names that they have in a revision that is being replaced."""

    @property
    def id(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"

    @property
    def is_own(self) -> bool:
        """Whether it is the service of the job with the same name, and not a selector service."""
        return self.jobs == (self.id,)

    def includes(self, endpoint: Endpoint) -> bool:
        """Return whether an endpoint of one of its jobs belongs to the service."""
        return self.allocation_index is None or endpoint.allocation.endswith(f".{self.allocation_index}")

    def publishes(self, endpoint: Endpoint, *, fallback: bool = False) -> bool:
        """Return whether an endpoint of one of its jobs may get traffic. Pass `fallback` if none is ready."""
        if endpoint.last_known and fallback:
            return self.includes(endpoint)
        return (endpoint.ready or (self.publish_not_ready and not endpoint.terminating)) and self.includes(endpoint)


class Endpoint(Struct, frozen=True, gc=False):
    """A live attempt that has an address or ports."""

    allocation: str
    epoch: int
    address: str
    """The attempt's own address, or the node's on the host network. It is "" until the node has reported it."""
    node: str
    node_address: str
    ports: tuple[PortMapping, ...]
    ready: bool
    terminating: bool = False
    """The attempt has a stop order, or its node is lost. Even `publish_not_ready` excludes it."""
    canary: bool = False
    """The attempt is a canary of a rollout that has not been promoted."""
    last_known: bool = False
    """The attempt was ready or restarting when contact was lost, and may still run.

    It gets traffic only while no endpoint is ready.
    This overrides `terminating`, which stays set for the agents and gateways that do not know this field.
    """
    restarting: bool = False
    """The attempt was ready until a container exited, which is now restarting. See `Catalog.restarting_delta`."""
    labels: LabelPairs | None = None
    """The labels of the attempt's revision, or None if they are the job's current ones."""

    @property
    def job(self) -> str:
        """The job's ID."""
        return self.allocation.rpartition(".")[0]

    @property
    def may_serve(self) -> bool:
        """Whether the endpoint gets traffic, at least as the last resort."""
        return self.ready or self.last_known

    @property
    def tcp_host_port(self) -> int | None:
        """The host port of its first TCP port, if it has one."""
        return next((port.host_port for port in self.ports if port.protocol == "TCP"), None)

    @property
    def is_bridged(self) -> bool:
        """Whether it has an address of its own."""
        return self.address not in ("", self.node_address)

    @property
    def hostname(self) -> str:
        """The endpoint's DNS label under each service that selects it, such as ``redis-0``."""
        return self.allocation.partition("/")[2].replace(".", "-")


class JobEntry(Struct, frozen=True, array_like=True):
    """What policies and names need to know about a job with endpoints. A job with only defaults has no entry."""

    id: str
    labels: LabelPairs = ()
    subdomain: str | None = None
    hostname: str | None = None
    docker_names: DockerNames | None = None
    earlier_labels: tuple[LabelPairs, ...] = ()
    """The values of `Endpoint.labels` among its endpoints, sorted."""

    def label_sets(self) -> dict[LabelPairs | None, dict[str, str]]:
        """Return `all_labels` for each value that `Endpoint.labels` has in this job."""
        sets: dict[LabelPairs | None, dict[str, str]] = {None: self.all_labels()}
        sets.update((labels, JobEntry(self.id, labels).all_labels()) for labels in self.earlier_labels)
        return sets

    def all_labels(self) -> dict[str, str]:
        """Return the labels that policies see. A job cannot forge the two that hold its name and namespace."""
        namespace, _, name = self.id.partition("/")
        labels = dict(self.labels)
        if JOB_LABEL in labels and name in run_names(labels[JOB_LABEL]):  # an overlapping run counts as its job
            name = labels[JOB_LABEL]
        return {**labels, JOB_LABEL: name, NAMESPACE_NAME: namespace}


class Policy(Struct, frozen=True):
    """The connections that some jobs of one namespace may accept and open.

    As in Kubernetes, a job is unrestricted in a direction until a policy has rules for it, even an empty list. The
    rules of all its policies then add up. Every rule has a namespace or a ``cidr``.
    """

    id: str
    """A job's ID for the rules in its job file, or else ``NAMESPACE/policy:NAME``."""
    ingress: tuple[NetworkRule, ...] | None = None
    egress: tuple[NetworkRule, ...] | None = None
    selector: tuple[Requirement, ...] | None = None
    """The jobs that it applies to. None for the rules in a job file."""

    @property
    def namespace(self) -> str:
        """The namespace of its jobs."""
        return self.id.partition("/")[0]


class CatalogUpdate(Struct, frozen=True, tag=20, array_like=True):
    """The catalog at log `index`, in full or as a delta. An update may have several pages, which apply in order."""

    generation: int
    index: int
    since: int = 0
    """For a delta, the index of the previous update. 0 for a full set."""
    services: tuple[Service, ...] = ()
    endpoints: tuple[Endpoint, ...] = ()
    policies: tuple[Policy, ...] = ()
    nodes: tuple[NodeSubnet, ...] = ()
    jobs: tuple[JobEntry, ...] = ()
    gone_services: tuple[str, ...] = ()
    gone_endpoints: tuple[tuple[str, int], ...] = ()
    """(allocation, epoch)."""
    gone_policies: tuple[str, ...] = ()
    gone_nodes: tuple[str, ...] = ()
    gone_jobs: tuple[str, ...] = ()
    page: int = 0
    more: bool = False
    """Whether another page follows."""
    network: ClusterNetwork | None = None
    """The cluster's network settings. Only an update with `nodes` needs to have them."""
    gateways: tuple[str, ...] = ()
    """The addresses of HTTP gateways, which may connect to dynamic host ports."""
    gone_gateways: tuple[str, ...] = ()
    is_partial: bool | None = None
    """The new value of `Catalog.is_partial`, if any. Only agents set it, for their own files and rules."""


class CatalogGap(Exception):
    """An update does not follow the previous one. The receiver needs a new session that starts with a full set."""


class Catalog(Struct, eq=False):
    """The newest complete catalog received. It never goes back to an older (generation, index)."""

    generation: int = 0
    index: int = 0
    network: ClusterNetwork | None = None
    services: dict[str, Service] = {}
    """By ``namespace/name``."""
    endpoints: dict[str, dict[tuple[str, int], Endpoint]] = {}
    """By job ID, then by (allocation, epoch)."""
    policies: dict[str, Policy] = {}
    """By `Policy.id`."""
    nodes: dict[str, NodeSubnet] = {}
    """The nodes that have a bridge network, by name."""
    jobs: dict[str, JobEntry] = {}
    routes: dict[str, RouteSpec] = {}
    """By ``namespace/name``. Only `/v1/catalog` carries them; agents do not need them."""
    gateways: dict[str, None] = {}
    """The addresses of the HTTP gateways."""
    is_partial: bool = False
    """Whether it has only what one node uses, so that a missing service may still exist."""
    _pages: list[CatalogUpdate] = field(default_factory=list)
    _shared: dict[str, None] = {}
    """The jobs whose endpoints a copy of this catalog also refers to."""

    def apply(self, update: CatalogUpdate, digest: int | None = None) -> CatalogUpdate | None:
        """Take one page. If that completes an update and it is applied, return all of it. Raises CatalogGap.

        Replicas derive their catalogs at different indexes. One may never see a short-lived entry that another has
        sent, and its delta would then not remove it. Such a delta applies only if the result has this `digest`.
        """
        pages = self.collect_pages(update)
        offered, held = (update.generation, update.index), (self.generation, self.index)
        # A replica may list further jobs on demand, without a change to its log.
        is_addition = update.since == update.index and any(page.endpoints for page in pages)
        if not pages or offered < held or (offered == held and not (self.is_partial or is_addition)):
            return None
        if not update.since:
            self.services, self.endpoints, self.policies, self.nodes, self.jobs = {}, {}, {}, {}, {}
            self.gateways, self.is_partial = {}, False
        elif (update.generation, update.since) != (self.generation, self.index):
            raise CatalogGap(f"a catalog delta starts at {update.since}, but the catalog is at {self.index}")
        whole = join_pages(pages)
        if digest is not None and digest != Catalog().digest_change(self.full()) ^ self.digest_change(whole):
            raise CatalogGap(f"the changes since catalog {self.index} do not lead to the replica's catalog")
        self.merge(whole)
        return whole

    def collect_pages(self, update: CatalogUpdate) -> list[CatalogUpdate]:
        """Take one page, and return all pages of the update if it is the last. Raises CatalogGap."""
        if update.page == 0:
            self._pages = []
        if update.page != len(self._pages):
            raise CatalogGap(f"page {update.page} of catalog {update.index} follows {len(self._pages)} pages")
        self._pages.append(update)
        if update.more:
            return []
        pages, self._pages = self._pages, []
        return pages

    def digest_change(self, delta: CatalogUpdate) -> int:
        """Return the bits that a delta would flip in the catalog's digest, which is the XOR of its entries' hashes."""
        changes, flipped = CatalogChanges(), 0
        changes.add(delta)
        for key, endpoint in changes.endpoints.items():
            flipped ^= _hash(self.endpoint(key)) ^ _hash(endpoint)
        for address, gateway in changes.gateways.items():
            flipped ^= _hash(address if address in self.gateways else None) ^ _hash(gateway)
        for kind in ("services", "policies", "nodes", "jobs"):
            for name, entry in getattr(changes, kind).items():
                flipped ^= _hash(getattr(self, kind).get(name)) ^ _hash(entry)
        return flipped

    def merge(self, update: CatalogUpdate) -> None:
        """Apply an update's entries without checking its order."""
        self.generation, self.index, self.network = update.generation, update.index, update.network or self.network
        if update.is_partial is not None:
            self.is_partial = update.is_partial
        for name in update.gone_services:
            self.services.pop(name, None)
        for name in update.gone_policies:
            self.policies.pop(name, None)
        for node in update.gone_nodes:
            self.nodes.pop(node, None)
        for job in update.gone_jobs:
            self.jobs.pop(job, None)
        for address in update.gone_gateways:
            self.gateways.pop(address, None)
        for key in update.gone_endpoints:
            job = key[0].rpartition(".")[0]
            self._writable(job).pop(key, None)
            if not self.endpoints[job]:
                del self.endpoints[job]
        self.services.update((service.id, service) for service in update.services)
        self.policies.update((policy.id, policy) for policy in update.policies)
        self.nodes.update((node.node, node) for node in update.nodes)
        self.jobs.update((job.id, job) for job in update.jobs)
        self.gateways.update(dict.fromkeys(update.gateways))
        for endpoint in update.endpoints:
            self._writable(endpoint.job)[endpoint.allocation, endpoint.epoch] = endpoint

    def _writable(self, job: str) -> dict[tuple[str, int], Endpoint]:
        if job in self._shared:
            del self._shared[job]
            self.endpoints[job] = dict(self.endpoints.get(job, {}))
        return self.endpoints.setdefault(job, {})

    def endpoint(self, key: tuple[str, int]) -> Endpoint | None:
        """Return the endpoint of an (allocation, epoch), if it has one."""
        return self.endpoints.get(key[0].rpartition(".")[0], {}).get(key)

    def restarting_delta(self, *, is_cut_off: bool) -> CatalogUpdate:
        """Return the delta that makes the restarting endpoints last known, or that undoes this.

        A reader that is cut off from the replicas would never learn that they are ready again.
        """
        endpoints = tuple(
            replace(endpoint, last_known=is_cut_off)
            for of_job in self.endpoints.values()
            for endpoint in of_job.values()
            if endpoint.restarting and endpoint.last_known != is_cut_off
        )
        return CatalogUpdate(self.generation, self.index, self.index, endpoints=endpoints)

    def avoiding(self, unreachable: Iterable[tuple[str, int]]) -> Catalog:
        """Return a catalog in which these endpoints are only last known, or this one if there are none.

        A reader that is cut off from the replicas thus does what they do for a lost node. The endpoints remain the last
        resort, because the reader's probes may be wrong.
        """
        avoided = {key: endpoint for key in unreachable if (endpoint := self.endpoint(key)) and endpoint.may_serve}
        if not avoided:
            return self
        changed = [replace(endpoint, ready=False, terminating=True, last_known=True) for endpoint in avoided.values()]
        for job in dict.fromkeys(endpoint.job for endpoint in avoided.values()):
            others = [endpoint for key, endpoint in self.endpoints[job].items() if key not in avoided]
            # Last known endpoints that are reachable would otherwise share the traffic with those that are not.
            if not any(endpoint.ready for endpoint in others):
                fallbacks = (endpoint for endpoint in others if endpoint.last_known)
                changed += [replace(other, ready=True, terminating=False, last_known=False) for other in fallbacks]
        result = self.copy()
        result.merge(CatalogUpdate(self.generation, self.index, self.index, endpoints=tuple(changed)))
        return result

    def job(self, job: str) -> JobEntry:
        """Return a job's entry, or the defaults."""
        return self.jobs.get(job) or JobEntry(job)

    def copy(self) -> Catalog:
        """Return a copy that later updates do not change. A job's endpoints are copied only when they change."""
        self._shared = dict.fromkeys(self.endpoints)
        return Catalog(
            self.generation,
            self.index,
            self.network,
            dict(self.services),
            dict(self.endpoints),
            dict(self.policies),
            dict(self.nodes),
            dict(self.jobs),
            self.routes,
            dict(self.gateways),
            is_partial=self.is_partial,
            _shared=dict(self._shared),
        )

    def combined(self, overlay: CatalogUpdate) -> Catalog:
        """Return a copy with a fork's changes to available jobs. It keeps this catalog's generation and index.

        A selector service only gains jobs. A virtual IP that has an owner here is never given to another.
        """
        owners = {service.address: service.id for service in self.services.values() if service.address}
        services = []
        for service in overlay.services:
            known = self.services.get(service.id)
            if known is not None and not known.is_own:
                services.append(replace(known, jobs=tuple(sorted(dict.fromkeys(known.jobs + service.jobs)))))
            elif owners.get(service.address, service.id) == service.id:
                services.append(service)
        gone = tuple(name for name in overlay.gone_services if name in self.services and self.services[name].is_own)
        result = self.copy()
        result.merge(replace(overlay, services=tuple(services), gone_services=gone))
        result.generation, result.index = self.generation, self.index
        return result

    def full(self) -> CatalogUpdate:
        """Return the whole catalog as one update, for example to save it."""
        endpoints = tuple(endpoint for of_job in self.endpoints.values() for endpoint in of_job.values())
        return CatalogUpdate(
            self.generation,
            self.index,
            0,
            tuple(self.services.values()),
            endpoints,
            tuple(self.policies.values()),
            tuple(self.nodes.values()),
            tuple(self.jobs.values()),
            network=self.network,
            gateways=tuple(self.gateways),
            is_partial=self.is_partial or None,
        )

    def members(self, service: Service, *, fallback: bool = False) -> list[Endpoint]:
        """Return the endpoints that a service publishes. A headless service resolves to their addresses."""
        return [
            endpoint
            for job in service.jobs
            for endpoint in self.of_job(job)
            if service.publishes(endpoint, fallback=fallback)
        ]

    def of_job(self, job: str) -> Iterator[Endpoint]:
        """Yield a job's endpoints by (allocation, epoch). They are sorted in runs, because a sort holds the GIL."""
        endpoints = self.endpoints.get(job, {})
        keys = list(endpoints)
        runs = [sorted(keys[first : first + _SORT_RUN]) for first in range(0, len(keys), _SORT_RUN)]
        return map(endpoints.__getitem__, runs[0] if len(runs) == 1 else heapq.merge(*runs))

    def backends(
        self, service: Service, port: ServicePort, *, fallback: bool = False
    ) -> list[tuple[Endpoint, PortMapping]]:
        """Return the endpoints that receive the traffic of a service's port, each with the port that it goes to."""
        members = self.members(service, fallback=fallback)
        return [(member, target) for member in members if (target := port.target(member.ports)) is not None]

    def port_of(self, namespace: str, backend: Backend) -> tuple[Service, ServicePort] | None:
        """Return the service and TCP port that a backend of a route in `namespace` names, if they exist."""
        service = self.services.get(f"{namespace}/{backend.service}")
        for port in (*service.ports, *service.renamed_ports) if service else ():
            if service and port.protocol == "TCP" and backend.port in (None, port.port, port.name):
                return service, port
        return None

    def targets(
        self, namespace: str, backend: Backend, *, fallback: bool = False
    ) -> list[tuple[Endpoint, PortMapping]]:
        """Return the endpoints that receive the requests of a route's backend, each with its port."""
        found, canary = self.port_of(namespace, backend), backend.revision == "canary"
        backends = self.backends(*found, fallback=fallback) if found else []
        return [
            (endpoint, port) for endpoint, port in backends if backend.revision is None or endpoint.canary == canary
        ]


_KINDS: Final = ("services", "endpoints", "policies", "nodes", "jobs", "gateways")
LISTS: Final = (*_KINDS, *(f"gone_{kind}" for kind in _KINDS))
"""The fields of `CatalogUpdate` that hold entries."""


class CatalogChanges(Struct):
    """The sum of several updates: the newest value of each changed entry by its key, or None if it is gone."""

    services: dict[str, Service | None] = {}
    endpoints: dict[tuple[str, int], Endpoint | None] = {}
    policies: dict[str, Policy | None] = {}
    nodes: dict[str, NodeSubnet | None] = {}
    jobs: dict[str, JobEntry | None] = {}
    gateways: dict[str, str | None] = {}
    network: ClusterNetwork | None = None

    def __len__(self) -> int:
        return sum(len(getattr(self, kind)) for kind in _KINDS)

    def add(self, delta: CatalogUpdate) -> None:
        """Add the next update."""
        self.services |= dict.fromkeys(delta.gone_services) | {service.id: service for service in delta.services}
        self.endpoints |= dict.fromkeys(delta.gone_endpoints) | {(e.allocation, e.epoch): e for e in delta.endpoints}
        self.policies |= dict.fromkeys(delta.gone_policies) | {policy.id: policy for policy in delta.policies}
        self.nodes |= dict.fromkeys(delta.gone_nodes) | {node.node: node for node in delta.nodes}
        self.jobs |= dict.fromkeys(delta.gone_jobs) | {job.id: job for job in delta.jobs}
        self.gateways |= dict.fromkeys(delta.gone_gateways) | {address: address for address in delta.gateways}
        self.network = delta.network or self.network

    def extend(self, later: CatalogChanges) -> None:
        """Add the changes that followed."""
        for kind in _KINDS:
            getattr(self, kind).update(getattr(later, kind))
        self.network = later.network or self.network

    @classmethod
    def between(cls, old: Catalog, new: CatalogUpdate) -> CatalogChanges:
        """Return the update that turns a catalog into the full set `new`, in time proportional to both."""
        before, changes = cls(), cls()
        before.add(old.full())
        changes.add(new)
        for kind in _KINDS:
            entries = getattr(changes, kind)
            for key, entry in getattr(before, kind).items():
                if entries.setdefault(key, None) == entry:
                    del entries[key]
        return changes

    def as_update(self, index: int, generation: int = 0, since: int = 0) -> CatalogUpdate:
        """Return one update with all the changes."""
        lists: dict[str, Any] = {}
        for kind in _KINDS:
            entries = getattr(self, kind)
            lists[kind] = tuple(entry for entry in entries.values() if entry is not None)
            lists[f"gone_{kind}"] = tuple(key for key, entry in entries.items() if entry is None)
        return CatalogUpdate(generation, index, since, network=self.network, **lists)


def _hash(entry: object) -> int:
    if entry is None:
        return 0
    if isinstance(entry, Endpoint) and entry.restarting:  # see `Catalog.restarting_delta`
        entry = replace(entry, last_known=False)
    return int.from_bytes(blake2b(_encode_sorted(entry), digest_size=8).digest())


def paginate(update: CatalogUpdate, bytes_max: int) -> list[CatalogUpdate]:
    """Split an update into pages of at most about `bytes_max` encoded bytes each. No single entry is split."""
    if len(encode(update)) <= bytes_max:
        return [update]
    empty = CatalogUpdate(update.generation, update.index, update.since, network=update.network)
    pages = [replace(empty, **{name: part}) for name in LISTS for part in _halve(getattr(update, name), bytes_max)]
    return [replace(page, page=number, more=number < len(pages) - 1) for number, page in enumerate(pages)]


def join_pages(pages: list[CatalogUpdate]) -> CatalogUpdate:
    """Inverse of `paginate`."""
    if len(pages) == 1:
        return pages[0]
    # The pages may come from several deltas in a row, so a later page overrides an earlier one.
    changes = CatalogChanges()
    for page in pages:
        changes.add(page)
    return changes.as_update(pages[-1].index, pages[0].generation, pages[0].since)


def _halve(entries: tuple[object, ...], bytes_max: int) -> Iterator[tuple[object, ...]]:
    if len(entries) > 1 and len(encode(entries)) > bytes_max:
        yield from _halve(entries[: len(entries) // 2], bytes_max)
        yield from _halve(entries[len(entries) // 2 :], bytes_max)
    elif entries:
        yield entries
