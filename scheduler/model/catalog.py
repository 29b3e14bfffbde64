"""Services and the service catalog: which names and virtual IPs exist, and where their traffic goes.

The catalog is a function of the replicated state. Replicas send it to agents as `CatalogUpdate` messages, first in full
and then as deltas, and `Catalog` applies them. Endpoints are listed once per attempt, however many services select
them. `Catalog.backends` joins the two.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct, field
from msgspec.msgpack import encode
from msgspec.structs import replace

from scheduler.model.limits import SELECTOR_LABELS_MAX
from scheduler.model.routes import Backend, RouteSpec
from scheduler.model.types import (
    ALL_NAMESPACES,
    JOB_LABEL,
    PORTS_MAX,
    IngressRule,
    LabelKey,
    LabelValue,
    Name,
    PortMapping,
    PortNumber,
)

SERVICE_RANGE: Final = "242.64.0.0/10"
"""The virtual IPs. They are part of the reserved block 240.0.0.0/4, which neither private networks nor Docker use."""
DYNAMIC_PORTS: Final = range(61_000, 65_536)
"""The dynamic host ports. Linux's default ephemeral ports end at 60999."""
NODE_PORTS: Final = range(30_000, 32_768)
_SORT_RUN: Final = 2048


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
        """Return the one of a workload's ports that receives this port's traffic, if any."""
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
    """Resolve the name to the virtual IPs of the allocations, instead of one for the service."""
    publish_not_ready: bool = False
    """Also send traffic to allocations that are not ready."""

    def __post_init__(self) -> None:
        """Raise ValueError if the ports contradict each other. This also runs on decoding."""
        if not self.ports and not self.headless:
            raise ValueError("a service needs ports unless it is headless")
        if self.headless and self.node_ports():
            raise ValueError("a headless service cannot have a nodePort")
        numbers, names = [(p.port, p.protocol) for p in self.ports], [p.name for p in self.ports if p.name]
        for what, values in (("port", numbers), ("port name", names), ("nodePort", self.node_ports())):
            if len(dict.fromkeys(values)) < len(values):
                raise ValueError(f"a service cannot use the same {what} twice")

    def node_ports(self) -> list[tuple[int, str]]:
        """Return (number, protocol) for each node port."""
        return [(port.node_port, port.protocol) for port in self.ports if port.node_port]

    def selects(self, labels: Mapping[str, str]) -> bool:
        """Return whether a job of the service's namespace with these labels belongs to it."""
        return self.selector.items() <= labels.items()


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

    @property
    def id(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"

    @property
    def is_own(self) -> bool:
        """Whether it is the service of the job with the same name, and not a selector service."""
        return self.jobs == (self.id,)

    def publishes(self, endpoint: Endpoint) -> bool:
        """Return whether an endpoint of one of its jobs may get traffic."""
        return endpoint.ready or (self.publish_not_ready and not endpoint.terminating)


class Endpoint(Struct, frozen=True, gc=False):
    """A live attempt that has ports."""

    allocation: str
    epoch: int
    address: str
    """The allocation's own virtual IP. All its attempts have the same one."""
    node: str
    node_address: str
    ports: tuple[PortMapping, ...]
    ready: bool
    terminating: bool = False
    """It has a stop order, or its node is lost. Even `publish_not_ready` excludes it."""
    canary: bool = False
    """It is a canary of a rollout that has not been promoted."""

    @property
    def job(self) -> str:
        """The job's ID."""
        return self.allocation.rpartition(".")[0]

    @property
    def hostname(self) -> str:
        """Its DNS label under each service that selects it, such as ``redis-0``."""
        return self.allocation.partition("/")[2].replace(".", "-")


class Policy(Struct, frozen=True):
    """The ingress rules of a job. A job without a policy accepts everyone."""

    job: str
    rules: tuple[IngressRule, ...]

    def allows(self, port: PortMapping | None, namespace: str, job: str, labels: Mapping[str, str]) -> bool:
        """Return whether a workload may connect to a port of this job.

        Args:
            port: The destination, or None for a port that the job does not declare.
            namespace: The caller's namespace.
            job: The name of the caller's job.
            labels: The caller's labels, from its `Assignment`.
        """
        has = {**labels, JOB_LABEL: job}
        names = () if port is None else (port.container_port, port.name)
        return any(
            rule.namespace in (namespace, ALL_NAMESPACES)
            and rule.labels.items() <= has.items()
            and (not rule.ports or any(each in rule.ports for each in names))
            for rule in self.rules
        )


class CatalogUpdate(Struct, frozen=True, tag=20, array_like=True):
    """The catalog at log `index`, in full or as a delta. An update may have several pages, which apply in order."""

    generation: int
    index: int
    since: int = 0
    """For a delta, the index of the previous update. 0 for a full set."""
    services: tuple[Service, ...] = ()
    endpoints: tuple[Endpoint, ...] = ()
    policies: tuple[Policy, ...] = ()
    nodes: tuple[tuple[str, str], ...] = ()
    """(node, address). Only policies need these, so they are listed only while a policy exists."""
    gone_services: tuple[str, ...] = ()
    gone_endpoints: tuple[tuple[str, int], ...] = ()
    """(allocation, epoch)."""
    gone_policies: tuple[str, ...] = ()
    gone_nodes: tuple[str, ...] = ()
    page: int = 0
    more: bool = False
    """Whether another page follows."""
    service_range: str = SERVICE_RANGE


class CatalogGap(Exception):
    """An update does not follow the previous one. The receiver needs a full set, which a new session starts with."""


class Catalog(Struct, eq=False):
    """The newest complete catalog received. It never goes back to an older (generation, index)."""

    generation: int = 0
    index: int = 0
    service_range: str = SERVICE_RANGE
    services: dict[str, Service] = {}
    """By ``namespace/name``."""
    endpoints: dict[str, dict[tuple[str, int], Endpoint]] = {}
    """By job ID, then by (allocation, epoch)."""
    policies: dict[str, Policy] = {}
    """By job ID."""
    nodes: dict[str, str] = {}
    """Addresses by node. Empty unless a policy exists."""
    routes: dict[str, RouteSpec] = {}
    """By ``namespace/name``. Only `/v1/catalog` carries them; agents do not need them."""
    _pages: list[CatalogUpdate] = field(default_factory=list)

    def apply(self, update: CatalogUpdate) -> bool:
        """Take one page, and return whether it completed an update that was applied. Raises CatalogGap."""
        if update.page == 0:
            self._pages = []
        if update.page != len(self._pages):
            raise CatalogGap(f"page {update.page} of catalog {update.index} follows {len(self._pages)} pages")
        self._pages.append(update)
        if update.more:
            return False
        pages, self._pages = self._pages, []
        if (update.generation, update.index) <= (self.generation, self.index):
            return False
        if not update.since:
            self.services, self.endpoints, self.policies, self.nodes = {}, {}, {}, {}
        elif (update.generation, update.since) != (self.generation, self.index):
            raise CatalogGap(f"a catalog delta starts at {update.since}, but the catalog is at {self.index}")
        for page in pages:
            self.merge(page)
        return True

    def merge(self, update: CatalogUpdate) -> None:
        """Apply an update's entries without checking its order."""
        self.generation, self.index, self.service_range = update.generation, update.index, update.service_range
        for name in update.gone_services:
            self.services.pop(name, None)
        for job in update.gone_policies:
            self.policies.pop(job, None)
        for node in update.gone_nodes:
            self.nodes.pop(node, None)
        for key in update.gone_endpoints:
            job = key[0].rpartition(".")[0]
            self.endpoints.get(job, {}).pop(key, None)
            if not self.endpoints.get(job):
                self.endpoints.pop(job, None)
        self.services.update((each.id, each) for each in update.services)
        self.policies.update((each.job, each) for each in update.policies)
        self.nodes.update(update.nodes)
        for each in update.endpoints:
            self.endpoints.setdefault(each.job, {})[each.allocation, each.epoch] = each

    def copy(self) -> Catalog:
        """Return a copy that later updates do not change."""
        endpoints = {job: dict(of_job) for job, of_job in self.endpoints.items()}
        return Catalog(
            self.generation, self.index, self.service_range, dict(self.services), endpoints, dict(self.policies),
            dict(self.nodes), self.routes,
        )  # fmt: skip

    def combined(self, overlay: CatalogUpdate) -> Catalog:
        """Return a copy with a fork's changes to available jobs. It keeps this catalog's generation and index.

        A selector service only gains jobs. A virtual IP that has an owner here is never given to another.
        """
        owners = {each.address: each.allocation for of_job in self.endpoints.values() for each in of_job.values()}
        owners |= {each.address: each.id for each in self.services.values()}
        owners.pop("", None)
        services = []
        for each in overlay.services:
            known = self.services.get(each.id)
            if known is not None and not known.is_own:
                services.append(replace(known, jobs=tuple(sorted(dict.fromkeys(known.jobs + each.jobs)))))
            elif owners.get(each.address, each.id) == each.id:
                services.append(each)
        endpoints = tuple(
            each if owners.get(each.address, each.allocation) == each.allocation else replace(each, address="")
            for each in overlay.endpoints
        )
        gone = tuple(name for name in overlay.gone_services if name in self.services and self.services[name].is_own)
        result = self.copy()
        result.merge(replace(overlay, services=tuple(services), endpoints=endpoints, gone_services=gone))
        result.generation, result.index = self.generation, self.index
        return result

    def full(self) -> CatalogUpdate:
        """Return the whole catalog as one update, for example to save it."""
        endpoints = tuple(each for of_job in self.endpoints.values() for each in of_job.values())
        return CatalogUpdate(
            self.generation, self.index, 0, tuple(self.services.values()), endpoints, tuple(self.policies.values()),
            tuple(self.nodes.items()), service_range=self.service_range,
        )  # fmt: skip

    def allocations(self, job: str) -> list[Endpoint]:
        """Return the endpoint that each allocation's own virtual IP leads to: a ready one, or else the newest."""
        endpoints = self.endpoints.get(job, {}).values()  # a provisional epoch is high even if its attempt is old
        ranked = sorted(endpoints, key=lambda e: (e.allocation, e.ready, not e.terminating, e.epoch))
        return list({each.allocation: each for each in ranked}.values())

    def members(self, service: Service) -> list[Endpoint]:
        """Return the endpoints that a service publishes. A headless service resolves to their addresses."""
        return [each for job in service.jobs for each in self.of_job(job) if service.publishes(each)]

    def of_job(self, job: str) -> Iterator[Endpoint]:
        """Yield a job's endpoints by (allocation, epoch). They are sorted in runs, because a sort holds the GIL."""
        endpoints = self.endpoints.get(job, {})
        keys = list(endpoints)
        runs = [sorted(keys[first : first + _SORT_RUN]) for first in range(0, len(keys), _SORT_RUN)]
        return map(endpoints.__getitem__, runs[0] if len(runs) == 1 else heapq.merge(*runs))

    def backends(self, service: Service, port: ServicePort) -> list[tuple[Endpoint, PortMapping]]:
        """Return the endpoints that receive the traffic of a service's port, each with the port that it goes to."""
        return [(each, target) for each in self.members(service) if (target := port.target(each.ports)) is not None]

    def port_of(self, namespace: str, backend: Backend) -> tuple[Service, ServicePort] | None:
        """Return the service and TCP port that a backend of a route in `namespace` names, if they exist."""
        service = self.services.get(f"{namespace}/{backend.service}")
        for port in service.ports if service else ():
            if service and port.protocol == "TCP" and backend.port in (None, port.port, port.name):
                return service, port
        return None

    def targets(self, namespace: str, backend: Backend) -> list[tuple[Endpoint, PortMapping]]:
        """Return the endpoints that receive the requests of a route's backend, each with its port."""
        found, canary = self.port_of(namespace, backend), backend.revision == "canary"
        backends = self.backends(*found) if found else []
        return [(each, port) for each, port in backends if backend.revision is None or each.canary == canary]


LISTS: Final = (
    "services", "endpoints", "policies", "nodes", "gone_services", "gone_endpoints", "gone_policies", "gone_nodes",
)  # fmt: skip
"""The fields of `CatalogUpdate` that hold entries."""


def paginate(update: CatalogUpdate, bytes_max: int) -> list[CatalogUpdate]:
    """Split an update into pages of at most about `bytes_max` encoded bytes each. No single entry is split."""
    if len(encode(update)) <= bytes_max:
        return [update]
    empty = CatalogUpdate(update.generation, update.index, update.since, service_range=update.service_range)
    pages = [replace(empty, **{name: part}) for name in LISTS for part in _halve(getattr(update, name), bytes_max)]
    return [replace(page, page=number, more=number < len(pages) - 1) for number, page in enumerate(pages)]


def join_pages(pages: list[CatalogUpdate]) -> CatalogUpdate:
    """Inverse of `paginate`."""
    lists = {name: tuple(entry for page in pages for entry in getattr(page, name)) for name in LISTS}
    return replace(pages[0], more=False, **lists)


def _halve(entries: tuple[object, ...], bytes_max: int) -> Iterator[tuple[object, ...]]:
    if len(entries) > 1 and len(encode(entries)) > bytes_max:
        yield from _halve(entries[: len(entries) // 2], bytes_max)
        yield from _halve(entries[len(entries) // 2 :], bytes_max)
    elif entries:
        yield entries
