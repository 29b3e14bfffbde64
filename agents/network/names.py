"""Answer DNS queries for services from the catalog, following Kubernetes' DNS specification (version 1.1)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network
from itertools import islice
from typing import Final, NamedTuple

import dns.flags
import dns.message
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.rrset

from scheduler.model.backends import wanted_by
from scheduler.model.catalog import Catalog, Endpoint, Service

DOMAIN: Final = "cluster.local"
TTL_S: Final = 5
RECORDS_MAX: Final = 500
"""Keeps an answer within the 64 KiB of a DNS message."""
PORTS_SEARCHED_MAX: Final = 32_768
"""How many ports of endpoints one query for SRV records looks at."""
SERVERS_MAX: Final = 3
_SOA: Final = f"ns.{DOMAIN}. hostmaster.{DOMAIN}. 1 7200 1800 86400 1"
"""Its last number lets resolvers cache a missing name for only a second."""


class Records(NamedTuple):
    """The records of a name, as text. A name can exist without any."""

    addresses: Sequence[str] = ()
    srv: Sequence[str] = ()


def answer(
    query: dns.message.Message, catalog: Catalog, namespace: str, subnet: IPv4Network
) -> dns.message.Message | None:
    """Return the response to a query with one question, or None if the host's resolvers must answer it.

    Args:
        namespace: The caller's. Programs such as nginx ignore the search list, so short names are resolved here too.
        subnet: The node's subnet. Reverse lookups of its addresses and of virtual IPs are not forwarded.
    """
    question = query.question[0]
    labels = [label.decode("latin-1").lower() for label in question.name.labels[:-1]]
    if labels[-2:] == DOMAIN.split("."):
        found = _lookup(catalog, labels[:-3]) if labels[-3:-2] == ["svc"] else None
        if labels[:-2] in ([], ["svc"]):
            found = Records()
    elif _is_private_reverse(labels, (subnet, IPv4Network(catalog.service_range))):
        found = None
    else:
        names = ([*labels, namespace], labels[:-1] if labels[-1:] == ["svc"] else labels)
        found = next((records for name in names if len(name) > 1 and (records := _lookup(catalog, name))), None)
        if found is None and len(labels) != 1:  # a single label is a service that does not exist
            return None
    response = dns.message.make_response(query, recursion_available=True)
    response.flags |= dns.flags.AA
    if found is None:
        response.set_rcode(dns.rcode.NXDOMAIN)
    elif question.rdclass == dns.rdataclass.IN:
        texts = {dns.rdatatype.A: found.addresses, dns.rdatatype.SRV: found.srv}.get(question.rdtype)
        if texts:
            rrset = dns.rrset.from_text_list(question.name, TTL_S, "IN", question.rdtype, texts[:RECORDS_MAX])
            response.answer.append(rrset)
    if not response.answer:
        response.authority.append(dns.rrset.from_text(f"{DOMAIN}.", 1, "IN", "SOA", _SOA))
    return response


def _is_private_reverse(labels: list[str], networks: Sequence[IPv4Network]) -> bool:
    if labels[4:] != ["in-addr", "arpa"]:
        return False
    try:
        address = IPv4Address(".".join(reversed(labels[:4])))
    except ValueError:
        return False
    return any(address in network for network in networks)


def _lookup(catalog: Catalog, labels: list[str]) -> Records | None:
    """Look up ``[HOST | _PORT._PROTOCOL].SERVICE.NAMESPACE``. None means that the name does not exist."""
    if len(labels) < 2:
        return Records() if any([each.namespace] == labels for each in catalog.services.values()) else None
    *prefix, name, namespace = labels
    service = catalog.services.get(f"{namespace}/{name}")
    if service is None:
        return None
    if not prefix:
        members = islice(_members(catalog, service), RECORDS_MAX)
        addresses = [service.address] if service.address else sorted(each.address for each in members)
        return Records([each for each in addresses if each], _srv(catalog, service, None))
    if len(prefix) == 1:
        job_name, _, ordinal = prefix[0].rpartition("-")
        job = f"{namespace}/{job_name}"
        allocation, endpoints = f"{job}.{ordinal}", catalog.endpoints.get(job, {}) if job in service.jobs else {}
        address = next((e.address for e in endpoints.values() if e.allocation == allocation and e.address), "")
        return Records([address]) if address else None
    records = _srv(catalog, service, prefix)
    return Records(srv=records) if records else None


def _members(catalog: Catalog, service: Service) -> Iterator[Endpoint]:
    """Like `Catalog.members`, but lazy and unsorted, because an answer holds only a few."""
    endpoints = (each for job in service.jobs for each in catalog.endpoints.get(job, {}).values())
    return filter(service.publishes, endpoints)


def _srv(catalog: Catalog, service: Service, prefix: list[str] | None) -> list[str]:
    """Return the SRV records of the port that `prefix` names, or of all ports."""
    name = f"{service.name}.{service.namespace}.svc.{DOMAIN}."
    ports = [port for port in service.ports if prefix in (None, [f"_{port.name}", f"_{port.protocol.lower()}"])]
    if service.address or not ports:
        return [f"0 100 {port.port} {name}" for port in ports]
    wanted = set(map(wanted_by, ports))
    candidates = ((each, port) for each in _members(catalog, service) for port in each.ports)
    records = (
        f"0 100 {port.container_port} {each.hostname}.{name}"
        for each, port in islice(candidates, PORTS_SEARCHED_MAX)
        if (port.protocol, port.container_port) in wanted or (port.protocol, port.name) in wanted
    )
    return sorted(islice(records, RECORDS_MAX))


def parse_resolv_conf(text: str) -> tuple[list[str], list[str]]:
    """Return the name servers and the search list of a ``resolv.conf``."""
    lines = [line.partition("#")[0].partition(";")[0].split() for line in text.splitlines()]
    servers = [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]
    searches = [words[1:] for words in lines if words[:1] in (["search"], ["domain"])]
    return servers[:SERVERS_MAX], [each for each in searches[-1] if each != "."] if searches else []


def resolv_conf(server: str, namespace: str, host_search: Sequence[str]) -> str:
    """Return a workload's ``resolv.conf``."""
    search = dict.fromkeys((f"{namespace}.svc.{DOMAIN}", f"svc.{DOMAIN}", DOMAIN, *host_search[:3]))
    return f"nameserver {server}\nsearch {' '.join(search)}\noptions ndots:5\n"
