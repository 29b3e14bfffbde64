"""The ``process`` driver: fork a workload's processes, set up their sandbox, and exec the command.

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
import errno
import json
import os
import platform
import resource
import signal
import struct
import time
import warnings  # noqa: F401 - os.execvpe imports it, when the standard library may be out of reach
from collections.abc import Callable
from dataclasses import dataclass, replace
from stat import S_ISDIR
from typing import Final, NamedTuple, NoReturn

from agents.sandboxer.drivers import enter
from agents.sandboxer.drivers.base import ExecConfig, SpawnConfig
from agents.sandboxer.linux import etc, filesystem, identity, namespaces, network, rlimits, seccomp, syscalls
from agents.sandboxer.linux.namespaces import GO, SyncSocket
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.messages import ROOT, User
from agents.sandboxer.output import TEMPORARY
from cluster.runtime import linux_fds

_INIT_BASE_ADDRESS: Final = 0x40_0000
_ELF_HEADER_BYTES: Final = 64 + 56
_ELF_MACHINE: Final = {"x86_64": 62, "aarch64": 183}
_INIT_CODE: Final = {
    # xor edi,edi; xor esi,esi; xor edx,edx; xor r10d,r10d; mov eax,271 (ppoll); syscall; jmp back
    "x86_64": bytes.fromhex("31ff 31f6 31d2 4531d2 b80f010000 0f05 ebee"),
    # mov x0..x3,#0; mov x8,#73 (ppoll); svc #0; b back
    "aarch64": bytes.fromhex("000080d2 010080d2 020080d2 030080d2 280980d2 010000d4 faffff17"),
}
_MFD_EXEC: Final = 0x10
EXECUTE_BITS: Final = 0o111

EXEC_MARK: Final = b"."
"""Written to the report pipe just before exec. An empty pipe means that the process died earlier."""
REPORT_BYTES_MAX: Final = 4096
REPARENT_CHECK_S: Final = 0.0002
FAILED_STATUS: Final = 127
OOM_SCORE_MIN: Final = 1
"""Lowest ``oom_score_adj`` for a workload. The node's own processes have 0."""
PRE_EXEC_NAME: Final = "skerry-waits"
"""Name of a main process before exec. It tells a new sandboxer that the workload never ran."""
PRE_EXEC_NAMES: Final = (PRE_EXEC_NAME, "runc:[2:INIT]")
STDIO: Final = (0, 1, 2)
SIGNALS: Final = tuple(sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
UNPRIVILEGED_HINT: Final = (
    "; a workload is root in its sandbox, but an unprivileged user on the host:"
    " the executable and its directory must be accessible to all users"
)
NOT_VISIBLE_HINT: Final = (
    "; a workload sees only the node's system directories, such as /usr and /opt:"
    " mount others with a hostPath volume, or add them to agent.system_paths"
    " (`skerry dev --system-path DIR`, or `skerry chaos run --set agent.system_paths=DIR`)"
)

DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


Program = Callable[[int], NoReturn]
"""Runs in the main process instead of exec. It must close its argument, the report pipe, or write an error to it."""


def build_init_elf(machine: str) -> bytes | None:
    """Build the init binary for `machine`, or return None for an unsupported architecture.

    It is a one-page static ELF that calls ppoll in a loop. A forked Python process would instead keep a copy of the
    sandboxer's memory alive for every workload. Orphans are reaped automatically, because init ignores SIGCHLD and exec
    preserves that.
    """
    code = _INIT_CODE.get(machine)
    if code is None:
        return None
    size = _ELF_HEADER_BYTES + len(code)
    identity = b"\x7fELF" + bytes([2, 1, 1]) + bytes(9)
    entry = _INIT_BASE_ADDRESS + _ELF_HEADER_BYTES
    header = struct.pack("<HHIQQQIHHHHHH", 2, _ELF_MACHINE[machine], 1, entry, 64, 0, 0, 64, 56, 1, 0, 0, 0)
    readable_executable, page = 5, 0x1000
    segment = struct.pack(
        "<IIQQQQQQ", 1, readable_executable, 0, _INIT_BASE_ADDRESS, _INIT_BASE_ADDRESS, size, size, page
    )
    return identity + header + segment + code


def create_init_memfd() -> int:
    """Return a memfd that holds the init binary, or -1 if that is not possible.

    The file is execute-only, which makes init non-dumpable (execve(2), ptrace(2)). Init stays in the host's mount
    namespace, so a workload could otherwise reach the host's /proc/sys and cgroups through ``/proc/1/root``.
    """
    image = build_init_elf(platform.machine())
    if image is None:
        return -1
    for flags in (linux_fds.MFD_CLOEXEC | _MFD_EXEC, linux_fds.MFD_CLOEXEC):
        try:
            fd = linux_fds.memfd_create("skerry", flags)
        except OSError:
            continue
        os.write(fd, image)
        read_only = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
        os.fchmod(fd, EXECUTE_BITS)
        os.close(fd)
        return read_only
    return -1


def exec_init(image: int) -> NoReturn:
    """Exec the init binary. If that fails, close every file descriptor and sleep forever."""
    if image >= 0:
        with contextlib.suppress(OSError):
            os.execve(image, ["skerry-init"], {})  # noqa: S606 - our own code
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    while True:
        signal.pause()


@dataclass(frozen=True, slots=True)
class IsolationFeatures:
    """The isolation features that work on this machine."""

    namespaces: bool
    rootless: bool = False
    """Whether the sandboxer is rootless, and needs a user namespace in order to create the others."""
    capabilities: bool = False
    """Whether all capabilities can be dropped."""
    filter: seccomp.Filter | None = None
    single_uid: bool = False
    """Whether the sandboxer is root of a user namespace without other users. A nested one then maps ``runAsUser``."""


@dataclass(frozen=True, slots=True)
class SharedResources:
    """Resources that the sandboxer prepares once and shares with all its children."""

    features: IsolationFeatures
    null_fd: int
    init_fd: int
    """File descriptor of the init binary."""
    nofile_limit: tuple[int, int]
    """RLIMIT_NOFILE for workloads. The sandboxer raises its own."""


def run_init(
    shared: SharedResources, config: SpawnConfig, parent: int, helper: int, sync: SyncSocket, *, context: bytes
) -> NoReturn:
    """Run as PID 1 of a workload. `helper` is the PID of the process that forked it if that is not `parent`, or -1."""
    try:
        syscalls.close_all_but(shared.null_fd, shared.init_fd, sync.as_init())
        if config.uid_base:
            namespaces.create_userns(sync)
        if config.die_with_parent:  # must follow the UID change, which clears PDEATHSIG
            _die_with_parent(parent, helper)
        os.setsid()
        os.chdir("/")
        for fd in STDIO:
            os.dup2(shared.null_fd, fd, inheritable=True)
        reset_signals()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps orphans in the namespace
        if shared.features.capabilities:
            syscalls.drop_capabilities()
        syscalls.prctl(syscalls.PR_SET_DUMPABLE, 0)  # the workload may start before init execs its non-dumpable binary
        if sync.receive() == GO:
            enter.keep_context(context)
            exec_init(shared.init_fd)
    finally:
        os._exit(FAILED_STATUS)


def run_main(
    shared: SharedResources,
    config: SpawnConfig,
    parent: int,
    gate: int,
    report: int,
    sync: SyncSocket | None,
    *,
    helper: int = -1,
    program: Program | None = None,
) -> NoReturn:
    """Set up the sandbox, wait for `gate`, then exec the workload. `sync` is None if there is no init.

    Failures are written to `report`, a close-on-exec pipe. On success it carries only `EXEC_MARK`.
    """
    progress = _SetupProgress(config.task.command[0])
    try:
        if sync is None:  # there is no init whose death would kill this process
            if config.die_with_parent:
                _die_with_parent(parent, helper)
        else:
            sync.as_main()
        _set_up_sandbox(shared, config, progress)
        if sync is not None and config.uid_base:
            progress.step = "entering its user namespace"
            namespaces.join_userns(sync, config.uid_base)
        elif shared.features.single_uid and config.user != ROOT:
            progress.step = "entering its user namespace"
            namespaces.enter_rootless_userns(config.user.uid, config.user.gid)
        progress.step = "dropping privileges"
        _drop_privileges(shared.features, config)
        if sync is None and config.die_with_parent:  # a change of user clears PDEATHSIG
            _die_with_parent(parent, -1)
        # The sandboxer opens the gate once it has recorded the PIDs. EOF means that it gave up or died.
        if os.read(gate, 1) != b"g":
            os._exit(FAILED_STATUS)
        if sync is not None:
            sync.send(GO)  # init may now exec its own binary
        os.write(report, EXEC_MARK)
        _exec_workload(shared, config, progress, report, program)
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.write(report, json.dumps({"why": progress.failure(error)}).encode()[:REPORT_BYTES_MAX])
        if program is not None:  # the sandboxer would reap a child that it does not know yet, and lose its status
            os.read(gate, 1)
    finally:
        os._exit(FAILED_STATUS)


def _set_up_sandbox(shared: SharedResources, config: SpawnConfig, progress: _SetupProgress) -> None:
    """Give this process its cgroups, namespaces, limits and stdio, while it still has the sandboxer's privileges."""
    os.setsid()
    os.umask(0o022)
    if config.syncs is not None:
        progress.step = "connecting to the sync gate"
        config.syncs.begin("main")
    progress.step = "joining its cgroups"
    for fd in config.cgroup_fds:
        os.write(fd, b"0")  # 0 stands for the process that writes
    syscalls.set_oom_score(oom_score(config.memory_request_bytes))
    if shared.features.namespaces:
        _enter_namespaces(config, progress)
    else:
        progress.step = "setting up its file system"
        _check_needs_no_mounts(config)
        os.chdir(config.directory)
    progress.step = "setting limits"
    set_rlimits(shared, config.address_space_bytes)
    progress.step = "opening its files"
    for fd, source in zip(STDIO, (shared.null_fd, config.stdout, config.stderr), strict=True):
        os.dup2(source, fd, inheritable=True)
    reset_signals()
    syscalls.set_name(PRE_EXEC_NAME)
    if config.task.realtime:  # as late as privileges allow, because the reservation also throttles the setup
        progress.step = "reserving real-time CPU"
        syscalls.reserve_cpu(0, config.task.realtime)


def _exec_workload(
    shared: SharedResources, config: SpawnConfig, progress: _SetupProgress, report: int, program: Program | None
) -> NoReturn:
    """Become the workload: the idle process of a pod, another driver's `program`, or else the command."""
    if config.task.working_dir:  # after dropping privileges, so that the workload's own permissions apply
        progress.step = f"entering workingDir {config.task.working_dir[:200]!r}"
        progress.is_entering_directory = True
        os.chdir(config.task.working_dir)
        progress.is_entering_directory = False
    if config.is_pod:
        syscalls.set_name("skerry-pod")
        exec_init(shared.init_fd)
    if program is not None:
        progress.step = "starting its runtime"
        program(report)
    progress.step = "setting its ulimits"  # last, because the setup may need more than they allow
    rlimits.report_lowered(config.task.ulimits, STDIO[2])
    rlimits.apply(config.task.ulimits)
    progress.is_executing = True
    progress.step = f"executing {config.task.command[0]!r}"
    os.execvpe(config.task.command[0], config.task.command, config.env)  # noqa: S606


@dataclass(slots=True)
class _SetupProgress:
    """The current setup step of a main process, for error messages."""

    program: str
    step: str = "preparing"
    is_entering_directory: bool = False
    is_executing: bool = False
    own_root: bool = False
    """Whether it no longer sees the node's file system."""

    def failure(self, error: BaseException) -> str:
        """Format `error` with the step that failed and a hint."""
        reason = error.strerror if isinstance(error, OSError) and error.strerror else repr(error)
        hint = self._hint(error) if isinstance(error, OSError) and self.is_executing else ""
        if self.own_root and isinstance(error, FileNotFoundError) and self.is_entering_directory:
            hint = NOT_VISIBLE_HINT
        return f"{self.step}: {reason}{hint}"

    def _hint(self, error: OSError) -> str:
        try:
            mode = os.stat(self.program).st_mode
        except OSError:
            mode = 0
        if S_ISDIR(mode):
            return "; it is a directory"
        if mode and not mode & EXECUTE_BITS:
            return "; the file is not executable (chmod +x)"
        if mode and isinstance(error, FileNotFoundError):
            return "; the file exists, but its interpreter or loader does not"
        if error.errno == errno.ENOEXEC:
            return "; it is neither a binary for this architecture nor a script that begins with #!"
        if self.own_root and isinstance(error, FileNotFoundError):
            return NOT_VISIBLE_HINT
        return UNPRIVILEGED_HINT if self.own_root and isinstance(error, PermissionError) else ""


def join_pod(config: SpawnConfig) -> SpawnConfig:
    """Join the namespaces of the container's pod, if that is still to do, and fill in `pod_shm`. Raises OSError."""
    if config.pod_pidfd < 0 or config.pod_shm >= 0:
        return config
    return replace(config, pod_shm=namespaces.join_pod(config.pod_pidfd, network=config.own_network))


def _enter_namespaces(config: SpawnConfig, progress: _SetupProgress) -> None:
    """Unshare the host's namespaces, and set up the network and the file system."""
    progress.step = "opening netlink on the host"
    creates_network = config.own_network and config.pod_pidfd < 0
    host_netlink = Netlink() if config.veth and creates_network else None
    progress.step = "joining its pod"
    config = join_pod(config)
    progress.step = "creating its namespaces"
    namespaces.enter(config.hostname, network=creates_network, ipc=config.pod_pidfd < 0)
    progress.step = "setting up its network"
    if creates_network:
        network.configure_namespace(config.veth, host_netlink)
    if config.setup is not None:
        progress.step = "preparing its runtime"
        config.setup.prepare()
    progress.step = "setting up its file system"
    user = config.user if config.uid_base or config.user.uid else User(os.geteuid(), os.getegid())
    files = etc.network_files(
        config.hostname, config.address, config.domain, config.host_aliases, host_network=not config.own_network
    )
    files |= etc.account_files(user, filesystem.SCRATCH)
    filesystem.enter(config.directory, config.data_dir, files, config.mounts, config.devices, config.pod_shm)
    progress.own_root = True
    if config.setup is not None:
        config.setup.furnish()


def _check_needs_no_mounts(config: SpawnConfig) -> None:
    needs = [f"mount {mount.target}" for mount in config.mounts if not mount.optional]
    if config.needs_own_names:
        needs.append("set hostname or hostAliases")
    if needs:
        raise OSError(
            errno.ENOTSUP,
            f"cannot {needs[0]}, because this node has no mount namespaces;"
            " run its agent as root, or allow unprivileged user namespaces",
        )


def set_rlimits(shared: SharedResources, address_space_bytes: int) -> None:
    """Give this process a workload's resource limits. An `address_space_bytes` of 0 means unlimited."""
    resource.setrlimit(resource.RLIMIT_NOFILE, shared.nofile_limit)
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    if address_space_bytes:
        resource.setrlimit(resource.RLIMIT_AS, (address_space_bytes, address_space_bytes))


def oom_score(request_bytes: int) -> int:
    """Return the ``oom_score_adj`` of a new process, or 0. It holds until `cgroups.kernel` has ranked the workload.

    The OOM killer picks the highest sum of usage and adjustment, both in thousandths of total memory, so the
    workload furthest above its memory request dies first.
    """
    return max(OOM_SCORE_MIN, 1000 - 1000 * request_bytes // syscalls.memory_bytes()) if request_bytes else 0


def context_of(config: SpawnConfig) -> enter.Context:
    """Return the settings that commands inside the workload share with its main process."""
    return enter.Context(
        env=config.env,
        working_dir=config.task.working_dir or config.directory,
        uid_base=config.uid_base,
        user=config.user,
        capabilities=config.capabilities,
        oom_score=oom_score(config.memory_request_bytes),
        address_space_bytes=config.address_space_bytes,
        ulimits=config.task.ulimits,
        syncs=config.syncs,
    )


def restrict(shared: SharedResources, context: enter.Context) -> None:
    """Give this process, which has joined a workload's namespaces, the workload's limits and privileges."""
    set_rlimits(shared, context.address_space_bytes)
    reset_signals()
    _drop_privileges(shared.features, context)


def _drop_privileges(features: IsolationFeatures, config: SpawnConfig | enter.Context) -> None:
    if config.uid_base:
        identity.become(config.user, config.capabilities)
    elif config.user != ROOT and not (features.rootless or features.single_uid):
        identity.become(config.user, ())  # capabilities outside a user namespace would apply to the host
    elif features.capabilities:
        syscalls.drop_capabilities()
    syscalls.prctl(syscalls.PR_SET_NO_NEW_PRIVS, 1)
    if features.filter is not None:
        features.filter.install()


def _die_with_parent(parent: int, helper: int) -> None:
    """Arrange to be killed when the sandboxer dies, and exit now if it already has.

    getppid() returns 0 across a PID namespace, so the parent is read from the host's /proc. A child of the fork helper
    first waits to be reparented, because PDEATHSIG fires when the *current* parent dies.
    """
    while (stat := syscalls.process_stat("self")) is not None and stat.parent == helper:
        time.sleep(REPARENT_CHECK_S)
    syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
    stat = syscalls.process_stat("self")
    if stat is None or stat.parent != parent:
        os._exit(FAILED_STATUS)


def reset_signals() -> None:
    """Reset signal handlers and the signal mask. Ignored and blocked signals would survive exec."""
    for number in SIGNALS:
        with contextlib.suppress(OSError, ValueError):
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def open_gate(gate: int) -> None:
    """Release the main process that waits on the pipe `gate`, unless it has died, and close the descriptor."""
    with contextlib.suppress(BrokenPipeError):
        os.write(gate, b"g")
    os.close(gate)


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
    context: bytes
    creating: int = -1

    def finish_creation(self) -> None:
        """Do nothing: the PIDs are known as soon as the processes are forked."""

    def allow_exec(self) -> None:
        """Let the main process exec the command."""
        open_gate(self.gate)
        self.gate = -1

    def abort(self) -> None:
        """Kill and reap the forked processes without running the command."""
        for fd in (self.gate, self.report):
            if fd >= 0:
                os.close(fd)
        for pid, fd in ((self.pid, self.pidfd), (self.init_pid, self.init_pidfd)):
            if pid:
                _kill_and_reap(fd)


class _Pipes(NamedTuple):
    """The pipe ends that a new main process has to use or close."""

    gate_read: int
    gate_write: int
    report_write: int


class ProcessDriver:
    """Fork workloads. Use one instance per sandboxer, from a single thread.

    A descendant of the sandboxer can use it too. It passes the PID `sandboxer`, and must exit after one `spawn`.
    """

    def __init__(self, features: IsolationFeatures, sandboxer: int = 0) -> None:
        self._features = features
        self._sandboxer = sandboxer
        self._program: Program | None = None
        self._helper = -1
        filesystem.system_entries()  # fill the caches that every child inherits
        etc.account_files(ROOT, "")
        self._own_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        null = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
        files = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.shared = SharedResources(features, null, create_init_memfd(), files)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files[1], files[1]))  # each workload needs several fds

    def spawn(self, config: SpawnConfig, program: Program | None = None) -> Child:
        """Fork a workload's init and main process.

        Raises:
            OSError: The namespaces or processes could not be created. Nothing is left behind.
        """
        home = filesystem.SCRATCH if self._features.namespaces else config.directory
        temporary = f"/{TEMPORARY}" if self._features.namespaces else f"{home}/{TEMPORARY}"
        config = replace(config, env={"HOME": home, "TMPDIR": temporary, **config.env})
        gate_read, gate_write = os.pipe2(os.O_CLOEXEC)
        report_read, report_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        context = context_of(replace(config, directory=home))
        child = Child(
            pid=0, pidfd=-1, init_pid=0, init_pidfd=-1, report=report_read, gate=gate_write, context=context.encode()
        )
        parent, self._program = self._sandboxer or os.getpid(), program
        self._helper = os.getpid() if self._sandboxer else -1
        # A child must not run the sandboxer's signal handlers. It unblocks the signals in `reset_signals`.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        pipes = _Pipes(gate_read, gate_write, report_write)
        try:
            if self._features.rootless:
                self._fork_in_user_namespace(config, parent, child, pipes)
            elif self._features.namespaces:
                syscalls.unshare(syscalls.CLONE_NEWPID)
                self._fork(config, parent, child, pipes)
            else:
                self._fork_main(config, parent, child, pipes)
            if child.init_pid:
                child.init_pidfd = linux_fds.pidfd_open(child.init_pid)
            child.pidfd = linux_fds.pidfd_open(child.pid)
        except BaseException:
            child.abort()
            raise
        finally:
            if self._features.namespaces and not self._features.rootless and not self._sandboxer:
                # Undo the unshare, or the sandboxer's next child would join this workload's PID namespace.
                syscalls.setns(self._own_namespace, syscalls.CLONE_NEWPID)
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            os.close(gate_read)
            os.close(report_write)
        return child

    def exec(self, config: ExecConfig) -> int:
        """See `Driver.exec`."""
        return enter.start(config, lambda context: restrict(self.shared, context))

    def _fork(self, config: SpawnConfig, parent: int, child: Child, pipes: _Pipes) -> None:
        """Fork init, then main, into the newly unshared PID namespace."""
        sync = SyncSocket()
        try:
            child.init_pid = os.fork()
            if child.init_pid == 0:
                run_init(self.shared, config, parent, self._helper, sync, context=child.context)
            self._fork_main(config, parent, child, pipes, sync)
        finally:
            sync.close()

    def _fork_main(
        self, config: SpawnConfig, parent: int, child: Child, pipes: _Pipes, sync: SyncSocket | None = None
    ) -> None:
        child.pid = os.fork()
        if child.pid == 0:
            os.close(pipes.gate_write)
            run_main(
                self.shared,
                config,
                parent,
                pipes.gate_read,
                pipes.report_write,
                sync,
                helper=self._helper,
                program=self._program,
            )

    def _fork_in_user_namespace(self, config: SpawnConfig, parent: int, child: Child, pipes: _Pipes) -> None:
        """Fork init and main through a helper process that enters a user namespace (rootless mode)."""
        read, write = os.pipe2(os.O_CLOEXEC)
        helper = os.fork()
        if helper == 0:
            try:
                self._helper = os.getpid()
                if config.pod_pidfd >= 0:
                    syscalls.setns(config.pod_pidfd, syscalls.CLONE_NEWUSER)
                    config = join_pod(config)
                namespaces.enter_rootless_userns(config.user.uid, config.user.gid)
                syscalls.unshare(syscalls.CLONE_NEWPID)
                self._fork(config, parent, child, pipes)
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
        linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        os.waitid(linux_fds.P_PIDFD, pidfd, os.WEXITED)
    os.close(pidfd)
