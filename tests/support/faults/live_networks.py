"""Probed networks on the live backends: real sockets, behind the chaos proxy, in network namespaces or in workloads."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from aiohttp import web

from chaos.backends.leases import LeaseHolder
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.links import ProxyLinks, proxy_name
from chaos.backends.netns.links import NftLinks, Topology
from chaos.backends.netns.namespaces import Namespace, PrivateNetwork, node_addresses
from chaos.backends.protocols import Backend, Workloads
from chaos.backends.proxy.proxies import Registry
from chaos.backends.proxy.server import application
from chaos.backends.toxiproxy_client import ToxiproxyClient
from cluster.faults.effects import LinkEffect, Pair
from tests.support.faults.probes import DIALLED, NODES, PORT, REPLICAS, Events, FixedRoles, ProbedNetwork

ADDRESSES = node_addresses(NODES)
NO_PROCESSES: Any = None
DATAGRAMS_QUEUED_MAX = 50
"""Few enough to fit into a socket's receive buffer."""


class ProxiedNetwork(ProbedNetwork):
    proxy_ports: dict[Pair, int]

    def listen_address(self, replica: str) -> tuple[str, int]:
        return "127.0.0.1", 0

    def dial_address(self, pair: Pair) -> tuple[str, int]:
        return "127.0.0.1", self.proxy_ports[pair]


@contextlib.asynccontextmanager
async def proxied_network() -> AsyncIterator[ProbedNetwork]:
    async with contextlib.AsyncExitStack() as stack:
        registry = Registry(Events())
        stack.push_async_callback(registry.close)
        runner = web.AppRunner(application(registry, token=None), shutdown_timeout=1.0)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        client = ToxiproxyClient(f"http://127.0.0.1:{runner.addresses[0][1]}")
        holder = LeaseHolder("test", Events())
        links = ProxyLinks(client, holder)
        await stack.enter_async_context(holder.renewing(links.renew))
        network = ProxiedNetwork(Backend("proxy", FixedRoles(), links, NO_PROCESSES, holder))
        stack.push_async_callback(network.close)
        ports = await network.listen()
        for pair in DIALLED:
            await registry.create({"name": proxy_name(pair), "upstream": f"127.0.0.1:{ports[pair[1]]}"})
        proxies = await client.describe()
        network.proxy_ports = {pair: int(proxies[proxy_name(pair)]["listen"].rpartition(":")[2]) for pair in DIALLED}
        yield network


class NamespacedNetwork(ProbedNetwork):
    namespaces: PrivateNetwork

    def __init__(self, name: str, links: Any, nodes: dict[str, Namespace], addresses: dict[str, str]) -> None:
        self._nodes = nodes
        self._addresses = addresses
        super().__init__(Backend(name, FixedRoles(), links, NO_PROCESSES, Events()))

    async def on(self, node: str, action: Callable[[], Awaitable[Any]]) -> Any:
        with self._nodes[node].entered():
            return await action()

    def listen_address(self, replica: str) -> tuple[str, int]:
        return self._addresses[replica], PORT

    async def loss_rate(self, pair: Pair, packets: int) -> float:
        """Count UDP datagrams, which are never retransmitted."""
        with self.datagram_socket(pair[0]) as sender, self.datagram_socket(pair[1]) as receiver:
            received = 0
            for number in range(1, packets + 1):
                sender.sendto(b"probe", receiver.getsockname())
                if number % DATAGRAMS_QUEUED_MAX == 0:
                    received += _drain(receiver)
            for _ in range(10):  # a busy kernel delivers the last ones late
                if received < packets:
                    await asyncio.sleep(0.02)
                    received += _drain(receiver)
        return 1 - received / packets

    def datagram_socket(self, node: str) -> socket.socket:
        with self._nodes[node].entered():
            made = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        made.bind((self._addresses[node], 0))
        return made


def _drain(receiver: socket.socket) -> int:
    received = 0
    with contextlib.suppress(BlockingIOError):
        while receiver.recv(16):
            received += 1
    return received


@contextlib.asynccontextmanager
async def namespaced_network() -> AsyncIterator[NamespacedNetwork]:
    with contextlib.closing(PrivateNetwork(ADDRESSES)) as namespaces:
        await namespaces.connect()
        await namespaces.route_through_hub()
        links = NftLinks(namespaces.hub, Topology(namespaces.hub.path, ADDRESSES, dict.fromkeys(REPLICAS, PORT)))
        network = NamespacedNetwork("netns", links, namespaces.nodes, ADDRESSES)
        network.namespaces = namespaces
        try:
            await network.listen()
            yield network
        finally:
            await network.close()
            await links.aclose()


class _WorkloadLinks:
    """Lets one allocation stand for each probed node."""

    def __init__(self, workloads: Workloads, allocations: dict[str, str]) -> None:
        self._workloads = workloads
        self._allocations = allocations

    async def matrix(self) -> LinkMatrix:
        return LinkMatrix(DIALLED)

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        await self._workloads.impair(fault, [(self._allocations[a], self._allocations[b]) for a, b in pairs], effect)

    async def heal(self, fault: str) -> tuple[()]:
        assert (await self._workloads.heal(fault)).lapsed == ()
        return ()


def workload_pid(marker: str, address: str) -> int | None:
    """Find the shell that has `marker` as an argument, in the workload with this address."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            arguments = (process / "cmdline").read_bytes().split(b"\0")
            if marker.encode() in arguments and address in (process / "net/fib_trie").read_text().split():
                return int(process.name)
    return None


@contextlib.asynccontextmanager
async def workload_network(workloads: Workloads, marker: str) -> AsyncIterator[NamespacedNetwork]:
    """Open the probes' sockets in the namespaces of running workloads. See `workload_pid` for `marker`."""
    allocations = dict(zip(NODES, await workloads.allocations(), strict=True))
    addresses = {node: allocation.address for node, allocation in allocations.items()}
    links = _WorkloadLinks(workloads, {node: allocation.id for node, allocation in allocations.items()})
    async with contextlib.AsyncExitStack() as stack:
        nodes = {node: Namespace(f"/proc/{workload_pid(marker, addresses[node])}/ns/net") for node in NODES}
        for namespace in nodes.values():
            stack.callback(namespace.close)
        network = NamespacedNetwork("sim", links, nodes, addresses)  # the name under which the engine refuses no effect
        stack.push_async_callback(network.close)
        await network.listen()
        yield network
