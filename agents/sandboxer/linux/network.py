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
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

from agents.sandboxer.linux import syscalls
from agents.sandboxer.linux.port_forward import PortPublisher

# Netlink message types, flags and attributes.
_NEW_LINK, _DEL_LINK, _GET_LINK, _NEW_ADDRESS, _GET_ROUTE = 16, 17, 18, 20, 26
_ERROR, _DONE = 2, 3
_REQUEST, _ACK, _DUMP, _CREATE, _EXCLUSIVE = 0x1, 0x4, 0x300, 0x400, 0x200
_NAME, _MASTER, _LINK_INFO, _NETNS_FD, _ALIAS = 3, 10, 18, 28, 20
_INFO_KIND, _INFO_DATA, _VETH_PEER = 1, 2, 1
_ADDRESS, _LOCAL = 1, 2
_DESTINATION, _OUTPUT = 1, 4
_UP: Final = 1
_UNIVERSE: Final = 0
_HEADER: Final = struct.Struct("=IHHII")
_INTERFACE: Final = struct.Struct("=BxHiII")
_ROUTE: Final = struct.Struct("=BBBBBBBBI")
_ATTRIBUTE: Final = struct.Struct("=HH")
_BUFFER_BYTES: Final = 1 << 17
_TIMEOUT_S: Final = 5.0
WORKLOAD_INTERFACE: Final = "eth0"

HOST, NONE, BRIDGE = "host", "none", "bridge"
POOL: Final = IPv4Network("10.192.0.0/10")
SUBNET_PREFIX: Final = 22
"""Allows about 1,000 workloads per node and 4,000 nodes per machine."""
GATEWAY_OFFSET: Final = 1
FIRST_OFFSET: Final = 2


@dataclass(frozen=True, slots=True)
class VethConfig:
    """The veth pair and address that connect a workload to the node's bridge."""

    bridge: int
    """Interface index of the bridge."""
    interface: str
    """Name of the host side of the pair."""
    address: str
    prefix: int
    gateway: str
    """The host's address on the bridge. Nothing is routed beyond it."""


@dataclass(frozen=True, slots=True)
class Interface:
    """One interface as the kernel lists it."""

    index: int
    name: str
    alias: str
    master: int


class Netlink:
    """A minimal rtnetlink(7) client. Formats are from ``linux/rtnetlink.h`` and ``linux/if_link.h``.

    The socket stays in the network namespace where it was opened. A workload's process can therefore open one, unshare,
    and then configure both ends of its veth pair without the sandboxer's help.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, 0)
        self._socket.settimeout(_TIMEOUT_S)
        self._socket.bind((0, 0))
        self._sequence = 0

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def add_bridge(self, name: str, alias: str) -> None:
        """Create a bridge, bring it up and set its alias. Raises FileExistsError if the name is taken."""
        body = _interface(0, _UP) + _text(_NAME, name) + _attribute(_LINK_INFO, _text(_INFO_KIND, "bridge"))
        self._request(_NEW_LINK, _CREATE | _EXCLUSIVE, body)
        set_alias = _INTERFACE.pack(socket.AF_UNSPEC, 0, socket.if_nametoindex(name), 0, 0) + _text(_ALIAS, alias)
        self._request(_NEW_LINK, 0, set_alias)

    def add_veth(self, name: str, master: int, peer: str, peer_network: int | None) -> None:
        """Create a veth pair: `name` is up and attached to `master`; `peer` is down, in namespace fd `peer_network`."""
        peer_body = _interface(0, 0) + _text(_NAME, peer)
        if peer_network is not None:
            peer_body += _number(_NETNS_FD, peer_network)
        pair = _text(_INFO_KIND, "veth") + _attribute(_INFO_DATA, _attribute(_VETH_PEER, peer_body))
        body = _interface(0, _UP) + _text(_NAME, name) + _number(_MASTER, master) + _attribute(_LINK_INFO, pair)
        self._request(_NEW_LINK, _CREATE | _EXCLUSIVE, body)

    def set_up(self, index: int) -> None:
        """Bring an interface up."""
        self._request(_NEW_LINK, 0, _interface(index, _UP))

    def remove(self, index: int) -> None:
        """Remove an interface and its veth peer. Raises OSError (ENODEV) if it does not exist."""
        self._request(_DEL_LINK, 0, _interface(index, 0))

    def add_address(self, index: int, address: str, prefix: int) -> None:
        """Add an IPv4 address to an interface. Idempotent."""
        packed = IPv4Address(address).packed
        body = struct.pack("=BBBBi", socket.AF_INET, prefix, 0, _UNIVERSE, index)
        body += _attribute(_LOCAL, packed) + _attribute(_ADDRESS, packed)
        try:
            self._request(_NEW_ADDRESS, _CREATE | _EXCLUSIVE, body)
        except FileExistsError:
            return

    def interfaces(self) -> list[Interface]:
        """Return all interfaces in this namespace."""
        found = []
        for body in self._dump(_GET_LINK, _interface(0, 0)):
            index = _INTERFACE.unpack_from(body)[2]
            fields = dict(_attributes(body[_INTERFACE.size :]))
            (master,) = struct.unpack("=I", fields[_MASTER]) if _MASTER in fields else (0,)
            name, alias = (fields.get(kind, b"").rstrip(b"\0").decode(errors="replace") for kind in (_NAME, _ALIAS))
            found.append(Interface(index, name, alias, master))
        return found

    def routes(self) -> list[tuple[IPv4Network, int]]:
        """Return (destination, interface index) for every IPv4 route except default routes."""
        found = []
        request = _ROUTE.pack(socket.AF_INET, 0, 0, 0, 0, 0, 0, 0, 0)
        for body in self._dump(_GET_ROUTE, request):
            fields = dict(_attributes(body[_ROUTE.size :]))
            if _DESTINATION in fields and body[1]:
                network = IPv4Network((fields[_DESTINATION], body[1]), strict=False)
                found.append((network, int.from_bytes(fields.get(_OUTPUT, b""), "little")))
        return found

    def _request(self, kind: int, flags: int, body: bytes) -> None:
        self._send(kind, _REQUEST | _ACK | flags, body)
        list(self._responses())

    def _dump(self, kind: int, body: bytes) -> list[bytes]:
        self._send(kind, _REQUEST | _DUMP, body)
        return [data for _, data in self._responses()]

    def _send(self, kind: int, flags: int, body: bytes) -> None:
        self._sequence += 1
        self._socket.send(_HEADER.pack(_HEADER.size + len(body), kind, flags, self._sequence, 0) + body)

    def _responses(self) -> Iterator[tuple[int, bytes]]:
        """Yield (type, body) for each response to the last request. Raises OSError on a netlink error."""
        while True:
            data = self._socket.recv(_BUFFER_BYTES)
            while data:
                size, kind, _, number, _ = _HEADER.unpack_from(data)
                body, data = data[_HEADER.size : size], data[-(-size // 4) * 4 :]
                if number != self._sequence:
                    continue
                if kind == _DONE:
                    return
                if kind == _ERROR:
                    error_number = -struct.unpack_from("=i", body)[0]
                    if error_number:
                        raise OSError(error_number, os.strerror(error_number))
                    return
                yield kind, body


def configure_namespace(veth: VethConfig | None, host_netlink: Netlink | None) -> None:
    """Configure this process's new network namespace: loopback and, with `veth`, the link to the bridge."""
    netlink = Netlink()
    netlink.set_up(socket.if_nametoindex("lo"))
    if veth is not None:
        assert host_netlink is not None, "the host netlink socket must be opened before unsharing"
        namespace_fd = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        host_netlink.add_veth(veth.interface, veth.bridge, WORKLOAD_INTERFACE, namespace_fd)
        os.close(namespace_fd)
        index = socket.if_nametoindex(WORKLOAD_INTERFACE)
        netlink.set_up(index)
        netlink.add_address(index, veth.address, veth.prefix)
        host_netlink.close()
    netlink.close()


def _interface(index: int, flags: int) -> bytes:
    return _INTERFACE.pack(socket.AF_UNSPEC, 0, index, flags, flags)


def _attribute(kind: int, data: bytes) -> bytes:
    size = _ATTRIBUTE.size + len(data)
    return _ATTRIBUTE.pack(size, kind) + data + bytes(-size % 4)


def _text(kind: int, text: str) -> bytes:
    return _attribute(kind, text.encode() + b"\0")


def _number(kind: int, value: int) -> bytes:
    return _attribute(kind, struct.pack("=I", value))


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while len(data) >= _ATTRIBUTE.size:
        size, kind = _ATTRIBUTE.unpack_from(data)
        if size < _ATTRIBUTE.size:
            return
        yield kind & 0x3FFF, data[_ATTRIBUTE.size : size]
        data = data[-(-size // 4) * 4 :]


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

    def address(self, name: str) -> str:
        """Return the bridge address of attempt `name`, or ""."""
        return str(self._subnet[self._offsets[name]]) if self._subnet and name in self._offsets else ""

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
        with contextlib.closing(Netlink()) as netlink:
            for item in netlink.interfaces():
                ours = item.master == bridge.index and item.name.startswith(f"{self._name}-")
                if (ours and item.name not in used) or (item.index == bridge.index and not used):
                    with contextlib.suppress(OSError):  # the kernel may already be removing it
                        netlink.remove(item.index)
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
            with contextlib.closing(Netlink()) as netlink:
                subnet = self._choose_subnet(netlink)
                netlink.add_bridge(self._name, f"{self._owner}{subnet}")
                index = socket.if_nametoindex(self._name)
                netlink.add_address(index, str(subnet[GATEWAY_OFFSET]), subnet.prefixlen)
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
        with contextlib.closing(Netlink()) as netlink:
            found = next(item for item in netlink.interfaces() if item.name == self._name)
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
    return syscalls.try_in_child(_probe_in_child)


def _probe_in_child() -> None:
    syscalls.unshare(syscalls.CLONE_NEWNET)
    netlink = Netlink()
    netlink.add_bridge("sk", "probe")
    netlink.add_veth("sk-1", socket.if_nametoindex("sk"), WORKLOAD_INTERFACE, None)
    netlink.add_address(socket.if_nametoindex(WORKLOAD_INTERFACE), "10.192.0.2", SUBNET_PREFIX)


def _candidate_subnets(name: str) -> Iterator[IPv4Network]:
    count = 1 << (SUBNET_PREFIX - POOL.prefixlen)
    size = 1 << (32 - SUBNET_PREFIX)
    first = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=4).digest()) % count
    for step in range(count):
        yield IPv4Network((int(POOL.network_address) + (first + step) % count * size, SUBNET_PREFIX))
