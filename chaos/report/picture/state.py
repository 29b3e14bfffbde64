"""What the picture is given. The dashboard builds it from the live cluster, and the report from a trace."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from chaos.backends.protocols import MachineFault, ProcessState
from cluster.faults.effects import LinkEffect

Belief = Literal["running", "unknown", "none"]
"""What the majority believes of a copy. It is `unknown` on a lost node, and `none` if the log has no such attempt."""
CopyState = Literal["running", "twice", "fenced", "down", "unknown", "believed"]
"""What a copy really does. It is `unknown` if its node cannot tell, and only `believed` if the node cannot be asked."""


class ImpairedLink(LinkEffect, frozen=True, kw_only=True, omit_defaults=False):
    """The combined effect on a directed link. Only a link between allocations has the IDs of its `faults`."""

    source: str = field(name="from")
    target: str = field(name="to")
    faults: tuple[str, ...] = ()


class Member(Struct, frozen=True, kw_only=True):
    """A replica, or a member of a system under test.

    Attributes:
        process: None if nothing is known of its process.
        responding: Whether `role` and `term` are current. Otherwise they are the last known ones, `age_s` old.
        role: None if it never had one.
        lag: How far its commit index is behind the highest one.
    """

    id: str
    process: ProcessState | None
    responding: bool = False
    age_s: float | None = None
    role: str | None = None
    term: int | None = None
    lag: int | None = None


class Node(Struct, frozen=True, kw_only=True):
    """A node, as the majority sees it.

    Attributes:
        owner: The replica in whose shard it is.
        allocations: The number of its live attempts. It is drawn if the picture has no `copies`.
        session: The replica to which its agent is connected.
        provisional: Whether that replica has no quorum.
    """

    id: str
    process: ProcessState | None
    state: str
    connected: bool
    owner: str | None
    session: str | None
    provisional: bool
    failing_check: str | None = None
    allocations: int = 0


class Copy(Struct, frozen=True):
    """One attempt of an allocation that runs on a node, or that the majority believes to be there."""

    allocation: str
    node: str
    state: CopyState
    belief: Belief
    is_provisional: bool = False


class Network(Struct, frozen=True, kw_only=True):
    """The faults in effect.

    Attributes:
        sides: The members and nodes on each side of a partition, smallest first. Empty without one.
        routes: The relayed routes, each from its origin through the relays to its destination.
        machine_faults: The faults on clocks and disks, by replica or node.
    """

    links: list[ImpairedLink] = []
    sides: list[list[str]] = []
    routes: list[list[str]] = []
    machine_faults: dict[str, list[MachineFault]] = {}


class Picture(Network, frozen=True, kw_only=True):
    """A cluster, or a system under test, at one moment.

    Attributes:
        copies: None if there are too many to list.
        waiting: The allocations that wait for a node.
        stale_s: If no replica responds, the age of what the majority believes.
        is_system: Whether `replicas` are the members of a system under test, which need not have a quorum.
    """

    replicas: Sequence[Member]
    nodes: Sequence[Node]
    copies: list[Copy] | None = None
    waiting: list[str] = []
    stale_s: float | None = None
    is_system: bool = False


def drawn_copies(copies: Iterable[Copy]) -> list[Copy]:
    """Mark the copies that run `twice`, and drop those that neither run nor are believed to exist."""
    kept = [copy for copy in copies if copy.belief != "none" or copy.state in ("running", "unknown")]
    running = Counter(copy.allocation for copy in kept if copy.state == "running")
    return [
        replace(copy, state="twice") if copy.state == "running" and running[copy.allocation] > 1 else copy
        for copy in kept
    ]
