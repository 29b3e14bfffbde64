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
from agents.sandboxer.meeting import GO, Meeting

EXEC_MARK: Final = b"."
"""Written to the report pipe just before exec. An empty pipe means that the process died earlier."""
REPORT_BYTES_MAX: Final = 4096
REPARENT_CHECK_S: Final = 0.0002
FAILED_STATUS: Final = 127
OOM_SCORE_MIN: Final = 1
"""Lowest ``oom_score_adj`` for a workload. The node's own processes have 0."""
WAITING_NAME: Final = "skerry-waits"
"""Name of a main process before exec. It tells a new sandboxer that the workload never ran."""
STANDARD: Final = (0, 1, 2)
SIGNALS: Final = tuple(sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}))
ANYBODY_EXECUTES: Final = 0o111
NOT_ROOT_HERE: Final = (
    "; a workload is root in its sandbox, but an unprivileged user on the host:"
    " the executable and all its parent directories must be accessible to all users"
)


@dataclass(frozen=True, slots=True)
class Means:
    """The isolation features that work on this machine."""

    namespaces: bool
    user_namespace: bool = False
    """Whether the sandboxer is rootless, and needs a user namespace in order to create the others."""
    capabilities: bool = False
    """Whether all capabilities can be dropped."""
    filter: seccomp.Filter | None = None


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a workload's processes need between fork and exec."""

    command: tuple[str, ...]
    env: dict[str, str]
    directory: str
    stdout: int
    stderr: int
    join: Sequence[int]
    """Open ``cgroup.procs`` files."""
    die_with_parent: bool
    hostname: str = ""
    own_network: bool = False
    wiring: network_link.Wiring | None = None
    """Its connection to the bridge, or None for loopback only."""
    memory_booked_bytes: int = 0
    """Its memory request, or 0 if it has none."""
    address_space_bytes: int = 0
    """RLIMIT_AS, used when no cgroup limits memory. 0 means unlimited."""
    user: int = 0
    """Its host UID, or 0 if it has no user namespace."""
    hidden: str = ""
    """The agent's data directory, masked except for `directory`. Used only with `uid`."""
    claim: int = -1
    """File descriptor of the UID block's lock, which init keeps open. Used only with `uid`."""


@dataclass(frozen=True, slots=True)
class Ready:
    """Resources that the sandboxer prepares once and shares with all its children."""

    means: Means
    null: int
    image: int
    """File descriptor of the init binary."""
    files: tuple[int, int]
    """RLIMIT_NOFILE for workloads. The sandboxer raises its own."""


def become_init(ready: Ready, plan: Plan, parent: int, helper: int, meeting: Meeting) -> NoReturn:
    """Run as PID 1 of a workload. `helper` is the PID of the rootless fork helper, or -1."""
    try:
        _close_all_but(ready.null, ready.image, plan.claim, meeting.as_init())
        if plan.user:
            user_namespace.make(meeting)
            os.set_inheritable(plan.claim, True)
        if plan.die_with_parent:  # must follow the UID change, which clears PDEATHSIG
            _die_with(parent, helper)
        os.setsid()
        os.chdir("/")
        for fd in STANDARD:
            os.dup2(ready.null, fd, inheritable=True)
        _default_signals()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then reaps orphans in the namespace
        if ready.means.capabilities:
            capabilities.drop_all()
        linux.prctl(linux.PR_SET_DUMPABLE, 0)  # the workload may start before init execs its non-dumpable binary
        if meeting.hear() == GO:
            init_image.run(ready.image, plan.claim)
    finally:
        os._exit(FAILED_STATUS)


def become_main(ready: Ready, plan: Plan, parent: int, gate: int, report: int, meeting: Meeting | None) -> NoReturn:
    """Set up the sandbox, wait for `gate`, then exec the workload. `sync` is None if there is no init.

    Failures are written to `report`, a close-on-exec pipe. On success it carries only `EXEC_MARK`.
    """
    course = _Course(plan.command[0])
    try:
        if meeting is None:
            if plan.die_with_parent:
                _die_with(parent, -1)
        else:
            meeting.as_main()
        os.setsid()
        os.umask(0o022)
        course.step = "joining its cgroups"
        for fd in plan.join:
            os.write(fd, b"0")
        if plan.memory_booked_bytes:
            _rank(plan.memory_booked_bytes)
        if ready.means.namespaces:
            _leave(plan, course)
        course.step = "setting limits"
        _limit(ready, plan)
        course.step = "opening its files"
        os.chdir(plan.directory)
        for fd, source in zip(STANDARD, (ready.null, plan.stdout, plan.stderr), strict=True):
            os.dup2(source, fd, inheritable=True)
        _default_signals()
        linux.set_name(WAITING_NAME)
        if meeting is not None and plan.user:
            course.step = "entering its user namespace"
            user_namespace.enter(meeting, plan.user)
        course.step = "dropping privileges"
        _give_up(ready.means)
        if os.read(gate, 1) != b"g":
            os._exit(FAILED_STATUS)
        if meeting is not None:
            meeting.say(GO)
        os.write(report, EXEC_MARK)
        course.step = f"executing {plan.command[0]!r}"
        os.execvpe(plan.command[0], plan.command, plan.env)  # noqa: S606 - what a sandboxer is for
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.write(report, json.dumps({"why": course.failure(error)}).encode()[:REPORT_BYTES_MAX])
    finally:
        os._exit(FAILED_STATUS)


@dataclass(slots=True)
class _Course:
    """The current setup step of a main process, for error messages."""

    program: str
    step: str = "preparing"
    covered: str = ""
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
        hidden = isinstance(error, FileNotFoundError) and self.program.startswith(f"{self.covered}/")
        if S_ISDIR(mode):
            return "; it is a directory"
        if mode and not mode & ANYBODY_EXECUTES:
            return "; the file is not executable (chmod +x)"
        if mode and isinstance(error, FileNotFoundError):
            return "; the file exists, but its interpreter or loader does not"
        if error.errno == errno.ENOEXEC:
            return "; it is neither a binary for this architecture nor a script that begins with #!"
        return NOT_ROOT_HERE if self.covered and (isinstance(error, PermissionError) or hidden) else ""


def _leave(plan: Plan, course: _Course) -> None:
    """Unshare the host's namespaces, set up the network and mask the data directory."""
    course.step = "opening netlink on the host"
    outside = network_link.Link() if plan.wiring else None
    course.step = "creating its namespaces"
    namespaces.enter(plan.hostname, network=plan.own_network)
    course.step = "setting up its network"
    if plan.own_network:
        network_link.furnish(plan.wiring, outside)
    if plan.user:
        course.step = "masking the data directory"
        course.covered = namespaces.cover(plan.hidden, plan.directory)


def _limit(ready: Ready, plan: Plan) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, ready.files)
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    if plan.address_space_bytes:
        resource.setrlimit(resource.RLIMIT_AS, (plan.address_space_bytes, plan.address_space_bytes))


def _rank(booked_bytes: int) -> None:
    """Set ``oom_score_adj`` so that the workload furthest above its memory request is killed first.

    The OOM killer picks the highest sum of usage and adjustment, both in thousandths of total memory.
    """
    score = max(OOM_SCORE_MIN, 1000 - 1000 * booked_bytes // linux.memory_bytes())
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w", encoding="ascii") as file:
        file.write(str(score))  # if this is not permitted, usage alone decides


def _give_up(means: Means) -> None:
    """Drop capabilities, set no_new_privs and install the seccomp filter."""
    if means.capabilities:
        capabilities.drop_all()
    linux.prctl(linux.PR_SET_NO_NEW_PRIVS, 1)
    if means.filter is not None:
        means.filter.install()


def _die_with(parent: int, helper: int) -> None:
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


def _default_signals() -> None:
    """Reset signal handlers and the signal mask. Ignored and blocked signals would survive exec."""
    for number in SIGNALS:
        with contextlib.suppress(OSError, ValueError):
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _close_all_but(*kept: int) -> None:
    """Close all file descriptors except stdio and `kept`, so that init holds no sockets or pipes open."""
    last = STANDARD[-1]
    for fd in (*sorted(fd for fd in kept if fd > last), os.sysconf("SC_OPEN_MAX")):
        os.closerange(last + 1, fd)
        last = fd
