"""The messages between a run and the test that drives it.

With ``skerry chaos run --driven``, each message is a line of JSON on the standard streams. The *driver*, such as the
pytest plugin, sends `Begin`, and waits for the response with the ID 0, which comes once the system is ready. Further
requests are handled concurrently, and each gets one `Response`, except `Finish`. The verdict is in the run's
directory. The end of the input interrupts the run.

``skerry chaos exec`` is a driver too. Its command sends the same requests over HTTP: see `chaos.scenario.joining`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

from agents.faults.protocol import TUNNEL_CHUNK_BYTES

LINE_BYTES_MAX: Final = 256 << 10
PREPARED: Final = "prepared-"
"""A step whose ID begins with this is never scheduled. It only has the run prepare disks and images."""
FROM_NODE: Final = "node"
"""A value of `via`: the connection comes from the member's own node, past all network faults."""

Text = Annotated[str, Meta(max_length=4000)]
Port = Annotated[int, Meta(ge=1, le=65_535)]
ReadLine = Callable[[], Awaitable[bytes]]
WriteLine = Callable[[bytes], Awaitable[None]]


class Begin(Struct, frozen=True, forbid_unknown_fields=True):
    """The test's name, and what it adds to the file on the command line.

    Attributes:
        files: Further files of the system.
        system: Fields of ``[system]``.
        disk_faults: The possible targets of each disk fault, which get their disks before they start.
        updates: The files that the test may apply.
    """

    version: Literal[2]
    test: Text
    files: tuple[str, ...] = ()
    system: dict[str, Any] = field(default_factory=dict)
    disk_faults: dict[str, str] = field(default_factory=dict)
    updates: tuple[str, ...] = ()


class _Request(Struct, frozen=True, tag_field="do", forbid_unknown_fields=True):
    id: int


class Select(_Request, frozen=True, tag="select"):
    """Return the members that a selector or an IP address matches now, each as ``job:NAME/INDEX``."""

    selector: Text


class WaitUntilReady(_Request, frozen=True, tag="wait"):
    """Return once the system is ready. It fails after ``system.timeout``."""


class Check(_Request, frozen=True, tag="check"):
    """End one of several tests: watch the system if a fault has been healed, and return `Findings`."""


class Findings(Struct, frozen=True):
    """What has happened since the last `Check`.

    Attributes:
        failures: By the name of each claim that does not hold, the reason.
        warnings: Why the test may show less than its author expects.
    """

    failures: dict[str, str]
    warnings: list[str]


class Files(_Request, frozen=True, tag="files"):
    """Return the real paths of the files that the run was started with."""


class Inject(_Request, frozen=True, tag="inject"):
    """Return a fault's ID once it is in effect. The request has the fields of a `Step`, without ``t``."""

    step: dict[str, Any]


class Heal(_Request, frozen=True, tag="heal"):
    """End a fault, or all of the test's. Return once the members that it took down have started."""

    fault: Text = ""


class Mark(_Request, frozen=True, tag="mark"):
    """Trace the beginning or end of one of the test's own steps."""

    step: Annotated[int, Meta(ge=1, le=1 << 32)]
    status: Literal["began", "ok", "failed"]
    text: Text


class Locate(_Request, frozen=True, tag="locate"):
    """Return a member's IP address, or "" on the host's network. It may wait for the member's first open port."""

    member: Text


class Connect(_Request, frozen=True, tag="connect"):
    """Return the ID of a new, relayed TCP connection to a member, from the member `via` or `FROM_NODE`."""

    member: Text
    port: Port
    via: Text


class Send(_Request, frozen=True, tag="send"):
    """Write to a connection. Empty data ends that direction. Waiting for the response gives flow control."""

    connection: int
    data: Annotated[bytes, Meta(max_length=TUNNEL_CHUNK_BYTES)]


class Receive(_Request, frozen=True, tag="receive"):
    """Return a connection's next bytes in Base64, which are empty at its end."""

    connection: int


class Close(_Request, frozen=True, tag="close"):
    """Release a connection."""

    connection: int


class Finish(_Request, frozen=True, tag="finish"):
    """End the test. `failure` says why it failed, if it did."""

    failure: Text


Action = Select | WaitUntilReady | Check | Files | Inject | Heal | Mark | Locate | Connect | Send | Receive | Close


def parse_request(fields: dict[str, Any]) -> Action | Finish:
    """Return the request with these fields. Raises `msgspec.ValidationError`."""
    if fields.get("do") == "inject":
        step = {name: value for name, value in fields.items() if name not in ("do", "id")}
        fields = {"do": "inject", "id": fields.get("id"), "step": step}
    request: Action | Finish = msgspec.convert(fields, Action | Finish)
    return request


class Response(Struct, frozen=True):
    """The result or the error of the request with this `id`."""

    id: int
    value: Any = None
    error: str = ""


class Driver(Struct, frozen=True):
    """A test's name, and the pipes to its process. Unlike a port, they reach into user namespaces and containers.

    Attributes:
        files: The real paths of the files that the run was started with.
        network_fd: A Unix socket on which the driver awaits the network of the member ``test``, if it joins that.
    """

    test: str
    input_fd: int
    output_fd: int
    files: tuple[str, ...] = ()
    network_fd: int | None = None

    @contextlib.asynccontextmanager
    async def connected(self) -> AsyncIterator[tuple[ReadLine, WriteLine]]:
        """Use the pipes in the running event loop."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(LINE_BYTES_MAX)
        source, sink = os.fdopen(self.input_fd, "rb", closefd=False), os.fdopen(self.output_fd, "wb", closefd=False)
        reading, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), source)
        writing, flow = await loop.connect_write_pipe(asyncio.streams.FlowControlMixin, sink)
        writer = asyncio.StreamWriter(writing, flow, None, loop)

        async def write_line(line: bytes) -> None:
            with contextlib.suppress(ConnectionError):  # the reader notices that the driver has gone
                writer.write(line + b"\n")
                await writer.drain()

        with contextlib.closing(reading), contextlib.closing(writer):
            yield reader.readline, write_line
