"""The interfaces through which a scenario controls a cluster: its API, links, processes and trace.

There are two implementations: one for real processes and one for the simulator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, Protocol

from msgspec import Struct

from chaos.backends.links import LinkFault, LinkMatrix, Pair
from chaos.faults.registry import Fault

ProcessState = Literal["running", "paused", "stopped"]


class NotSent(ConnectionError):
    """The request definitely did not reach a replica."""


class NoResponse(ConnectionError):
    """The request got no response, so its outcome is unknown. `code` names the failure."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class ApiResponse(Struct, frozen=True):
    """An API response. `document` is the decoded JSON body."""

    status: int
    document: Any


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


class Links(Protocol):
    """Fault injection on directed links. `fault` is an ID to pass to `heal`."""

    async def matrix(self) -> LinkMatrix:
        """Return the links that exist."""
        ...

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkFault) -> None:
        """Apply `effect` until `heal`. A pair (a, b) is the traffic from a to b, whichever of them dialled."""
        ...

    async def heal(self, fault: str) -> None:
        """Undo the fault with this ID."""
        ...


class LiveLinks(Links, Protocol):
    """The links of a live cluster, on which other clients may inject faults too."""

    async def active(self) -> dict[Pair, LinkFault]:
        """Return the combined impairment of each impaired link, whoever injected it."""
        ...


class Processes(Protocol):
    """Control of the cluster's processes, which are named by ID (``n1``, ``a2``)."""

    async def kill(self, name: str) -> None:
        """Send SIGKILL and wait for the process to exit."""
        ...

    async def start(self, name: str) -> None:
        """Start a process that is not running."""
        ...

    async def pause(self, name: str) -> None:
        """Send SIGSTOP."""
        ...

    async def resume(self, name: str) -> object:
        """Send SIGCONT."""
        ...

    async def pids(self) -> dict[str, int]:
        """Return the PID of each running process, by name."""
        ...


class LiveProcesses(Processes, Protocol):
    """The processes of a live cluster."""

    async def states(self) -> dict[str, ProcessState]:
        """Return the state of each replica and agent that can be controlled."""
        ...


class Simulator(Protocol):
    """The faults that only a simulation can inject: those of machines, clocks, disks, leaders and members."""

    def inject(self, id: str, fault: Fault) -> None:
        """Inject a fault and trace it."""
        ...

    def heal(self, id: str) -> None:
        """Heal a fault and trace that."""
        ...


class Gateway(Protocol):
    """An HTTP gateway, and the API calls that deploy a service behind it."""

    async def get(self, host: str, path: str, timeout_s: float) -> str:
        """Send a GET request once, and read the response. Return the error, or "" for a status below 400."""
        ...

    async def write(self, replica: str, method: str, path: str, body: Any, timeout_s: float) -> ApiResponse:
        """Send an API request with any method. Raises like `Api.request`."""
        ...


class Backend(Struct, frozen=True):
    """The handles that a scenario needs on one cluster."""

    name: str
    api: Api
    links: Links
    processes: Processes
    tracer: Emitter
    simulator: Simulator | None = None
    gateway: Gateway | None = None


class LiveBackend(Backend, frozen=True):
    """The backend of a live cluster, which can also report the faults that are in effect."""

    links: LiveLinks
    processes: LiveProcesses
