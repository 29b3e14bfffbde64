"""Workload networking (host, none or bridge): the node's bridge, each workload's veth pair, and their removal.

The bridge holds the node's subnet and gateway address. The veth pairs are not its ports: the node routes to each of
them. Every packet between two workloads therefore crosses the agent's firewall (`agents.network`), whether or not the
kernel filters bridged traffic.

The kernel removes a veth pair together with its network namespace. The bridge's alias names the node that owns it, and
a bridge with another node's alias is never touched. A bridge without an alias was left by a crash.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

from agents.sandboxer.linux import firewall, syscalls
from agents.sandboxer.linux.netlink import Interface, Netlink, Route
from agents.sandboxer.messages import Spec

WORKLOAD_INTERFACE: Final = "eth0"
OWNER_PREFIX: Final = "skerry "
HOST, NONE, BRIDGE = "host", "none", "bridge"
HOST_FALLBACK: Final = (
    "jobs use the host network, without addresses of their own, service names or network policies, "
    "and other machines can reach the ports that they open on all addresses"
)
GATEWAY_OFFSET: Final = 1
FIRST_OFFSET: Final = 2
_HOST_BITS: Final = 0xFFF
"""Enough of an address to tell it from the others of the largest subnet."""


@dataclass(frozen=True, slots=True)
class VethConfig:
    """The veth pair and address that connect a workload to its node."""

    interface: str
    """Name of the host side of the pair."""
    address: str
    gateway: str
    """The node's address on the bridge."""
    mtu: int


def configure_namespace(veth: VethConfig | None, host_netlink: Netlink | None) -> None:
    """Configure this process's new network namespace: loopback and, with `veth`, the link to the node."""
    netlink = Netlink()
    netlink.set_up(socket.if_nametoindex("lo"))
    if veth is not None:
        assert host_netlink is not None, "the host netlink socket must be opened before unsharing"
        namespace_fd = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        host_netlink.add_veth(veth.interface, WORKLOAD_INTERFACE, namespace_fd, veth.mtu)
        os.close(namespace_fd)
        outside = host_netlink.index(veth.interface)
        _configure_inside(netlink, veth)
        host_netlink.add_address(outside, veth.gateway, 32)
        host_netlink.add_route(outside, veth.address)
        host_netlink.allow_routing(outside)
        host_netlink.close()
    netlink.close()


def restore_address(veth: VethConfig | None) -> None:
    """Give this namespace's interface its address and routes again, after gVisor has taken them over."""
    if veth is not None:
        with contextlib.closing(Netlink()) as netlink:
            _configure_inside(netlink, veth)


def _configure_inside(netlink: Netlink, veth: VethConfig) -> None:
    inside = socket.if_nametoindex(WORKLOAD_INTERFACE)
    netlink.set_up(inside)
    netlink.add_address(inside, veth.address, 32)
    netlink.add_route(inside, veth.gateway)
    netlink.add_route(inside, "0.0.0.0/0", veth.gateway)


class NetworkUnavailable(OSError):
    """The requested network mode is unavailable."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EADDRNOTAVAIL, reason)


@dataclass(frozen=True, slots=True)
class NetworkAttachment:
    """One attempt's network. `own_namespace` is False for host networking."""

    own_namespace: bool
    veth: VethConfig | None = None

    @property
    def address(self) -> str:
        """The workload's bridge address, or ""."""
        return "" if self.veth is None else self.veth.address

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that give the workload its address and gateway."""
        if self.veth is None:
            return {}
        return {"SKERRY_IP": self.veth.address, "SKERRY_GATEWAY_IP": self.veth.gateway}

    def record(self) -> dict[str, str]:
        """Return the data that a later sandboxer needs to adopt this network."""
        return {"ip": self.address}


class Bridge:
    """A node's bridge. The agent creates it, and the sandboxer removes it together with the rest of the network."""

    def __init__(self, cluster: str, node: str) -> None:
        self.name = bridge_name(cluster, node)
        self.route_metric = int(self.name[2:], 16) | 1 << 31
        """Marks the node's unreachable route to the cluster's range, which belongs to no interface."""
        self._tunnel = tunnel_name(cluster)
        self._cluster_owner = f"{OWNER_PREFIX}{cluster}/"
        self._owner = f"{self._cluster_owner}{node} "

    def subnet(self) -> IPv4Network | None:
        """Return the subnet of the existing bridge, or None. Raises OSError."""
        found = self._find()
        try:
            return None if found is None else IPv4Network(found.alias.removeprefix(self._owner))
        except ValueError:
            return None

    def ensure(self, subnet: IPv4Network) -> int:
        """Create the bridge unless it exists with this subnet, and return its index. Raises OSError."""
        with contextlib.closing(Netlink()) as netlink:
            if self.subnet() != subnet:
                self._remove_bridge(netlink)
                netlink.add_bridge(self.name, f"{self._owner}{subnet}")
            index = netlink.index(self.name)
            netlink.set_up(index)
            netlink.add_address(index, str(subnet[GATEWAY_OFFSET]), subnet.prefixlen)
        return index

    def cluster_interfaces(self, interfaces: list[Interface]) -> list[Interface]:
        """Return the bridges, veths and tunnel of all nodes of this cluster."""
        prefixes = [interface.name for interface in interfaces if interface.alias.startswith(self._cluster_owner)]
        return [
            interface for interface in interfaces if interface.name.startswith((self.name, self._tunnel, *prefixes))
        ]

    def remove_range_route(self, netlink: Netlink) -> None:
        """Remove the node's unreachable route, if it has one."""
        for route in netlink.routes():
            if route.is_unreachable and route.metric == self.route_metric:
                netlink.remove_unreachable(str(route.destination), route.metric)

    def veth_name(self, address: str) -> str:
        """Return the name of the node's end of the veth pair of the workload with an address."""
        return f"{self.name}-{int(IPv4Address(address)) & _HOST_BITS:x}"

    def restore_routes(self, addresses: list[str], routes: list[Route]) -> None:
        """Add the routes to workloads that `routes` lacks."""
        routed = {route.destination for route in routes}
        with contextlib.closing(Netlink()) as netlink:
            for address in addresses:
                if IPv4Network(address) not in routed:
                    with contextlib.suppress(OSError):  # the workload has not started yet, or has ended
                        index = netlink.index(self.veth_name(address))
                        netlink.set_up(index)
                        netlink.add_route(index, address)

    def remove_veths(self, used: set[str]) -> None:
        """Remove this node's veth interfaces, except the interfaces named in `used`."""
        with contextlib.closing(Netlink()) as netlink:
            for item in netlink.interfaces():
                if item.name.startswith(f"{self.name}-") and item.name not in used:
                    with contextlib.suppress(OSError):  # the kernel may already be removing it
                        netlink.remove(item.index)

    def remove(self) -> bool:
        """Remove the node's interfaces, routes, rules and DNS server. Return whether it had any. Raises OSError.

        A cluster's last node on a machine also removes the tunnel. The very last one turns forwarding off again.
        """
        self.remove_veths(set())
        if self._find() is None and not firewall.has_state(self.name):
            return False
        with contextlib.closing(Netlink()) as netlink:
            self._remove_bridge(netlink)
            left = netlink.interfaces()
            if not any(item.alias.startswith(self._cluster_owner) for item in left):
                with contextlib.suppress(OSError):  # there is none, or another node is removing it too
                    netlink.remove(netlink.index(self._tunnel))
                firewall.close_firewall(self._tunnel)
            if not any(item.alias.startswith(OWNER_PREFIX) for item in left):
                firewall.restore_forwarding()
            self.remove_range_route(netlink)
        firewall.remove(self.name)
        return True

    def _remove_bridge(self, netlink: Netlink) -> None:
        """Remove the bridge, and its gateway address from the tunnel, which other nodes on this machine may share."""
        if (subnet := self.subnet()) is not None:
            with contextlib.suppress(OSError):  # there is no tunnel, or it lacks the address
                netlink.remove_address(netlink.index(self._tunnel), str(subnet[GATEWAY_OFFSET]), 32)
        if (found := self._find()) is not None:
            netlink.remove(found.index)

    def _find(self) -> Interface | None:
        """Return this node's bridge, or None. Raises NetworkUnavailable if the name belongs to another owner."""
        with contextlib.closing(Netlink()) as netlink:
            found = next((item for item in netlink.interfaces() if item.name == self.name), None)
        if found is not None and found.alias and not found.alias.startswith(self._owner):
            raise NetworkUnavailable(f"the interface {self.name} belongs to another node")
        return found


class Network:
    """Attach a node's workloads to its network.

    `bridge_error` says why bridge mode is unavailable, if it is. `namespaces` is whether network namespaces work.
    """

    def __init__(self, cluster: str, node: str, *, namespaces: bool, bridge_error: str) -> None:
        self._bridge = Bridge(cluster, node)
        self._namespaces = namespaces
        self._bridge_error = bridge_error
        self._addresses: dict[str, str] = {}

    def connect(self, name: str, spec: Spec) -> NetworkAttachment:
        """Prepare the network of attempt `name`. Raises NetworkUnavailable or another OSError.

        The agent chooses the address. Without one, a workload that names no mode has only loopback.
        """
        default_kind = BRIDGE if spec.address else NONE
        kind = spec.network or (HOST if self._bridge_error else default_kind)
        if kind == HOST:
            return NetworkAttachment(own_namespace=False)
        if not self._namespaces:
            raise NetworkUnavailable("this node has no network namespaces")
        if kind == NONE:
            return NetworkAttachment(own_namespace=True)
        if self._bridge_error:
            raise NetworkUnavailable(f"this node has no bridge network: {self._bridge_error}")
        if not spec.address or not spec.gateway:
            raise NetworkUnavailable("the bridge network needs an address and a gateway")
        interface = self._bridge.veth_name(spec.address)
        if not spec.meta.pod:  # a container joins the namespace of its pod, which has the interface
            if spec.address in self._addresses.values():
                raise NetworkUnavailable(f"another workload has the address {spec.address}")
            with contextlib.suppress(OSError), contextlib.closing(Netlink()) as netlink:
                netlink.remove(socket.if_nametoindex(interface))  # the kernel removes a predecessor's after a delay
        self._addresses[name] = spec.address
        return NetworkAttachment(True, VethConfig(interface, spec.address, spec.gateway, spec.mtu))

    def address(self, name: str) -> str:
        """Return the bridge address of attempt `name`, or ""."""
        return self._addresses.get(name, "")

    def disconnect(self, name: str) -> None:
        """Release the address of attempt `name`, if it has one."""
        self._addresses.pop(name, None)

    def adopt(self, name: str, record: dict[str, Any]) -> None:
        """Restore the address of an adopted attempt."""
        self._addresses[name] = str(IPv4Address(record["ip"]))

    def remove_stale(self) -> None:
        """Remove unused interfaces left by a killed sandboxer."""
        if not self._bridge_error:
            with contextlib.suppress(OSError):
                self._bridge.remove_veths(set(map(self._bridge.veth_name, self._addresses.values())))

    def close(self) -> None:
        """Remove the node's interfaces and firewall rules. Raises OSError."""
        if not self._bridge_error:
            self._bridge.remove()


def bridge_name(cluster: str, node: str) -> str:
    """Return a node's bridge name. Its ten characters leave five for the veth suffix."""
    return "sk" + hashlib.blake2b(f"{cluster}/{node}".encode(), digest_size=4).hexdigest()


def tunnel_name(cluster: str) -> str:
    """Return the name of a cluster's VXLAN device."""
    return f"{bridge_name(cluster, '')}v"


def probe_bridge() -> str:
    """Try creating a bridge and veth pair in a throwaway namespace. Return an error message, or ""."""
    if not firewall.find_tool("nft"):
        return "nft is missing; install nftables"
    return syscalls.try_in_child(_probe_in_child)


@contextlib.contextmanager
def needing_module(name: str) -> Iterator[None]:
    """Name a kernel module in the OSError for an unknown kind of interface."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise OSError(f"the kernel lacks the module {name}") from error
        raise


def _probe_in_child() -> None:
    syscalls.unshare(syscalls.CLONE_NEWNET)
    netlink = Netlink()
    with needing_module("bridge"):
        netlink.add_bridge("sk", "probe")
    with needing_module("veth"):
        netlink.add_veth("sk-1", WORKLOAD_INTERFACE, None)
    netlink.add_address(socket.if_nametoindex(WORKLOAD_INTERFACE), "10.192.0.2", 32)
