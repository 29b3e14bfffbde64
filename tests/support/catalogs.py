"""Random histories of a catalog and of a node's workloads, for the tests of a node's rules."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from random import Random

from msgspec.structs import replace

from agents.network.policy import LocalWorkload
from agents.network.ruleset import Node
from scheduler.model.networking.catalog import (
    CatalogUpdate,
    Endpoint,
    JobEntry,
    LabelPairs,
    Policy,
    Service,
    ServicePort,
)
from scheduler.model.networking.network import ClusterNetwork, NodeSubnet
from scheduler.model.types import NetworkRule, PortMapping, Requirement

NODE = Node(
    cluster="unit",
    name="a",
    address="192.0.2.1",
    network=ClusterNetwork("10.200.0.0/16"),
    subnet=IPv4Network("10.200.0.0/24"),
    dns_port=1023,
)
JOBS = ("n/web", "n/api", "m/web")
LABELS = ((), (("role", "a"),), (("role", "b"),))
PORTS = ((), (PortMapping("http", "TCP", 80, 61000),), (PortMapping("http", "TCP", 8080, 61001),))
SERVICE_PORTS = (
    (ServicePort(port=80),),
    (ServicePort(port=80, target_port="http"), ServicePort(port=53, protocol="UDP")),
)
RULES = (
    NetworkRule("n"),
    NetworkRule("*"),
    NetworkRule("*", {"role": "a"}, ports=(80, "53/UDP")),
    NetworkRule("m", expressions=(Requirement("role", "NotIn", ("a",)),), ports=("http",)),
    NetworkRule(cidr="10.200.0.0/16", excluded=("10.200.1.0/24",), ports=("8000-8100/TCP",)),
    NetworkRule(cidr="0.0.0.0/0"),
)


def history(seed: int, steps: int) -> Iterator[tuple[CatalogUpdate, list[LocalWorkload]]]:
    """Yield full catalogs that differ in a few entries each, with the workloads of `NODE`."""
    rng, entries = Random(seed), dict[object, object]()
    for index in range(1, steps + 1):
        for _ in range(rng.randint(1, 6)):
            key, entry = _random_entry(rng)
            entries[key] = entry if rng.random() < 0.75 else None
        kinds = Service, Endpoint, Policy, NodeSubnet, JobEntry
        lists = [tuple(entry for entry in entries.values() if isinstance(entry, kind)) for kind in kinds]
        jobs = {job: JobEntry(job) for job in JOBS} | {entry.id: entry for entry in lists[4]}
        for job in JOBS:
            earlier = {endpoint.labels for endpoint in lists[1] if endpoint.job == job} - {None}
            jobs[job] = replace(jobs[job], earlier_labels=tuple(sorted(earlier)))
        lists[4] = tuple(entry for entry in jobs.values() if entry != JobEntry(entry.id))
        workloads = [
            LocalWorkload(own.allocation, own.epoch, own.address, own.ports, labels_of(own, jobs[own.job]))
            for own in lists[1]
            if own.node == NODE.name and own.address
        ]
        yield CatalogUpdate(0, index, 0, *lists, network=NODE.network), workloads


def labels_of(endpoint: Endpoint, job: JobEntry) -> LabelPairs:
    """Return the labels of an endpoint's revision."""
    return job.labels if endpoint.labels is None else endpoint.labels


def _random_entry(rng: Random) -> tuple[object, object]:
    job, number = rng.choice(JOBS), rng.randrange(3)
    namespace = job.partition("/")[0]
    match rng.randrange(7):
        case 0:
            jobs = tuple(job for job in JOBS if job.startswith(namespace) and rng.random() < 0.8)
            ports = rng.choice(SERVICE_PORTS)
            offset = 1 + number + 3 * (namespace == "m")
            ports += (ServicePort(port=81, node_port=30000 + offset),) * rng.randrange(2)
            service = Service(namespace, f"s{number}", f"242.64.0.{offset}", ports, jobs, rng.random() < 0.3)
            return service.id, service
        case 1:
            ingress, egress = (rng.choice((None, tuple(rng.sample(RULES, rng.randrange(3))))) for _ in range(2))
            selector = rng.choice(((), (Requirement("role", "In", ("a",)),)))
            policy = (
                Policy(f"{namespace}/policy:p", ingress, egress, selector) if number else Policy(job, ingress, egress)
            )
            return ("policy", policy.id), policy
        case 2:
            return ("job", job), JobEntry(job, rng.choice(LABELS))
        case 3:
            return number, NodeSubnet(f"b{number}", f"192.0.2.{rng.randint(2, 3)}", f"10.200.{number + 1}.0/24")
    on, ordinal = rng.randrange(3), rng.randrange(4)
    address = f"10.200.{on}.{2 + 4 * JOBS.index(job) + ordinal}" if rng.random() < 0.9 else ""
    node, ports = ("a", "b0", "b1")[on], PORTS[(ordinal + on) % 3]
    endpoint = Endpoint(f"{job}.{ordinal}", on + 1, address, node, f"192.0.2.{on + 1}", ports, rng.random() < 0.7)
    if not endpoint.ready and ordinal:
        endpoint = replace(endpoint, terminating=True, last_known=True)
    if rng.random() < 0.3:
        endpoint = replace(endpoint, labels=rng.choice(LABELS))
    return (endpoint.allocation, endpoint.epoch), endpoint
