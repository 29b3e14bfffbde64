"""A development cluster's networks: the range of its workloads, and a network namespace for each agent.

The namespaces are joined to this machine like machines on a LAN.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import zlib
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from agents.network import host
from agents.network.dns.resolver_launcher import listen
from agents.network.dns.server import DnsServer
from agents.network.routing import DEFAULT_ROUTE_PREFIX
from agents.network.ruleset import redirect_dns, uplink_guard
from agents.network.table import Table
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import OWNER_PREFIX, bridge_name
from chaos.backends.netns.namespaces import PrivateNetwork
from skerry.dev.layout import UPLINK, ClusterLayout
from skerry.errors import DevError

SUBNETS: Final = tuple(IPv4Network("198.19.0.0/16").subnets(new_prefix=24))
"""From the range that RFC 2544 reserves for tests."""
RANGES: Final = ("10.192.0.0/10", "172.24.0.0/13")
"""Each cluster takes a /16 of one range. The second is for machines that route all of 10.0.0.0/8, as to a VPN."""
CHECK_INTERVAL_S: Final = 1.0


def free_subnet(cluster: str) -> str:
    """Return a subnet that no route of this machine overlaps. Raises DevError."""
    if subnet := next(_unrouted(SUBNETS, cluster), ""):
        return subnet
    raise DevError("this machine has routes to all of 198.19.0.0/16", hint="leave --node-namespaces out")


def reserve_range(cluster: str, saved: str) -> tuple[str, socket.socket]:
    """Return a range for a cluster's workloads, and a socket that keeps other clusters from it while it is open.

    The routes alone cannot do that, because they appear only once the agents have registered.

    Args:
        saved: The range that the cluster already has, or "".

    Raises:
        DevError: No range is free, or another cluster has `saved`.
    """
    pools = (tuple(IPv4Network(pool).subnets(new_prefix=16)) for pool in RANGES)
    reservation = socket.socket(socket.AF_UNIX)
    for candidate in [saved] if saved else (subnet for pool in pools for subnet in _unrouted(pool, cluster)):
        with contextlib.suppress(OSError):
            reservation.bind(f"\0skerry-range-{candidate}")  # an abstract name belongs to the network namespace
            return candidate, reservation
    reservation.close()
    if saved:
        raise DevError(f"another development cluster uses this one's range {saved}", hint="stop that cluster first")
    raise DevError(
        f"this machine has routes to all of {' and '.join(RANGES)}", hint="--set network.range to a free one"
    )


def _unrouted(subnets: Sequence[IPv4Network], cluster: str) -> Iterator[str]:
    """Yield the subnets that no route overlaps, starting at one that depends on the cluster's name."""
    with contextlib.closing(Netlink()) as netlink:
        taken = [route.destination for route in netlink.routes() if route.destination.prefixlen >= DEFAULT_ROUTE_PREFIX]
    first = zlib.crc32(cluster.encode()) % len(subnets)
    for subnet in (*subnets[first:], *subnets[:first]):
        if not any(subnet.overlaps(other) for other in taken):
            yield str(subnet)


class NodeNamespaces(PrivateNetwork):
    """The agents' namespaces, for which this machine is the router and the name server.

    To `agents.sandboxer.linux.network.Bridge`, the link to them is the bridge of a node called `UPLINK`. It is
    therefore removed in the same way as a node's network, also after a crash.
    """

    def __init__(self, layout: ClusterLayout) -> None:
        super().__init__(layout.agent_addresses(), hub_address="")
        self._layout = layout
        self._dns: DnsServer | None = None
        self._watcher: asyncio.Task[None] | None = None

    async def connect(self) -> None:
        """Connect the agents to each other and to this machine. Raises NetnsUnavailable or DevError."""
        await super().connect()
        try:
            await self._connect_uplink()
        except OSError as error:
            raise DevError(f"cannot connect the nodes: {error}", hint="leave --node-namespaces out") from None

    async def _connect_uplink(self) -> None:
        layout = self._layout
        name, gateway, subnet = bridge_name(layout.cluster, UPLINK), layout.gateway, layout.agent_subnet
        state = Path(firewall.state_path(name))
        state.parent.mkdir(parents=True, exist_ok=True)
        await asyncio.to_thread(state.touch)
        lines = (
            f"link add {name} type veth peer name uplink netns {self.hub.path}",
            f'link set {name} up alias "{OWNER_PREFIX}{layout.cluster}/{UPLINK} {subnet}"',
            f"address add {gateway}/24 dev {name}",
        )
        await host.run("ip", "-batch", "-", script="\n".join(lines) + "\n")
        await self.hub.run("ip", "link", "set", "uplink", "up", "master", "hub")
        for namespace in self.nodes.values():
            await namespace.run("ip", "route", "add", "default", "via", gateway)
        self._dns = DnsServer(*listen(gateway, 0), IPv4Network(subnet), lambda *_: None)
        firewall.set_forwarding(name, "1")
        await self._route(name, self._dns.port, uplinks := host.uplinks())
        self._watcher = asyncio.create_task(self._follow_uplinks(name, self._dns.port, uplinks))

    async def _follow_uplinks(self, name: str, dns_port: int, uplinks: tuple[str, ...]) -> None:
        """Also route through interfaces that appear later, such as a VPN's."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if (current := host.uplinks()) != uplinks:
                with contextlib.suppress(OSError):  # the next check tries again
                    await self._route(name, dns_port, current)
                    uplinks = current

    async def _route(self, name: str, dns_port: int, uplinks: tuple[str, ...]) -> None:
        gateway, subnet = self._layout.gateway, self._layout.agent_subnet
        masquerade = f"ip saddr {subnet} oifname != {name} masquerade"
        unsolicited = f"oifname {name} ct state != {{ established, related }} drop"
        table = Table(name)
        # Linux accepts packets for a local address on any interface, and the chaos proxy and DNS listen on `gateway`.
        from_neighbour = f"iifname != {name} iifname != lo ip daddr {subnet} drop"
        table.put_chain("sources", from_neighbour, hook="filter hook prerouting priority -300")
        table.put_chain("nat_in", redirect_dns(gateway, dns_port), hook="nat hook prerouting priority -100")
        table.put_chain("nat_source", masquerade, hook="nat hook postrouting priority 100")
        table.put_chain("forward", *uplink_guard(uplinks), unsolicited, hook="filter hook forward priority 0")
        await host.run("nft", "-f", "-", script=table.take_all())
        if problem := host.enable_forwarding(uplinks):
            raise OSError(problem)

    async def check_firewall(self, *, open_it: bool) -> str:
        """Return a warning if the host's firewall blocks outbound connections, or ""."""
        name = bridge_name(self._layout.cluster, UPLINK)
        try:
            blocking = await host.open_firewall([name], allowed=open_it)
        except OSError as error:
            return f"cannot check the host's firewall: {error}"
        remedy = "accept the interfaces sk* in it" if open_it else "set agent.open_firewall=true"
        return blocking and (
            f"the host's firewall drops forwarded traffic by default (chain {blocking}), so the nodes may not reach "
            f"other machines: {remedy}"
        )

    async def disconnect(self) -> None:
        """Stop serving DNS and changing the rules."""
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.gather(self._watcher, return_exceptions=True)
        if self._dns is not None:
            await self._dns.close()
