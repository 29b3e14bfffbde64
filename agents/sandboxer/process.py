"""Fork a workload's processes, set up their sandbox between fork and exec, and exec the command.

A workload is two children of the sandboxer in a new PID namespace. *Init* (PID 1) is a tiny binary that only sleeps.
The *main* process (PID 2) runs the command. The command thus keeps the default signal handling that PID 1 lacks, the
sandboxer can wait for it directly, and killing init kills everything that it left behind. The init of an
``on_disconnect: stop`` workload dies with the sandboxer (PR_SET_PDEATHSIG).

After setup, the main process blocks until `Child.allow_exec`, as with runc's exec FIFO. User code therefore never runs
before its PIDs are recorded on the cgroup.

A rootless sandboxer needs a user namespace to create the other namespaces, but must not enter it. A helper process
enters it, forks init and main, and exits. Both are then reparented to the sandboxer, which is a subreaper.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
from dataclasses import dataclass
from typing import Final

from agents.sandboxer import birth, init_image, linux, namespaces
from agents.sandboxer.birth import EXEC_MARK, REPORT_BYTES_MAX, IsolationFeatures, SpawnConfig, SharedResources
from agents.sandboxer.meeting import SyncSocket

DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(slots=True)
class Child:
    """A forked workload that is waiting for `allow_exec`."""

    pid: int
    pidfd: int
    init_pid: int
    init_pidfd: int
    report: int
    """Pipe that yields `EXEC_MARK` and EOF if exec succeeded, or else a JSON error."""
    gate: int

    def allow_exec(self) -> None:
        """Let the main process exec the command."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self.gate, b"g")
        os.close(self.gate)
        self.gate = -1

    def abort(self) -> None:
        """Kill and reap the forked processes without running the command."""
        for fd in (self.gate, self.report):
            if fd >= 0:
                os.close(fd)
        for pid, fd in ((self.pid, self.pidfd), (self.init_pid, self.init_pidfd)):
            if pid:
                _kill_and_reap(fd)


class Spawner:
    """Fork workloads. Use one instance per sandboxer, from a single thread."""

    def __init__(self, features: IsolationFeatures) -> None:
        self._features = features
        self._helper = -1
        self._own_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        files = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._shared = SharedResources(features, null, init_image.create_init_memfd(), files)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files[1], files[1]))  # each workload needs several fds

    def spawn(self, config: SpawnConfig) -> Child:
        """Fork a workload's init and main process.

        Raises:
            OSError: The namespaces or processes could not be created. Nothing is left behind.
        """
        gate_read, gate_write = os.pipe2(os.O_CLOEXEC)
        report_read, report_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        child = Child(0, -1, 0, -1, report_read, gate_write)
        parent = os.getpid()
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, birth.SIGNALS)
        main = (gate_read, gate_write, report_write)
        try:
            if self._features.rootless:
                self._fork_in_user_namespace(config, parent, child, main)
            elif self._features.namespaces:
                linux.unshare(linux.CLONE_NEWPID)
                self._fork(config, parent, child, main)
            else:
                self._fork_main(config, parent, child, main)
            if child.init_pid:
                child.init_pidfd = os.pidfd_open(child.init_pid)
            child.pidfd = os.pidfd_open(child.pid)
        except BaseException:
            child.abort()
            raise
        finally:
            if self._features.namespaces and not self._features.rootless:
                linux.setns(self._own_namespace, linux.CLONE_NEWPID)
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            os.close(gate_read)
            os.close(report_write)
        return child

    def _fork(self, config: SpawnConfig, parent: int, child: Child, main: tuple[int, int, int]) -> None:
        """Fork init, then main, into the newly unshared PID namespace."""
        sync = SyncSocket()
        try:
            child.init_pid = os.fork()
            if child.init_pid == 0:
                birth.run_init(self._shared, config, parent, self._helper, sync)
            self._fork_main(config, parent, child, main, sync)
        finally:
            sync.close()

    def _fork_main(
        self, config: SpawnConfig, parent: int, child: Child, main: tuple[int, int, int], sync: SyncSocket | None = None
    ) -> None:
        gate_read, gate_write, report_write = main
        child.pid = os.fork()
        if child.pid == 0:
            os.close(gate_write)
            birth.run_main(self._shared, config, parent, gate_read, report_write, sync)

    def _fork_in_user_namespace(
        self, config: SpawnConfig, parent: int, child: Child, main: tuple[int, int, int]
    ) -> None:
        """Fork init and main through a helper process that enters a user namespace (rootless mode)."""
        read, write = os.pipe2(os.O_CLOEXEC)
        helper = os.fork()
        if helper == 0:
            try:
                self._helper = os.getpid()
                namespaces.enter_rootless_userns(os.geteuid(), os.getegid())
                linux.unshare(linux.CLONE_NEWPID)
                self._fork(config, parent, child, main)
                os.write(write, json.dumps({"init": child.init_pid, "pid": child.pid}).encode())
            except BaseException as error:
                if child.init_pid:
                    os.kill(child.init_pid, signal.SIGKILL)
                os.write(write, json.dumps({"why": str(error)}).encode())
            finally:
                os._exit(0)
        os.close(write)
        os.waitpid(helper, 0)
        os.set_blocking(read, False)  # its children hold the write end until they exec
        with open(read, "rb", buffering=0) as pipe:
            result = json.loads(pipe.read(REPORT_BYTES_MAX) or b'{"why": "the helper was killed"}')
        if "why" in result:
            raise OSError(f"user namespace: {result['why']}")
        child.init_pid, child.pid = result["init"], result["pid"]


def parse_exec_report(data: bytes) -> str | None:
    """Parse the full contents of the `Child.report` pipe.

    Returns:
        "" if exec succeeded, an error message if setup failed, or None if the process died without reporting.
    """
    failure = data[1:] if data.startswith(EXEC_MARK) else data
    if failure:
        try:
            return str(json.loads(failure)["why"])
        except (ValueError, KeyError, TypeError):
            return "it failed before exec"
    return "" if data else None


def workload_environment(env: dict[str, str], extra: dict[str, str]) -> dict[str, str]:
    """Build a workload's environment from the default PATH, `extra` and the job's `env`. Later ones win."""
    return {"PATH": DEFAULT_PATH, **extra, **env}


def _kill_and_reap(pidfd: int) -> None:
    if pidfd < 0:
        return
    with contextlib.suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        os.waitid(os.P_PIDFD, pidfd, os.WEXITED)
    os.close(pidfd)
