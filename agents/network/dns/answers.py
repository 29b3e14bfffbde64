"""Answer DNS queries from the catalog, following Kubernetes' DNS specification (version 1.1). No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network
from itertools import islice
from typing import Final, NamedTuple, TypeVar

import dns.exception
import dns.flags
import dns.message
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from agents.network.dns.docker_names import NameIndex, is_own_name, is_visible, reverse_name
from agents.network.policy import LocalWorkload
from scheduler.model.networking.catalog import SERVICE_RANGE, Catalog, CatalogUpdate, Endpoint, JobEntry, Service
from scheduler.model.networking.catalog_stream import docker_names_topic
from scheduler.model.networking.network import DOMAIN

TTL_S: Final = 5
RECORDS_MAX: Final = 500
"""Keeps an answer within the 64 KiB of a DNS message."""
PORTS_SEARCHED_MAX: Final = 1024
"""How many pairs of an endpoint and a port one query for SRV records looks at."""
_SOA: Final = f"ns.{DOMAIN}. hostmaster.{DOMAIN}. 1 7200 1800 86400 1"
"""The last number of the SOA record lets resolvers cache a missing name for only a second."""

T = TypeVar("T")


class Records(NamedTuple):
    """The records of a name, as text. A name can exist without any."""

    addresses: Sequence[str] = ()
    srv: Sequence[str] = ()
    ptr: Sequence[str] = ()


class Zone:
    """The cluster's names. An update takes time in proportion to its size.

    Args:
        gateway: This node's address in its subnet. It stands for a loopback address, which a workload cannot reach.
    """

    def __init__(self, gateway: str) -> None:
        self._gateway = gateway
        self._reset()

    def _reset(self) -> None:
        self._catalog = Catalog()
        self._of_allocation: dict[str, list[Endpoint]] = {}
        self._at_address: dict[str, list[Endpoint]] = {}
        self._service_at: dict[str, Service] = {}
        self._jobs_named: dict[str, list[str]] = {}
        """The jobs that have a `hostname`, by `_full_name`."""
        self._docker_names = NameIndex()
        self._names_in = Counter[str]()
        """How many services and endpoints each namespace has."""

    def update(self, update: CatalogUpdate) -> None:
        """Apply a full set or the next delta."""
        if not update.since:
            self._reset()
        self._unindex(update)
        self._catalog.merge(update)
        self._index(update)

    def _unindex(self, update: CatalogUpdate) -> None:
        """Remove from the indexes the entries that an update removes or replaces. The catalog must still have them."""
        catalog = self._catalog
        for name in (*update.gone_services, *(service.id for service in update.services)):
            if (old_service := catalog.services.get(name)) is not None:
                self._service_at.pop(old_service.address, None)
                self._names_in[old_service.namespace] -= 1
        for key in (*update.gone_endpoints, *((endpoint.allocation, endpoint.epoch) for endpoint in update.endpoints)):
            if (old := catalog.endpoint(key)) is not None and old.address:
                _unlist(self._of_allocation, old.allocation, old)
                self._names_in[old.allocation.partition("/")[0]] -= 1
                if old.is_bridged:
                    _unlist(self._at_address, old.address, old)
        for job in dict.fromkeys((*update.gone_jobs, *(entry.id for entry in update.jobs))):
            self._docker_names.remove(job, catalog.job(job).docker_names)
            if catalog.job(job).hostname:
                _unlist(self._jobs_named, _full_name(catalog.job(job)), job)

    def _index(self, update: CatalogUpdate) -> None:
        """Add an update's jobs, services and endpoints to the indexes."""
        for entry in update.jobs:
            self._docker_names.add(entry.id, entry.docker_names)
            if entry.hostname:
                self._jobs_named.setdefault(_full_name(entry), []).append(entry.id)
        for service in update.services:
            self._service_at[service.address] = service
            self._names_in[service.namespace] += 1
        for endpoint in update.endpoints:
            if endpoint.address:
                self._of_allocation.setdefault(endpoint.allocation, []).append(endpoint)
                self._names_in[endpoint.allocation.partition("/")[0]] += 1
            if endpoint.is_bridged:
                self._at_address.setdefault(endpoint.address, []).append(endpoint)

    def answer(
        self, query: dns.message.Message, namespace: str, caller: LocalWorkload | None = None
    ) -> dns.message.Message | None:
        """Return the response to a query with one question, or None if the host's resolvers must answer it.

        `namespace` is the caller's. Programs such as nginx ignore the search list, so short names are resolved too.
        """
        labels = _labels(query)
        docker_addresses = self._docker_addresses(".".join(labels), namespace, caller)
        records: Records | None
        if docker_addresses:
            records = Records(docker_addresses)
        elif docker_addresses is not None and len(labels) == 1:
            records = None  # a Compose service has this name, but no address that the caller may see
        elif labels[-2:] == DOMAIN.split("."):
            records = self._lookup_in_domain(labels[:-2])
        elif labels[4:] == ["in-addr", "arpa"] and self._is_ours(address := ".".join(reversed(labels[:4]))):
            records = self._reverse(address, caller)
        else:
            # Try the names that the search list would have made of a short name.
            in_own_namespace = [*labels, namespace]
            without_svc = labels[:-1] if labels[-1:] == ["svc"] else labels
            lookups = (self._lookup(name) for name in (in_own_namespace, without_svc) if len(name) > 1)
            records = next(filter(None, lookups), None)
            if records is None and len(labels) != 1:  # a single label is a service that does not exist
                return None
        return _response(query, records)

    def topics(self, query: dns.message.Message, namespace: str) -> list[str]:
        """Return the topics of every change that could alter the `answer` to a query."""
        labels = _labels(query)
        if labels[4:] == ["in-addr", "arpa"]:
            address = ".".join(reversed(labels[:4]))
            return [address] if self._is_ours(address) else []
        is_in_domain = labels[-2:] == DOMAIN.split(".")
        # A short name has the topics of the names that the search list makes of it, so that a client waits only once.
        name = labels[:-2] if is_in_domain else labels
        candidates = [name[:-1] if name[-1:] == ["svc"] else name]
        if not is_in_domain:
            candidates.append([*name, namespace])
        elif candidates[0][-1:] == [namespace]:
            candidates.append(candidates[0][:-1])
        services = [f"{parts[-1]}/{parts[-2].replace('_', '-')}" for parts in candidates if len(parts) > 1]
        return [docker_names_topic(namespace), *services]

    def _docker_addresses(self, name: str, namespace: str, caller: LocalWorkload | None) -> list[str] | None:
        """Return the addresses that the caller sees for one of Docker's names, or None if no job has that name."""
        own_names = caller.docker_names if caller else None
        addresses: set[str] = set()
        if caller and own_names:
            links = {alias.lower(): service.lower() for alias, service in own_names.links.items()}
            name = links.get(name, name)
            # Servers bind to their own name as they start, which is before the catalog has their address.
            if is_own_name(name, caller.allocation, own_names):
                addresses.add(caller.address)
        owners = self._docker_names.owners(namespace, name)
        # JOB-2 can be a job of its own, so a number counts only if there is such an allocation.
        owners = [owner for owner in owners if any(self._addressed([owner.job], owner.ordinal))]
        if not owners and not addresses:
            return None
        for owner in owners:
            if is_visible(owner.network, own_names):
                live = self._live_addresses([owner.job], owner.ordinal)
                addresses.update(islice(live, RECORDS_MAX - len(addresses)))
        return sorted(addresses)

    def _is_ours(self, address: str) -> bool:
        """Return whether `address` is a valid address of the service range or the cluster's range."""
        network = self._catalog.network
        try:
            parsed = IPv4Address(address)
        except ValueError:
            return False
        return parsed in IPv4Network(SERVICE_RANGE) or (network is not None and parsed in IPv4Network(network.range))

    def _reverse(self, address: str, caller: LocalWorkload | None) -> Records | None:
        """Return the PTR record of a virtual IP or a workload's address, or None if the address is unused."""
        if (service := self._service_at.get(address)) is not None:
            return Records(ptr=[f"{service.name}.{service.namespace}.svc.{DOMAIN}."])
        if not (endpoints := self._at_address.get(address)):
            return None
        endpoint = max(endpoints, key=_rank)
        job = self._catalog.job(endpoint.job)
        if job.docker_names and caller and job.id.startswith(f"{caller.namespace}/"):
            container = reverse_name(endpoint.allocation, job.docker_names, caller.docker_names)
            if container is not None:
                return Records(ptr=[container])
        name = _full_name(job, endpoint.hostname)
        return Records(ptr=[f"{name}.svc.{DOMAIN}."])

    def _lookup_in_domain(self, labels: list[str]) -> Records | None:
        """Look up the labels that precede ``cluster.local``. None means that the name does not exist."""
        match labels:
            # A parent name must exist, because NXDOMAIN would deny all names below it too (RFC 8020).
            case [] | ["svc"] | ["pod"] | [_, "pod"]:
                return Records()
            case [namespace, "svc"]:
                return Records() if self._names_in[namespace] or self._catalog.is_partial else None
            case [dashed, _, "pod"] if self._is_ours(address := dashed.replace("-", ".")):
                return Records([address])
            case [*name, "svc"]:
                return self._lookup(name)
        return None

    def _lookup(self, labels: list[str]) -> Records | None:
        """Look up ``[HOST | _PORT._PROTOCOL].SERVICE.NAMESPACE``. None means that the name does not exist."""
        *prefix, name, namespace = labels
        name = name.replace("_", "-")  # the Compose service my_db is the job my-db
        service_id = f"{namespace}/{name}"
        service = self._catalog.services.get(service_id)
        if service is None and service_id in self._catalog.endpoints:  # a job without ports is a headless service
            service = Service(namespace, name, "", (), (service_id,))
        if len(prefix) == 1:
            return self._member(prefix[0], service_id, service) or self._named(".".join(labels))
        if service is None:
            return None
        if prefix:
            records = self._srv(service, prefix)
            return Records(srv=records) if records else None
        members = islice(self._members(service), RECORDS_MAX)
        addresses = [service.address] if service.address else sorted({self._address(endpoint) for endpoint in members})
        return Records(addresses, self._srv(service, None))

    def _member(self, host: str, service_id: str, service: Service | None) -> Records | None:
        """Look up one allocation, whether or not it is ready. Clustered servers must find each other to get ready."""
        namespace, _, subdomain = service_id.partition("/")
        job_name, _, ordinal = host.rpartition("-")
        job = f"{namespace}/{job_name}"
        endpoints = self._of_allocation.get(f"{job}.{ordinal}")
        if not endpoints:
            return None
        is_selected = service is not None and job in service.jobs and service.includes(endpoints[0])
        if not (is_selected or subdomain in (job_name, self._catalog.job(job).subdomain)):
            return None
        return Records([self._address(max(endpoints, key=_rank))])

    def _named(self, full_name: str) -> Records | None:
        """Look up the allocations of the jobs that have this `hostname` and subdomain."""
        jobs = self._jobs_named.get(full_name, ())
        addresses = sorted(set(islice(self._live_addresses(jobs), RECORDS_MAX)))
        return Records(addresses) if addresses else None

    def _live_addresses(self, jobs: Sequence[str], index: int | None = None) -> Iterator[str]:
        """Yield the addresses of endpoints that are not terminating. If none is ready, add the last known ones."""
        fallback = not any(endpoint.ready for endpoint in self._addressed(jobs, index))
        for endpoint in self._addressed(jobs, index):
            if (fallback and endpoint.last_known) or not endpoint.terminating:
                yield self._address(endpoint)

    def _address(self, endpoint: Endpoint) -> str:
        return self._gateway if endpoint.address.startswith("127.") else endpoint.address

    def _members(self, service: Service) -> Iterator[Endpoint]:
        """Like `Catalog.members`, but lazy and unsorted, because an answer holds only a few."""
        jobs, index = service.jobs, service.allocation_index
        fallback = not any(endpoint.ready for endpoint in self._addressed(jobs, index))
        for endpoint in self._addressed(jobs, index):
            if service.publishes(endpoint, fallback=fallback):
                yield endpoint

    def _addressed(self, jobs: Sequence[str], index: int | None = None) -> Iterator[Endpoint]:
        """Yield the endpoints that have an address, of whole jobs or of the allocation `index` in each."""
        if index is None:
            endpoints = (endpoint for job in jobs for endpoint in self._catalog.endpoints.get(job, {}).values())
        else:
            endpoints = (endpoint for job in jobs for endpoint in self._of_allocation.get(f"{job}.{index}", ()))
        return (endpoint for endpoint in endpoints if endpoint.address)

    def _srv(self, service: Service, prefix: list[str] | None) -> list[str]:
        """Return the SRV records of the port that `prefix` names, or of all ports."""
        name = f"{service.name}.{service.namespace}.svc.{DOMAIN}."
        named = service.ports if prefix is None else (*service.ports, *service.renamed_ports)
        ports = [port for port in named if prefix in (None, [f"_{port.name}", f"_{port.protocol.lower()}"])]
        if service.address or not ports:
            return [f"0 100 {port.port} {name}" for port in ports]
        records = []
        pairs = ((endpoint, port) for endpoint in self._members(service) for port in ports)
        for endpoint, port in islice(pairs, PORTS_SEARCHED_MAX):
            declared = port.target(endpoint.ports)
            number = declared.container_port if declared else port.target_port or port.port
            if isinstance(number, int):
                records.append(f"0 100 {number} {endpoint.hostname}.{name}")
        return sorted(records[:RECORDS_MAX])


def unknown_response(query: dns.message.Message) -> dns.message.Message:
    """Return the response for a name that may exist, although a partial catalog lacks it.

    That is SERVFAIL, unless a search list may have made the name: ``example.org.svc.cluster.local`` looks like a
    service. musl ends its search at SERVFAIL, and would never ask for ``example.org``. Such a name gets NXDOMAIN
    without an SOA record, which is not cached (RFC 2308, section 5). A short name's search still ends in SERVFAIL.
    """
    response = dns.message.make_response(query, recursion_available=True)
    is_in_domain = _labels(query)[-2:] == DOMAIN.split(".")
    response.set_rcode(dns.rcode.NXDOMAIN if is_in_domain else dns.rcode.SERVFAIL)
    return response


def _labels(query: dns.message.Message) -> list[str]:
    return [label.decode("latin-1").lower() for label in query.question[0].name.labels[:-1]]


def _rank(endpoint: Endpoint) -> tuple[bool, bool, bool, int]:
    """Order the attempts of an allocation. The epoch comes last, because even old provisional epochs are high."""
    return endpoint.ready, not endpoint.terminating, endpoint.last_known, endpoint.epoch


def _full_name(job: JobEntry, default_hostname: str = "") -> str:
    """Return ``HOSTNAME.SUBDOMAIN.NAMESPACE``."""
    namespace, _, name = job.id.partition("/")
    return f"{job.hostname or default_hostname}.{job.subdomain or name}.{namespace}"


def _unlist(index: dict[str, list[T]], key: str, item: T) -> None:
    index[key].remove(item)
    if not index[key]:
        del index[key]


def _response(query: dns.message.Message, found: Records | None) -> dns.message.Message:
    """Build an authoritative response with the records of the requested type, or NXDOMAIN if `found` is None."""
    question = query.question[0]
    response = dns.message.make_response(query, recursion_available=True)
    response.flags |= dns.flags.AA
    if found is None:
        response.set_rcode(dns.rcode.NXDOMAIN)
    elif question.rdclass == dns.rdataclass.IN:
        by_type = {dns.rdatatype.A: found.addresses, dns.rdatatype.SRV: found.srv, dns.rdatatype.PTR: found.ptr}
        if texts := by_type.get(question.rdtype):
            try:
                rrset = dns.rrset.from_text_list(question.name, TTL_S, "IN", question.rdtype, texts[:RECORDS_MAX])
                response.answer.append(rrset)
            except dns.exception.DNSException:  # such as a job's name and ordinal that are too long for a label
                response.set_rcode(dns.rcode.SERVFAIL)
    if not response.answer:
        response.authority.append(dns.rrset.from_text(f"{DOMAIN}.", 1, "IN", "SOA", _SOA))
    return response
