"""What only a simulation lets a fault see and do, so that the fault can wait for a moment that lasts a millisecond."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from random import Random
from typing import Any, Protocol

from cluster.faults.effects import NodeAction, Pair


class Simulator(Protocol):
    """The inside of a simulated cluster. Only `transfer` takes time, so an observer may call the other methods."""

    replicas: tuple[str, ...]
    agents: tuple[str, ...]
    clients: tuple[str, ...]

    def stream(self, name: str) -> Random:
        """Return an RNG that depends only on the seed and the name."""

    def leader(self) -> str | None:
        """Return the running leader with the highest term, if any."""

    def terms(self) -> dict[str, int]:
        """Return the term of each running replica."""

    def is_contested(self) -> bool:
        """Return whether a candidate is campaigning in a higher term than the leader's."""

    async def transfer(self, leader: str, to: str = "") -> None:
        """Ask the leader once to transfer its leadership, to any voter by default. The outcome does not matter."""

    def observing_events(self, observe: Callable[[str, str, dict[str, Any]], None]) -> AbstractContextManager[None]:
        """Call `observe` with the node, kind and fields of each trace event, as it is emitted."""

    def observing_disk(self, machine: str, observe: Callable[[str, str], None]) -> AbstractContextManager[None]:
        """Call `observe` with the operation and the file, just before each file operation of a machine."""

    def trace_window(self, window: str, node: str, when: str) -> None:
        """Record that a fault has hit a narrow window."""

    def take_spare(self) -> str:
        """Return the name of a machine that has never been part of the cluster."""

    def act(self, name: str, action: NodeAction) -> bool:
        """Do something to a node once. Return False if its disk has too little data to damage."""

    def reset(self, pairs: Sequence[Pair]) -> int:
        """Reset the connections that the first machine of each pair opened to the second. Return their number."""

    def cut_power(self, machine: str) -> bool:
        """Power a machine off until its effect is next set. Return False if it was off already."""
