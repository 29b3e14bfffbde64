"""Workload networking (host, none or bridge): the bridge, address allocation and a small netlink client.

A bridged workload gets an address in the node's subnet. It is reachable directly from its node, and from elsewhere
through its published ports. There is no NAT and no default route, so connections beyond the subnet fail immediately.

The kernel removes a veth pair together with its network namespace. The bridge's alias names the node that owns it, and
a bridge with another node's alias is never touched. A bridge without an alias was left by a crash.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

from agents.sandboxer import linux, network_link
from agents.sandboxer.network_link import Interface, Netlink, VethConfig
from agents.sandboxer.network_publish import PortPublisher

HOST, NONE, BRIDGE = "host", "none", "bridge"
POOL: Final = IPv4Network("10.192.0.0/10")
SUBNET_PREFIX: Final = 22
"""Allows about 1,000 workloads per node and 4,000 nodes per machine."""
GATEWAY_OFFSET: Final = 1
FIRST_OFFSET: Final = 2


class NetworkUnavailable(OSError):
    """The requested network mode is unavailable."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EADDRNOTAVAIL, reason)


@dataclass(frozen=True, slots=True)
class NetworkAttachment:
    """One attempt's network. `own_namespace` is False for host networking."""

    own_namespace: bool
    veth: VethConfig | None = None
    ports: tuple[tuple[int, int], ...] = ()

    @property
    def address(self) -> str:
        """The workload's bridge address, or ""."""
        return "" if self.veth is None else self.veth.address

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that give the workload its address and gateway."""
        if self.veth is None:
            return {}
        return {"SKERRY_ADDRESS": self.veth.address, "SKERRY_GATEWAY": self.veth.gateway}

    def record(self) -> dict[str, Any]:
        """Return the data that a later sandboxer needs to adopt this network."""
        return {"ip": self.address, "ports": [list(pair) for pair in self.ports]}


class Network:
    """Manage a node's bridge, addresses and published ports.

    `bridge_error` says why bridge mode is unavailable, if it is. `namespaces` is whether network namespaces work.
    """

    def __init__(
        self, cluster: str, node: str, subnet: str, publisher: PortPublisher, *, namespaces: bool, bridge_error: str
    ) -> None:
        self._name = bridge_name(cluster, node)
        self._owner = f"skerry {cluster}/{node} "
        try:
            self._configured_subnet = IPv4Network(subnet, strict=False) if subnet else None
        except ValueError as error:
            raise NetworkUnavailable(f"{subnet} is not a valid bridge subnet") from error
        self._publisher = publisher
        self._namespaces = namespaces
        self._bridge_error = bridge_error
        self._bridge = 0
        self._subnet: IPv4Network | None = None
        self._offsets: dict[str, int] = {}
        self._next = FIRST_OFFSET

    @property
    def helper_pid(self) -> int:
        """PID of the port forwarder, or 0 if it is not running."""
        return self._publisher.pid

    def connect(self, name: str, mode: str, ports: tuple[tuple[int, int], ...]) -> NetworkAttachment:
        """Allocate a network and publish ports for attempt `name`. Raises NetworkUnavailable or another OSError."""
        kind = mode or (HOST if self._bridge_error else BRIDGE)
        if kind == HOST:
            return NetworkAttachment(own_namespace=False)
        if not self._namespaces:
            raise NetworkUnavailable("this node has no network namespaces")
        if kind == NONE:
            return NetworkAttachment(own_namespace=True)
        if self._bridge_error:
            raise NetworkUnavailable(f"this node has no bridge network: {self._bridge_error}")
        subnet = self._ensure_bridge()
        offset = self._next_free_offset(subnet)
        address = str(subnet[offset])
        self._offsets[name] = offset
        self._publisher.publish(name, address, ports)
        interface = f"{self._name}-{offset:x}"
        return NetworkAttachment(
            True, VethConfig(self._bridge, interface, address, subnet.prefixlen, str(subnet[GATEWAY_OFFSET])), ports
        )

    def disconnect(self, name: str) -> None:
        """Release the address and ports of attempt `name`, if it has any."""
        if self._offsets.pop(name, None) is not None:
            self._publisher.unpublish(name)

    def adopt(self, name: str, record: dict[str, Any]) -> None:
        """Restore the address and published ports of an adopted attempt."""
        address = IPv4Address(record["ip"])
        bridge = self._find_bridge()
        if bridge is None:
            return
        self._bridge, self._subnet = bridge.index, self._subnet_of(bridge)
        if self._subnet is None or address not in self._subnet:
            return
        self._offsets[name] = int(address) - int(self._subnet.network_address)
        self._next = max(self._next, self._offsets[name] + 1)
        with contextlib.suppress(OSError):
            self._publisher.publish(name, str(address), tuple((pair[0], pair[1]) for pair in record["ports"]))

    def remove_stale(self) -> None:
        """Remove unused interfaces left by a killed sandboxer."""
        if not self._bridge_error:
            with contextlib.suppress(OSError):
                self._remove({f"{self._name}-{offset:x}" for offset in self._offsets.values()})

    def close(self) -> None:
        """Stop the port forwarder, and remove the bridge and its interfaces. Raises OSError."""
        self._publisher.close()
        if not self._bridge_error:
            self._remove(set())

    def _remove(self, used: set[str]) -> None:
        """Remove this node's veth interfaces except `used`, and the bridge too if `used` is empty."""
        bridge = self._find_bridge()
        if bridge is None:
            return
        netlink = Netlink()
        try:
            for item in netlink.interfaces():
                ours = item.master == bridge.index and item.name.startswith(f"{self._name}-")
                if (ours and item.name not in used) or (item.index == bridge.index and not used):
                    with contextlib.suppress(OSError):  # the kernel may already be removing it
                        netlink.remove(item.index)
        finally:
            netlink.close()
        if not used:
            self._bridge, self._subnet = 0, None

    def _ensure_bridge(self) -> IPv4Network:
        """Create the bridge if necessary, and return its subnet."""
        with contextlib.suppress(OSError):
            if self._subnet is not None and socket.if_nametoindex(self._name) == self._bridge:
                return self._subnet
        found = self._find_bridge()
        subnet = None if found is None else self._subnet_of(found)
        if found is None or subnet is None:
            netlink = Netlink()
            try:
                subnet = self._choose_subnet(netlink)
                netlink.add_bridge(self._name, f"{self._owner}{subnet}")
                index = socket.if_nametoindex(self._name)
                netlink.add_address(index, str(subnet[GATEWAY_OFFSET]), subnet.prefixlen)
            finally:
                netlink.close()
        else:
            index = found.index
        self._bridge, self._subnet = index, subnet
        return subnet

    def _choose_subnet(self, netlink: Netlink) -> IPv4Network:
        """Return the configured subnet, or the first one that overlaps no route, starting at a hash of the name."""
        if self._configured_subnet:
            return self._configured_subnet
        taken = [network for network, _ in netlink.routes()]
        for subnet in _candidate_subnets(self._name):
            if not any(subnet.overlaps(other) for other in taken):
                return subnet
        raise NetworkUnavailable(f"no subnet of {POOL} is free")

    def _next_free_offset(self, subnet: IPv4Network) -> int:
        """Return the next free address offset, round-robin, so that addresses are not reused immediately."""
        used = set(self._offsets.values())
        last = subnet.num_addresses - 2
        for step in range(last):
            offset = FIRST_OFFSET + (self._next - FIRST_OFFSET + step) % (last - FIRST_OFFSET + 1)
            if offset not in used:
                self._next = offset + 1
                return offset
        raise NetworkUnavailable(f"all addresses of {subnet} are in use")

    def _find_bridge(self) -> Interface | None:
        """Return this node's bridge, or None. Raises NetworkUnavailable if the name belongs to another owner."""
        try:
            socket.if_nametoindex(self._name)
        except OSError:
            return None
        netlink = Netlink()
        try:
            found = next(item for item in netlink.interfaces() if item.name == self._name)
        finally:
            netlink.close()
        if found.alias and not found.alias.startswith(self._owner):
            raise NetworkUnavailable(f"the interface {self._name} belongs to another node")
        return found

    def _subnet_of(self, bridge: Interface) -> IPv4Network | None:
        try:
            return IPv4Network(bridge.alias.removeprefix(self._owner))
        except ValueError:
            return None


def bridge_name(cluster: str, node: str) -> str:
    """Return a node's bridge name. Its ten characters leave five for the veth suffix."""
    return "sk" + hashlib.blake2b(f"{cluster}/{node}".encode(), digest_size=4).hexdigest()


def probe_bridge() -> str:
    """Try creating a bridge and veth pair in a throwaway namespace. Return an error message, or ""."""
    return linux.try_in_child(_probe_in_child)


def _probe_in_child() -> None:
    linux.unshare(linux.CLONE_NEWNET)
    netlink = Netlink()
    netlink.add_bridge("sk", "trial")
    netlink.add_veth("sk-1", socket.if_nametoindex("sk"), network_link.WORKLOAD_INTERFACE, None)
    netlink.add_address(socket.if_nametoindex(network_link.WORKLOAD_INTERFACE), "10.192.0.2", SUBNET_PREFIX)


def _candidate_subnets(name: str) -> Iterator[IPv4Network]:
    count = 1 << (SUBNET_PREFIX - POOL.prefixlen)
    size = 1 << (32 - SUBNET_PREFIX)
    first = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest()) % count
    for step in range(count):
        yield IPv4Network((int(POOL.network_address) + (first + step) % count * size, SUBNET_PREFIX))
