"""Run a workload under a *monitor*, a main process that outlives the runtime's sandbox when that is checkpointed."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NoReturn

from agents.sandboxer.drivers import checkpoint, oci, process
from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.linux import rlimits, syscalls
from agents.sandboxer.linux.namespaces import GO, SyncSocket
from cluster.runtime import linux_fds

NOT_FORWARDED: Final = (signal.SIGCHLD, signal.SIGURG, signal.SIGPIPE)
"""The monitor gets SIGPIPE when a migration is aborted while it sends the checkpoint."""


class MonitoredDriver(ABC):
    """Fork an init and a monitor, which starts the sandbox, passes signals on to it, and exits with its status."""

    monitor_name: str

    def __init__(self, shared: process.SharedResources) -> None:
        self._shared = shared
        self._own_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)

    @abstractmethod
    def _write_bundle(self, config: SpawnConfig) -> None:
        """Write the bundle, in the monitor's namespaces."""

    @abstractmethod
    def _start(self, config: SpawnConfig) -> int:
        """Start the sandbox, which must become a child of the monitor, and return its PID."""

    @abstractmethod
    def _checkpointer(self, config: SpawnConfig, work_fd: int, node_fd: int) -> checkpoint.Checkpointer:
        """Return the object that saves and restores the sandbox."""

    def spawn(self, config: SpawnConfig) -> process.Child:
        """See `Driver.spawn`."""
        with contextlib.ExitStack() as pipes:  # the copiers stay outside the PID namespace, to outlive a kill
            stdout = oci.start_copier(os.dup(config.stdout), config.uid_base)
            pipes.callback(os.close, stdout)
            stderr = oci.start_copier(os.dup(config.stderr), config.uid_base)
            pipes.callback(os.close, stderr)
            env = {"HOSTNAME": config.hostname, **config.env}
            return self._fork(replace(config, env=env, stdout=stdout, stderr=stderr))

    def _fork(self, config: SpawnConfig) -> process.Child:
        gate, opener = os.pipe2(os.O_CLOEXEC)
        report, reporter = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        context = process.context_of(config).encode()
        child, parent, sync = process.Child(0, -1, 0, -1, report, opener, context), os.getpid(), SyncSocket()
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, process.SIGNALS)
        try:
            syscalls.unshare(syscalls.CLONE_NEWPID)
            child.init_pid = os.fork()
            if child.init_pid == 0:
                process.run_init(self._shared, replace(config, uid_base=0), parent, -1, sync, context=context)
            child.init_pidfd = linux_fds.pidfd_open(child.init_pid)
            child.pid = os.fork()
            if child.pid == 0:
                self._monitor(config, gate, reporter, sync)
            child.pidfd = linux_fds.pidfd_open(child.pid)
        except BaseException:
            child.abort()
            raise
        finally:
            syscalls.setns(self._own_namespace, syscalls.CLONE_NEWPID)
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            sync.close()
            os.close(gate)
            os.close(reporter)
        return child

    def _monitor(self, config: SpawnConfig, gate: int, report: int, sync: SyncSocket) -> NoReturn:
        """Run as the main process."""
        status = process.FAILED_STATUS
        try:
            work_fd = os.open(config.directory, os.O_PATH | os.O_CLOEXEC)
            node_fd = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
            self._prepare(config, (gate, report, sync.as_main(), work_fd, node_fd))
            if os.read(gate, 1):
                sync.send(GO)
                syscalls.set_name(self.monitor_name)
                os.write(report, process.EXEC_MARK)
                state = self._checkpointer(config, work_fd, node_fd)
                if not config.incoming:
                    state.sandbox = self._start(config)
                signal.pthread_sigmask(signal.SIG_BLOCK, process.SIGNALS)
                os.close(report)
                report = -1
                status = _supervise(state)
        except BaseException as error:
            os.write(report, json.dumps({"why": (str(error) or repr(error))[: oci.ERROR_LENGTH_MAX]}).encode())
        finally:
            os._exit(status)

    def _prepare(self, config: SpawnConfig, kept: Sequence[int]) -> None:
        """Enter the cgroups and namespaces, and write the bundle."""
        signal.set_wakeup_fd(-1)
        process.reset_signals()
        os.setsid()
        os.umask(0o022)
        syscalls.set_name(process.PRE_EXEC_NAME)
        syscalls.close_all_but(*kept, *config.cgroup_fds, config.stdout, config.stderr, self._shared.null_fd)
        for fd in config.cgroup_fds:
            os.write(fd, b"0")
            os.close(fd)
        syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)
        syscalls.set_oom_score(process.oom_score(config.memory_request_bytes))
        rlimits.report_lowered(config.task.ulimits, config.stderr)
        oci.enter_namespaces(config)
        self._write_bundle(config)


def _supervise(state: checkpoint.Checkpointer) -> int:
    """Forward signals until the sandbox exits, and return its status. A command killed by signal N gives 128 + N."""
    while True:
        pid, status = 0, 0
        with contextlib.suppress(ChildProcessError):
            pid, status = os.waitpid(-1, os.WNOHANG)
        if pid and pid == state.sandbox:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
        number = signal.SIGCHLD if pid else signal.sigwait(process.SIGNALS)
        if number == signal.SIGIO:
            state.serve()
        elif number not in NOT_FORWARDED and state.sandbox:
            os.kill(state.sandbox, number)
        elif number not in NOT_FORWARDED:
            return 128 + number
