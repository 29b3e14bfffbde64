from __future__ import annotations

import contextlib
import errno
import json
import os
import resource
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from stat import S_ISDIR
from typing import Final, NoReturn

from agents.sandboxer import capabilities, init_image, linux, namespaces, network_link, seccomp, user_namespace
from agents.sandboxer.meeting import GO, SyncSocket

EXEC_MARK: Final = b"."
"""Written to the report pipe just before exec. An empty pipe means that the process died earlier."""
REPORT_BYTES_MAX: Final = 4096
REPARENT_CHECK_S: Final = 0.0002
FAILED_STATUS: Final = 127
OOM_SCORE_MIN: Final = 1
"""Lowest ``oom_score_adj`` for a workload. The node's own processes have 0."""
PRE_EXEC_NAME: Final = "skerry-waits"
"""Name of a main process before exec. It tells a new sandboxer that the workload never ran."""
STDIO: Final = (0, 1, 2)
SIGNALS: Final = tuple(sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
EXECUTE_BITS: Final = 0o111
UNPRIVILEGED_HINT: Final = (
    "; a workload is root in its sandbox, but an unprivileged user on the host:"
    " the executable and all its parent directories must be accessible to all users"
)


@dataclass(frozen=True, slots=True)
class IsolationFeatures:
    """The isolation features that work on this machine."""

    namespaces: bool
    rootless: bool = False
    """Whether the sandboxer is rootless, and needs a user namespace in order to create the others."""
    capabilities: bool = False
    """Whether all capabilities can be dropped."""
    filter: seccomp.Filter | None = None


@dataclass(frozen=True, slots=True)
class SpawnConfig:
    """Everything that a workload's processes need between fork and exec."""

    command: tuple[str, ...]
    env: dict[str, str]
    directory: str
    stdout: int
    stderr: int
    cgroup_fds: Sequence[int]
    """Open ``cgroup.procs`` files."""
    die_with_parent: bool
    hostname: str = ""
    own_network: bool = False
    veth: network_link.VethConfig | None = None
    """Its connection to the bridge, or None for loopback only."""
    memory_request_bytes: int = 0
    """Its memory request, or 0 if it has none."""
    address_space_bytes: int = 0
    """RLIMIT_AS, used when no cgroup limits memory. 0 means unlimited."""
    uid: int = 0
    """Its host UID, or 0 if it has no user namespace."""
    data_dir: str = ""
    """The agent's data directory, masked except for `directory`. Used only with `uid`."""
    uid_lock: int = -1
    """File descriptor of the UID block's lock, which init keeps open. Used only with `uid`."""


@dataclass(frozen=True, slots=True)
class SharedResources:
    """Resources that the sandboxer prepares once and shares with all its children."""

    features: IsolationFeatures
    null_fd: int
    init_fd: int
    """File descriptor of the init binary."""
    nofile_limit: tuple[int, int]
    """RLIMIT_NOFILE for workloads. The sandboxer raises its own."""


def run_init(shared: SharedResources, config: SpawnConfig, parent: int, helper: int, sync: SyncSocket) -> NoReturn:
    """Run as PID 1 of a workload. `helper` is the PID of the rootless fork helper, or -1."""
    try:
        _close_all_but(shared.null_fd, shared.init_fd, config.uid_lock, sync.as_init())
        if config.uid:
            user_namespace.create_userns(sync)
            os.set_inheritable(config.uid_lock, True)
        if config.die_with_parent:  # must follow the UID change, which clears PDEATHSIG
            _die_with_parent(parent, helper)
        os.setsid()
        os.chdir("/")
        for fd in STDIO:
            os.dup2(shared.null_fd, fd, inheritable=True)
        _reset_signals()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps orphans in the namespace
        if shared.features.capabilities:
            capabilities.drop_capabilities()
        linux.prctl(linux.PR_SET_DUMPABLE, 0)  # the workload may start before init execs its non-dumpable binary
        if sync.receive() == GO:
            init_image.exec_init(shared.init_fd, config.uid_lock)
    finally:
        os._exit(FAILED_STATUS)


def run_main(
    shared: SharedResources, config: SpawnConfig, parent: int, gate: int, report: int, sync: SyncSocket | None
) -> NoReturn:
    """Set up the sandbox, wait for `gate`, then exec the workload. `sync` is None if there is no init.

    Failures are written to `report`, a close-on-exec pipe. On success it carries only `EXEC_MARK`.
    """
    progress = _SetupProgress(config.command[0])
    try:
        if sync is None:
            if config.die_with_parent:
                _die_with_parent(parent, -1)
        else:
            sync.as_main()
        os.setsid()
        os.umask(0o022)
        progress.step = "joining its cgroups"
        for fd in config.cgroup_fds:
            os.write(fd, b"0")
        if config.memory_request_bytes:
            _set_oom_score(config.memory_request_bytes)
        if shared.features.namespaces:
            _enter_namespaces(config, progress)
        progress.step = "setting limits"
        _set_rlimits(shared, config)
        progress.step = "opening its files"
        os.chdir(config.directory)
        for fd, source in zip(STDIO, (shared.null_fd, config.stdout, config.stderr), strict=True):
            os.dup2(source, fd, inheritable=True)
        _reset_signals()
        linux.set_name(PRE_EXEC_NAME)
        if sync is not None and config.uid:
            progress.step = "entering its user namespace"
            user_namespace.join_userns(sync, config.uid)
        progress.step = "dropping privileges"
        _drop_privileges(shared.features)
        if os.read(gate, 1) != b"g":
            os._exit(FAILED_STATUS)
        if sync is not None:
            sync.send(GO)
        os.write(report, EXEC_MARK)
        progress.step = f"executing {config.command[0]!r}"
        os.execvpe(config.command[0], config.command, config.env)  # noqa: S606 - what a sandboxer is for
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.write(report, json.dumps({"why": progress.failure(error)}).encode()[:REPORT_BYTES_MAX])
    finally:
        os._exit(FAILED_STATUS)


@dataclass(slots=True)
class _SetupProgress:
    """The current setup step of a main process, for error messages."""

    program: str
    step: str = "preparing"
    masked: str = ""
    """The host directory that was masked, if any."""

    def failure(self, error: BaseException) -> str:
        """Format `error` with the step that failed and a hint."""
        reason = error.strerror if isinstance(error, OSError) and error.strerror else repr(error)
        hint = self._hint(error) if isinstance(error, OSError) and self.step.startswith("executing") else ""
        return f"{self.step}: {reason}{hint}"

    def _hint(self, error: OSError) -> str:
        """Explain the likely cause of an exec failure."""
        try:
            mode = os.stat(self.program).st_mode
        except OSError:
            mode = 0
        hidden = isinstance(error, FileNotFoundError) and self.program.startswith(f"{self.masked}/")
        if S_ISDIR(mode):
            return "; it is a directory"
        if mode and not mode & EXECUTE_BITS:
            return "; the file is not executable (chmod +x)"
        if mode and isinstance(error, FileNotFoundError):
            return "; the file exists, but its interpreter or loader does not"
        if error.errno == errno.ENOEXEC:
            return "; it is neither a binary for this architecture nor a script that begins with #!"
        return UNPRIVILEGED_HINT if self.masked and (isinstance(error, PermissionError) or hidden) else ""


def _enter_namespaces(config: SpawnConfig, progress: _SetupProgress) -> None:
    """Unshare the host's namespaces, set up the network and mask the data directory."""
    progress.step = "opening netlink on the host"
    host_netlink = network_link.Netlink() if config.veth else None
    progress.step = "creating its namespaces"
    namespaces.enter(config.hostname, network=config.own_network)
    progress.step = "setting up its network"
    if config.own_network:
        network_link.configure_namespace(config.veth, host_netlink)
    if config.uid:
        progress.step = "masking the data directory"
        progress.masked = namespaces.mask_directory(config.data_dir, config.directory)


def _set_rlimits(shared: SharedResources, config: SpawnConfig) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, shared.nofile_limit)
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    if config.address_space_bytes:
        resource.setrlimit(resource.RLIMIT_AS, (config.address_space_bytes, config.address_space_bytes))


def _set_oom_score(request_bytes: int) -> None:
    """Set ``oom_score_adj`` so that the workload furthest above its memory request is killed first.

    The OOM killer picks the highest sum of usage and adjustment, both in thousandths of total memory.
    """
    score = max(OOM_SCORE_MIN, 1000 - 1000 * request_bytes // linux.memory_bytes())
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
        file.write(str(score))  # if this is not permitted, usage alone decides


def _drop_privileges(features: IsolationFeatures) -> None:
    """Drop capabilities, set no_new_privs and install the seccomp filter."""
    if features.capabilities:
        capabilities.drop_capabilities()
    linux.prctl(linux.PR_SET_NO_NEW_PRIVS, 1)
    if features.filter is not None:
        features.filter.install()


def _die_with_parent(parent: int, helper: int) -> None:
    """Arrange to be killed when the sandboxer dies, and exit now if it already has.

    getppid() returns 0 across a PID namespace, so the parent is read from the host's /proc. A child of the fork helper
    first waits to be reparented, because PDEATHSIG fires when the *current* parent dies.
    """
    while (stat := linux.process_stat("self")) is not None and stat.parent == helper:
        time.sleep(REPARENT_CHECK_S)
    linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL)
    stat = linux.process_stat("self")
    if stat is None or stat.parent != parent:
        os._exit(FAILED_STATUS)


def _reset_signals() -> None:
    """Reset signal handlers and the signal mask. Ignored and blocked signals would survive exec."""
    for number in SIGNALS:
        with contextlib.suppress(OSError, ValueError):
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _close_all_but(*kept: int) -> None:
    """Close all file descriptors except stdio and `kept`, so that init holds no sockets or pipes open."""
    last = STDIO[-1]
    for fd in (*sorted(fd for fd in kept if fd > last), os.sysconf("SC_OPEN_MAX")):
        os.closerange(last + 1, fd)
        last = fd
