"""Route the cluster's range: to other nodes through one VXLAN device, and nowhere else. Every call blocks.

As in flannel, each remote node has a route, a neighbour entry and a forwarding entry (RFC 7348). Nothing is learned or
flooded, and the kernel keeps forwarding while the agent is down. A device's hardware address follows from its node's
address, so the nodes need not exchange them. Nodes that share a network namespace also share the device.
"""

from __future__ import annotations

import contextlib
import errno
from collections import Counter
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from agents.network.ruleset import Node
from agents.sandboxer.linux.netlink import Interface, Netlink, Route
from agents.sandboxer.linux.network import Bridge, NetworkUnavailable, tunnel_name
from scheduler.model.networking.catalog import SERVICE_RANGE, CatalogUpdate
from scheduler.model.networking.network import NodeSubnet

VXLAN_BYTES: Final = 50
"""What the tunnel adds to each packet: an Ethernet, a VXLAN, a UDP and an IPv4 header."""
ETHERNET_MTU: Final = 1500
MTU_MIN: Final = 576
DEFAULT_ROUTE_PREFIX: Final = 8
"""A shorter prefix is part of a default route, as in the two halves that a VPN installs."""


def workload_mtu(address: str, path_mtu: int) -> int:
    """Return the MTU of the tunnel and the workloads. A `path_mtu` of 0 uses the MTU of `address`'s interface."""
    if not path_mtu:
        with contextlib.closing(Netlink()) as netlink:
            index = _interface_with(netlink, address)
            mtus = [
                interface.mtu
                for interface in netlink.interfaces()
                if interface.index == index and interface.name != "lo"
            ]
        path_mtu = mtus[0] if mtus else ETHERNET_MTU
    return max(MTU_MIN, path_mtu - VXLAN_BYTES)


def claim_range(bridge: Bridge, cluster_range: str, subnet: IPv4Network) -> None:
    """Make the cluster's range unreachable, and then create the node's bridge. Raises OSError.

    A node that already has its bridge keeps it, even if an overlapping route has appeared since.
    """
    with contextlib.closing(Netlink()) as netlink:
        if bridge.subnet() != subnet:
            if problem := find_overlap(cluster_range, netlink.routes(), bridge.cluster_interfaces):
                raise NetworkUnavailable(problem)
            bridge.remove_range_route(netlink)
        netlink.add_unreachable(cluster_range, bridge.route_metric)
        netlink.add_route(bridge.ensure(subnet), SERVICE_RANGE)  # the node may have no default route


def list_routes() -> list[Route]:
    """Return the machine's routes. Raises OSError."""
    with contextlib.closing(Netlink()) as netlink:
        return netlink.routes()


def find_overlap(
    cluster_range: str, routes: list[Route], select_ours: Callable[[list[Interface]], list[Interface]]
) -> str:
    """Describe a route that overlaps the range, unless `select_ours` returns its interface. Otherwise return ""."""
    with contextlib.closing(Netlink()) as netlink:
        interfaces = netlink.interfaces()
    ours, network = select_ours(interfaces), IPv4Network(cluster_range)
    names = {interface.index: interface.name for interface in interfaces if interface not in ours}
    names[0] = "several interfaces"  # a multipath route names no interface of its own
    for route in routes:
        is_specific = route.destination.prefixlen >= DEFAULT_ROUTE_PREFIX and not route.is_unreachable
        if route.index in names and is_specific and route.destination.overlaps(network):
            return (
                f"the cluster's range {cluster_range} overlaps this machine's route to {route.destination} on "
                f"{names[route.index]}: remove the route, or create the cluster with another network.range"
            )
    return ""


def _interface_with(netlink: Netlink, address: str) -> int:
    """Return the index of the interface that has an address, or 0."""
    own = IPv4Network(address)
    return next((route.index for route in netlink.routes() if route.is_local and route.destination == own), 0)


def hardware_address(address: str) -> bytes:
    """Return the hardware address of the tunnel of the node with an IPv4 address."""
    return b"\x02\x53" + IPv4Address(address).packed  # locally administered


class Tunnel:
    """The VXLAN device and its entries. It exists only once a node on another machine does."""

    def __init__(self, node: Node, mtu: int) -> None:
        self._node, self._mtu = node, mtu
        self._name = tunnel_name(node.cluster)
        self._index = 0
        """The device's index, or 0 while no device is needed."""
        self._is_current = False
        """Whether the kernel's entries match `_peers`."""
        self._peers: dict[str, NodeSubnet] = {}
        self._nodes_at = Counter[str]()

    def update(self, delta: CatalogUpdate, nodes: Mapping[str, NodeSubnet]) -> None:
        """Apply a delta, after which the catalog has `nodes`. After an error, write all entries. Raises OSError."""
        if self._is_current and not delta.nodes and not delta.gone_nodes:
            return
        index = self._index if self._is_current else 0
        self._is_current = False  # until every change below has succeeded
        with contextlib.closing(Netlink()) as netlink:
            if index:
                for name in (*delta.gone_nodes, *(peer.node for peer in delta.nodes)):
                    self._remove_peer(netlink, index, name)
                for peer in filter(self._node.is_peer, delta.nodes):
                    self._add_peer(netlink, index, peer)
            else:
                index = self._write_all(netlink, list(filter(self._node.is_peer, nodes.values())))
        self._index, self._is_current = index, True

    def check(self, bridge: Bridge, routes: list[Route]) -> bool:
        """Return whether the node's routes are all there. If not, the next `update` writes the tunnel's again."""
        has_range = any(route.metric == bridge.route_metric for route in routes)
        has_subnet = any(route.destination == self._node.subnet for route in routes)
        tunnel_routes = sum(route.index == self._index and not route.is_local for route in routes)
        if tunnel_routes < len(self._peers):
            self._is_current = False
            return False
        return has_range and has_subnet

    def _write_all(self, netlink: Netlink, peers: list[NodeSubnet]) -> int:
        """Route exactly these peers through the device. Return the device's index, or 0 if none is needed."""
        self._peers, self._nodes_at = {}, Counter()
        existing = next((interface for interface in netlink.interfaces() if interface.name == self._name), None)
        if existing is None and not peers:
            return 0
        if self._node.address.startswith("127.") and peers:
            raise NetworkUnavailable(
                f"node {peers[0].node} is on another machine, and cannot reach this one at {self._node.address}: "
                "set agent.address"
            )
        # The alias records the address and port that the device was created with. If they differ, it is replaced.
        identity = f"{self._node.address}:{self._node.network.vxlan_port}"
        if existing is not None and existing.alias not in ("", identity):
            netlink.remove(existing.index)
        index = self._create_device(netlink, identity)
        routed = {str(route.destination) for route in netlink.routes() if route.index == index and not route.is_local}
        for subnet in routed - {peer.subnet for peer in peers}:
            with contextlib.suppress(ProcessLookupError):  # it is gone already, or another program has added it
                netlink.remove_route(index, subnet)
        for peer in peers:
            self._add_peer(netlink, index, peer)
        return index

    def _create_device(self, netlink: Netlink, alias: str) -> int:
        node, port = self._node, self._node.network.vxlan_port
        source = node.address if _interface_with(netlink, node.address) else ""
        try:
            with contextlib.suppress(FileExistsError):
                netlink.add_vxlan(self._name, node.vni, port, source, hardware_address(node.address))
            index = netlink.index(self._name)
            netlink.set_alias(index, alias)
            netlink.set_up(index, self._mtu)
        except OSError as error:
            reasons = {
                errno.EOPNOTSUPP: "the kernel has no VXLAN: run `modprobe vxlan`, or use a kernel with CONFIG_VXLAN",
                errno.EADDRINUSE: f"another program uses UDP port {port}: stop it, or use another network.vxlan_port",
            }
            reason = reasons.get(error.errno or 0, error.strerror)
            raise NetworkUnavailable(f"cannot create the tunnel to other nodes; {reason}") from None
        netlink.add_address(index, node.gateway, 32)
        netlink.allow_routing(index)
        return index

    def _add_peer(self, netlink: Netlink, index: int, peer: NodeSubnet) -> None:
        next_hop, hardware = peer.subnet.partition("/")[0], hardware_address(peer.address)
        netlink.set_forwarding_entry(index, hardware, peer.address)
        netlink.set_neighbour(index, next_hop, hardware)
        netlink.add_route(index, peer.subnet, next_hop, on_link=True)
        self._peers[peer.node] = peer
        self._nodes_at[peer.address] += 1

    def _remove_peer(self, netlink: Netlink, index: int, name: str) -> None:
        if (peer := self._peers.pop(name, None)) is None:
            return
        self._nodes_at[peer.address] -= 1
        hardware = hardware_address(peer.address)
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # another node on this machine was first
            netlink.remove_route(index, peer.subnet)
            netlink.set_neighbour(index, peer.subnet.partition("/")[0], hardware, remove=True)
            if not self._nodes_at[peer.address]:
                del self._nodes_at[peer.address]
                netlink.set_forwarding_entry(index, hardware, peer.address, remove=True)
