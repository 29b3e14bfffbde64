"""The cgroup backend interface, and file helpers shared by the backends.

A node's *tree* is the directory ``<root>/skerry-<cluster>-<node>`` in each hierarchy, with one cgroup per attempt. Each
cgroup stores an *identity* in an extended attribute: the attempt's metadata and PIDs, used for adoption. A backend
writes nothing outside the tree, except to enable controllers on v2.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.linux import syscalls
from cluster.runtime import linux_fds

PIDS_MAX: Final = 4_194_304
"""The kernel rejects a higher ``pids.max``. A driver's own threads can take a limit beyond it."""
IDENTITY_ATTRIBUTES: Final = ("trusted.skerry", "user.skerry")
LEASE_ATTRIBUTES: Final = ("trusted.skerry-lease", "user.skerry-lease")
PERIOD_US: Final = 100_000
MEMORY_RESERVED_SHARE: Final = 20
"""1/N of the machine's memory is reserved for the system."""
QUOTA_US_MIN: Final = 1_000
"""The kernel's minimum CPU quota. With `PERIOD_US`, this is 10 millicores."""
WEIGHT_MAX: Final = 10_000
"""The kernel's maximum for ``cpu.weight``."""
PROBE: Final = "probe@0"
"""Name of the temporary cgroup that checks whether a backend works."""
LOCK_WAIT_S: Final = 1.0
"""How long to wait for an exiting sandboxer to release its lock."""


class CgroupError(Exception):
    """A cgroup hierarchy is unusable."""


class TreeLocked(Exception):
    """Another sandboxer has locked the node's cgroup tree. Trying another backend would not help."""


@dataclass(frozen=True, slots=True)
class Limits:
    """Resource limits of one cgroup. 0 means unlimited."""

    cpu_millicores: int
    memory_bytes: int
    pids: int
    cpu_request_millicores: int = 0
    """Not a limit. It determines the cgroup's CPU share under contention."""
    cpus: tuple[int, ...] = ()
    """The workload's exclusive CPUs. They replace the CPU limit, whose quota could only add throttling."""
    io: tuple[int, ...] = ()
    """Empty, or the limits per disk and second: bytes read, bytes written, reads, writes."""
    denied_devices: tuple[str, ...] = ()
    """Device nodes that it may not open. Ignored without the ``devices`` controller."""
    shared: Limits | None = None
    """For a pod: the limits of all its containers together."""
    mems: tuple[int, ...] = ()
    """The NUMA nodes to which the memory of a workload with `cpus` is bound. Empty allows all."""
    pod: str = ""
    """For a container: the name of its pod's cgroup, whose `shared` limits also apply."""

    @property
    def quota_us(self) -> int:
        """CPU time per `PERIOD_US`."""
        return max(QUOTA_US_MIN, self.cpu_millicores * PERIOD_US // 1000)

    @property
    def weight(self) -> int:
        """The ``cpu.weight`` for the CPU request. One CPU maps to 100, the kernel's default."""
        return min(max(self.cpu_request_millicores // 10, 1), WEIGHT_MAX)


class CgroupBackend(ABC):
    """Manage one node's cgroups. Cgroup names are single path components."""

    kind: str
    enforces_limits = True
    """Whether the kernel enforces membership and memory limits."""

    @abstractmethod
    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits.

        Raises:
            CgroupError: The tree cannot be created, or limits cannot be set.
        """

    @abstractmethod
    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity. On OSError, nothing is left behind."""

    @abstractmethod
    def join_fds(self, name: str) -> list[int]:
        """Open the ``cgroup.procs`` files that a process writes "0" to in order to join. The caller closes them."""

    def identity(self, name: str) -> bytes | None:
        """Return the cgroup's identity, or None."""
        return get_identity(self.path(name))

    def write_identity(self, name: str, identity: bytes) -> None:
        """Replace the identity."""
        set_identity(self.path(name), identity)

    def names(self) -> list[str]:
        """Return the names of all cgroups in the tree, sorted."""
        return subdirectories(self.tree_path())

    @abstractmethod
    def members(self, name: str) -> list[int]:
        """Return the PIDs in the cgroup and its descendants, or [] if it does not exist."""

    def contains(self, name: str, pid: int) -> bool:
        """Return whether `pid` is in the cgroup or one of its descendants."""
        return pid in self.members(name)

    @abstractmethod
    def kill(self, name: str) -> None:
        """SIGKILL every process in the cgroup and its descendants, even if they are forking."""

    def set_frozen(self, name: str, frozen: bool) -> None:
        """Freeze or thaw every process in the cgroup and its descendants. Raises OSError."""
        raise OSError("this node has no cgroup freezer")

    @abstractmethod
    def usage(self, name: str) -> tuple[int, int, int]:
        """Return (cumulative cpu_ns, memory_bytes, pids)."""

    def anonymous_bytes(self, name: str) -> int:
        """Return the memory that is not in files, or 0 if that is unknown."""
        return 0

    def throttling(self, name: str) -> tuple[int, int]:
        """Return the cumulative (periods of the CPU limit with runnable processes, periods that reached the limit)."""
        return 0, 0

    def controllers(self) -> list[str]:
        """Return which of the optional controllers ``cpuset``, ``io`` and ``devices`` can be used."""
        return []

    def confine(self, name: str) -> None:  # noqa: B027
        """Apply what has changed since `join_fds` to a new cgroup's processes. Raises OSError."""

    def stalled_us(self, name: str = "") -> tuple[int, int, int]:
        """Return for how long some process of a cgroup, or of the tree, has waited for (CPU, memory, I/O)."""
        return 0, 0, 0

    def rank_for_oom(self, name: str, usage: tuple[int, int, int], limit_bytes: int, priority: int) -> None:  # noqa: B027
        """Update the cgroup's place in the OOM kill order, given the result of `usage`."""

    @abstractmethod
    def oom_kills(self, name: str) -> int:
        """Return how many of the cgroup's processes the OOM killer has killed."""

    def watch_oom(self, name: str) -> int:
        """Return an fd that becomes readable on OOM, or -1 if the kernel kills the whole cgroup itself."""
        return -1

    @abstractmethod
    def remove(self, name: str) -> bool:
        """Remove the cgroup if it exists. Return False if it still has processes."""

    @abstractmethod
    def remove_tree(self) -> bool:
        """Remove the node's tree. Return False if it still has cgroups."""

    def path(self, name: str) -> str:
        """Return the cgroup's main directory, which stores its identity."""
        return f"{self.tree_path()}/{name}"

    @abstractmethod
    def tree_path(self) -> str:
        """Return the tree's directory, which stores the node's lease."""

    def verify(self) -> None:  # noqa: B027
        """Check that cgroups can still be created. Raises OSError or CgroupError."""

    def limit_pids(self, pids: int) -> None:  # noqa: B027
        """Limit the processes and threads of all workloads together. Raises OSError."""

    def save_lease(self, lease: bytes) -> None:
        """Save the node's lease as an extended attribute of the tree. Raises OSError."""
        set_attribute(self.tree_path(), LEASE_ATTRIBUTES, lease)

    def load_lease(self) -> bytes | None:
        """Return the lease saved by `save_lease`, or None."""
        return get_attribute(self.tree_path(), LEASE_ATTRIBUTES)


def read(path: str) -> str:
    """Read a control file, stripped; raises OSError."""
    with open(path, encoding="ascii") as file:
        return file.read().strip()


def read_number(path: str, key: str | None = None) -> int:
    """Read a control file's integer, or the one on its ``key NUMBER`` line. Return 0 if that fails."""
    try:
        text = read(path)
    except OSError:
        return 0
    if key is None:
        return int(text) if text.isdigit() else 0
    for line in text.splitlines():
        name, _, value = line.partition(" ")
        if name == key:
            return int(value)
    return 0


def make_tree(path: str) -> None:
    """Create the node's tree if it is missing. Parents are not created, because they would never be removed."""
    with contextlib.suppress(FileExistsError):
        os.mkdir(path)


def lock_tree(path: str) -> None:
    """Lock the node's tree until this process exits, because a sandboxer adopts every cgroup in its tree.

    Raises:
        TreeLocked: A sandboxer with another data directory holds the lock.
    """
    fd = os.open(f"{path}/cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)  # closing any fd of this file would drop the lock
    if not syscalls.lock(fd, LOCK_WAIT_S) or not os.path.isdir(path):  # a clean shutdown removes the tree
        os.close(fd)
        raise TreeLocked(
            f"a sandboxer with another data directory manages {path}: give each agent"
            " its own node ID, or stop that agent and its sandboxer first"
        )


def limit_tree_memory(memory_limit: str) -> None:
    """Limit the total memory of all workloads, so that the OOM killer hits a workload before the system."""
    with contextlib.suppress(OSError):  # usage is already above the limit; the next sandboxer retries
        total = syscalls.memory_bytes()
        syscalls.write_kernel_file(memory_limit, str(total - total // MEMORY_RESERVED_SHARE))


def set_identity(path: str, identity: bytes) -> None:
    """Write the identity as an extended attribute of a cgroup directory."""
    set_attribute(path, IDENTITY_ATTRIBUTES, identity)


def set_attribute(path: str, names: tuple[str, ...], value: bytes) -> None:
    """Write an extended attribute under the first of `names` that is permitted."""
    for attribute in names:
        try:
            os.setxattr(path, attribute, value)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP):
                raise
            failure = error
        else:
            return
    raise failure


def get_identity(path: str) -> bytes | None:
    """Inverse of `set_identity`."""
    return get_attribute(path, IDENTITY_ATTRIBUTES)


def get_attribute(path: str, names: tuple[str, ...]) -> bytes | None:
    """Inverse of `set_attribute`; None if there is none."""
    for attribute in names:
        with contextlib.suppress(OSError):
            return os.getxattr(path, attribute)
    return None


def walk(path: str) -> Iterator[str]:
    """Yield `path` and its subdirectories, deepest first. A workload may create nested cgroups."""
    # Listing a cgroup's many control files is slow, and few cgroups have children.
    if _is_leaf(path):
        yield path
        return
    for directory, _, _ in os.walk(path, topdown=False):
        yield directory


def _is_leaf(path: str) -> bool:
    """Return whether a cgroup exists and has no children. A directory has two links, and one for each subdirectory."""
    try:
        return os.stat(path).st_nlink == 2
    except OSError:
        return False


def processes(path: str) -> list[int]:
    """Return the PIDs in a cgroup and its descendants."""
    found: list[int] = []
    for directory in walk(path):
        with contextlib.suppress(OSError):
            found += [int(line) for line in read(f"{directory}/cgroup.procs").split()]
    return found


def remove_directories(path: str) -> bool:
    """Remove a cgroup and its descendants. Return False if any is busy."""
    gone = True
    for directory in walk(path):
        try:
            os.rmdir(directory)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.ENOTEMPTY):
                raise
            gone = False
    return gone


def subdirectories(path: str) -> list[str]:
    """Return the sorted names of the subdirectories of `path`, or [] if it does not exist."""
    try:
        with os.scandir(path) as entries:
            return sorted(entry.name for entry in entries if entry.is_dir(follow_symlinks=False))
    except FileNotFoundError:
        return []


def create_probe(backend: CgroupBackend) -> None:
    """Create a cgroup with limits, and remove it again. Raises OSError."""
    if os.path.isdir(backend.path(PROBE)):  # left by a crash
        backend.remove(PROBE)
    backend.create(PROBE, Limits(500, 64 << 20, 16), b"{}")
    backend.remove(PROBE)


@contextlib.contextmanager
def probing(backend: CgroupBackend) -> Iterator[None]:
    """Check the tree that the block prepares by creating a cgroup with limits. On failure, remove the tree.

    Raises:
        CgroupError: The block or the check raised OSError.
    """
    try:
        yield
        create_probe(backend)
    except OSError as error:
        with contextlib.suppress(OSError):
            backend.remove(PROBE)
            backend.remove_tree()
        raise CgroupError(f"{error.strerror}: {error.filename or 'a limit'}") from error


def kill_members(backend: CgroupBackend, name: str) -> int:
    """SIGKILL the cgroup's current members and return how many were signalled.

    Membership is checked again after the pidfds are opened, so a reused PID is never killed.
    """
    opened: dict[int, int] = {}
    for pid in backend.members(name):
        with contextlib.suppress(OSError):
            opened[pid] = linux_fds.pidfd_open(pid)
    current = frozenset(backend.members(name))
    killed = 0
    for pid, pidfd in opened.items():
        with contextlib.suppress(ProcessLookupError):
            if pid in current:
                linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
                killed += 1
        os.close(pidfd)
    return killed
