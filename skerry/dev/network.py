"""A network namespace for each agent of a development cluster, joined to this machine like machines on a LAN."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from agents.network import host
from agents.network.dns_server import DnsServer
from agents.network.ruleset import chain, redirect_dns, replace_table, uplink_guard
from agents.sandboxer.linux import firewall
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import OWNER_PREFIX, bridge_name
from chaos.backends.netns.namespaces import PrivateNetwork
from skerry.dev.layout import UPLINK, ClusterLayout
from skerry.errors import DevError

SUBNETS: Final = tuple(IPv4Network("198.19.0.0/16").subnets(new_prefix=24))
"""From the range that RFC 2544 reserves for tests."""
CHECK_INTERVAL_S: Final = 1.0


def free_subnet(cluster: str) -> str:
    """Return a subnet that no route of this machine overlaps. Raises DevError."""
    with contextlib.closing(Netlink()) as netlink:
        taken = [network for network, _ in netlink.routes()]
    first = zlib.crc32(cluster.encode()) % len(SUBNETS)
    for subnet in SUBNETS[first:] + SUBNETS[:first]:
        if not any(subnet.overlaps(other) for other in taken):
            return str(subnet)
    raise DevError("this machine has routes to all of 198.19.0.0/16", hint="leave --node-namespaces out")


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
        self._dns = DnsServer(gateway, 0, IPv4Network(subnet), lambda *_: None)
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
        chains = (
            chain("nat_in", redirect_dns(gateway, dns_port), hook="nat hook prerouting priority -100"),
            chain("nat_source", masquerade, hook="nat hook postrouting priority 100"),
            chain(
                "forward", *uplink_guard(uplinks), f"oifname {name} ct state != {{ established, related }} drop",
                hook="filter hook forward priority 0",
            ),
        )  # fmt: skip
        await host.run("nft", "-f", "-", script=replace_table(name, chains))
        if problem := host.enable_forwarding(uplinks):
            raise OSError(problem)

    async def check_firewall(self, *, open_it: bool) -> str:
        """Return a warning if the host's firewall blocks outbound connections, or ""."""
        name = bridge_name(self._layout.cluster, UPLINK)
        try:
            if open_it:
                await host.open_firewall(name)
            blocking = await host.blocking_chain(name)
        except OSError as error:
            return f"cannot check the host's firewall: {error}"
        return blocking and (
            f"the host's firewall drops forwarded traffic (chain {blocking}; Docker does this), so the nodes cannot "
            "reach other machines: set agent.open_firewall=true"
        )

    async def disconnect(self) -> None:
        """Stop serving DNS and changing the rules."""
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.gather(self._watcher, return_exceptions=True)
        if self._dns is not None:
            await self._dns.close()
