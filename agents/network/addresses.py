"""Hand out the addresses of the node's subnet. No I/O.

No other node has this subnet, so the agent needs no quorum to choose an address.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Network

from agents.prestart.hooks import Launch, NodeFault, PrestartDelayed
from agents.sandboxer.linux.network import FIRST_OFFSET, GATEWAY_OFFSET, HOST, NONE
from scheduler.model.agent_protocol import Key


class AddressPool:
    """The prestart hook that chooses a workload's address. It runs first, because variables may refer to the address.

    An allocation gets the address that it last had on this node. Any other gets the one that has been free for the
    longest, because peers and other nodes' policies may still take a recently used address for its previous owner.

    Args:
        history: The result of an earlier pool's `history`.

    Attributes:
        bridge_error: Why the node has no bridge network, or "". Without one, the hook does nothing.
        subnet: The node's subnet, once it is known.
    """

    def __init__(self, history: Iterable[tuple[str, str]] = ()) -> None:
        self.bridge_error = ""
        self.subnet: IPv4Network | None = None
        self._held: dict[Key, str] = {}
        self._free: dict[str, str] = dict(history)
        """The allocation that last had each free address, or "". The address that was freed first comes first."""
        self._addresses: dict[str, str] = {}
        """All of the subnet's addresses for workloads, in the form of `_free`."""

    @property
    def size(self) -> int:
        """How many addresses there are for workloads. It is 0 without a bridge, and until the subnet is known."""
        return 0 if self.bridge_error else len(self._addresses)

    def set_subnet(self, subnet: IPv4Network) -> None:
        """Use another subnet from now on. Running attempts keep their addresses."""
        self.subnet = subnet
        self._addresses = {str(subnet[offset]): "" for offset in range(FIRST_OFFSET, subnet.num_addresses - 1)}
        used = {address: owner for address, owner in self._free.items() if address in self._addresses}
        never_used = {address: "" for address in self._addresses if address not in used}
        self._free = never_used | used  # in the order in which they are handed out
        for address in self._held.values():
            self._free.pop(address, None)

    def adopt(self, running: Mapping[Key, str]) -> None:
        """Record the addresses that the sandboxer's workloads have."""
        for key, address in running.items():
            self._held[key] = address
            self._free.pop(address, None)

    def address_of(self, key: Key) -> str:
        """Return an attempt's address, or "" if it has none yet."""
        return self._held.get(key, "")

    def assign(self, key: Key) -> str:
        """Return an attempt's address, and choose one if it has none. Raises NodeFault if all are in use."""
        if key in self._held:
            return self._held[key]
        if not self._free:
            raise NodeFault(f"all {len(self._addresses)} addresses of the node's subnet {self.subnet} are in use")
        previous = (address for address, owner in self._free.items() if owner == key[0])
        longest_free = next(iter(self._free))
        address = self._held[key] = next(previous, longest_free)
        del self._free[address]
        return address

    def retain(self, live: Collection[Key]) -> None:
        """Free the addresses of all attempts except `live`."""
        for key in [key for key in self._held if key not in live]:
            address = self._held.pop(key)
            if self.subnet is None or address in self._addresses:
                self._free[address] = key[0]

    def history(self) -> list[tuple[str, str]]:
        """Return (address, allocation) for each address that has been used, least recently used first."""
        freed = [(address, owner) for address, owner in self._free.items() if owner]
        return freed + [(address, key[0]) for key, address in self._held.items()]

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        assignment = launch.assignment
        if self.bridge_error or assignment.workload.network in (HOST, NONE):
            return
        if self.subnet is None:
            raise PrestartDelayed("waiting for the node's subnet", first_s=0.05, longest_s=2.0)
        launch.spec["address"] = self.assign((assignment.allocation, assignment.epoch))
        launch.spec["gateway"] = str(self.subnet[GATEWAY_OFFSET])

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        self.retain(live)
