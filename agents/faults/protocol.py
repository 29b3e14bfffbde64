"""The messages between the chaos harness and an agent."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from agents.sandboxer.pauses import PAUSE_MS_MAX
from scheduler.model.agent_protocol import ExecStart
from skerry.base.effects import EVERY_NAMESPACE, LinkEffect, Pair

LINKS_MAX: Final = 16_384
DELAY_MS_MAX: Final = 3_600_000
ALLOCATIONS_MAX: Final = 1024
COMMAND_S_MAX: Final = 86_400.0
STILL_STOPPING: Final = "it is still stopping"
"""A value of `LocalAllocation.not_started`."""
RELAY: Final = "(relay)"
"""In `FaultReport.packets`, the link from a member to this name counts calls that may have bypassed the fault."""

Name = Annotated[str, Meta(max_length=1024)]
HostPort = tuple[Literal["tcp", "udp"], Annotated[int, Meta(ge=1, le=65_535)]]


class NetworkFault(Struct, frozen=True):
    """An effect on some links. Every node gets the same fault, and picks the links that concern it.

    Attributes:
        links: The directed links.
        effect: What happens on each of them.
        addresses: The latest address of each allocation, and the subnet of each node, such as ``10.192.1.0/24``. A
            member without one is missing or "". A node's knowledge of its own subnet and workloads takes precedence.
        host_ports: The ports that each member publishes at its node's address. A node has those of its allocations.
    """

    links: tuple[Pair, ...]
    effect: LinkEffect
    addresses: dict[str, str]
    host_ports: dict[str, tuple[HostPort, ...]] = {}

    def __post_init__(self) -> None:
        if len(self.links) > LINKS_MAX or len(self.addresses) > 2 * LINKS_MAX:
            raise ValueError(f"a fault can have at most {LINKS_MAX} links")
        if not (0 <= self.effect.latency_ms <= DELAY_MS_MAX and 0 <= self.effect.jitter_ms <= DELAY_MS_MAX):
            raise ValueError(f"latency_ms and jitter_ms must be between 0 and {DELAY_MS_MAX}")
        if not 0 <= self.effect.loss <= 1:
            raise ValueError("loss must be between 0 and 1")
        if self.effect.bytes_per_s < 0:
            raise ValueError("bytes_per_s must not be negative")


class ProcessFault(Struct, frozen=True):
    """Kill, stop or pause allocations. Every node gets the fault, because none may start them while it lasts."""

    kind: Literal["kill", "restart", "pause"]
    allocations: Annotated[tuple[Name, ...], Meta(max_length=ALLOCATIONS_MAX)]


class LeasedFault(Struct, frozen=True):
    """The body of ``PUT /v1/faults/ID``, which injects or renews a fault. Exactly one kind of fault is set.

    Attributes:
        name: The harness's own name for the fault.
        ttl_ms: The fault ends this long after the last renewal.
        is_renewal: Whether the fault should be in place already.
        events: The (id, kind, target) of its `fault` events. If the harness does not heal it, the agent traces that.
        jobs: Patterns such as ``default/etcd*``. The fault also covers later allocations of these jobs on this node.
        announced: The (allocation, address) pairs that the harness has sent to every node. An allocation that a network
            fault covers does not start until it is listed. Its own node cannot enforce the fault alone: the sender's
            node applies delay and loss, and the other end of a link may be new as well.
    """

    name: Name
    ttl_ms: Annotated[int, Meta(ge=1, le=PAUSE_MS_MAX)]
    network: NetworkFault | None = None
    processes: ProcessFault | None = None
    is_renewal: bool = False
    events: Annotated[tuple[tuple[Name, Name, Name], ...], Meta(max_length=64)] = ()
    jobs: Annotated[tuple[Name, ...], Meta(max_length=ALLOCATIONS_MAX)] = ()
    announced: frozenset[tuple[Name, Name]] = frozenset()

    def __post_init__(self) -> None:
        if (self.network is None) == (self.processes is None):
            raise ValueError("a fault needs either `network` or `processes`")

    def namespaces(self) -> set[str]:
        """Return the namespaces whose allocations it affects. A link between two nodes affects `EVERY_NAMESPACE`."""
        allocations = self.processes.allocations if self.processes else ()
        affected = {allocation.partition("/")[0] for allocation in allocations}
        for link in self.network.links if self.network else ():
            ends = {end.partition("/")[0] for end in link if "/" in end}
            if len(ends) < 2:  # a link between two namespaces is part of neither system
                affected |= ends or {EVERY_NAMESPACE}
        return affected


class FaultReport(Struct, frozen=True):
    """What a fault has affected on one node. `lapsed` means that it was not in place throughout."""

    packets: tuple[tuple[Pair, int], ...] = ()
    processes: dict[str, int] = {}
    lapsed: bool = False


class LocalAllocation(Struct, frozen=True):
    """An allocation's newest attempt on one node. It is ``stopped`` if it has exited on the cluster's order."""

    id: str
    epoch: int
    attempt: int
    address: str
    state: Literal["starting", "running", "paused", "exited", "stopped"]
    restarts: int = 0
    """How often the node has restarted its main container within the attempt."""
    not_started: str | None = None
    """Why one of its containers has not been started (again), or "". A program that exited by itself has started.

    None comes from an agent of 0.1.0, which also ignores `LeasedFault.jobs`.
    """
    is_held: bool = False
    """Whether a fault forbids its start."""
    host_ports: tuple[HostPort, ...] = ()
    is_backing_off: bool = False
    """Whether it has exited, and its node will start it again."""
    is_listening: bool | None = None
    """Whether it has opened a port. None unless it is running with an address of its own."""
    has_probe: bool = False
    """Whether its main container has a readiness probe, which may be the image's."""
    probe_timeout_s: int = 0
    """The sum of the timeouts of its running containers' readiness probes."""


class NodeReport(Struct, frozen=True):
    """The response to ``GET /v1/allocations``. `subnet` is "" if the node has none."""

    subnet: str = ""
    allocations: tuple[LocalAllocation, ...] = ()
    bridge_error: str = ""
    """Why the node has no bridge network, or ""."""


class Command(Struct, frozen=True):
    """The first message on the WebSocket ``/v1/exec?allocation=ID``, in MessagePack.

    Further messages are the standard input, and an empty one ends it. Closing the WebSocket kills the command.
    """

    start: ExecStart
    env: dict[str, str]
    timeout_s: Annotated[float, Meta(gt=0, le=COMMAND_S_MAX)]


class Output(Struct, frozen=True, array_like=True):
    """A message about a `Command`. The last one has a `code` or an `error`."""

    stdout: bytes = b""
    stderr: bytes = b""
    code: int | None = None
    error: str = ""
    never_started: bool = False
