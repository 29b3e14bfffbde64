"""Run a command inside a running workload, as nsenter(1) does, for drivers whose workloads use the node's kernel.

A *monitor* process joins the workload's namespaces, forks the command and waits for it. It kills the command when the
sandboxer closes its socket or dies.

The command gets the `Context` with which the main process started. That cannot be read from the main process later,
because servers overwrite their environment and switch user. It may hold secrets, so it stays in memory: the workload's
init keeps a copy in a memfd for the next sandboxer, and the copy disappears with the workload.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import select
import signal
import socket
import stat
import sys
import termios
from collections.abc import Callable
from dataclasses import astuple, dataclass, fields
from typing import Final, NoReturn

from msgspec import structs

from agents.sandboxer.drivers.base import ExecConfig
from agents.sandboxer.linux import rlimits, syscalls
from agents.sandboxer.linux.sync_filter import Interception
from agents.sandboxer.messages import Ulimit, User
from cluster.runtime import linux_fds

CONTEXT_FD: Final = 63
"""The number of the memfd in init."""
ERROR_BYTES_MAX: Final = 512
CAUSE_CHARS_MAX: Final = 200
NAMESPACES: Final = {
    "user": syscalls.CLONE_NEWUSER,
    "pid": syscalls.CLONE_NEWPID,
    "mnt": syscalls.CLONE_NEWNS,
    "net": syscalls.CLONE_NEWNET,
    "uts": syscalls.CLONE_NEWUTS,
    "ipc": syscalls.CLONE_NEWIPC,
}


@dataclass(frozen=True, slots=True)
class Context:
    """The settings of a workload's processes that do not follow from its namespaces and cgroups."""

    env: dict[str, str]
    working_dir: str
    uid_base: int
    user: User
    capabilities: tuple[str, ...]
    oom_score: int
    address_space_bytes: int
    ulimits: tuple[Ulimit, ...] = ()
    syncs: Interception | None = None

    def encode(self) -> bytes:
        """Return the context as JSON."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        values["user"] = structs.astuple(self.user)
        return json.dumps(values, default=astuple).encode()

    @classmethod
    def decode(cls, data: bytes) -> Context:
        """Inverse of `encode`."""
        values = json.loads(data)
        uid, gid, groups = values.pop("user")
        values["ulimits"] = tuple(Ulimit(*limit) for limit in values["ulimits"])
        values["syncs"] = Interception(*values["syncs"]) if values["syncs"] else None
        return cls(user=User(uid, gid, tuple(groups)), capabilities=tuple(values.pop("capabilities")), **values)


def keep_context(context: bytes) -> None:
    """In init, just before its exec: store the context at `CONTEXT_FD`."""
    fd = linux_fds.memfd_create("skerry-context", 0)
    with open(fd, "wb", closefd=False) as file:
        file.write(context)
    if fd != CONTEXT_FD:
        os.dup2(fd, CONTEXT_FD)
        os.close(fd)


def _load_context(config: ExecConfig) -> Context:
    if config.context:
        return Context.decode(config.context)
    if config.init_pidfd < 0:
        raise OSError("its environment was lost when the sandboxer restarted, because this node has no namespaces")
    fd = syscalls.pidfd_getfd(config.init_pidfd, CONTEXT_FD)
    return Context.decode(os.pread(fd, os.fstat(fd).st_size, 0))


def start(config: ExecConfig, restrict: Callable[[Context], None]) -> int:
    """Implement `Driver.exec`. `restrict` applies the workload's limits, user and privileges to the calling process."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        if os.fork() == 0:
            try:
                signal.set_wakeup_fd(-1)
                result = _monitor(config, restrict, theirs)
            except BaseException as error:
                result = {"why": f"entering the workload: {error}"[:ERROR_BYTES_MAX]}
            try:
                theirs.send(json.dumps(result).encode())
            finally:
                os._exit(0)
        return ours.detach()


def _monitor(config: ExecConfig, restrict: Callable[[Context], None], sock: socket.socket) -> dict[str, int | str]:
    kept = (sock.fileno(), *config.stdio, *config.cgroup_fds)
    syscalls.close_all_but(*kept, config.pidfd, config.init_pidfd)
    context = _load_context(config)
    syscalls.set_name("skerry-exec")
    if context.syncs is not None:
        with contextlib.suppress(ConnectionRefusedError, FileNotFoundError):  # the agent reports a dead gate
            context.syncs.begin("command")
    syscalls.set_oom_score(context.oom_score)
    for fd in config.stdio:
        if stat.S_ISFIFO(os.fstat(fd).st_mode):  # so that any user can reopen /dev/stdout
            with contextlib.suppress(OSError):
                os.fchmod(fd, 0o666)
    flags = sum(flag for name, flag in NAMESPACES.items() if _has_own_namespace(config.pid, name))
    has_cgroup_namespace = _has_own_namespace(config.pid, "cgroup")
    sys.meta_path.clear()  # from here on, an import would load the workload's files
    if flags:
        syscalls.setns(config.pidfd, flags)
    syscalls.close_all_but(*kept)
    syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)  # the workload can see the fork, which has the sandboxer's memory
    errors, report = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    pid = os.fork()
    if pid == 0:
        _run_command(config, context, restrict, report, has_cgroup_namespace=has_cgroup_namespace)
    for fd in {*config.stdio}:
        os.close(fd)
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    poll.register(linux_fds.pidfd_open(pid), select.POLLIN)
    if any(fd == sock.fileno() for fd, _ in poll.poll()):
        for kill in (os.kill, os.killpg):
            with contextlib.suppress(ProcessLookupError):
                kill(pid, signal.SIGKILL)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with contextlib.suppress(BlockingIOError):
        return dict(json.loads(os.read(errors, select.PIPE_BUF)))
    return {"status": status if status >= 0 else 128 - status, "pid": pid}


def _has_own_namespace(pid: int, kind: str) -> bool:
    return os.readlink(f"/proc/{pid}/ns/{kind}") != os.readlink(f"/proc/self/ns/{kind}")


def _run_command(
    config: ExecConfig,
    context: Context,
    restrict: Callable[[Context], None],
    report: int,
    *,
    has_cgroup_namespace: bool,
) -> NoReturn:
    step, has_entered = "entering the workload", False
    try:
        os.setsid()
        os.umask(0o022)
        for fd in config.cgroup_fds:
            os.write(fd, b"0")
        if has_cgroup_namespace:  # an equal one: from inside the workload's, older kernels would refuse the move above
            syscalls.unshare(syscalls.CLONE_NEWCGROUP)
        for number, fd in enumerate(config.stdio):
            os.dup2(fd, number)
        syscalls.close_all_but(report)
        if config.tty:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        restrict(context)
        syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)
        syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
        step = f"entering {context.working_dir[:200]!r}"
        os.chdir(context.working_dir)
        has_entered = True
        step = f"executing {config.argv[0][:200]!r}"
        env = {"TERM": "xterm", **context.env} if config.tty else context.env
        rlimits.apply(context.ulimits)
        os.execvpe(config.argv[0], config.argv, {**env, **config.env})  # noqa: S606
    except BaseException as error:
        cause = str(getattr(error, "strerror", None) or error)[:CAUSE_CHARS_MAX]
        failure = {"why": f"{step}: {cause}"[:ERROR_BYTES_MAX], "exec_error": cause if has_entered else ""}
        os.write(report, json.dumps(failure).encode())
    finally:
        os._exit(1)
