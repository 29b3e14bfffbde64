"""Measure what one endpoint change costs an agent, with a small and a large catalog.

The agent's own `NodeNetwork` runs against the kernel, with its DNS server. A sample is the mean of two changes: an
endpoint on another node ends, and its successor appears. CPU time covers this process, nft, conntrack and the DNS
server, which answers one query after each change. The median leaves out the agent's periodic check of the routes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from pathlib import Path
from tempfile import TemporaryDirectory

import dns.asyncquery
import dns.message
import msgspec
from msgspec.structs import replace

from agents.network import files, host
from agents.network.dns.resolver_launcher import DNS_PORT
from agents.network.manager import CHECK_INTERVAL_S, NodeNetwork
from agents.network.policy import LocalWorkload
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.network import Bridge
from agents.settings import AgentSettings
from benchmarks.network.report import Comparison
from benchmarks.network.throughput import children_cpu_s
from cluster.errors import SkerryError
from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, Policy, Service, ServicePort
from scheduler.model.networking.network import DOMAIN, ClusterNetwork, NodeSubnet
from scheduler.model.types import NetworkRule, PortMapping
from testbed.clusters.isolated_cluster import isolated_network

SMALL, LARGE = (100, 100), (10_000, 50_000)
"""(nodes, endpoints)."""
COLUMNS = "100 nodes, 100 endpoints", "10,000 nodes, 50,000 endpoints"
SHAPES = {
    "Services of 10 endpoints": (10, False),
    "The same, and a local policy selects the endpoint": (10, True),
    "One service": (LARGE[1], False),
}
"""The endpoints per service, and whether a local workload has a policy."""
NAMESPACES = 10
CONNTRACK_WAIT_S = 0.3
"""The agent deletes the flows to a removed endpoint in the background, four times a second."""
_NETWORK = ClusterNetwork()
_FIRST_NODE, _FIRST_SERVICE = IPv4Address("198.18.0.1"), IPv4Address("242.64.0.1")
_FIRST_SUBNET = IPv4Address(_NETWORK.range.partition("/")[0])
_GATEWAY = str(_FIRST_SUBNET + 1)


def run_bench(samples: int) -> list[Comparison]:
    """Measure every shape at both sizes."""
    rows = []
    for shape, (per_service, has_policy) in SHAPES.items():
        results = []
        for nodes, endpoints in (SMALL, LARGE):
            catalog = make_catalog(nodes, endpoints, per_service)
            with isolated_network():
                results.append(asyncio.run(measure(catalog, samples, has_policy=has_policy)))
        for figure, small, large in zip(("CPU ms", "ms until in the kernel"), *results, strict=True):
            rows.append(Comparison(f"{shape}: {figure}", small, large))
    return rows


def make_catalog(node_count: int, endpoint_count: int, per_service: int) -> CatalogUpdate:
    """Return a full catalog. The agent's node, ``n0``, has none of the endpoints."""
    nodes = tuple(NodeSubnet(f"n{n}", str(_FIRST_NODE + n), _NETWORK.subnet(n)) for n in range(node_count))
    services, endpoints = [], []
    for number in range(endpoint_count):
        job, replica = divmod(number, per_service)
        namespace, name = f"team{job % NAMESPACES}", f"job{job}"
        if not replica:
            ports = (ServicePort(port=80),)
            services.append(Service(namespace, name, str(_FIRST_SERVICE + job), ports, (f"{namespace}/{name}",)))
        slot, other = divmod(number, node_count - 1)
        node, address = nodes[other + 1], str(_FIRST_SUBNET + 256 * (other + 1) + 2 + slot)
        mapping = PortMapping("", "TCP", 80, 61_000 + slot)
        endpoints.append(
            Endpoint(f"{namespace}/{name}.{replica}", 1, address, node.node, node.address, (mapping,), True)
        )
    policy = Policy("team0/local", ingress=(NetworkRule(namespace="team0"),))
    return CatalogUpdate(1, 1, 0, tuple(services), tuple(endpoints), (policy,), nodes, network=_NETWORK)


@contextlib.asynccontextmanager
async def running_network(
    catalog: CatalogUpdate, bridge: Bridge, settings: AgentSettings
) -> AsyncIterator[NodeNetwork]:
    """Run a node's network in the current network namespace, and remove it afterwards."""
    uplink = f"link add eth0 up type veth peer name switch\naddress add {settings.address}/15 dev eth0\n"
    await host.run("ip", "-batch", "-", script=uplink)
    try:
        async with contextlib.aclosing(NodeNetwork(settings)) as network, asyncio.TaskGroup() as tasks:
            network.on_catalog(catalog)
            await network.attach("")
            running = tasks.create_task(network.run())
            yield network
            await network.freeze()
            running.cancel()
    finally:
        bridge.remove()


async def measure(catalog: CatalogUpdate, samples: int, *, has_policy: bool) -> tuple[list[float], list[float]]:
    """Return the CPU time and the latency of each sample, in milliseconds."""
    cluster, cpu_ms, latency_ms = f"bench{os.getpid()}", [], []
    bridge, endpoint = Bridge(cluster, "n0"), catalog.endpoints[0]
    if has_policy:  # an agent adopts the workloads in this file
        local = LocalWorkload("team0/local.0", 1, str(_FIRST_SUBNET + 2))
        files.replace_file(Path(firewall.state_path(bridge.name)), msgspec.json.encode([local]))
    with TemporaryDirectory(prefix="skerry-network-") as place:
        settings = AgentSettings(
            node="n0", directory=Path(place), cluster=cluster, replicas=(), token="", address=str(_FIRST_NODE)
        )
        async with running_network(catalog, bridge, settings) as network:
            resolver = firewall.resolver_pid(bridge.name)
            await asyncio.sleep(2 * CHECK_INTERVAL_S)  # the agent's first check lists the whole table
            for number in range(samples + 1):
                address = str(IPv4Address(catalog.endpoints[0].address) + 100 + number % 100)
                gone, endpoint = endpoint, replace(endpoint, epoch=endpoint.epoch + 1, address=address)
                before_s = _cpu_s(resolver)
                taken_s = await _change(network, gone_endpoints=((gone.allocation, gone.epoch),))
                await _expect_name(gone, [])
                await asyncio.sleep(CONNTRACK_WAIT_S)
                taken_s += await _change(network, endpoints=(endpoint,))
                await _expect_name(endpoint, [address])
                cpu_ms.append((_cpu_s(resolver) - before_s) * 1000 / 2)
                latency_ms.append(taken_s * 1000 / 2)
            rules = await host.run("nft", "list", "table", "inet", bridge.name)
            if network.problems or rules.count(f" {endpoint.address}") < 1 + has_policy:
                raise SkerryError(f"the last change did not reach the kernel: {network.problems}")
    return cpu_ms[1:], latency_ms[1:]  # the first waits for the DNS server to start


async def _change(network: NodeNetwork, **entries: object) -> float:
    """Apply a delta, and return the seconds until the kernel has it."""
    delta = replace(CatalogUpdate(1, network.catalog.index + 1, since=network.catalog.index), **entries)
    began_s = time.perf_counter()
    network.on_catalog(delta)
    await network._update()
    return time.perf_counter() - began_s


async def _expect_name(endpoint: Endpoint, addresses: list[str]) -> None:
    namespace, _, job = endpoint.job.partition("/")
    query = dns.message.make_query(f"{endpoint.hostname}.{job}.{namespace}.svc.{DOMAIN}", "A")
    response = await dns.asyncquery.udp(query, _GATEWAY, timeout=60, port=DNS_PORT)
    if [str(record) for records in response.answer for record in records] != addresses:
        raise SkerryError(f"the DNS server has missed a change: {response}")


def _cpu_s(resolver_pid: int) -> float:
    resolver_ns = int(Path(f"/proc/{resolver_pid}/schedstat").read_text().split()[0])
    return time.process_time() + children_cpu_s() + resolver_ns / 1e9
