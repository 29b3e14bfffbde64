"""Supervised processes, and the control protocol that kills, starts, pauses and resumes them.

The supervisors of `skerry dev` and of the Compose containers share this code. The protocol is one JSON object per line
in each direction. `skerry.lab.dev.control` has the clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from chaos.backends.leases import Lease, LeaseTable
from chaos.backends.protocols import ProcessState
from cluster.runtime.clock import SystemClock
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import Tracer, file_tracer, new_incarnation
from skerry.errors import DevError

LINE_BYTES_MAX = 64 << 10
IDLE_S = 30.0
UNDO = {"kill": "start", "pause": "resume"}


class Request(Struct, frozen=True, omit_defaults=True):
    """A request to a supervisor.

    Attributes:
        op: One of kill, start, pause, resume, renew, pids and states. `skerry dev` also accepts stop.
        name: The process.
        lease: Makes a kill or pause end when the lease expires. On other operations it identifies the holder.
        token: Required over TCP.
    """

    op: str
    name: str = ""
    lease: Lease | None = None
    token: str = ""


class Reply(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A supervisor's reply. It has only the fields that belong to the request's operation.

    Attributes:
        error, hint: Why the request was rejected, unless it is `ok`.
        pid, was_paused: The process of a kill, start, pause or resume.
        others: For stop, the replicas and agents that were started manually and keep running.
    """

    ok: bool
    error: str = ""
    hint: str = ""
    pid: int | None = None
    was_paused: bool = False
    pids: dict[str, int] = {}
    states: dict[str, ProcessState] = {}
    others: list[str] = []


Handler = Callable[[Request], Awaitable[Reply]]


async def serve_requests(
    handler: Handler, token: str | None, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer the requests on one connection. Unless `token` is None, each request must carry it."""
    try:
        while line := await asyncio.wait_for(reader.readline(), IDLE_S):
            writer.write(msgspec.json.encode(await _respond(handler, token, line)) + b"\n")
            await asyncio.wait_for(writer.drain(), IDLE_S)
    except (OSError, ValueError):
        pass  # the client disconnected, was idle, or sent an oversized line
    finally:
        writer.close()


async def _respond(handler: Handler, token: str | None, line: bytes) -> Reply:
    try:
        request = msgspec.json.decode(line, type=Request)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return Reply(ok=False, error='send one JSON object a line: {"op": "kill", "name": "n1"}')
    if token is not None and not hmac.compare_digest(request.token.encode(), token.encode()):
        return Reply(ok=False, error="the supervisor rejected the token", hint="pass the cluster's API token")
    try:
        return await handler(request)
    except DevError as error:
        return Reply(ok=False, error=error.message, hint=error.hint)


class Child:
    """One supervised process. Its output is appended to `log`, if any. `launcher` is a prefix for its command."""

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        log: Path | None,
        environment: dict[str, str],
        launcher: Sequence[str] = (),
    ) -> None:
        self.name = name
        self.paused = False
        self.killed = False
        """Whether the last run was ended by `kill`."""
        self._arguments = tuple(arguments)
        self._launcher = tuple(launcher)
        self._log = log
        self._environment = environment
        self._log_start = 0
        self._process: asyncio.subprocess.Process | None = None
        self._pidfd = -1

    @property
    def pid(self) -> int | None:
        """The PID while the process is running, otherwise None."""
        return self._process.pid if self.running and self._process else None

    @property
    def running(self) -> bool:
        """Whether the process has been started and has not ended."""
        return self._process is not None and self._process.returncode is None

    @property
    def state(self) -> ProcessState:
        """One of "running", "paused" and "stopped"."""
        if not self.running:
            return "stopped"
        return "paused" if self.paused else "running"

    @property
    def returncode(self) -> int | None:
        """Exit code of the last run, negative for a signal."""
        return self._process.returncode if self._process else None

    async def start(self, pass_fds: Sequence[int] = ()) -> None:
        """Start the process in its own session, so that Ctrl-C reaches only the supervisor."""
        if self.running:
            raise DevError(f"{self.name} is already running", hint="kill it first")
        with self._log.open("ab") if self._log else contextlib.nullcontext() as log:
            self._log_start = log.tell() if log else 0
            self._process = await asyncio.create_subprocess_exec(
                *self._launcher,
                sys.executable,
                "-P",  # a file in the working directory must not stand in for a module
                "-m",
                "skerry",
                *self._arguments,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._environment,
                start_new_session=True,
                pass_fds=pass_fds,
            )
        self.close()
        with contextlib.suppress(ProcessLookupError):
            self._pidfd = os.pidfd_open(self._process.pid)
        self.paused = self.killed = False

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        if self.running:
            self.killed = True
            self.send_signal(signal.SIGKILL)
            await self.wait()

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal through the pidfd, if the process is running."""
        if self.running and self._pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self._process is not None, "wait() follows start()"
        return await self._process.wait()

    async def terminate(self, grace_s: float) -> None:
        """Send SIGTERM, then SIGKILL after `grace_s`."""
        if not self.running:
            return
        self.send_signal(signal.SIGCONT)
        self.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(grace_s):
                await self.wait()
        except TimeoutError:
            self.send_signal(signal.SIGKILL)
            await self.wait()

    def close(self) -> None:
        """Release the pidfd."""
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1

    def log_tail(self, lines: int = 12) -> str:
        """Return the last lines logged since the most recent start."""
        try:
            text = self._log.read_bytes()[self._log_start :].decode(errors="replace") if self._log else ""
        except OSError:
            return ""
        return "\n".join(text.splitlines()[-lines:])


class _HealTrace:
    """Traces heals on behalf of the injector. The file is created at the first event, because most runs have none."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._tracer: Tracer | None = None

    def emit(self, kind: str, /, **fields: Any) -> None:
        if self._tracer is None:
            incarnation = new_incarnation(SystemRng())
            self._tracer = file_tracer("client", self._directory, SystemClock(), incarnation=incarnation)
        self._tracer.emit(kind, **fields)

    def close(self) -> None:
        if self._tracer is not None:
            self._tracer.close()


class ProcessTable:
    """Carries out control requests, and undoes a kill or pause whose lease expires.

    Args:
        children: The processes, by name.
        trace: The cluster's trace directory.
        on_change: Called with a description of each operation on a process.
    """

    def __init__(self, children: dict[str, Child], trace: Path | None, on_change: Callable[[str], None]) -> None:
        self._children = children
        self._on_change = on_change
        self._trace = _HealTrace(trace)
        self._leases = LeaseTable(self._trace)
        self._lock = asyncio.Lock()
        self._closed = False

    def pids(self) -> dict[str, int]:
        """Return the PIDs of the running processes."""
        return {name: child.pid for name, child in self._children.items() if child.pid is not None}

    async def handle(self, request: Request) -> Reply:
        """Carry out one request. Raises DevError."""
        op, name, lease = request.op, request.name, request.lease
        if op == "pids":
            return Reply(ok=True, pids=self.pids())
        if op == "states":
            return Reply(ok=True, states={name: child.state for name, child in self._children.items()})
        if op == "renew" and lease is not None:
            self._leases.renew(lease.holder)
            return Reply(ok=True)
        if name not in self._children:
            raise DevError(f"there is no process {name!r}", hint=f"one of: {', '.join(self._children)}")
        child = self._children[name]
        async with self._lock:
            was_paused = child.state == "paused"
            await self._apply(op, child)
            if op not in UNDO:
                self._leases.release(f"{op} {name}", lease.holder if lease else None)
            elif lease is not None:
                self._leases.grant(f"{UNDO[op]} {name}", lease, lambda: self._undo(UNDO[op], child))
        return Reply(ok=True, pid=child.pid, was_paused=was_paused)

    async def close(self) -> None:
        """Refuse further operations and drop the leases, so that nothing is restarted during shutdown."""
        async with self._lock:
            self._closed = True
        await self._leases.close()
        self._trace.close()

    async def _undo(self, op: str, child: Child) -> None:
        async with self._lock:
            with contextlib.suppress(DevError):  # already started, or shutting down
                await self._apply(op, child, " (the fault's lease expired)")

    async def _apply(self, op: str, child: Child, reason: str = "") -> None:
        if self._closed:
            raise DevError("the supervisor is shutting down")
        match op:
            case "kill":
                await child.kill()
            case "start":
                await child.start()
            case "pause" | "resume":
                child.paused = op == "pause"
                child.send_signal(signal.SIGSTOP if child.paused else signal.SIGCONT)
            case _:
                raise DevError(f"unknown operation {op!r}", hint="kill, start, pause, resume, pids or states")
        self._on_change(f"{op} {child.name}{reason}: {'pid ' + str(child.pid) if child.running else 'not running'}")
