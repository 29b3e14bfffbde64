"""The driver interface.

A driver creates a workload's processes in the cgroups and with the output files that it is given. The sandboxer does
the rest in the same way for every driver: leases, fencing, logs, exit status and adoption. It needs two processes for
that, which must become its children: the *main* process, whose exit status is the workload's, and optionally an
*init*, whose death kills everything else.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.linux import network
from agents.sandboxer.linux.sync_filter import Interception
from agents.sandboxer.messages import ROOT, Mount, Task, User

UNLIMITED = Limits(0, 0, 0)


class Setup(Protocol):
    """Further steps while the process driver builds a sandbox, for a runtime inside it. Its methods raise OSError."""

    def prepare(self) -> None:
        """Run as root in the workload's network namespace, while the node's files are still visible."""

    def furnish(self) -> None:
        """Run as root in the workload's own root file system."""


@dataclass(frozen=True, slots=True)
class SpawnConfig:
    """Everything that a workload's processes need between fork and exec.

    A fork server of another version may read this, so a new field needs a default. See `agents.wasm.spawn_request`.
    """

    task: Task
    env: dict[str, str]
    """The complete environment, including the task's."""
    directory: str
    stdout: int
    stderr: int
    cgroup_fds: Sequence[int]
    """Open ``cgroup.procs`` files."""
    die_with_parent: bool
    hostname: str = ""
    domain: str = ""
    host_aliases: str = ""
    """Lines to append to ``/etc/hosts``."""
    needs_own_names: bool = False
    """Whether the job chose a hostname or host aliases, so that it cannot run with the node's."""
    incoming: bool = False
    """Start the main process but not the command, because the state arrives by migration. See `migration`."""
    own_network: bool = False
    veth: network.VethConfig | None = None
    """The workload's connection to the bridge, or None for loopback only."""
    is_pod: bool = False
    """Sleep instead of running the command."""
    pod_pidfd: int = -1
    """The process of the container's pod, or -1. Join its IPC namespace, and with `own_network` its network."""
    pod_shm: int = -1
    """A detached mount of the pod's ``/dev/shm``, which the driver sets once it has joined the pod."""
    memory_request_bytes: int = 0
    """The workload's memory request, or 0 if it has none."""
    address_space_bytes: int = 0
    """RLIMIT_AS, used when no cgroup limits memory. 0 means unlimited."""
    address: str = ""
    """The workload's IP address on the bridge, or ""."""
    uid_base: int = 0
    """The host UID of root in its user namespace, or 0 if it has none."""
    user: User = ROOT
    capabilities: tuple[str, ...] = ()
    mounts: tuple[Mount, ...] = ()
    """Open their sources with `linux.mounts.open_source`, because a workload may control a ``sub_path``."""
    devices: tuple[str, ...] = ()
    """The node's device nodes that it sees besides the standard ones, at the same paths."""
    read_only_root: bool = False
    data_dir: str = ""
    """The agent's data directory, which the workload must not see."""
    rootfs: str = ""
    """The unpacked image, which must not be modified. Empty for a driver without images."""
    layer: str = ""
    """A directory that keeps what the workload writes to `rootfs` for its next run. Empty to start afresh."""
    limits: Limits = UNLIMITED
    """The workload's limits. Its cgroup enforces them, unless the driver has a method ``cgroup_limits``."""
    setup: Setup | None = None
    syncs: Interception | None = None
    """The gate that must intercept its syncs. Only the ``process`` and ``oci`` drivers are given one."""
    smoke: bool = False
    """Whether this is the driver's smoke run, which has no cgroup and whose start time is measured."""


@dataclass(frozen=True, slots=True)
class ExecConfig:
    """A command to run inside a workload. The driver does not take over any of the descriptors."""

    argv: tuple[str, ...]
    stdio: Sequence[int]
    tty: bool
    """Whether standard input is a terminal, which becomes the command's controlling terminal."""
    cgroup_fds: Sequence[int]
    pid: int
    """The workload's main process."""
    pidfd: int
    init_pidfd: int
    context: bytes
    """`Child.context`, or empty if the workload was adopted."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Variables to add to the workload's."""


class Child(Protocol):
    """A workload that does not run its command before `allow_exec`. If the sandboxer dies first, it must exit."""

    pid: int
    pidfd: int
    init_pid: int
    """0 if there is no init."""
    init_pidfd: int
    report: int
    """Non-blocking pipe that tells whether the command started. See `process.parse_exec_report`."""
    context: bytes
    """What `Driver.exec` needs to know about the workload. It may hold secrets."""
    creating: int
    """-1 if the PIDs are known. Otherwise a descriptor that becomes readable when `finish_creation` will not block."""

    def finish_creation(self) -> None:
        """Set the PIDs and close `creating`. Raises OSError if the workload could not be created."""

    def allow_exec(self) -> None:
        """Let the main process run the command."""

    def abort(self) -> None:
        """Kill the processes without running the command, and close all descriptors."""


@runtime_checkable
class ExplainsExit(Protocol):
    """A `Child` whose main process can say why it exits."""

    exit_message: int
    """Non-blocking pipe whose text becomes the detail of the exit, unless the sandboxer has restarted meanwhile."""


@runtime_checkable
class WarmsUp(Protocol):
    """A `Driver` with a startup cost that workloads do not pay, and that the smoke run must not measure."""

    def warm_up(self) -> int:
        """Begin to start, and return a descriptor that is readable when that is done. The driver keeps it."""


class Driver(Protocol):
    """A way of running workloads. Its methods run on the sandboxer's event loop, and must not wait for other tools.

    A driver whose runtime needs room in the workload's cgroups defines ``cgroup_limits(limits: Limits) -> Limits``.
    """

    def spawn(self, config: SpawnConfig) -> Child:
        """Begin to create a workload. On OSError, nothing is left behind."""

    def exec(self, config: ExecConfig) -> int:
        """Start a command with the workload's isolation, user, environment and working directory. Raises OSError.

        Returns:
            A socket that yields one message: ``{"status": N}`` when the command has exited, or ``{"why": TEXT}`` if it
            could not start. If TEXT quotes the command, ``exec_error`` must hold only the cause, which is what a probe
            shows to read-only tokens. Shutting the socket down or closing it kills the command.
        """
