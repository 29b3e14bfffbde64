"""Start Python programs by forking a server that has already imported their modules.

The tests start hundreds of replicas and thousands of commands, and each would spend most of a second importing. A
forked program is still a process of its own, with its own environment, signals and exit code, and it is in the caller's
network namespace. Only its parent and its hash seed differ.

`multiprocessing` has a fork server too, but its children import the caller's main module again, and skip the
interpreter's normal exit.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any, BinaryIO

from agents.sandboxer.linux import syscalls
from skerry.cli.main import COMMANDS

ROOT = Path(__file__).resolve().parents[2]
REPLICA_MODULES = ("cluster.config.loader", "cluster.telemetry.log", "encodings.idna", "scheduler.server.main")
COMMAND_MODULES = ("encodings.idna", *(module for module, _, _ in COMMANDS.values()))
NETWORK_NAMESPACE = "/proc/thread-self/ns/net"
REQUEST_BYTES_MAX = 1 << 17
START_S = 60


class ForkedProcess:
    """A running program, with the parts of `asyncio.subprocess.Process` that tests use."""

    def __init__(self, pid: int, status: socket.socket) -> None:
        self.pid = pid
        self._status = status
        self._returncode: int | None = None

    @classmethod
    async def start(cls, program: str, environment: dict[str, str], log: BinaryIO) -> ForkedProcess:
        """Run the Python source `program` in the repository's root, with its output and errors going to `log`."""
        with open(os.devnull) as nothing:  # noqa: ASYNC230  this never blocks
            ours = _request(REPLICA_MODULES, program, environment, ROOT, (nothing, log, log))
        atexit.register(ours.close)
        ours.setblocking(False)
        async with asyncio.timeout(START_S):
            pid = await asyncio.get_running_loop().sock_recv(ours, 32)
        assert pid, "the fork server has exited"
        return cls(int(pid), ours)

    @property
    def returncode(self) -> int | None:
        """The exit code, the negated number of the signal that killed the process, or None while the process runs."""
        if self._returncode is None:
            with contextlib.suppress(BlockingIOError):
                self._returncode = int(self._status.recv(32))
                self._status.close()
        return self._returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> int:
        while (code := self.returncode) is None:  # noqa: ASYNC110  several tasks, or event loops, may wait
            await asyncio.sleep(0.01)
        return code


def run_skerry(
    arguments: Sequence[str], environment: Mapping[str, str], *, stdin: str | None = None, timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run ``skerry`` in the current directory, and capture its output as text.

    Its standard streams are files. A test of pipes, terminals or start-up should start a new interpreter instead.

    Raises:
        subprocess.TimeoutExpired: The command took too long, and was killed.
    """
    command = ["skerry", *map(os.fspath, arguments)]
    program = f"import sys; sys.argv = {command!r}; from skerry.__main__ import main; main()"
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(3)]
        streams[0].write(stdin or "")
        streams[0].seek(0)
        status = stack.enter_context(_request(COMMAND_MODULES, program, environment, Path.cwd(), streams))
        status.settimeout(START_S)
        pid = status.recv(32)
        assert pid, "the fork server has exited"
        status.setblocking(False)
        process = ForkedProcess(int(pid), status)
        stack.callback(process.kill)
        exited = select.poll()
        exited.register(status, select.POLLIN)
        exited.poll(timeout_s * 1000)
        code = process.returncode
        for stream in streams:
            stream.seek(0)
        stdout, stderr = streams[1].read(), streams[2].read()
    if code is None:
        raise subprocess.TimeoutExpired(command, timeout_s, stdout, stderr)
    return subprocess.CompletedProcess(command, code, stdout, stderr)


def _request(
    modules: tuple[str, ...], program: str, environment: Mapping[str, str], cwd: Path, streams: Sequence[IO[Any]]
) -> socket.socket:
    """Ask the server for `modules` to run a program. Return a socket that receives its PID, and then its exit code."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    request = json.dumps([program, dict(environment), str(cwd)]).encode()
    assert len(request) <= REQUEST_BYTES_MAX
    with theirs, open(NETWORK_NAMESPACE) as network:
        socket.send_fds(_server(modules), [request], [file.fileno() for file in (theirs, network, *streams)])
    return ours


@functools.cache
def _server(modules: tuple[str, ...]) -> socket.socket:
    """Start this process's server for `modules`. It exits when the returned socket closes."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
    with theirs:
        process = subprocess.Popen([sys.executable, "-m", __name__, *modules], stdin=theirs, cwd=ROOT, env=environment)
    atexit.register(process.wait)
    atexit.register(ours.close)
    return ours


def _serve() -> str:
    """Serve requests until the tests end. Returns only in a forked process, with the program that it is to run."""
    for name in sys.argv[1:]:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # otherwise the collection at the exit of each child would copy all pages
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the monitors
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 5)
            if not request:
                os._exit(0)
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)
    status, network, *streams = descriptors
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    if not os.path.samestat(os.fstat(network), os.stat(NETWORK_NAMESPACE)):
        syscalls.setns(network, syscalls.CLONE_NEWNET)
    os.close(network)
    _fork_and_monitor(status)
    program, environment, cwd = json.loads(request)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    return str(program)


def _fork_and_monitor(status: int) -> None:
    """Fork, and return in the child. The parent writes the child's PID to `status`, and later its exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    if pid == 0:
        os.close(status)
        return
    with contextlib.suppress(BrokenPipeError):
        os.write(status, str(pid).encode())
        os.write(status, str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])).encode())
    os._exit(0)


if __name__ == "__main__":
    exec(_serve(), {"__name__": "__main__"})
