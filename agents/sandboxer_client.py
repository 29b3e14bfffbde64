"""The agent's client for the sandboxer, including launching one if none is running.

Connect, call `list`, then read `events`. A record carries the sequence number of its last change, so older events can
be ignored. If the connection ends, pending calls and the event stream raise `SandboxerGone`.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import json
import os
import socket
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, Self

import msgspec
from msgspec import Struct

from agents.prestart.hooks import Launch
from agents.prestart.start_request import spec_of
from agents.sandboxer import messages, protocol
from agents.sandboxer.events import PROTOCOL_MISMATCH
from agents.sandboxer.messages import Health, SandboxerHello, Usage, WorkloadEvent, WorkloadRecord
from agents.sandboxer.stop_reasons import STOPPED
from cluster.errors import SkerryError
from cluster.runtime.exits import Eviction
from cluster.runtime.files import rotate_log
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.drivers import WASM

READS_PER_WAKE = 64

LOG_BYTES_MAX = 1 << 20
CONNECT_TIMEOUT_S = 15.0

REQUEST_TIMEOUT_S = 30.0
OPTIONS_NAME = "sandboxer.json"
PYTHON_PATH = os.pathsep.join(str(Path(file).resolve().parents[1]) for file in (__file__, msgspec.__file__))
"""Where the sandboxer finds Skerry and msgspec."""
PROTOCOL_OF_0_3_0 = 11
EVENTS_MAX = 65_536
"""Maximum unread events. Beyond this, the connection is closed."""


class Channel(Protocol):
    """An ordered, two-way message channel to the sandboxer. The simulator has its own implementation."""

    def open(self, on_message: Callable[[dict[str, Any]], None], on_closed: Callable[[str], None]) -> None:
        """Start receiving. `on_closed` is called once with a reason, unless this side closed the channel."""
        ...

    def send(self, message: dict[str, Any]) -> None:
        """Queue a message; never blocks."""
        ...

    def close(self) -> None:
        """Close the channel. Idempotent."""
        ...


class SocketChannel:
    """A channel over a connected, non-blocking SOCK_SEQPACKET socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._loop = asyncio.get_running_loop()
        self._outbox: deque[tuple[bytes, list[int]]] = deque()
        self._closed = False
        self._on_message: Callable[[dict[str, Any]], None]
        self._on_closed: Callable[[str], None]

    def open(self, on_message: Callable[[dict[str, Any]], None], on_closed: Callable[[str], None]) -> None:
        """Start receiving. `on_closed` is called once with a reason, unless this side closed the channel."""
        self._on_message, self._on_closed = on_message, on_closed
        self._loop.add_reader(self._sock.fileno(), self._readable)

    def send(self, message: dict[str, Any]) -> None:
        """Queue a message and copies of the descriptors in its field ``fds``; never blocks."""
        if self._closed:
            return
        fds = [os.dup(fd) for fd in message.pop("fds", ())]
        self._outbox.append((protocol.encode(message), fds))
        self._writable()

    def close(self) -> None:
        """See `Channel.close`."""
        if self._closed:
            return
        self._closed = True
        self._loop.remove_reader(self._sock.fileno())
        self._loop.remove_writer(self._sock.fileno())
        self._sock.close()
        while self._outbox:
            self._dequeue()

    def _dequeue(self) -> None:
        for fd in self._outbox.popleft()[1]:
            os.close(fd)

    def _writable(self) -> None:
        if self._closed:
            return
        try:
            while self._outbox:
                protocol.send(self._sock, *self._outbox[0])
                self._dequeue()
        except BlockingIOError:
            self._loop.add_writer(self._sock.fileno(), self._writable)
            return
        except (OSError, protocol.ProtocolError) as error:
            self._fail(f"sending failed: {error}")
            return
        self._loop.remove_writer(self._sock.fileno())

    def _readable(self) -> None:
        try:
            for _ in range(READS_PER_WAKE):
                if self._closed:
                    return
                message = protocol.receive(self._sock)
                if message is None:
                    self._fail("the sandboxer closed the connection")
                    return
                self._on_message(message)
        except BlockingIOError:
            return
        except (OSError, protocol.ProtocolError) as error:
            self._fail(f"receiving failed: {error!r}")

    def _fail(self, reason: str) -> None:
        if not self._closed:
            self.close()
            self._on_closed(reason)


class SandboxerUnavailable(SkerryError):
    """No sandboxer is listening in the data directory, and none could be started."""

    code = "sandboxer-unavailable"
    retryable = True


class SandboxerOptions(Struct, frozen=True, kw_only=True):
    """Command-line options for a new sandboxer."""

    node: str
    cluster: str
    cgroup_root: str | None = None
    """Parent of the node's cgroups in each hierarchy, such as ``/my.slice``. None means the root."""
    cgroups: str = "auto"
    """auto | v1 | hybrid | v2 | none."""
    users: str = ""
    """Host UIDs for workloads: ``FIRST:COUNT`` or ``off``. Empty uses the default range."""
    runc: str = "runc"
    """The runtime of the ``oci`` driver."""
    drivers: tuple[str, ...] = ("oci",)
    """The drivers to offer besides ``process``."""
    driver_settings: dict[str, str] = {}
    trace_dir: str | None = None
    trace_roll_bytes: int = 64 << 20
    output_bytes_max: int = 8 << 20
    """Disk space per output stream, above which the oldest output is dropped."""
    revision: str = ""
    open_files: int = 0
    """The workloads' soft limit on open files. 0 means the agent's."""


async def open_socket(directory: Path, options: SandboxerOptions | None) -> socket.socket:
    """Connect to the sandboxer. If none is listening and `options` is given, launch one first."""
    try:
        return dial(directory)
    except OSError as error:
        reason = str(error)
    if options is None:
        raise SandboxerUnavailable(f"no sandboxer is listening in {directory}: {reason}", hint="start an agent there")
    failure = await asyncio.to_thread(launch, directory, options)
    try:  # even if the launch failed: a concurrent launch may have won
        return dial(directory)
    except OSError as error:
        raise SandboxerUnavailable(
            f"the sandboxer of {directory} did not start: {failure or error}",
            hint=f"see {directory / protocol.LOG_NAME}",
        ) from error


def dial(directory: Path) -> socket.socket:
    """Connect to the sandboxer socket in `directory`. Raises OSError if nothing is listening."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
    try:
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sock.connect(protocol.socket_path(str(directory), fd))
        finally:
            os.close(fd)
        sock.setblocking(False)
    except BaseException:
        sock.close()
        raise
    return sock


def options_of_killed(directory: Path) -> SandboxerOptions | None:
    """Return the options of a directory's sandboxer if it was killed. Only then does its socket outlast it."""
    try:
        dial(directory).close()
    except ConnectionRefusedError:
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((directory / OPTIONS_NAME).read_bytes(), type=SandboxerOptions)
    except OSError:
        return None
    return None


def launch(directory: Path, options: SandboxerOptions) -> str:
    """Launch a detached sandboxer with a minimal environment, and block until it listens.

    ``-S`` keeps the startup hooks of other packages (``.pth`` files) out of the process that forks every workload.

    Returns:
        An error message, or "" on success.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(OSError):  # a full disk must not keep the workloads from being adopted
        (directory / OPTIONS_NAME).write_bytes(msgspec.json.encode(options))
    command = [sys.executable, "-S", "-s", "-P", "-m", "agents.sandboxer"]
    command += ["--detach", "--dir", str(directory.resolve())]
    command += ["--node", options.node, "--cluster", options.cluster, "--cgroups", options.cgroups]
    command += ["--output-bytes-max", str(options.output_bytes_max), "--runc", options.runc]
    command += ["--drivers", ",".join(options.drivers), "--driver-settings", json.dumps(options.driver_settings)]
    if WASM in options.drivers and (wasmtime := importlib.util.find_spec("wasmtime")) is not None:
        command += ["--wasmtime", str(wasmtime.origin)]
    if options.cgroup_root:
        command += ["--cgroup-root", options.cgroup_root]
    if options.users:
        command += ["--users", options.users]
    if options.trace_dir:
        command += ["--trace-dir", str(Path(options.trace_dir).resolve())]
        command += ["--trace-roll-bytes", str(options.trace_roll_bytes)]
    if options.open_files:
        command += ["--open-files", str(options.open_files)]
    if options.revision:
        command += ["--revision", options.revision]
    environment = {"PATH": os.environ.get("PATH", os.defpath), "PYTHONPATH": PYTHON_PATH, "LANG": "C.UTF-8"}
    rotate_log(directory / protocol.LOG_NAME, LOG_BYTES_MAX)  # it grows mainly by restarts
    with (directory / protocol.LOG_NAME).open("ab") as log:
        try:
            done = subprocess.run(  # noqa: S603 - our own module
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                cwd="/",
                start_new_session=True,
                timeout=CONNECT_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
    return "" if done.returncode == 0 else f"exit status {done.returncode}; its log ends with: {_log_tail(directory)}"


def _log_tail(directory: Path) -> str:
    try:
        lines = (directory / protocol.LOG_NAME).read_text(errors="replace").strip().splitlines()
    except OSError as error:
        return f"(unreadable: {error})"
    return " / ".join(lines[-3:]) or "(empty)"


class SandboxerGone(SkerryError):
    """The connection to the sandboxer ended."""

    code = "sandboxer-gone"
    retryable = True
    outcome = "unknown"


class SandboxerRefused(SkerryError):
    """The sandboxer rejected a request. `reason` is an error code from `agents.sandboxer.events`."""

    code = "sandboxer-refused"

    def __init__(
        self, reason: str, message: str, *, hint: str = "", retryable: bool = False, exec_error: str = ""
    ) -> None:
        super().__init__(message, hint=hint, reason=reason, retryable=retryable)
        self.reason = reason
        self.retry_may_help = retryable
        self.exec_error = exec_error
        """See `events.Reject.exec_error`."""


class TraceClocks(Protocol):
    """The part of a tracer that keeps causal order across the socket."""

    def stamp_send(self) -> tuple[str, int, int]:
        """Return (message ID, Lamport clock, hybrid logical clock) for an outgoing message."""
        ...

    def observe(self, lc: int, hlc: int) -> None:
        """Merge the clocks of a received message."""
        ...


class SandboxClient:
    """A connection to the sandboxer. Create it with `connect`."""

    def __init__(self, channel: Channel, clocks: TraceClocks | None) -> None:
        self._channel = channel
        self._clocks = clocks
        self._loop = asyncio.get_running_loop()
        self._pending: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._next_id = 1
        self._events: asyncio.Queue[WorkloadEvent | None] = asyncio.Queue(EVENTS_MAX)
        self._close_reason: str | None = None
        self.hello: SandboxerHello
        self.messages_received = 0
        channel.open(self._on_message, self._disconnect)

    @classmethod
    async def connect(
        cls,
        directory: Path,
        *,
        start_if_absent: bool,
        options: SandboxerOptions | None = None,
        clocks: TraceClocks | None = None,
    ) -> Self:
        """Connect to the sandboxer of `directory`. With `start_if_absent`, launch one from `options` if needed.

        With `start_if_absent`, a sandboxer of 0.3.0 is replaced. Without, the connection to one is only good for
        `shutdown`.

        Raises:
            SandboxerUnavailable: No sandboxer is listening, and none could be started.
            SandboxerRefused: The sandboxer uses an unknown protocol version.
        """

        async def open_channel() -> Channel:
            return SocketChannel(await open_socket(directory, options if start_if_absent else None))

        client = await cls.connect_with(open_channel, clocks=clocks, retry=start_if_absent)
        if start_if_absent and client.hello.protocol == PROTOCOL_OF_0_3_0:
            # It would silently ignore parts of a job, such as a function's allowed hosts. Its successor waits for the
            # directory's lock, and then adopts the workloads, as after a crash.
            try:
                await client._request(messages.Shutdown(stop_workloads=False))
            finally:
                await client.close()
            client = await cls.connect_with(open_channel, clocks=clocks)
        return client

    @classmethod
    async def connect_with(
        cls, open_channel: Callable[[], Awaitable[Channel]], *, clocks: TraceClocks | None = None, retry: bool = True
    ) -> Self:
        """Connect over a channel from `open_channel`. With `retry`, reopen it if it closes before the hello.

        Raises:
            SandboxerGone: The channel closed before the hello. Retries stop after `CONNECT_TIMEOUT_S`.
            SandboxerRefused: The sandboxer uses an unknown protocol version.
        """
        deadline = asyncio.get_running_loop().time() + CONNECT_TIMEOUT_S
        while True:
            client = cls(await open_channel(), clocks)
            try:
                client.hello = msgspec.convert(await client._greet(), SandboxerHello)
            except SandboxerGone:  # it was shutting down; a retry can launch a new one
                await client.close()
                if not retry or asyncio.get_running_loop().time() > deadline:
                    raise
            except BaseException:
                await client.close()
                raise
            else:
                return client

    async def _greet(self) -> dict[str, Any]:
        try:
            return await self._request(messages.Hello(protocol.PROTOCOL_VERSION))
        except SandboxerRefused as refused:
            if refused.reason == PROTOCOL_MISMATCH:
                with contextlib.suppress(SandboxerRefused):
                    return await self._request(messages.Hello(PROTOCOL_OF_0_3_0))
            raise

    @property
    def incarnation(self) -> str:
        """Random ID of the sandboxer process. It does not change when the agent restarts."""
        return self.hello.incarnation

    async def start(
        self, assignment: Assignment, *, generation: int = 0, registration: int = 0, launch: Launch | None = None
    ) -> WorkloadRecord:
        """Start an attempt. Idempotent per (allocation, epoch).

        The workload's fencing token is `generation` plus the epoch. `registration` identifies the lease that an
        ``on_disconnect: stop`` workload needs. Returns after exec, or with a ``start-failed`` exit record.

        Raises:
            SandboxerRefused: Retryable for epoch-busy, no-lease, journal-failed and shutting-down. Final for
                stale-epoch, spec-changed and bad-request.
        """
        spec = spec_of(assignment, generation, launch)
        response = await self._request(messages.Start(spec, registration))
        return msgspec.convert(response["record"], WorkloadRecord)

    async def renew(self, deadline_ns: int, registration: int) -> None:
        """Extend the node's lease to `deadline_ns` (CLOCK_BOOTTIME). Neither value ever decreases."""
        await self._request(messages.Renew(deadline_ns, registration))

    async def limit_pids(self, pids: int) -> None:
        """Limit the processes and threads of all workloads together. Raises SandboxerRefused."""
        await self._request(messages.Limit(pids))

    async def stop(
        self,
        allocation: str,
        epoch: int,
        grace_s: float | None = None,
        eviction: Eviction | None = None,
        *,
        reason: str = STOPPED,
    ) -> WorkloadRecord | None:
        """Fence `allocation` up to `epoch` and stop its attempts: SIGTERM, then SIGKILL after the grace period.

        `grace_s` defaults to the workload's own. Returns immediately with the newest record, or None if there is none.
        The exit arrives later as an event. With `eviction`, the limit that was exceeded, it is a failure. So it
        is with the `reason` unhealthy, but not with killed.
        """
        grace_ms = None if grace_s is None else int(grace_s * 1000)
        message, limit = (eviction.message, eviction.limit) if eviction else ("", None)
        response = await self._request(messages.Stop(allocation, epoch, grace_ms, message, reason, limit))
        record = response["record"]
        return None if record is None else msgspec.convert(record, WorkloadRecord)

    async def exec(
        self,
        allocation: str,
        epoch: int,
        argv: Sequence[str],
        stdio: Sequence[int],
        *,
        tty: bool = False,
        env: Mapping[str, str] = {},
        on_exit: Callable[[int], Awaitable[None]] | None = None,
    ) -> int:
        """Run a command with a running workload's namespaces, cgroup, user, environment and working directory.

        There is no timeout. Cancelling the call or losing the connection kills the command's process group.

        Args:
            allocation: The workload.
            epoch: Its attempt.
            argv: The command, which is looked up in the workload's PATH.
            stdio: Descriptors for standard input, output and error. The caller still owns them, and sees EOF on a pipe
                only after closing its own write end.
            tty: Make standard input the controlling terminal. Pass the slave from `os.openpty` as all of `stdio`.
            env: Variables to add to the workload's.
            on_exit: Gets the PID that the command had, if it ran on the node's kernel.

        Returns:
            The exit code, or 128 plus the number of the signal that killed the command.

        Raises:
            SandboxerRefused: not-running, exec-failed (such as a missing program) or too-many-execs.
        """
        request = messages.Exec(allocation, epoch, argv=tuple(argv), tty=tty, env=dict(env))
        result = await self._cancellable(request, stdio)
        if on_exit is not None and "pid" in result:
            await on_exit(int(result["pid"]))
        return int(result["status"])

    async def pause(self, allocation: str, epoch: int, duration_ms: int) -> None:
        """Freeze an attempt until `duration_ms` from now, or until it is stopped. 0 thaws it.

        Raises:
            SandboxerRefused: not-running, or bad-request if the node has no freezer.
        """
        await self._request(messages.Pause(allocation, epoch, duration_ms))

    async def migrate(self, allocation: str, epoch: int, action: str, stream: int | None = None) -> int:
        """Carry out a `MigrationStep`, without a timeout. The caller still owns `stream`, which ``resume`` lacks.

        Returns:
            For ``send``, how many milliseconds the workload has been paused.

        Raises:
            SandboxerRefused: The step failed. It is retryable while a cancelled step is still ending.
        """
        fds = () if stream is None else (stream,)
        response = await self._cancellable(messages.Migrate(allocation, epoch, action), fds)
        return int(response["paused_ms"])

    async def _cancellable(self, request: messages.Request, fds: Sequence[int]) -> dict[str, Any]:
        number = self._next_id
        try:
            return await self._request(request, fds=fds, timeout_s=None)
        except asyncio.CancelledError:
            if self._close_reason is None:
                self._channel.send({"id": 0, **msgspec.to_builtins(messages.Cancel(number))})
            raise

    async def set_health(self, allocation: str, epoch: int, health: Health) -> None:
        """Store the result of an attempt's probes, unless it is no longer running. A change arrives as an event."""
        fields = msgspec.structs.asdict(health)
        del fields["migration"]  # only the sandboxer sets it
        await self._request(messages.SetHealth(allocation, epoch, **fields))

    async def list(self) -> list[WorkloadRecord]:
        """Return every attempt that has not been forgotten."""
        return msgspec.convert((await self._request(messages.List()))["records"], list[WorkloadRecord])

    async def usage(self) -> Usage:
        """Return the current resource usage of the running workloads."""
        response = await self._request(messages.GetUsage())
        return msgspec.convert(response, Usage)

    async def self_test(self, *, thorough: bool) -> str:
        """Return why workloads cannot start, or "". See `SelfTest.run`."""
        return str((await self._request(messages.SelfTest(thorough)))["problem"])

    async def anonymous_bytes(self, allocation: str, epoch: int) -> int:
        """Return an attempt's memory without files, or 0 if it is not running or the node has no cgroups."""
        return int((await self._request(messages.Anonymous(allocation, epoch)))["bytes"])

    async def forget(self, allocation: str, epoch: int) -> None:
        """Delete an exited attempt's record and output, if any. Its epoch stays fenced.

        Raises:
            SandboxerRefused: The attempt has not exited.
        """
        await self._request(messages.Forget(allocation, epoch))

    async def shutdown(self, stop_workloads: bool) -> None:
        """Shut the sandboxer down.

        With `stop_workloads`, it first stops all workloads and removes its cgroups, network and socket. Otherwise only
        ``on_disconnect: stop`` workloads die with it.
        """
        await self._request(messages.Shutdown(stop_workloads), timeout_s=None)

    async def events(self) -> AsyncIterator[WorkloadEvent]:
        """Yield events in order, starting from when the connection opened. Ends by raising `SandboxerGone`."""
        while True:
            event = await self._events.get()
            if event is None:
                self._events.put_nowait(None)
                raise SandboxerGone(self._close_reason or "the sandboxer's connection ended")
            yield event

    async def close(self) -> None:
        """Disconnect. The sandboxer and its workloads keep running."""
        self._disconnect("closed by this agent")

    async def _request(
        self, request: messages.Request, *, fds: Sequence[int] = (), timeout_s: float | None = REQUEST_TIMEOUT_S
    ) -> dict[str, Any]:
        if self._close_reason is not None:
            raise SandboxerGone(self._close_reason)
        number = self._next_id
        self._next_id += 1
        message = {"id": number, **msgspec.to_builtins(request)}
        if fds:
            message["fds"] = list(fds)
        if self._clocks is not None:
            _, message["lc"], message["hlc"] = self._clocks.stamp_send()
        future: asyncio.Future[dict[str, Any]] = self._loop.create_future()
        self._pending[number] = future
        self._channel.send(message)
        try:
            async with asyncio.timeout(timeout_s):
                response = await future
        except TimeoutError:
            raise SandboxerGone(f"the sandboxer did not answer {message['op']} within {timeout_s} s") from None
        finally:
            self._pending.pop(number, None)
        if not response.get("ok"):
            raise SandboxerRefused(
                str(response.get("code")),
                str(response.get("message")),
                hint=str(response.get("hint", "")),
                retryable=bool(response.get("retryable")),
                exec_error=str(response.get("exec_error", "")),
            )
        return response

    def _on_message(self, message: dict[str, Any]) -> None:
        if self._close_reason is not None:
            return
        try:
            self._dispatch(message)
        except (msgspec.ValidationError, asyncio.QueueFull) as error:
            self._disconnect(f"receiving failed: {error!r}")

    def _dispatch(self, message: dict[str, Any]) -> None:
        self.messages_received += 1
        if self._clocks is not None and "hlc" in message:
            self._clocks.observe(*msgspec.convert((message.get("lc", 0), message["hlc"]), tuple[int, int]))
        if "ev" in message:
            event = msgspec.convert(message, WorkloadEvent)
            if self._events.qsize() >= EVENTS_MAX - 1:
                raise asyncio.QueueFull
            self._events.put_nowait(event)
            return
        future = self._pending.get(message.get("re", -1))
        if future is not None and not future.done():
            future.set_result(message)

    def _disconnect(self, reason: str) -> None:
        if self._close_reason is not None:
            return
        self._close_reason = reason
        self._channel.close()
        for future in self._pending.values():
            if not future.done():
                future.set_exception(SandboxerGone(reason))
        self._events.put_nowait(None)
