"""The agent's side of the sync gate: start or adopt it, and give it the rules of faults."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import msgspec

from agents.faults.syncs.protocol import (
    CONTROL_SOCKET,
    LINE_BYTES_MAX,
    LISTENER_SOCKET,
    HeldSync,
    Request,
    Response,
    Rule,
)
from agents.sandboxer.linux import sync_filter
from agents.sandboxer.protocol import split_name
from cluster.trace_codes import NoteCode

LOG_NAME: Final = "sync-gate.log"
TIMEOUT_S: Final = 20.0
POLL_S: Final = 0.25


@functools.cache
def why_unavailable() -> str:
    """Return why this machine cannot intercept syncs, or ""."""
    with ThreadPoolExecutor(1) as pool:  # the filter ends with this thread
        try:
            os.close(pool.submit(sync_filter.install).result())
        except OSError as error:
            if error.errno == errno.EINVAL:
                return "intercepting syncs needs Linux 5.19 or later, with seccomp notification"
            if error.errno == errno.EBUSY:
                return "the agent's container uses seccomp notification itself, which cannot be nested"
            return f"seccomp notification does not work: {error}"
    return ""


class SyncGate:
    """The sync gate of the agent with this data directory. Its methods raise OSError."""

    def __init__(self, directory: Path, emit: Callable[..., object]) -> None:
        self._directory = directory.absolute()
        self._emit = emit
        self._lock = asyncio.Lock()
        self._watch: asyncio.Task[None] | None = None

    async def prepare(self, allocation: str) -> str:
        """Make sure that the gate runs until `close`, and return the path for the allocation's `Interception`."""
        await self._start()
        self._emit(
            "note",
            code=NoteCode.SYNCS_INTERCEPTED,
            text="the sync gate intercepts a workload's syncs",
            allocation=allocation,
        )
        return str(self._directory / LISTENER_SOCKET)

    async def _start(self) -> None:
        async with self._lock:
            if await self._request(Request()) is None:
                self.close()
                await asyncio.to_thread(_spawn, self._directory)
                if await self._request(Request()) is None:
                    raise OSError(f"cannot start the sync gate; see {self._directory / LOG_NAME}")

    async def put(self, fault_id: str, rule: Rule) -> Response:
        """Set or renew a fault's rule. It also covers the containers that start later."""
        await self._start()
        return await self._send(Request(fault_id, rule))

    async def remove(self, fault_id: str) -> Response:
        """Remove a fault's rule, which an earlier agent may have set."""
        return await self._send(Request(fault_id))

    async def containers(self) -> frozenset[str]:
        """See `Response.containers`."""
        return (await self._send(Request())).containers

    async def held_sync(self, fault_id: str) -> HeldSync | None:
        """See `Response.held`."""
        return (await self._send(Request())).held.get(fault_id)

    async def adopt(self) -> None:
        """Watch the gate of an earlier agent, if there is one."""
        if self._watch is None or self._watch.done():
            await self._send(Request())

    def close(self) -> None:
        """Let the gate exit once its workloads have."""
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    async def _send(self, request: Request) -> Response:
        async with self._lock:
            return await self._request(request) or Response()

    async def _request(self, request: Request) -> Response | None:
        """Return the gate's response, or None if there is no gate."""
        path = self._directory / CONTROL_SOCKET
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await self._connect()
                with contextlib.closing(writer):
                    writer.write(msgspec.json.encode(request) + b"\n")
                    response = msgspec.json.decode(await reader.readuntil(), type=Response)
        except (FileNotFoundError, ConnectionError, EOFError):
            with contextlib.suppress(FileNotFoundError):
                path.unlink()
                self._emit("note", code=NoteCode.SYNC_GATE_DIED, text="the sync gate died")
            return None
        if self._watch is None or self._watch.done():
            self._watch = asyncio.create_task(self._watch_gate())
        for failure in response.failures:
            allocation, container = split_name(failure.container)
            if failure.is_interruption:
                code, text = NoteCode.SYNC_INTERRUPTED, "a signal interrupted a sync on its way to the sync gate"
            else:
                code, text = NoteCode.SYNC_FAILED, "a sync failed with an injected I/O error"
            self._emit("note", code=code, text=text, allocation=allocation, container=container, at=failure.at_s)
        return response

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        with sync_filter.short_path(str(self._directory / CONTROL_SOCKET)) as address:
            return await asyncio.open_unix_connection(address, limit=LINE_BYTES_MAX)

    async def _watch_gate(self) -> None:
        """Keep the gate alive with an idle connection, fetch its failures, and notice its death at once."""
        with contextlib.suppress(OSError):
            reader, writer = await self._connect()
            with contextlib.closing(writer):
                while not reader.at_eof():
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(reader.read(), POLL_S)
                    await self._send(Request())
            await self._send(Request())


def _spawn(directory: Path) -> None:
    """Start a gate. Its sockets are bound here, so that requests wait in the kernel meanwhile."""
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as control,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listeners,
        (directory / LOG_NAME).open("ab") as log,
    ):
        for sock, name in ((listeners, LISTENER_SOCKET), (control, CONTROL_SOCKET)):
            (directory / name).unlink(missing_ok=True)
            os.fchmod(sock.fileno(), 0o600)  # Linux gives this mode to the file
            with sync_filter.short_path(str(directory / name)) as address:
                sock.bind(address)
        control.listen()
        fds = (control.fileno(), listeners.fileno())
        command = [sys.executable, "-P", "-m", "agents.faults.syncs.gate", *map(str, fds)]
        subprocess.run(  # noqa: S603 - our own module
            ["/bin/sh", "-c", '"$@" &', "sh", *command],  # the shell exits at once, so the gate is not our child
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=fds,
            env={"PATH": os.defpath, "PYTHONPATH": str(Path(__file__).resolve().parents[3])},
            cwd=directory,
            start_new_session=True,
            check=False,
        )
