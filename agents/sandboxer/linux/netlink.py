"""A small rtnetlink client for interfaces, addresses, routes and neighbours, and helpers for other netlink users."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Final

# Netlink message types, flags and attributes.
_NEW_LINK, _DEL_LINK, _GET_LINK, _NEW_ADDRESS, _NEW_ROUTE, _GET_ROUTE = 16, 17, 18, 20, 24, 26
_ERROR, _DONE = 2, 3
_REQUEST, _ACK, _DUMP, _CREATE, _EXCLUSIVE, _APPEND = 0x1, 0x4, 0x300, 0x400, 0x200, 0x800
_NAME, _LINK_INFO, _NETNS_FD, _ALIAS, _FAMILIES = 3, 18, 28, 20, 26
_NESTED, _INET_CONF, _FORWARDING, _ROUTE_LOCALNET = 0x8000, 1, 1, 26
_INFO_KIND, _INFO_DATA, _VETH_PEER = 1, 2, 1
_DEL_ADDRESS, _DEL_ROUTE, _NEW_NEIGHBOUR, _DEL_NEIGHBOUR, _REPLACE = 21, 25, 28, 29, 0x100
_HARDWARE_ADDRESS, _MTU = 1, 4
_VXLAN_ID, _VXLAN_LOCAL, _VXLAN_LEARNING, _VXLAN_PORT = 1, 4, 7, 15
_NEIGHBOUR_ADDRESS, _NEIGHBOUR_HARDWARE, _PERMANENT, _SELF, _AF_BRIDGE = 1, 2, 0x80, 0x2, 7
_METRIC, _ON_LINK, _ANY_SCOPE = 6, 4, 255
_LOCAL_ROUTE, _BROADCAST, _BLACKHOLE, _UNREACHABLE, _PROHIBIT = 2, 3, 6, 7, 8
_ADDRESS, _LOCAL = 1, 2
_DESTINATION, _OUTPUT, _GATEWAY = 1, 4, 5
_MAIN_TABLE, _STATIC, _UNICAST = 254, 4, 1
_NETLINK_NETFILTER: Final = 12
_GET_FLOWS: Final = 0x101
_UP: Final = 1
_CLONED: Final = 0x200
_UNIVERSE, _LINK_SCOPE = 0, 253
_HEADER: Final = struct.Struct("=IHHII")
_INTERFACE: Final = struct.Struct("=BxHiII")
_ROUTE: Final = struct.Struct("=BBBBBBBBI")
_ATTRIBUTE: Final = struct.Struct("=HH")
_BUFFER_BYTES: Final = 1 << 17
_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Interface:
    """One interface as the kernel lists it."""

    index: int
    name: str
    alias: str
    mtu: int


@dataclass(frozen=True, slots=True)
class Route:
    """One IPv4 route as the kernel lists it. `index` is the interface index, or 0."""

    destination: IPv4Network
    index: int
    metric: int
    is_local: bool
    """Whether it leads to this machine."""
    is_unreachable: bool


class Netlink:
    """A minimal rtnetlink(7) client. Formats are from ``linux/rtnetlink.h`` and ``linux/if_link.h``.

    The socket stays in the network namespace where it was opened. A workload's process can therefore open one, unshare,
    and then configure both ends of its veth pair without the sandboxer's help.

    With `netfilter`, it talks to netfilter instead, and only `flows` works.
    """

    def __init__(self, *, netfilter: bool = False) -> None:
        protocol = _NETLINK_NETFILTER if netfilter else 0
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
        self._socket.settimeout(_TIMEOUT_S)
        self._socket.bind((0, 0))
        self._sequence = 0

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def add_bridge(self, name: str, alias: str) -> None:
        """Create a bridge, bring it up and set its alias. Raises FileExistsError if the name is taken."""
        info = attribute(_LINK_INFO, text_attribute(_INFO_KIND, "bridge"))
        body = _interface(0, _UP) + text_attribute(_NAME, name) + info
        self._request(_NEW_LINK, _CREATE | _EXCLUSIVE, body)
        self.set_alias(self.index(name), alias)

    def set_alias(self, index: int, alias: str) -> None:
        """Set an interface's alias."""
        self._request(_NEW_LINK, 0, _interface(index, 0) + text_attribute(_ALIAS, alias))

    def add_vxlan(self, name: str, vni: int, port: int, source: str, hardware: bytes) -> None:
        """Create a VXLAN device that does not learn. `source` may be "". Raises FileExistsError if it exists."""
        options = _number(_VXLAN_ID, vni) + attribute(_VXLAN_LEARNING, b"\0")
        options += attribute(_VXLAN_PORT, port.to_bytes(2))
        if source:
            options += attribute(_VXLAN_LOCAL, IPv4Address(source).packed)
        info = attribute(_LINK_INFO, text_attribute(_INFO_KIND, "vxlan") + attribute(_INFO_DATA, options))
        body = _interface(0, 0) + text_attribute(_NAME, name) + attribute(_HARDWARE_ADDRESS, hardware) + info
        self._request(_NEW_LINK, _CREATE | _EXCLUSIVE, body)

    def set_neighbour(self, index: int, address: str, hardware: bytes, *, remove: bool = False) -> None:
        """Add, replace or remove the permanent ARP entry of `address`."""
        self._neighbour(socket.AF_INET, index, address, hardware, remove=remove)

    def set_forwarding_entry(self, index: int, hardware: bytes, address: str, *, remove: bool = False) -> None:
        """Add, replace or remove the entry by which a VXLAN device sends frames for `hardware` to `address`."""
        self._neighbour(_AF_BRIDGE, index, address, hardware, remove=remove)

    def _neighbour(self, family: int, index: int, address: str, hardware: bytes, *, remove: bool) -> None:
        body = struct.pack("=BxxxiHBx", family, index, _PERMANENT, _SELF if family == _AF_BRIDGE else 0)
        body += attribute(_NEIGHBOUR_ADDRESS, IPv4Address(address).packed) + attribute(_NEIGHBOUR_HARDWARE, hardware)
        self._request(_DEL_NEIGHBOUR if remove else _NEW_NEIGHBOUR, 0 if remove else _CREATE | _REPLACE, body)

    def add_veth(self, name: str, peer: str, peer_network: int | None, mtu: int = 1500) -> None:
        """Create a veth pair: `name` is up; `peer` is down, in namespace fd `peer_network`."""
        peer_body = _interface(0, 0) + text_attribute(_NAME, peer) + _number(_MTU, mtu)
        if peer_network is not None:
            peer_body += _number(_NETNS_FD, peer_network)
        pair = text_attribute(_INFO_KIND, "veth") + attribute(_INFO_DATA, attribute(_VETH_PEER, peer_body))
        body = _interface(0, _UP) + text_attribute(_NAME, name) + _number(_MTU, mtu) + attribute(_LINK_INFO, pair)
        self._request(_NEW_LINK, _CREATE | _EXCLUSIVE, body)

    def index(self, name: str) -> int:
        """Return an interface's index. Raises OSError (ENODEV) if it does not exist."""
        self._send(_GET_LINK, _REQUEST | _ACK, _interface(0, 0) + text_attribute(_NAME, name))
        ((_, body),) = self._responses()
        return int(_INTERFACE.unpack_from(body)[2])

    def allow_routing(self, index: int, *, loopback: bool = True) -> None:
        """Set an interface's ``forwarding`` and ``route_localnet``. This also works if /proc/sys is read-only."""
        body = _number(_FORWARDING, 1) + _number(_ROUTE_LOCALNET, loopback)
        for kind in (_INET_CONF, socket.AF_INET, _FAMILIES):
            body = attribute(kind | _NESTED, body)
        self._request(_NEW_LINK, 0, _interface(index, 0) + body)

    def add_route(self, index: int, destination: str, gateway: str = "", *, on_link: bool = False) -> None:
        """Add an IPv4 route through an interface, after any other routes to the same destination. Idempotent.

        With `on_link`, the gateway needs no route of its own.
        """
        scope, via = (_UNIVERSE, attribute(_GATEWAY, IPv4Address(gateway).packed)) if gateway else (_LINK_SCOPE, b"")
        body = _route(destination, _UNICAST, scope, _ON_LINK if on_link else 0) + _number(_OUTPUT, index) + via
        with contextlib.suppress(FileExistsError):
            self._request(_NEW_ROUTE, _CREATE | _APPEND, body)

    def remove_route(self, index: int, destination: str) -> None:
        """Remove a route that `add_route` added. Raises ProcessLookupError if there is none."""
        self._request(_DEL_ROUTE, 0, _route(destination, _UNICAST, _ANY_SCOPE) + _number(_OUTPUT, index))

    def add_unreachable(self, destination: str, metric: int) -> None:
        """Add a route that rejects packets. Idempotent."""
        self._request(_NEW_ROUTE, _CREATE | _REPLACE, _route(destination, _UNREACHABLE) + _number(_METRIC, metric))

    def remove_unreachable(self, destination: str, metric: int) -> None:
        """Remove a route that `add_unreachable` added. Raises ProcessLookupError if there is none."""
        self._request(_DEL_ROUTE, 0, _route(destination, _UNREACHABLE) + _number(_METRIC, metric))

    def set_up(self, index: int, mtu: int = 0) -> None:
        """Bring an interface up, and set its MTU unless that is 0."""
        self._request(_NEW_LINK, 0, _interface(index, _UP) + (_number(_MTU, mtu) if mtu else b""))

    def remove(self, index: int) -> None:
        """Remove an interface and its veth peer. Raises OSError (ENODEV) if it does not exist."""
        self._request(_DEL_LINK, 0, _interface(index, 0))

    def add_address(self, index: int, address: str, prefix: int) -> None:
        """Add an IPv4 address to an interface. Idempotent."""
        try:
            self._request(_NEW_ADDRESS, _CREATE | _EXCLUSIVE, _address(index, address, prefix))
        except FileExistsError:
            return

    def remove_address(self, index: int, address: str, prefix: int) -> None:
        """Remove an IPv4 address from an interface. Raises OSError (EADDRNOTAVAIL) if it does not have it."""
        self._request(_DEL_ADDRESS, 0, _address(index, address, prefix))

    def interfaces(self) -> list[Interface]:
        """Return all interfaces in this namespace."""
        found = []
        for body in self._dump(_GET_LINK, _interface(0, 0)):
            index = _INTERFACE.unpack_from(body)[2]
            fields = dict(attributes(body[_INTERFACE.size :]))
            name, alias = (fields.get(kind, b"").rstrip(b"\0").decode(errors="replace") for kind in (_NAME, _ALIAS))
            found.append(Interface(index, name, alias, _integer(fields, _MTU)))
        return found

    def routes(self) -> list[Route]:
        """Return the IPv4 routes of all tables, except default routes and the kernel's cache."""
        found = []
        request = _ROUTE.pack(socket.AF_INET, 0, 0, 0, 0, 0, 0, 0, 0)
        for body in self._dump(_GET_ROUTE, request):
            *_, kind, flags = _ROUTE.unpack_from(body)
            if flags & _CLONED:  # a path MTU or a redirect that the kernel has learned
                continue
            fields = dict(attributes(body[_ROUTE.size :]))
            if _DESTINATION in fields and body[1]:
                network = IPv4Network((fields[_DESTINATION], body[1]), strict=False)
                index, metric = _integer(fields, _OUTPUT), _integer(fields, _METRIC)
                is_unreachable = kind in (_BLACKHOLE, _UNREACHABLE, _PROHIBIT)
                found.append(Route(network, index, metric, kind in (_LOCAL_ROUTE, _BROADCAST), is_unreachable))
        return found

    def flows(self) -> list[dict[int, bytes]]:
        """Return the attributes of each IPv4 flow that conntrack knows."""
        header = struct.pack("=B3x", socket.AF_INET)
        return [dict(attributes(flow[len(header) :])) for flow in self._dump(_GET_FLOWS, header)]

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


def netfilter_socket() -> socket.socket:
    """Open a netlink socket to netfilter, which covers nftables, conntrack and packet queues."""
    link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
    link.settimeout(1.0)
    return link


def _route(destination: str, kind: int, scope: int = _UNIVERSE, flags: int = 0) -> bytes:
    network = IPv4Network(destination)
    body = _ROUTE.pack(socket.AF_INET, network.prefixlen, 0, 0, _MAIN_TABLE, _STATIC, scope, kind, flags)
    return body + attribute(_DESTINATION, network.network_address.packed)


def _address(index: int, address: str, prefix: int) -> bytes:
    packed = IPv4Address(address).packed
    header = struct.pack("=BBBBi", socket.AF_INET, prefix, 0, _UNIVERSE, index)
    return header + attribute(_LOCAL, packed) + attribute(_ADDRESS, packed)


def _integer(fields: dict[int, bytes], kind: int) -> int:
    return int.from_bytes(fields.get(kind, b""), sys.byteorder)


def _interface(index: int, flags: int) -> bytes:
    return _INTERFACE.pack(socket.AF_UNSPEC, 0, index, flags, flags)


def attribute(kind: int, data: bytes) -> bytes:
    """Encode a netlink attribute."""
    size = _ATTRIBUTE.size + len(data)
    return _ATTRIBUTE.pack(size, kind) + data + bytes(-size % 4)


def text_attribute(kind: int, text: str) -> bytes:
    """Encode a netlink attribute that holds a string."""
    return attribute(kind, text.encode() + b"\0")


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))


def attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the value of each netlink attribute."""
    while len(data) >= _ATTRIBUTE.size:
        size, kind = _ATTRIBUTE.unpack_from(data)
        if size < _ATTRIBUTE.size:
            return
        yield kind & 0x3FFF, data[_ATTRIBUTE.size : size]  # the top two bits of the type are flags
        data = data[-(-size // 4) * 4 :]
