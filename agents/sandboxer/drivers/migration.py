"""The interface of drivers that can move a workload's memory state to another node.

::

    source       running ──send──> paused ──resume──> running       (only if the migration is aborted)
    destination  spawn(incoming) ──receive──> paused ──resume──> running   (only once it is committed)

The agents carry the stream between the nodes, and verify it. The main process of a paused workload stays alive, so
leases, stops, logs and adoption work as for any other. A runtime that exits after a checkpoint therefore needs a main
process that outlives it.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NoReturn, Protocol, runtime_checkable

from agents.sandboxer.linux import syscalls

SEND: Final = "send"
RECEIVE: Final = "receive"
RESUME: Final = "resume"
ACTIONS: Final = (SEND, RECEIVE, RESUME)
ERROR_CHARS_MAX: Final = 400


@dataclass(frozen=True, slots=True)
class MigrationStep:
    """One step on a workload, which may have been adopted from an earlier sandboxer."""

    action: str
    """One of these. A workload has at most one step in progress.

    - `SEND`: write the state to `stream`. Succeed only when all of it is written and the workload cannot run again
      without a `RESUME`. After a failure or cancellation, the workload may be running or paused.
    - `RECEIVE`: read the state from `stream` into a workload spawned with `SpawnConfig.incoming`. Leave it paused.
    - `RESUME`: make the workload run, whatever became of an earlier `SEND`. It may be running already.
    """
    directory: str
    """The workload's `SpawnConfig.directory`."""
    pid: int
    """The workload's main process."""
    stream: int = -1
    """A blocking, connected Unix stream socket that carries data in one direction only. -1 for `RESUME`."""


@runtime_checkable
class Migratable(Protocol):
    """A `Driver` that supports live migration.

    If only some of its workloads do, it defines ``can_migrate(pid: int) -> bool``, which takes the main process.
    """

    @property
    def migration_method(self) -> str:
        """The name that users see, such as ``checkpoint`` or ``pre-copy``."""

    def migrate(self, step: MigrationStep) -> int:
        """Begin a step, usually with `in_helper`. The caller closes the stream. Raises OSError.

        Returns:
            A socket that yields one message: ``{"paused_ms": N}`` or ``{"why": TEXT}``. Shutting it down cancels the
            step.
        """


def in_helper(step: MigrationStep, work: Callable[[MigrationStep], float | None]) -> int:
    """Implement `Migratable.migrate` by calling `work` in a new process, where it may block.

    `work` raises OSError with a message for the user. For `SEND`, it returns for how many milliseconds the workload has
    been paused. If the step is cancelled or the sandboxer dies, the process and its process group are killed.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        if os.fork() == 0:
            try:
                _supervise(step, work, theirs)
            finally:
                os._exit(0)
        return ours.detach()


def _supervise(step: MigrationStep, work: Callable[[MigrationStep], float | None], sock: socket.socket) -> None:
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    syscalls.close_all_but(sock.fileno(), step.stream)
    syscalls.set_name("skerry-migrate")
    result, writer = os.pipe2(os.O_CLOEXEC)
    if (pid := os.fork()) == 0:
        _work(step, work, writer)
    with contextlib.suppress(OSError):
        os.setpgid(pid, pid)
    os.close(writer)
    if step.stream >= 0:
        os.close(step.stream)
    poll = select.poll()
    poll.register(result, select.POLLIN)
    poll.register(sock, select.POLLIN)
    answer = os.read(result, 8 * ERROR_CHARS_MAX) if result in dict(poll.poll()) else b'{"why": "it was cancelled"}'
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    sock.send(answer or b'{"why": "its helper was killed"}')


def _work(step: MigrationStep, work: Callable[[MigrationStep], float | None], writer: int) -> NoReturn:
    try:
        os.setpgid(0, 0)
        syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
        os.write(writer, json.dumps({"paused_ms": round(work(step) or 0)}).encode())
    except BaseException as error:
        os.write(writer, json.dumps({"why": (str(error) or repr(error))[:ERROR_CHARS_MAX]}).encode())
    finally:
        os._exit(0)
