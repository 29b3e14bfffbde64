"""Cut, drop and delay the packets between workloads."""

from __future__ import annotations

from agents.faults.protocol import Link, NetworkFault
from agents.hooks import Launch
from agents.network.manager import NodeNetwork
from scheduler.model.agent_protocol import Key


class PacketFaults:
    """The network faults of one node. It is also a prestart hook, which must run after `network`."""

    def __init__(self, network: NodeNetwork) -> None:
        self._network = network

    async def put(self, fault_id: str, fault: NetworkFault, ttl_ms: int) -> None:
        """Create or renew a fault. The kernel ends it `ttl_ms` after the last call.

        Raises:
            ValueError: The fault is invalid, or exceeds a limit.
            OSError: The node cannot apply the fault, or the fault was not in place at some time since the last call.
        """
        raise OSError("this node cannot apply network faults")

    async def counters(self, fault_id: str) -> dict[Link, int]:
        """Return the affected packets of each link, to be summed over all nodes. Raises OSError."""
        return {}

    async def remove(self, fault_id: str) -> dict[Link, int]:
        """Heal a fault, also an expired one, and return its final counters: none if it is unknown. Raises OSError."""
        return {}

    async def aclose(self) -> None:
        """Heal all faults."""

    async def prestart(self, launch: Launch) -> None:
        """Extend the faults to the workload's address. Raises NodeFault."""

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
