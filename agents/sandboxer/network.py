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
from agents.sandboxer.network_link import Interface, Link, Wiring
from agents.sandboxer.network_publish import Publisher

HOST, NONE, BRIDGE = "host", "none", "bridge"
POOL: Final = IPv4Network("10.192.0.0/10")
SUBNET_PREFIX: Final = 22
"""Allows about 1,000 workloads per node and 4,000 nodes per machine."""
GATEWAY: Final = 1
FIRST: Final = 2


class NoNetwork(OSError):
    """The requested network mode is unavailable."""

    def __init__(self, why: str) -> None:
        super().__init__(errno.EADDRNOTAVAIL, why)


@dataclass(frozen=True, slots=True)
class Connection:
    """One attempt's network. `own_namespace` is False for host networking."""

    own: bool
    wiring: Wiring | None = None
    ports: tuple[tuple[int, int], ...] = ()

    @property
    def address(self) -> str:
        """The workload's bridge address, or ""."""
        return "" if self.wiring is None else self.wiring.address

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables that give the workload its address and gateway."""
        if self.wiring is None:
            return {}
        return {"SKERRY_ADDRESS": self.wiring.address, "SKERRY_GATEWAY": self.wiring.gateway}

    def record(self) -> dict[str, Any]:
        """Return the data that a later sandboxer needs to adopt this network."""
        return {"ip": self.address, "ports": [list(pair) for pair in self.ports]}


class Network:
    """Manage a node's bridge, addresses and published ports.

    `bridge_error` says why bridge mode is unavailable, if it is. `namespaces` is whether network namespaces work.
    """

    def __init__(
        self, cluster: str, node: str, subnet: str, publisher: Publisher, *, namespaces: bool, lacking: str
    ) -> None:
        self._name = bridge_name(cluster, node)
        self._owner = f"skerry {cluster}/{node} "
        try:
            self._asked = IPv4Network(subnet, strict=False) if subnet else None
        except ValueError as error:
            raise NoNetwork(f"{subnet} is not a valid bridge subnet") from error
        self._publisher = publisher
        self._namespaces = namespaces
        self._lacking = lacking
        self._bridge = 0
        self._subnet: IPv4Network | None = None
        self._places: dict[str, int] = {}
        self._next = FIRST

    @property
    def helper_pid(self) -> int:
        """PID of the port forwarder, or 0 if it is not running."""
        return self._publisher.pid

    def connect(self, name: str, asked: str, ports: tuple[tuple[int, int], ...]) -> Connection:
        """Allocate a network and publish ports for attempt `name`. Raises NetworkUnavailable or another OSError."""
        kind = asked or (HOST if self._lacking else BRIDGE)
        if kind == HOST:
            return Connection(own=False)
        if not self._namespaces:
            raise NoNetwork("this node has no network namespaces")
        if kind == NONE:
            return Connection(own=True)
        if self._lacking:
            raise NoNetwork(f"this node has no bridge network: {self._lacking}")
        subnet = self._ready()
        place = self._free(subnet)
        address = str(subnet[place])
        self._places[name] = place
        self._publisher.publish(name, address, ports)
        interface = f"{self._name}-{place:x}"
        return Connection(True, Wiring(self._bridge, interface, address, subnet.prefixlen, str(subnet[GATEWAY])), ports)

    def disconnect(self, name: str) -> None:
        """Release the address and ports of attempt `name`, if it has any."""
        if self._places.pop(name, None) is not None:
            self._publisher.withdraw(name)

    def adopt(self, name: str, record: dict[str, Any]) -> None:
        """Restore the address and published ports of an adopted attempt."""
        address = IPv4Address(record["ip"])
        bridge = self._find()
        if bridge is None:
            return
        self._bridge, self._subnet = bridge.index, self._subnet_of(bridge)
        if self._subnet is None or address not in self._subnet:
            return
        self._places[name] = int(address) - int(self._subnet.network_address)
        self._next = max(self._next, self._places[name] + 1)
        with contextlib.suppress(OSError):
            self._publisher.publish(name, str(address), tuple((pair[0], pair[1]) for pair in record["ports"]))

    def clean(self) -> None:
        """Remove unused interfaces left by a killed sandboxer."""
        if not self._lacking:
            with contextlib.suppress(OSError):
                self._remove({f"{self._name}-{place:x}" for place in self._places.values()})

    def close(self) -> None:
        """Stop the port forwarder, and remove the bridge and its interfaces. Raises OSError."""
        self._publisher.close()
        if not self._lacking:
            self._remove(set())

    def _remove(self, used: set[str]) -> None:
        """Remove this node's veth interfaces except `used`, and the bridge too if `used` is empty."""
        bridge = self._find()
        if bridge is None:
            return
        link = Link()
        try:
            for item in link.interfaces():
                ours = item.master == bridge.index and item.name.startswith(f"{self._name}-")
                if (ours and item.name not in used) or (item.index == bridge.index and not used):
                    with contextlib.suppress(OSError):  # the kernel may already be removing it
                        link.remove(item.index)
        finally:
            link.close()
        if not used:
            self._bridge, self._subnet = 0, None

    def _ready(self) -> IPv4Network:
        """Create the bridge if necessary, and return its subnet."""
        with contextlib.suppress(OSError):
            if self._subnet is not None and socket.if_nametoindex(self._name) == self._bridge:
                return self._subnet
        found = self._find()
        subnet = None if found is None else self._subnet_of(found)
        if found is None or subnet is None:
            link = Link()
            try:
                subnet = self._choose(link)
                link.add_bridge(self._name, f"{self._owner}{subnet}")
                index = socket.if_nametoindex(self._name)
                link.add_address(index, str(subnet[GATEWAY]), subnet.prefixlen)
            finally:
                link.close()
        else:
            index = found.index
        self._bridge, self._subnet = index, subnet
        return subnet

    def _choose(self, link: Link) -> IPv4Network:
        """Return the configured subnet, or the first one that overlaps no route, starting at a hash of the name."""
        if self._asked:
            return self._asked
        taken = [network for network, _ in link.routes()]
        for subnet in _candidates(self._name):
            if not any(subnet.overlaps(other) for other in taken):
                return subnet
        raise NoNetwork(f"no subnet of {POOL} is free")

    def _free(self, subnet: IPv4Network) -> int:
        """Return the next free address offset, round-robin, so that addresses are not reused immediately."""
        used = set(self._places.values())
        last = subnet.num_addresses - 2
        for step in range(last):
            place = FIRST + (self._next - FIRST + step) % (last - FIRST + 1)
            if place not in used:
                self._next = place + 1
                return place
        raise NoNetwork(f"all addresses of {subnet} are in use")

    def _find(self) -> Interface | None:
        """Return this node's bridge, or None. Raises NetworkUnavailable if the name belongs to another owner."""
        try:
            socket.if_nametoindex(self._name)
        except OSError:
            return None
        link = Link()
        try:
            found = next(item for item in link.interfaces() if item.name == self._name)
        finally:
            link.close()
        if found.alias and not found.alias.startswith(self._owner):
            raise NoNetwork(f"the interface {self._name} belongs to another node")
        return found

    def _subnet_of(self, bridge: Interface) -> IPv4Network | None:
        try:
            return IPv4Network(bridge.alias.removeprefix(self._owner))
        except ValueError:
            return None


def bridge_name(cluster: str, node: str) -> str:
    """Return a node's bridge name. Its ten characters leave five for the veth suffix."""
    return "sk" + hashlib.blake2b(f"{cluster}/{node}".encode(), digest_size=4).hexdigest()


def bridge_works() -> str:
    """Try creating a bridge and veth pair in a throwaway namespace. Return an error message, or ""."""
    return linux.tried(_try)


def _try() -> None:
    linux.unshare(linux.CLONE_NEWNET)
    link = Link()
    link.add_bridge("sk", "trial")
    link.add_pair("sk-1", socket.if_nametoindex("sk"), network_link.INSIDE, None)
    link.add_address(socket.if_nametoindex(network_link.INSIDE), "10.192.0.2", SUBNET_PREFIX)


def _candidates(name: str) -> Iterator[IPv4Network]:
    count = 1 << (SUBNET_PREFIX - POOL.prefixlen)
    size = 1 << (32 - SUBNET_PREFIX)
    first = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest()) % count
    for step in range(count):
        yield IPv4Network((int(POOL.network_address) + (first + step) % count * size, SUBNET_PREFIX))
