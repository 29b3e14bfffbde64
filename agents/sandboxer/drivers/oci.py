"""The ``oci`` driver: run a container image with runc.

The sandboxer forks a short-lived *launcher*, so that it never waits for runc itself. The launcher

1. starts the same init as the process driver, in new user and PID namespaces,
2. enters private mount and network namespaces, and writes the bundle,
3. runs ``runc create``, which joins init's namespaces, and moves the container into the sandboxer's cgroups,
4. reports the PIDs, waits for `Container.allow_exec`, runs ``runc start`` and exits.

Init and the container's process are then children of the sandboxer, which is a subreaper, and are supervised like any
other workload. No runc process or state remains. If the launcher ends early, init exits and takes the container along.

Output goes through pipes, because images reopen ``/dev/stdout``, which would truncate a file or be denied to another
user. A ``cat`` per stream appends to the output file, and outlives the sandboxer.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import resource
import signal
import subprocess
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from msgspec import structs

from agents.sandboxer.drivers import bundle, enter, process
from agents.sandboxer.drivers.base import ExecConfig, SpawnConfig
from agents.sandboxer.drivers.probing import Host
from agents.sandboxer.linux import cgroup_view, identity, network, rlimits, syscalls
from agents.sandboxer.linux.namespaces import GO, SyncSocket
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.uids import BLOCK_SIZE
from agents.sandboxer.messages import ROOT
from cluster.runtime import linux_fds

RUNC_TIMEOUT_S: Final = 30
RUNC_DATA_BYTES_MAX: Final = 256 << 20
"""runc runs outside the workload's cgroups, and reads lines of any length from the image's /etc/group."""
ERROR_LENGTH_MAX: Final = 600
PASSWD_BYTES_MAX: Final = 1 << 20
_CONTAINER_ID: Final = "workload"
_COPY: Final = "until cat; do sleep 1; done"
"""If the disk is full, output is dropped. Exiting would kill the workload with SIGPIPE."""


@dataclass(slots=True)
class Container:
    """A container that the launcher is creating, or that waits for `allow_exec`. See `base.Child`."""

    launcher_pidfd: int
    creating: int
    gate: int
    report: int
    context: bytes
    pid: int = 0
    pidfd: int = -1
    init_pid: int = 0
    init_pidfd: int = -1

    def finish_creation(self) -> None:
        """Read the PIDs from the launcher, or raise its error as OSError."""
        created = os.read(self.creating, process.REPORT_BYTES_MAX)
        if not created:
            raise OSError(self.failure() or "the launcher of runc was killed")
        self._close("creating")
        self.init_pid, self.pid = json.loads(created)
        self.init_pidfd = linux_fds.pidfd_open(self.init_pid)
        self.pidfd = linux_fds.pidfd_open(self.pid)

    def failure(self) -> str | None:
        """Consume the launcher's report, and return the error in it, if any."""
        with contextlib.suppress(BlockingIOError):
            return process.parse_exec_report(os.read(self.report, process.REPORT_BYTES_MAX))
        return None

    def allow_exec(self) -> None:
        """Let the launcher start the container."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self.gate, GO)
        self._close("gate", "launcher_pidfd")

    def abort(self) -> None:
        """Kill the launcher, and thereby everything that it created."""
        for pidfd in (self.launcher_pidfd, self.init_pidfd):
            if pidfd >= 0:
                syscalls.LINUX.signal(pidfd, signal.SIGKILL)
        self._close("launcher_pidfd", "creating", "gate", "report", "pidfd", "init_pidfd")

    def _close(self, *names: str) -> None:
        for name in names:
            if getattr(self, name) >= 0:
                os.close(getattr(self, name))
                setattr(self, name, -1)


class OciDriver:
    """Run workloads from images. `runc` is the path of the runtime."""

    def __init__(self, runc: str, shared: process.SharedResources) -> None:
        self._runc = runc
        self._shared = shared

    def spawn(self, config: SpawnConfig) -> Container:
        """See `Driver.spawn`."""
        config = replace(
            config,
            task=structs.replace(config.task, working_dir=config.task.working_dir or "/"),
            env={"HOSTNAME": config.hostname, **config.env},
        )
        context = process.context_of(config).encode()
        parent = os.getpid()
        with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
            creating, created = _pipe(ours, theirs)
            gate, opener = _pipe(theirs, ours)
            report, reporter = _pipe(ours, theirs)
            os.set_blocking(report, False)
            pid = os.fork()
            if pid == 0:
                self._launch(config, context, parent, (created, gate, reporter))
            container = Container(linux_fds.pidfd_open(pid), creating, opener, report, context)
            ours.pop_all()
        return container

    def exec(self, config: ExecConfig) -> int:
        """See `Driver.exec`. Unlike ``runc exec``, this needs no stored state and starts no further program."""
        if not is_monitor(config.pid):
            return enter.start(config, self._restrict)
        pid, pidfd = _container_of(config.pid)
        try:
            return enter.start(replace(config, pid=pid, pidfd=pidfd), self._restrict)
        finally:
            os.close(pidfd)

    def _restrict(self, context: enter.Context) -> None:
        process.restrict(self._shared, context)
        if "HOME" not in context.env:
            context.env["HOME"] = _home_directory(context.user.uid)

    def _launch(self, config: SpawnConfig, context: bytes, parent: int, pipes: tuple[int, int, int]) -> NoReturn:
        """Run as the launcher, whose steps the module docstring lists.

        It writes the PIDs to the pipe `created`, waits on `gate`, and writes an error to `report`.
        """
        created, gate, report = pipes
        shared = self._shared
        try:
            process.reset_signals()
            os.setsid()
            os.umask(0o022)
            syscalls.set_name("skerry-runc")
            kept = (config.stdout, config.stderr, config.pod_pidfd, shared.null_fd, shared.init_fd)
            syscalls.close_all_but(*pipes, *config.cgroup_fds, *kept)
            init_pid, sync = self._start_init(config, context, parent)
            pid = self._create(config, init_pid)
            for fd in config.cgroup_fds:  # only now, so that runc itself does not count against the limits
                os.write(fd, b"%d" % pid)
            if config.task.realtime:
                syscalls.reserve_cpu(pid, config.task.realtime)
            os.write(created, json.dumps([init_pid, pid]).encode())
            if os.read(gate, len(GO)) == GO:
                sync.send(GO)
                os.write(report, process.EXEC_MARK)
                self.run("start", stdout=shared.null_fd, stderr=shared.null_fd)
        except BaseException as error:
            os.write(report, json.dumps({"why": (str(error) or repr(error))[:ERROR_LENGTH_MAX]}).encode())
        finally:
            os._exit(0)

    def _create(self, config: SpawnConfig, init_pid: int) -> int:
        """Write the bundle and run ``runc create``. Return the PID of the container, which has not started yet."""
        stdout, stderr = (start_copier(fd, config.uid_base) for fd in (config.stdout, config.stderr))
        rlimits.report_lowered(config.task.ulimits, stderr)
        if config.syncs is not None:  # inherited, because runc 1.1 cannot make a notification uninterruptible
            config.syncs.begin("runtime")
        cgroups = cgroup_view.directories(config.cgroup_fds)
        cgroup_view.make_readable(cgroups)
        config = process.join_pod(config)
        enter_namespaces(config)
        bundle.write(config, init_pid, cgroups)
        process.set_rlimits(self._shared, address_space_bytes=0)
        syscalls.set_oom_score(process.oom_score(config.memory_request_bytes))
        pid_file = f"{bundle.DIRECTORY}/pid"
        options = ("--bundle", bundle.DIRECTORY, "--pid-file", pid_file, "--no-new-keyring")
        self.run("create", *options, stdout=stdout, stderr=stderr)
        os.close(stdout)
        os.close(stderr)
        with open(pid_file, "rb") as file:
            pid = int(file.read())
        try:
            if all(limit.name != "data" for limit in config.task.ulimits):  # undo `_limit_runc`
                resource.prlimit(pid, resource.RLIMIT_DATA, resource.getrlimit(resource.RLIMIT_DATA))
            _redirect_init_fds(pid)
        except (ProcessLookupError, FileNotFoundError):  # runc create does not notice that its child has died
            raise OSError("runc crashed, perhaps because the image's /etc/group is huge; see the logs") from None
        return pid

    def _start_init(self, config: SpawnConfig, context: bytes, parent: int) -> tuple[int, SyncSocket]:
        """Start init through a helper. Its user namespace must own the PID namespace, or runc cannot mount /proc."""
        sync = SyncSocket()
        helper = os.fork()
        if helper == 0:
            try:
                sync.as_init()
                helper = os.getpid()
                syscalls.unshare(syscalls.CLONE_NEWUSER | syscalls.CLONE_NEWPID)
                if init_pid := os.fork():
                    sync.send(b"%d" % init_pid)
                elif sync.receive():  # init waits here until the launcher has mapped its IDs
                    identity.become(ROOT, ())
                    process.run_init(self._shared, replace(config, uid_base=0), parent, helper, sync, context=context)
            except OSError as error:
                sync.send(str(error).encode())
            finally:
                os._exit(0)
        sync.as_main()
        os.waitpid(helper, 0)
        answer = sync.receive().decode()
        if not answer.isdecimal():
            raise OSError(f"creating its namespaces: {answer}")
        for kind in ("uid", "gid"):
            syscalls.write_kernel_file(f"/proc/{answer}/{kind}_map", f"0 {config.uid_base} {BLOCK_SIZE}")
        sync.send(b"mapped")
        return int(answer), sync

    def run(self, command: str, *options: str, stdout: int, stderr: int) -> None:
        """Run runc, and raise its last error as OSError. ``--rootless`` makes it accept read-only cgroups."""
        log = f"{bundle.DIRECTORY}/{command}.log"
        common = ("--root", f"{bundle.DIRECTORY}/state", "--rootless=true", "--log", log, "--log-format", "json")
        signal.alarm(RUNC_TIMEOUT_S)  # kills the launcher, even if no sandboxer is left to do so
        status = subprocess.call(  # noqa: S603
            [self._runc, *common, command, *options, _CONTAINER_ID],
            stdin=self._shared.null_fd,
            stdout=stdout,
            stderr=stderr,
            env={},
            preexec_fn=_limit_runc,
        )
        signal.alarm(0)
        if status:
            with contextlib.suppress(FileNotFoundError, ValueError, IndexError), open(log, "rb") as file:
                raise OSError(json.loads(file.readlines()[-1])["msg"])
            raise OSError(f"runc {command} exited with status {status}")


def is_monitor(pid: int) -> bool:
    """Return whether a main process is a monitor (see `criu`). A container is never in the node's user namespace."""
    try:
        return os.readlink(f"/proc/{pid}/ns/user") == os.readlink("/proc/self/ns/user")
    except OSError:
        return False


def _container_of(monitor: int) -> tuple[int, int]:
    """Return the PID and a pidfd of the container below a monitor. Raises OSError."""
    with open(f"/proc/{monitor}/task/{monitor}/children", "rb") as file:
        children = [int(child) for child in file.read().split()]
    for pid in children:
        pidfd = linux_fds.pidfd_open(pid)
        stat = syscalls.process_stat(pid)
        if stat is not None and stat.parent == monitor and not stat.zombie and not is_monitor(pid):
            return pid, pidfd
        os.close(pidfd)
    raise OSError("it is paused for a migration")


def _limit_runc() -> None:
    syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
    hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
    soft = RUNC_DATA_BYTES_MAX if hard == resource.RLIM_INFINITY else min(hard, RUNC_DATA_BYTES_MAX)
    resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def _redirect_init_fds(pid: int) -> None:
    """Show the descriptors of a created container's process as ``/proc/1/fd``, where images expect its output."""
    with open(f"/proc/{pid}/status", "rb") as file:
        inner = next(int(line.split()[-1]) for line in file if line.startswith(b"NSpid:"))
    ours, theirs = (os.open(f"/proc/{owner}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC) for owner in ("self", pid))
    syscalls.setns(theirs, syscalls.CLONE_NEWNS)
    try:
        with contextlib.suppress(OSError):  # most images do without it
            syscalls.mount(f"/proc/{inner}/fd", "/proc/1/fd", None, syscalls.MS_BIND)
    finally:
        syscalls.setns(ours, syscalls.CLONE_NEWNS)


def _pipe(reader: contextlib.ExitStack, writer: contextlib.ExitStack) -> tuple[int, int]:
    read, write = os.pipe2(os.O_CLOEXEC)
    reader.callback(os.close, read)
    writer.callback(os.close, write)
    return read, write


def start_copier(file: int, owner: int) -> int:
    """Return a pipe whose contents are appended to `file`. The file stays locked until all of it has been written."""
    read, write = os.pipe2(os.O_CLOEXEC)
    os.fchown(write, owner, owner)
    os.fchmod(write, 0o666)
    fcntl.flock(file, fcntl.LOCK_SH)
    stdio = [
        (os.POSIX_SPAWN_DUP2, read, 0),
        (os.POSIX_SPAWN_DUP2, file, 1),
        (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
    ]
    command = ["sh", "-c", _COPY, "skerry-output"]
    environment = {"PATH": process.DEFAULT_PATH}
    try:
        os.posix_spawn("/bin/sh", command, environment, file_actions=stdio, setsid=True)
    except NotImplementedError:  # a portable build of Python; a process group also keeps the sandboxer's signals away
        os.posix_spawn("/bin/sh", command, environment, file_actions=stdio, setpgroup=0)
    os.close(read)
    os.close(file)
    return write


def enter_namespaces(config: SpawnConfig) -> None:
    """Enter the namespaces that runc inherits.

    The network namespace belongs to the node's user namespace, so NET_RAW does not let a workload forge packets. The
    read-only /sys also keeps runc from creating cgroups.
    """
    creates_network = config.own_network and config.pod_pidfd < 0
    host_netlink = Netlink() if config.veth and creates_network else None
    syscalls.unshare(syscalls.CLONE_NEWNS | (syscalls.CLONE_NEWNET if creates_network else 0))
    syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_PRIVATE)
    # A user namespace may mount /proc only where one is fully visible, which it is not inside a container.
    syscalls.mount("proc", "/proc", "proc", syscalls.MS_NOSUID | syscalls.MS_NODEV | syscalls.MS_NOEXEC)
    syscalls.mount_read_only("/sys")
    if creates_network:
        network.configure_namespace(config.veth, host_netlink)
        groups = f"{config.uid_base} {config.uid_base + BLOCK_SIZE - 1}"
        syscalls.write_kernel_file("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
        syscalls.write_kernel_file("/proc/sys/net/ipv4/ping_group_range", groups)


def _home_directory(uid: int) -> str:
    """Return the home directory of `uid` in the image's /etc/passwd, as runc does for the main process."""
    with contextlib.suppress(OSError), open("/etc/passwd", "rb") as file:
        for line in os.fsdecode(file.read(PASSWD_BYTES_MAX)).splitlines():
            match line.split(":"):
                case [_, _, number, _, _, home, *_] if number == str(uid):
                    return home
    return "/"


def create(host: Host) -> OciDriver:
    """See `probing.MODULES`."""
    host.require_isolation()
    return OciDriver(host.require("runc", "runc"), host.shared)
