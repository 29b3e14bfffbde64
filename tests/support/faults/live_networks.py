"""Probed networks on the live backends: real sockets, behind the chaos proxy or in network namespaces."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from aiohttp import web

from chaos.backends.leases import LeaseHolder
from chaos.backends.links import ProxyLinks, proxy_name
from chaos.backends.netns.links import NftLinks, Topology
from chaos.backends.netns.namespaces import PrivateNetwork, node_addresses
from chaos.backends.protocols import Backend
from chaos.backends.proxy.proxies import Registry
from chaos.backends.proxy.server import application
from chaos.backends.toxiproxy_client import ToxiproxyClient
from skerry.base.effects import Pair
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
    def __init__(self, namespaces: PrivateNetwork) -> None:
        self.namespaces = namespaces
        topology = Topology(namespaces.hub.path, ADDRESSES, dict.fromkeys(REPLICAS, PORT))
        links = NftLinks(namespaces.hub, topology)
        super().__init__(Backend("netns", FixedRoles(), links, NO_PROCESSES, Events()))

    async def on(self, node: str, action: Callable[[], Awaitable[Any]]) -> Any:
        with self.namespaces.nodes[node].entered():
            return await action()

    def listen_address(self, replica: str) -> tuple[str, int]:
        return ADDRESSES[replica], PORT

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
        with self.namespaces.nodes[node].entered():
            made = socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        made.bind((ADDRESSES[node], 0))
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
        network = NamespacedNetwork(namespaces)
        try:
            await network.listen()
            yield network
        finally:
            await network.close()
            await network.backend.links.aclose()
