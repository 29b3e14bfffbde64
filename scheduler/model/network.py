"""The workload network's address plan: one range for the cluster, divided into one subnet for each node.

The cluster assigns subnets, and each agent assigns the addresses of its own subnet. Two allocations therefore cannot
get the same address, even if their nodes are on different sides of a partition.
"""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Annotated, Final

from msgspec import Meta, Struct

from scheduler.model.types import Cidr, PortNumber

RESERVED_ADDRESSES: Final = 3
"""A subnet's first address belongs to the node's tunnel, its second to the node, and its last is never used."""


class ClusterNetwork(Struct, frozen=True, gc=False):
    """The settings that all nodes must agree on. The first node that gets a subnet fixes them."""

    range: Cidr = "10.192.0.0/10"
    subnet_prefix: Annotated[int, Meta(ge=20, le=29)] = 24
    vxlan_port: PortNumber = 4789

    def __post_init__(self) -> None:
        """Raise ValueError if the range is not a network or holds no subnet. This also runs on decoding."""
        if IPv4Network(self.range).prefixlen > self.subnet_prefix:
            raise ValueError(f"the range {self.range} is smaller than one /{self.subnet_prefix} subnet")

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
