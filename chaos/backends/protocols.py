"""The interfaces through which a scenario controls a cluster: its API, links, processes and trace.

There are two implementations: one for real processes and one for the simulator.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Literal, Protocol, TypeVar

from msgspec import Struct, ValidationError

from agents.capture.protocol import CaptureBatch, CaptureRequest
from agents.faults.assertions.records import AssertionReport
from agents.faults.protocol import (
    CrashReport,
    DiskProof,
    Experiment,
    ExperimentReport,
    LocalAllocation,
    PrefetchReport,
    ProcessFault,
)
from agents.faults.syncs.protocol import HeldSync
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.simulator import Simulator
from chaos.errors import ResponseInvalid
from chaos.trace.events import Event
from cluster.faults.effects import LinkEffect, LinkTraffic, NodeAction, NodeEffect, NodeEvidence, Pair
from cluster.net.interfaces import Channel
from cluster.serialization.responses import convert_response
from scheduler.model.containers.images import ForeignImage, ImageRequest, PullState

FAILURES_SHOWN_MAX = 12

T = TypeVar("T")
ProcessState = Literal["running", "paused", "stopped", "exited", "unresponsive"]
"""A process is unresponsive if its supervisor is. It may be dead, frozen, or running without a network."""
AllocationState = Literal["starting", "running", "paused", "exited"]


class NotSent(ConnectionError):
    """The request definitely did not reach a replica, or the command definitely did not start."""


class NoResponse(ConnectionError):
    """The request got no response, so its outcome is unknown.

    Attributes:
        code: Names the failure.
        stderr: What a command had written to its standard error until then.
    """

    def __init__(self, code: str, stderr: bytes = b"") -> None:
        super().__init__(code)
        self.stderr = stderr
        self.code = code


class ApiResponse(Struct, frozen=True):
    """An API response. `document` is the parsed JSON body."""

    status: int
    document: Any

    def decode(self, returns: type[T]) -> T:
        """Return the body of a successful response as its struct.

        Raises:
            ResponseInvalid: The body has another shape. Treating it as empty could make a check pass by mistake.
        """
        try:
            return convert_response(self.document, returns)
        except ValidationError as error:
            message = f"a replica's response is not a valid {returns.__name__}: {error}"
            raise ResponseInvalid(message, hint="use the same release of Skerry as the cluster") from None

    @property
    def error_code(self) -> str:
        """The code of an error response, or else the HTTP status."""
        return self._problem_field("code")

    @property
    def error_detail(self) -> str:
        """The message of an error response, or else the HTTP status."""
        return self._problem_field("detail")

    @property
    def error_phase(self) -> str:
        """How a history records a write with this error: ``fail`` if it was definitely not applied, else ``info``."""
        return "fail" if self._problem_field("outcome") == "not-done" else "info"

    def _problem_field(self, name: str) -> str:
        problem = self.document if isinstance(self.document, dict) else {}
        return str(problem.get(name, self.status))


class AgentEndpoint(Struct, frozen=True):
    """An agent's chaos endpoint. `address` is ``host:port``, or the path of a Unix socket."""

    address: str
    token: str


class Allocation(Struct, frozen=True):
    """An allocation, as the agent of its node sees it.

    Attributes:
        id: For example ``default/etcd.0``.
        attempt: Changes with each placement.
        restarts: How often its node has restarted it within the attempt.
        address: The workload's IP address, or "" if it uses the host's network or has no address yet.
        bridge_error: Why its node cannot give workloads an address, or "".
        is_listening: Whether it has opened a port, or None if its node cannot tell.
        has_probe: Whether its main container has a readiness probe: the job's, or the image's health check.
        has_any_probe: Whether any of its running containers has one.
        is_stale: Whether its agent no longer responds, so that this is only its last known state.
        shell_error: Why its node could not give it the shell that its image lacks, or "".
    """

    id: str
    node: str
    attempt: int
    address: str
    state: AllocationState
    restarts: int = 0
    is_backing_off: bool = False
    bridge_error: str = ""
    is_listening: bool | None = None
    has_probe: bool = False
    has_any_probe: bool = False
    is_stale: bool = False
    shell_error: str = ""
    pull: PullState | None = None

    @property
    def incarnation(self) -> tuple[int, int]:
        """A value that changes with each restart, whether by the node or as a new attempt."""
        return self.attempt, self.restarts

    @property
    def is_pulling(self) -> bool:
        """Whether its node is fetching an image for it. The node ends a pull that makes no progress."""
        return self.pull == "active" and not self.is_stale


class Evidence(Struct, frozen=True):
    """The proof that a fault on workloads took effect.

    Attributes:
        touched: The packets affected on each link, or the processes killed or paused in each allocation.
        lapsed: The nodes on which the fault was not in place throughout, or which did not confirm the heal. Only
            nodes that are members of the fault or have run one of its allocations count.
        relayed: The members whose calls may have reached the other side through a gateway or a node port.
        disks: What a disk fault did to each allocation.
    """

    touched: dict[Pair | str, int] = {}
    lapsed: tuple[str, ...] = ()
    relayed: tuple[str, ...] = ()
    disks: dict[str, DiskProof] = {}

    @property
    def counts(self) -> dict[str, int]:
        """`touched`, with each link written as ``a -> b``."""
        return {key if isinstance(key, str) else " -> ".join(key): count for key, count in self.touched.items()}

    @property
    def total(self) -> int:
        """The number of packets or processes affected."""
        return sum(self.touched.values())


class WorkloadFault(Struct, frozen=True):
    """A fault on workloads that is in effect. A network fault has `pairs` and `effect`, the others `allocations`."""

    id: str
    kind: Literal["network", "kill", "restart", "pause", "disk"]
    pairs: tuple[Pair, ...] = ()
    effect: LinkEffect = LinkEffect()
    allocations: tuple[str, ...] = ()


class MachineFault(Struct, frozen=True):
    """A fault on the clock or the disk of a live replica or agent. `kind` is its name, for messages."""

    id: str
    kind: str = ""
    effect: NodeEffect = NodeEffect()
    action: NodeAction = NodeAction()


class Completed(Struct, frozen=True):
    """A command that has exited. If a signal ended it, `code` is 128 plus the signal's number."""

    code: int
    stdout: bytes
    stderr: bytes


class Emitter(Protocol):
    """A sink for trace events."""

    def emit(self, kind: str, /, **fields: Any) -> object:
        """Record one event."""
        ...


class Api(Protocol):
    """A client for the APIs of all replicas."""

    @property
    def replicas(self) -> tuple[str, ...]:
        """The replica IDs, sorted."""
        ...

    async def request(self, replica: str, path: str, *, body: Any = None, timeout_s: float) -> ApiResponse:
        """Send a GET request, or a POST if `body` is given.

        Raises:
            NotSent: The connection could not be established.
            NoResponse: The request may or may not have taken effect.
        """
        ...


class LiveApi(Api, Protocol):
    """The API of a live cluster."""

    async def request(
        self, replica: str, path: str, *, body: Any = None, timeout_s: float, method: str = ""
    ) -> ApiResponse:
        """Like `Api.request`, with any `method`."""
        ...


class Links(Protocol):
    """Fault injection on directed links. `fault` is an ID to pass to `heal`."""

    async def matrix(self) -> LinkMatrix:
        """Return the links that exist."""
        ...

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        """Apply `effect` until `heal`. A pair (a, b) is the traffic from a to b, whichever of them dialled."""
        ...

    async def heal(self, fault: str) -> Sequence[LinkTraffic]:
        """Undo the fault with this ID, and return what was counted on its links meanwhile."""
        ...


class LiveLinks(Links, Protocol):
    """The links of a live cluster, on which other clients may inject faults too."""

    async def active(self) -> dict[Pair, LinkEffect]:
        """Return the combined impairment of each impaired link, from any injector."""
        ...


class Nodes(Protocol):
    """The cluster's replicas and agents, which are named by ID (``n1``, ``a2``)."""

    async def set_effect(self, name: str, effect: NodeEffect) -> None:
        """Bring a node into this state, from whichever one it is in. Raise SkerryError if that fails."""
        ...


class LiveNodes(Nodes, Protocol):
    """The replicas and agents of a live cluster. `set_effect` sets only the state of their processes."""

    async def begin(self, name: str, fault: MachineFault) -> None:
        """Apply a fault to a node's clock or disk until `end`. Raise SkerryError if that fails."""
        ...

    async def end(self, name: str, fault: str) -> NodeEvidence:
        """Undo the fault with this ID, and return what the node has met of it."""
        ...

    async def refusals(self) -> dict[str, dict[str, str]]:
        """Return, for each node, the reason for each field of `NodeEffect` and `NodeAction` that it cannot take."""
        ...

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent that can be controlled."""
        ...

    async def impaired(self) -> dict[str, list[MachineFault]]:
        """Return the faults on the clock or disk of each replica and agent that has any, from any injector."""
        ...

    async def faults(self) -> list[str]:
        """Describe the active faults on processes, from any injector."""
        ...


class Program(Protocol):
    """A command that is running in an allocation."""

    stderr: bytes
    """The end of what the command has written to its standard error. The caller may empty it."""

    @property
    def code(self) -> int | None:
        """The exit code, once `readline` has returned the end of the output."""
        ...

    async def write(self, data: bytes) -> None:
        """Write to the command's standard input.

        Raises:
            NoResponse: The connection was lost.
        """
        ...

    async def readline(self) -> bytes:
        """Return the next line of standard output with its newline, or b"" once the command has exited.

        The caller sets the deadline. A call that is cancelled loses no output.

        Raises:
            NoResponse: The connection was lost, or the line is too long.
        """
        ...


class FaultScope(Protocol):
    """The allocations that a fault covers if they appear while it lasts."""

    def jobs(self, node: str) -> tuple[str, ...]:
        """Return patterns, such as ``default/etcd*``, for the jobs whose new allocations on a node may be covered."""
        ...

    def extend(self, allocations: Sequence[Allocation]) -> tuple[Pair, ...]:
        """Add those allocations that are new and covered. Return all of the fault's links between workloads."""
        ...


class Workloads(Protocol):
    """Faults on allocations, and commands in them. All requests go directly to the agents.

    The end of a link is an allocation's ID, or an agent's ID for all workloads of that node. A fault lasts until
    `heal`, and follows its allocations when they restart or move. Injection raises `SkerryError` if it fails.
    """

    @property
    def nodes(self) -> list[str]:
        """The nodes that have a chaos endpoint."""
        ...

    async def allocations(self) -> list[Allocation]:
        """Return the allocations, sorted by ID. For an agent that does not respond, its last response is used."""
        ...

    async def by_node(self) -> Mapping[str, Sequence[LocalAllocation] | None]:
        """Return what each agent lists, including second copies, or None for an agent that does not respond."""
        ...

    def unreached(self, nodes: Sequence[str]) -> list[str]:
        """Return the nodes whose allocations are unknown, because they have no endpoint or it has never responded."""
        ...

    async def impair(
        self, fault: str, pairs: Sequence[Pair], effect: LinkEffect, scope: FaultScope | None = None
    ) -> None:
        """Apply `effect` to the packets from the first member of each pair to the second."""
        ...

    async def hold(
        self, fault: str, allocations: Sequence[str], effect: NodeEffect, scope: FaultScope | None = None
    ) -> None:
        """Apply `effect` to the allocations' processes, and keep the allocations from starting on any node."""
        ...

    async def impair_disks(self, fault: str, disks: ProcessFault) -> None:
        """Apply a disk fault to members of an experiment. It does not extend to allocations that appear later."""
        ...

    async def prefetch(self, node: str, request: ImageRequest) -> PrefetchReport:
        """Begin or continue to fetch an image on a node, and wait briefly for the end. Raises ChaosError."""
        ...

    def foreign_images(self, namespace: str) -> list[ForeignImage]:
        """Return the images that nodes have emulated or refused, as of the last call of `allocations`."""
        ...

    async def held_syncs(self, fault: str) -> list[HeldSync]:
        """Return the syncs that have reached a fault's `holds_from_sync` on the nodes that respond, oldest first."""
        ...

    async def begin_experiment(self, node: str, namespace: str, experiment: Experiment) -> None:
        """Prepare a node for disk faults in a namespace that is still empty. Raises ChaosError."""
        ...

    async def read_experiment(self, node: str, namespace: str, *, sync: bool) -> ExperimentReport:
        """Describe an experiment's volumes on a node. With `sync`, make them durable first. Raises ChaosError."""
        ...

    async def read_crashes(self, node: str, namespace: str) -> CrashReport:
        """Begin or renew a node's watch for crashes of child processes, and return the new ones. Raises ChaosError."""
        ...

    async def read_assertions(self, node: str, namespace: str, reader: str, known: int) -> AssertionReport:
        """Return a node's assertions, without the `known` records that came from `reader`. Raises ChaosError."""
        ...

    async def end_experiment(self, node: str, namespace: str) -> None:
        """Undo `begin_experiment`. Raises ChaosError."""
        ...

    async def heal(self, fault: str) -> Evidence:
        """Undo the fault with this ID, and return what it affected."""
        ...

    async def wait_for_start(self, allocations: Sequence[str]) -> dict[str, str | None]:
        """Wait, for a limited time, until those of the allocations that a healed fault took down have started again.

        Returns:
            Why each of the others has not started, or None if another fault still holds it.
        """
        ...

    async def active(self) -> list[WorkloadFault]:
        """Return the faults that are in effect, from any injector."""
        ...

    async def read_capture(self, node: str, request: CaptureRequest) -> CaptureBatch:
        """Start or renew the capture of a namespace on a node, and take its next packets. Raises ChaosError."""
        ...

    async def end_capture(self, node: str, namespace: str) -> None:
        """End a capture before its lease does. Raises ChaosError."""
        ...

    async def dial(self, allocation: str, port: int, via: str = "") -> Channel:
        """Connect to an allocation: from the allocation `via`, or else from its node, past all network faults.

        See `agents.faults.tunnels` for the channel's messages.

        Raises:
            ConnectionError: One of the two is down, or `via` is paused.
            ChaosError: Skerry cannot relay the connection.
        """
        ...

    async def probe(self, allocation: str) -> str:
        """Run an allocation's readiness probes now, and return why one failed, or "". Raises ChaosError."""
        ...

    async def run(
        self,
        allocation: str,
        command: Sequence[str],
        env: Mapping[str, str] | None = None,
        stdin: bytes = b"",
        timeout_s: float = 10.0,
    ) -> Completed:
        """Run a command in an allocation, like ``skerry exec``. The command is killed at the timeout.

        Raises:
            NotSent: The command did not start, for example because the allocation is paused or not running.
            NoResponse: The command may have run. The `code` is ``timeout`` if it did not exit in time.
        """
        ...

    def open(
        self, allocation: str, command: Sequence[str], env: Mapping[str, str] | None = None
    ) -> AbstractAsyncContextManager[Program]:
        """Start a command in an allocation, and kill it when the context ends. Raises like `run`.

        If the program does not exist, it appears to exit with code 127, and `stderr` has the reason.
        """
        ...


def failed_starts(down: Mapping[str, str | None]) -> str:
    """Describe the first failures in a result of `Workloads.wait_for_start`, or return ""."""
    failures = [f"{allocation} did not start again: {why}" for allocation, why in down.items() if why]
    return "; ".join(failures[:FAILURES_SHOWN_MAX])


class Gateway(Protocol):
    """An HTTP gateway, and the API calls that deploy a service behind it."""

    async def get(self, host: str, path: str, timeout_s: float) -> str:
        """Send a GET request once, and read the response. Return the error, or "" for a status below 400."""
        ...

    async def write(self, replica: str, method: str, path: str, body: Any, timeout_s: float) -> ApiResponse:
        """Send an API request with any method. Raises like `Api.request`."""
        ...


class EventFeed(Protocol):
    """The cluster's trace, while it is being written."""

    def follow(self, kind: str) -> AsyncGenerator[Event]:
        """Yield the events of a kind that any process traces from now on."""
        ...


class LiveEventFeed(EventFeed, Protocol):
    """The trace files of a live cluster."""

    async def tail(self, *kinds: str) -> Callable[[], Awaitable[list[Event]]]:
        """Return a function that reads the events of these kinds since its last call, or since now."""
        ...


class Backend(Struct, frozen=True):
    """The handles that a scenario needs on one cluster."""

    name: str
    api: Api
    links: Links
    nodes: Nodes
    tracer: Emitter
    simulator: Simulator | None = None
    gateway: Gateway | None = None
    workloads: Workloads | None = None
    workloads_unavailable: str = "this backend runs no real workloads"
    """The reason why `workloads` is None."""
    events: EventFeed | None = None


class LiveBackend(Backend, frozen=True):
    """The backend of a live cluster, which can also report the faults that are in effect."""

    api: LiveApi
    links: LiveLinks
    nodes: LiveNodes
    events: LiveEventFeed | None = None
