"""The ``gvisor`` driver: run a container image under gVisor's kernel, with runsc.

A workload has the same init as with the process driver. Its main process is a *monitor*, which

1. joins the cgroups, enters private mount and network namespaces, and writes the same bundle as the oci driver,
2. waits for `Child.allow_exec`, and runs ``runsc create`` and ``runsc start``,
3. passes signals on to the sandbox, and exits with its status. It also saves and restores it: see `checkpoint`.

Everything that runsc starts is in init's PID namespace and in the workload's cgroups, so gVisor's own memory counts
against the limit. runsc's state is on the bundle's tmpfs, where `enter_monitor` finds it, also after an adoption.
gVisor's network stack takes over the address of the workload's veth interface.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.drivers import bundle, checkpoint, migration, monitor, oci, process
from agents.sandboxer.drivers.base import ExecConfig, SpawnConfig
from agents.sandboxer.drivers.probing import Host
from agents.sandboxer.drivers.runtime_spec import RuntimeConfig
from agents.sandboxer.linux import syscalls
from cluster.runtime import linux_fds

SMOKE_TIMEOUT_S: Final = 30.0
START_TIMEOUT_S: Final = 25
KILL_TIMEOUT_S: Final = 10
CAUSE_CHARS_MAX: Final = 64
CONTAINER_ID: Final = "workload"
FLAGS: Final = ("--root", f"{bundle.DIRECTORY}/state", "--ignore-cgroups", "--network=sandbox")
"""The platform is runsc's default, ptrace or systrap, which needs no virtualization."""


class GvisorDriver(monitor.MonitoredDriver):
    """Run workloads from images in gVisor. `runsc` is the path of the runtime."""

    migration_method = "checkpoint"
    monitor_name = "skerry-gvisor"

    def __init__(self, runsc: str, shared: process.SharedResources) -> None:
        super().__init__(shared)
        self._runsc = runsc

    def cgroup_limits(self, limits: Limits) -> Limits:
        """Leave room for gVisor's own threads."""
        return replace(limits, pids=limits.pids and limits.pids + 96)

    def spawn(self, config: SpawnConfig) -> process.Child:
        """See `Driver.spawn`."""
        if not config.own_network:
            raise OSError("the gvisor driver cannot use the host network, and this node has no bridge network")
        return super().spawn(config)

    def _checkpointer(self, config: SpawnConfig, work_fd: int, node_fd: int) -> checkpoint.Checkpointer:
        return checkpoint.Checkpointer(config, work_fd, node_fd, self._runsc, self.run)

    def _write_bundle(self, config: SpawnConfig) -> None:
        binds = bundle.prepare(config, bind_all=True)
        if config.layer:
            _keep_tmp_on_disk()
        if config.read_only_root:  # runsc would try to clear nodev, which its user namespace may not
            syscalls.mount_read_only(bundle.ROOTFS, recursive=False)
        _hide_global_sysctls()
        bundle.write_config(_runtime_config(config, binds))

    def _start(self, config: SpawnConfig) -> int:
        stdio = config.stdout, config.stderr
        pid_file = f"{bundle.DIRECTORY}/pid"
        flags = ["--overlay2=none"] if config.layer else []  # newer versions would discard the writes to the root
        self.run("create", "--bundle", bundle.DIRECTORY, "--pid-file", pid_file, stdio=stdio, flags=flags)
        self.run("start")
        with open(pid_file, "rb") as file:
            return int(file.read())

    def run(
        self,
        command: str,
        *options: str,
        stdio: Sequence[int] | None = None,
        timeout_s: float = START_TIMEOUT_S,
        flags: Sequence[str] = (),
    ) -> None:
        """Run a runsc command on the workload, inside the monitor's namespaces. Raises OSError with runsc's error."""
        stdout, stderr = stdio or (subprocess.DEVNULL, subprocess.DEVNULL)
        log = f"{bundle.DIRECTORY}/{command}.log"
        try:
            status = subprocess.call(  # noqa: S603
                [self._runsc, *FLAGS, *flags, "--log", log, command, *options, CONTAINER_ID],
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                env={},
                timeout=timeout_s,
                preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ()),
            )
        except subprocess.TimeoutExpired:
            raise OSError(f"runsc {command} took more than {timeout_s:.0f} s") from None
        if status:
            raise OSError(_last_error(log) or f"runsc {command} exited with status {status}; see the logs")

    def migrate(self, step: migration.MigrationStep) -> int:
        """See `Migratable.migrate`."""
        return migration.in_helper(step, checkpoint.request)

    def exec(self, config: ExecConfig) -> int:
        """See `Driver.exec`. It runs ``runsc exec``, because the command must run on gVisor's kernel."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs:
            if os.fork() == 0:
                result: dict[str, int | str]
                try:
                    signal.set_wakeup_fd(-1)
                    process.reset_signals()
                    syscalls.close_all_but(theirs.fileno(), config.pidfd, *config.stdio)
                    syscalls.set_name("skerry-exec")
                    enter_monitor(config.pidfd)
                    result = {"status": self._exec(config, theirs)}
                except BaseException as error:
                    result = {"why": str(error)[: oci.ERROR_LENGTH_MAX], "exec_error": _exec_error(str(error))}
                try:
                    theirs.send(json.dumps(result).encode())
                finally:
                    os._exit(0)
            return ours.detach()

    def _exec(self, config: ExecConfig, sock: socket.socket) -> int:
        """Run the command until it exits or `sock` is shut down, and return its status. Raises OSError."""
        with open(f"{bundle.DIRECTORY}/config.json", "rb") as file:
            described = json.load(file)["process"] | {"args": config.argv, "terminal": config.tty}
        if config.tty and not any(variable.startswith("TERM=") for variable in described["env"]):
            described["env"].append("TERM=xterm")
        inherited = [variable for variable in described["env"] if variable.partition("=")[0] not in config.env]
        described["env"] = [*inherited, *(f"{name}={value}" for name, value in config.env.items())]
        paths = spec, pid_file, log = [f"{bundle.DIRECTORY}/exec{os.getpid()}.{end}" for end in ("json", "pid", "log")]
        with open(spec, "w", encoding="utf-8") as text:
            json.dump(described, text)
        try:
            options = ("--log", log, "exec", "--process", spec, "--internal-pid-file", pid_file, CONTAINER_ID)
            stdin, stdout, stderr = config.stdio
            runsc = subprocess.Popen([self._runsc, *FLAGS, *options], stdin=stdin, stdout=stdout, stderr=stderr, env={})  # noqa: S603
            for fd in {*config.stdio}:
                os.close(fd)
            exited = linux_fds.pidfd_open(runsc.pid)
            if exited not in select.select([exited, sock.fileno()], [], [])[0]:
                self._cancel(pid_file, exited)
                runsc.kill()
            status = runsc.wait()
            if not os.path.exists(pid_file):
                raise OSError(_last_error(log) or f"runsc exec exited with status {status}")
            return status if status >= 0 else 128 - status
        finally:
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)

    def _cancel(self, pid_file: str, exited: int) -> None:
        """Kill a command of `_exec`, once runsc has started it."""
        for _ in range(100 * KILL_TIMEOUT_S):
            with contextlib.suppress(FileNotFoundError), open(pid_file, encoding="ascii") as file:
                if pid := file.read():
                    command = [self._runsc, *FLAGS, "kill", "--pid", pid, CONTAINER_ID, "KILL"]
                    subprocess.call(command, stderr=subprocess.DEVNULL, env={}, timeout=KILL_TIMEOUT_S)  # noqa: S603
                    return
            if select.select([exited], [], [], 0.01)[0]:
                return


def enter_monitor(pidfd: int) -> None:
    """Join the namespaces of a workload's monitor, so that this process's runsc commands find the sandbox."""
    syscalls.setns(pidfd, syscalls.CLONE_NEWNS | syscalls.CLONE_NEWNET | syscalls.CLONE_NEWPID)


def _keep_tmp_on_disk() -> None:
    """Put a file into the container's /tmp, because runsc mounts a tmpfs over an empty one."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        root = os.open(bundle.ROOTFS, os.O_PATH | os.O_CLOEXEC)
        stack.callback(os.close, root)
        directory = syscalls.open_path(root, "tmp", syscalls.RESOLVE_IN_ROOT)
        stack.callback(os.close, directory)
        os.mknod(".keep", dir_fd=directory)


def _hide_global_sysctls() -> None:
    """Keep runsc from mistaking the workload's network namespace for the node's, which it refuses to take over.

    Older versions look for ``rmem_default``, which newer kernels show in every namespace. runsc may mount /proc in its
    user namespaces only while one is fully visible, hence the second mount.
    """
    flags = syscalls.MS_NOSUID | syscalls.MS_NODEV | syscalls.MS_NOEXEC
    os.mkdir(f"{bundle.DIRECTORY}/proc")
    syscalls.mount("proc", f"{bundle.DIRECTORY}/proc", "proc", flags)
    syscalls.mount("none", "/proc/sys/net/core", "tmpfs", flags)


def _runtime_config(config: SpawnConfig, binds: list[tuple[str, str]]) -> RuntimeConfig:
    """Adapt the oci driver's configuration. gVisor has its own /proc, /sys and /dev, and its own seccomp filter."""
    described = bundle.runtime_config(replace(config, read_only_root=False), 0, binds)
    read_only = [mount.target for mount in config.mounts if mount.read_only]
    described["mounts"] = [
        {"destination": target, "type": "bind", "source": path, "options": ["rbind", *["ro"] * (target in read_only)]}
        for path, target in binds
    ]
    described["linux"] = {
        "namespaces": [{"type": "user"}, {"type": "network", "path": f"/proc/{os.getpid()}/ns/net"}],
        "uidMappings": described["linux"]["uidMappings"],
        "gidMappings": described["linux"]["gidMappings"],
    }
    return described


def _last_error(log: str) -> str:
    with contextlib.suppress(OSError, ValueError, IndexError, KeyError), open(log, "rb") as file:
        return str(json.loads(file.readlines()[-1])["msg"])
    return ""


def _exec_error(message: str) -> str:
    """Return only the cause if runsc could not execute a command, or else "". Its message quotes the arguments."""
    return message.rpartition(": ")[2][:CAUSE_CHARS_MAX] if message.startswith("executing ") else ""


def create(host: Host) -> GvisorDriver:
    """See `probing.MODULES`."""
    host.require_isolation()
    return GvisorDriver(host.require("runsc", "runsc"), host.shared)
