"""Start Python programs by forking a server that has already imported the replica.

The tests start hundreds of replicas, and each would spend most of a second importing. A forked program is still a
process of its own, with its own environment, signals and exit code. Only its parent and its hash seed differ.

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
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import BinaryIO

ROOT = Path(__file__).resolve().parents[2]
PRELOADED = ("cluster.config.loader", "cluster.telemetry.log", "encodings.idna", "scheduler.server.main")
REQUEST_BYTES_MAX = 1 << 17


class ForkedProcess:
    """A running program, with the parts of `asyncio.subprocess.Process` that tests use."""

    def __init__(self, pid: int, status: socket.socket) -> None:
        self.pid = pid
        self._status = status
        self._returncode: int | None = None

    @classmethod
    async def start(cls, program: str, environment: dict[str, str], log: BinaryIO) -> ForkedProcess:
        """Run the Python source `program` in the repository's root, with its output and errors going to `log`."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(_server(), [json.dumps([program, environment]).encode()], [theirs.fileno(), log.fileno()])
        atexit.register(ours.close)
        ours.setblocking(False)
        async with asyncio.timeout(60):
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


@functools.cache
def _server() -> socket.socket:
    """Start this process's server. It exits when the returned socket closes."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {key: value for key, value in os.environ.items() if not key.startswith("SKERRY_")}
    with theirs:
        process = subprocess.Popen([sys.executable, "-m", __name__], stdin=theirs, cwd=ROOT, env=environment)
    atexit.register(process.wait)
    atexit.register(ours.close)
    return ours


def _serve() -> str:
    """Serve requests until the tests end. Returns only in a forked process, with the program that it is to run."""
    for name in PRELOADED:
        importlib.import_module(name)
    gc.collect()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the monitors
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 2)
            if not request:
                os._exit(0)
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)
    status, log = descriptors
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    _fork_and_monitor(status)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    program, environment = json.loads(request)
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
