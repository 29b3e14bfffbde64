"""The messages between the chaos harness and an agent."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from cluster.faults.effects import EVERY_NAMESPACE, LinkEffect, NodeAction, NodeEffect, Pair
from scheduler.model.agent_protocol import ExecStart
from scheduler.model.containers.images import ForeignImage, PullState

TTL_MS_MAX: Final = 600_000
"""The sandboxer accepts no longer pause."""
LINKS_MAX: Final = 16_384
DELAY_MS_MAX: Final = 3_600_000
ALLOCATIONS_MAX: Final = 1024
LOOP_BYTES_MIN: Final = 16 << 20
LOOP_BYTES_MAX: Final = 256 << 30
SETUP_VARIABLE: Final = "SKERRY_SETUP"
"""Marks the environment of a system's setup command."""
FAULT_VARIABLE: Final = "SKERRY_FAULT"
"""In the environment of a command that is itself a fault, this holds the fault's name."""
STOP_FAULTS_PROGRAM: Final = "/.skerry/stop-faults"
"""Lets a test command ask the harness for a time without faults."""
COMMAND_PID_VARIABLE: Final = "SKERRY_COMMAND_PID"
"""Names the process whose standard output carries that request, and whose standard input the exit code."""
TUNNEL_CHUNK_BYTES: Final = 64 << 10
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
    """A fault on allocations. Every node gets it, because they may move while it lasts.

    Attributes:
        kind: What happens to their processes. Only ``disk`` lets them run and start.
        effect: With `action`, what happens to their disks.
        seed: Chooses the bit to flip.
        holds_from_sync: See `Rule.holds_from`.
    """

    kind: Literal["kill", "restart", "pause", "disk"]
    allocations: Annotated[tuple[Name, ...], Meta(max_length=ALLOCATIONS_MAX)]
    effect: NodeEffect = NodeEffect()
    action: NodeAction = NodeAction()
    seed: int = 0
    holds_from_sync: int = 0

    @classmethod
    def of(cls, allocations: Sequence[str], effect: NodeEffect, action: NodeAction, seed: int = 0) -> ProcessFault:
        """Return the fault that has this effect and action."""
        kills = effect.killed or effect.powered_off
        kind: Final = "kill" if kills else "restart" if effect.stopped else "pause" if effect.paused else "disk"
        return cls(kind, tuple(allocations), effect, action, seed)

    @property
    def on_volumes(self) -> bool:
        """Whether it changes the contents of volumes."""
        return self.effect.powered_off or self.effect.disk_full

    @property
    def on_syncs(self) -> bool:
        """Whether it delays, blocks or fails syncs."""
        return self.kind == "disk" and not self.on_volumes

    @property
    def needs_loop_disk(self) -> bool:
        """Whether it needs root. A wipe or a flipped bit only kills the processes, and keeps unsynced data."""
        return self.on_volumes and not (self.action.wipe or self.action.flip_bit)

    def refusal(self, allocation: str, volumes: MemberVolumes, alive: Collection[str]) -> str:
        """Return why it cannot act on the volumes of one of its targets, or ""."""
        if not volumes.has_any:
            return f"{allocation} has no writable volume that the experiment created"
        for other in volumes.shared_with:
            # A one-off task that has prepared the volume would not run again after a wipe.
            if other not in self.allocations and (other in alive or self.action.wipe):
                return f"{allocation} shares a volume with {other}, which is not a target"
        return ""


class Experiment(Struct, frozen=True):
    """The body of ``PUT /v1/experiments/NAMESPACE``: what a new namespace needs for its disk faults.

    Attributes:
        has_disks: Whether faults may change the contents of its volumes.
        loop_bytes: The size of each volume's loop disk, or 0 if directories will do.
        disposable: Globs for the files outside volumes that hold no state.
        sync_jobs: Patterns for the jobs whose syncs a fault may delay or fail.
    """

    has_disks: bool = False
    loop_bytes: Annotated[int, Meta(ge=0, le=LOOP_BYTES_MAX)] = 0
    disposable: Annotated[tuple[Name, ...], Meta(max_length=32)] = ()
    sync_jobs: Annotated[tuple[Name, ...], Meta(max_length=ALLOCATIONS_MAX)] = ()


class MemberVolumes(Struct, frozen=True):
    """Whether an allocation can write volumes of its experiment, and which other allocations have mounted those."""

    has_any: bool
    shared_with: tuple[str, ...] = ()


class ExperimentReport(Struct, frozen=True):
    """An experiment's members on one node. `filled` names a volume whose loop disk filled up without a fault."""

    members: dict[str, MemberVolumes] = {}
    filled: str = ""
    unreachable_syncs: dict[str, str] = {}
    """Why no fault can reach the syncs of some members."""


class DiskProof(Struct, frozen=True):
    """What a fault did to the disks of one allocation, as a clause. A `problem` says why that proves nothing.

    Attributes:
        is_idle: It had nothing to lose in a power cut, which is normal if another target had.
        damaged: What a power cut did to each file, as a predicate. It lists only the worst of many.
    """

    text: str = ""
    problem: str = ""
    is_idle: bool = False
    damaged: dict[str, str] = {}


class ChildCrash(Struct, frozen=True):
    """A descendant of a container's main process died of a crash signal, at a Unix time."""

    allocation: str
    container: str
    signal: int
    at: float
    is_deliberate: bool = False
    """Whether another process sent the signal to stop it."""


class CrashReport(Struct, frozen=True):
    """The crashes in a namespace since the last report. `gap` says why the node may have missed some."""

    number: int = 0
    """Counts from 0, so that the harness notices a lost response or a restarted agent."""
    crashes: tuple[ChildCrash, ...] = ()
    gap: str = ""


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
    ttl_ms: Annotated[int, Meta(ge=1, le=TTL_MS_MAX)]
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
    disks: dict[str, DiskProof] = {}


class LocalAllocation(Struct, frozen=True):
    """An allocation's newest attempt on one node. It is ``stopped`` if it has exited on the cluster's order."""

    id: str
    epoch: int
    attempt: int
    address: str
    state: Literal["starting", "running", "paused", "exited", "stopped"]
    restarts: int = 0
    """How often the node has restarted its main container within the attempt."""
    not_started: str = ""
    """Why one of its containers has not been started (again), or "". A program that exited by itself has started."""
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
    shell_error: str = ""
    """Why the node could not give a shell to an experiment's member whose image has none, or ""."""
    pull: PullState | None = None
    is_fenced: bool = False
    """Whether it has exited because its node's lease expired."""
    pid: int = 0
    """The main process while it runs, in its node's PID namespace."""
    exits: int = 0
    """How often any of its containers has exited within the attempt."""


class NodeReport(Struct, frozen=True):
    """The response to ``GET /v1/allocations``. `subnet` is "" if the node has none."""

    subnet: str = ""
    allocations: tuple[LocalAllocation, ...] = ()
    bridge_error: str = ""
    """Why the node has no bridge network, or ""."""
    foreign_images: tuple[tuple[str, ForeignImage], ...] = ()
    """Each with its job's namespace. A refused attempt ends too soon to be seen in `allocations`."""


class PrefetchReport(Struct, frozen=True):
    """The response to ``POST /v1/images``. `status` is the progress of an unfinished fetch."""

    is_done: bool = True
    status: str = ""
    error: str = ""
    foreign: ForeignImage | None = None


class Command(Struct, frozen=True):
    """The first message on the WebSocket ``/v1/exec?allocation=ID``, in MessagePack.

    Further messages are the standard input, and an empty one ends it. Closing the WebSocket kills the command.
    """

    start: ExecStart
    env: dict[str, str]
    timeout_s: Annotated[float, Meta(gt=0, le=COMMAND_S_MAX)]


class Dial(Struct, frozen=True):
    """The query of the WebSocket ``/v1/dial``. See `agents.faults.tunnels`.

    The connection goes from the node to the allocation or, with an IP address in `to`, from the allocation to there.
    """

    allocation: str
    port: Annotated[int, Meta(ge=1, le=65_535)]
    to: Annotated[str, Meta(pattern=r"^([0-9]{1,3}(\.[0-9]{1,3}){3})?$")] = ""


class Output(Struct, frozen=True, array_like=True):
    """A message about a `Command`. The last one has a `code` or an `error`."""

    stdout: bytes = b""
    stderr: bytes = b""
    code: int | None = None
    error: str = ""
    never_started: bool = False
