"""The workload network's address plan: one range for the cluster, divided into one subnet for each node.

The cluster assigns subnets, and each agent assigns the addresses of its own subnet. Two allocations therefore cannot
get the same address, even if their nodes are on different sides of a partition.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Network
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from scheduler.model.types import Cidr, PortNumber, ShortText

DOMAIN: Final = "cluster.local"
SERVICE_RANGE: Final = "242.64.0.0/10"
"""The virtual IPs. They are part of the reserved block 240.0.0.0/4, which neither private networks nor Docker use."""
_RESERVED_RANGES: Final = {
    "0.0.0.0/8": "hosts without an address",
    "127.0.0.0/8": "loopback",
    "169.254.0.0/16": "link-local addresses",
    "224.0.0.0/4": "multicast",
    SERVICE_RANGE: "the virtual IPs of services",
}
RESERVED_ADDRESSES: Final = 3
"""A subnet's first address belongs to the node's tunnel, its second to the node, and its last is never used."""
_OCTETS: Final = {str(number): number for number in range(256)}


@lru_cache(maxsize=1 << 14)  # every status report needs it
def allocation_addresses(subnet: str) -> range:
    """Return the addresses of a subnet that allocations may have, as numbers."""
    address, _, prefix = subnet.partition("/")
    first, size = address_number(address), 1 << (32 - int(prefix))
    return range(first + 2, first + size - 1)


def address_number(address: str) -> int:
    """Return a valid IPv4 address as a number, in a fraction of the time that `ipaddress` takes."""
    first, second, third, fourth = address.split(".")
    return _OCTETS[first] << 24 | _OCTETS[second] << 16 | _OCTETS[third] << 8 | _OCTETS[fourth]


def address_text(number: int) -> str:
    """Invert `address_number`."""
    return f"{number >> 24}.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


class ClusterNetwork(Struct, frozen=True, gc=False):
    """The settings that all nodes must agree on. The first node that gets a subnet fixes them."""

    range: Cidr = "10.192.0.0/10"
    subnet_prefix: Annotated[int, Meta(ge=20, le=29)] = 24
    vxlan_port: PortNumber = 4789

    def __post_init__(self) -> None:
        """Raise ValueError if the range is not a network, holds no subnet or is reserved. This runs on decoding."""
        network = IPv4Network(self.range)
        if network.prefixlen > self.subnet_prefix:
            raise ValueError(f"the range {self.range} is smaller than one /{self.subnet_prefix} subnet")
        for reserved, use in _RESERVED_RANGES.items():
            if network.overlaps(IPv4Network(reserved)):
                raise ValueError(f"the range {self.range} overlaps {reserved}, which is reserved for {use}")

    def __str__(self) -> str:
        return f"{self.range} in /{self.subnet_prefix} subnets, with VXLAN port {self.vxlan_port}"

    @property
    def subnet_count(self) -> int:
        """How many nodes can have a subnet."""
        return 1 << (self.subnet_prefix - IPv4Network(self.range).prefixlen)

    @property
    def addresses_per_node(self) -> int:
        """How many allocations of one node can have an address."""
        return (1 << (32 - self.subnet_prefix)) - RESERVED_ADDRESSES

    def subnet(self, number: int) -> str:
        """Return one of the subnets, such as ``10.192.3.0/24``. `number` is below `subnet_count`."""
        first = IPv4Network(self.range).network_address + (number << (32 - self.subnet_prefix))
        return f"{first}/{self.subnet_prefix}"


class NodeSubnet(Struct, frozen=True, gc=False, array_like=True):
    """A node of the workload network, in the catalog."""

    node: str
    address: str
    """The address at which other nodes reach it."""
    subnet: str


class PeerPath(Struct, frozen=True, gc=False):
    """What a node found on the path to one peer."""

    peer: ShortText
    result: Literal["ok", "unreachable", "too-large", "fragmented", "local", "untested"]
    """Packets of the full MTU are lost if ``too-large``. A ``local`` peer is on the same machine, and is not tested."""
    largest: Annotated[int, Meta(ge=0, le=65_535)] = 0
    """The size of the largest workload packet that passed without fragmentation, in bytes."""
    why: ShortText = ""
