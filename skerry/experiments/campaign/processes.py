"""Run each task in a process of its own, forked from a server that has already imported Skerry.

Importing takes half as long as a simulated seed, so a new interpreter for each would waste a third of the CPU. The
fork server of `multiprocessing` does not work here: a Dask worker is a daemon process, which may not use it.

A task's process has one socket. It reads the task, and writes the `Response`. If the other end is shut down in between,
because the task is no longer wanted or its caller has died, the kernel sends the process SIGIO.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from importlib import metadata
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import Struct

from cluster.errors import SkerryError
from skerry.errors import RunAborted
from skerry.startup import PACKAGES

POLL_S: Final = 0.2
START_TIMEOUT_S: Final = 120.0

Files = dict[str, tuple[int, bytes]]
"""The permissions and the content of each file, by its relative path."""


class Task(Protocol):
    """One trial, as data that can be pickled."""

    @property
    def directory(self) -> Path | None:
        """The new directory that it fills, if any."""

    @property
    def needs_other_hash_seed(self) -> bool:
        """Whether its process must order sets differently from those of the other tasks."""

    def run(self) -> Any:
        """Return the result. Raise Stopped if a signal may have affected it."""

    def run_under(self, root: Path) -> Any:
        """Run on another machine, on which the user's files and `directory` have the prefix `root`."""


class Stopped(Exception):
    """A signal has ended a task. `result` is what it had by then, or None."""

    def __init__(self, result: Any) -> None:
        self.result = result


class Failure(Struct, frozen=True):
    """The fields of a `SkerryError`, whose subclasses cannot all be pickled."""

    message: str
    hint: str
    code: str
    outcome: str

    def as_error(self) -> RunAborted:
        """Return an error with the same text and exit code."""
        return RunAborted(self.message, hint=self.hint, code=self.code, outcome=self.outcome)


class Response(Struct, frozen=True):
    """How a task ended.

    Attributes:
        lost: Why it did not run to its end, or "". A `result` is then only partial.
        traceback: That of an unexpected exception.
        files: The content of its directory, if it ran on another machine.
    """

    result: Any = None
    lost: str = ""
    failure: Failure | None = None
    traceback: str = ""
    files: Files = {}


def respond(run: Callable[[], Any]) -> Response:
    """Call a function, and describe how it ended."""
    try:
        return Response(run())
    except Stopped as stopped:
        return Response(stopped.result, lost="its process got a signal")
    except SkerryError as error:
        return Response(failure=Failure(error.message, error.hint, error.code, error.outcome))
    except Exception:
        return Response(traceback=traceback.format_exc())


def installed_version() -> str:
    """Describe all that decides what a seed does. Development builds share a version number, so it has a digest."""
    root, digest = Path(__file__).resolve().parents[3], hashlib.sha256()
    for package in ("skerry", *PACKAGES):
        for file in sorted((root / package).rglob("*.py")):
            if not file.is_relative_to(root / "skerry" / "share"):  # only a wheel has the examples there
                digest.update(file.read_bytes())
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    skerry = f"{metadata.version('skerry')}+{digest.hexdigest()[:12]}"
    return f"Skerry {skerry} with Python {python} and aiohttp {metadata.version('aiohttp')}"


own_version: Final = functools.cache(installed_version)


class ForkServers:
    """Starts a server for each hash seed when it is first needed. Several threads may call `run` at once.

    Args:
        version: The `installed_version` that the tasks need.
    """

    def __init__(self, version: str) -> None:
        self._version = version
        self._lock = threading.Lock()
        self._servers: dict[bool, tuple[subprocess.Popen[bytes], socket.socket]] = {}

    def run(self, request: Callable[[], Response], should_stop: Callable[[], bool], *, other_hash_seed: bool) -> bytes:
        """Run a function in a new process, and return its pickled result."""
        ours, theirs = socket.socketpair()
        try:
            with ours, theirs, Connection(os.dup(ours.fileno())) as connection:
                socket.send_fds(self._server(other_hash_seed), [b"."], [theirs.fileno()])
                theirs.close()
                with ours.makefile("wb") as stream:  # unlike `dumps`, this makes no copy of a large image
                    pickle.dump(request, stream)
                while not connection.poll(POLL_S):
                    if should_stop():
                        ours.shutdown(socket.SHUT_WR)
                        break
                return connection.recv_bytes()
        except RunAborted as error:
            return pickle.dumps(Response(failure=Failure(error.message, error.hint, error.code, error.outcome)))
        except (OSError, EOFError):
            return pickle.dumps(Response(lost="its process died"))

    def close(self) -> None:
        """End the servers. A task that still runs is not affected."""
        for process, control in self._servers.values():
            control.close()
            process.kill()
            process.wait()

    def _server(self, other_hash_seed: bool) -> socket.socket:
        with self._lock:
            process, control = self._servers.get(other_hash_seed, (None, None))
            if process is None or control is None or process.poll() is not None:
                if control is not None:
                    control.close()
                process, control = self._servers[other_hash_seed] = self._start(other_hash_seed)
            return control

    def _start(self, other_hash_seed: bool) -> tuple[subprocess.Popen[bytes], socket.socket]:
        environment = dict(os.environ)
        if other_hash_seed:
            environment["PYTHONHASHSEED"] = "4243" if os.environ.get("PYTHONHASHSEED") == "4242" else "4242"
        control, theirs = socket.socketpair()
        with theirs:
            # In its own session, Ctrl-C reaches a task only through its caller, which then knows why it has stopped.
            command = [sys.executable, "-P", "-m", __package__]
            process = subprocess.Popen(  # noqa: S603
                command, stdin=theirs.fileno(), stdout=2, env=environment, start_new_session=True
            )
        is_ready, _, _ = select.select([control], [], [], START_TIMEOUT_S)
        version = control.recv(1000).decode() if is_ready else ""
        if version == self._version:
            return process, control
        control.close()
        process.kill()
        process.wait()
        if not version:
            raise RunAborted("the process that starts the trials did not start", hint="see its standard error")
        raise RunAborted(f"{self._version} has been replaced by {version}", hint="start the campaign again")


def serve() -> None:
    """Fork a process for each socket that arrives on standard input, until that is closed."""
    control = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps the children
    with contextlib.suppress(ConnectionError):  # the caller has died
        control.sendall(installed_version().encode())
        while descriptors := socket.recv_fds(control, 1, 1)[1]:
            if os.fork() == 0:
                try:
                    control.close()
                    _run_request(descriptors[0])
                finally:
                    os._exit(0)
            os.close(descriptors[0])


def _run_request(descriptor: int) -> None:
    for number in (signal.SIGCHLD, signal.SIGINT, signal.SIGIO):
        signal.signal(number, signal.SIG_DFL)
    os.set_inheritable(descriptor, False)
    connection = Connection(descriptor)
    with open(descriptor, "rb", closefd=False) as stream:
        function = pickle.load(stream)  # noqa: S301  from the process that started the server
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_ASYNC)
    if connection.poll():  # it was stopped before that could raise a signal
        return
    response = function()
    fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)  # a long write would raise the signal too
    connection.send(response)
