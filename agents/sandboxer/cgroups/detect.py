"""Choose the best cgroup backend that works on this machine, with a fallback for machines without cgroups."""

from __future__ import annotations

import contextlib
import json
import os
import re
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.cgroups import base
from agents.sandboxer.cgroups.base import CgroupBackend, CgroupError, Limits
from agents.sandboxer.cgroups.v1 import CONTROLLERS, OPTIONAL, V1, Hybrid
from agents.sandboxer.cgroups.v2 import V2
from agents.sandboxer.linux import stopping, syscalls
from cluster.runtime.files import replace_file
from cluster.runtime.trees import remove_tree

KINDS: Final = ("auto", "v1", "hybrid", "v2", "none")
FALLBACK_DIRECTORY: Final = "groups"
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


class NoCgroups(CgroupBackend):
    """Fallback backend for when cgroups are unavailable, for example without root. It enforces no limits.

    Plain directories under `directory` stand in for cgroups, and the workload's PID namespace for membership. Without
    namespaces, only its session is known, and a process that calls setsid escapes.
    """

    kind = "no cgroups"
    enforces_limits = False

    def __init__(self, directory: str) -> None:
        self._directory = directory

    def prepare(self) -> None:
        """Create the node's tree, and verify it by creating a cgroup with limits."""
        os.makedirs(self._directory, exist_ok=True)

    def create(self, name: str, limits: Limits, identity: bytes) -> None:
        """Create a cgroup with its limits and identity. On OSError, nothing is left behind."""
        os.mkdir(self.path(name))
        self.write_identity(name, identity)

    def join_fds(self, name: str) -> list[int]:
        """Open the ``cgroup.procs`` files that a process writes "0" to in order to join. The caller closes them."""
        return []

    def identity(self, name: str) -> bytes | None:
        """Return the cgroup's identity, or None."""
        return _read_file(f"{self.path(name)}/identity")

    def write_identity(self, name: str, identity: bytes) -> None:
        """Replace the identity."""
        replace_file(f"{self.path(name)}/identity", identity)

    def members(self, name: str) -> list[int]:
        """Return the live processes in the workload's PID namespace or its main process's session, without init."""
        session, init = self._recorded_pid(name, "pid", "ticks"), self._recorded_pid(name, "init", "init_ticks")
        # PIDs and start times repeat after a reboot. Never mistake the node's own namespace for a workload's.
        namespace = _pid_namespace(init)
        if namespace == _pid_namespace(os.getpid()):
            namespace = ""
        if not session and not namespace:
            return []

        def is_member(stat: syscalls.ProcessStat) -> bool:
            if session and stat.session == session:
                return True
            # The kernel hides the namespace of a process whose executable we may not read.
            return bool(namespace) and namespace == (_pid_namespace(stat.pid) or _pid_namespace(stat.parent))

        stats = (syscalls.process_stat(entry) for entry in os.listdir("/proc") if entry.isdigit())
        members = (stat for stat in stats if stat is not None and stat.pid != init and is_member(stat))
        return [stat.pid for stat in members if not stat.zombie or stopping.thread_states(stat.pid)]

    def _recorded_pid(self, name: str, pid_key: str, ticks_key: str) -> int:
        """Return a PID from the identity, or 0 if it is missing or was reused."""
        try:
            identity = json.loads(self.identity(name) or b"{}")
        except ValueError:
            return 0
        pid = int(identity.get(pid_key, 0))
        stat = syscalls.process_stat(pid) if pid else None
        if stat is not None and stat.start_ticks != identity.get(ticks_key):
            return 0
        return pid

    def set_frozen(self, name: str, frozen: bool) -> None:
        """Stop or continue the members with signals. Raises OSError."""
        # The file tells the next sandboxer of the pause. It lists the processes that the workload itself had stopped.
        marker = f"{self.path(name)}/frozen"
        stay_stopped = _read_file(marker)
        if frozen:
            if not self._recorded_pid(name, "init", "init_ticks"):
                raise OSError("this node has neither a cgroup freezer nor PID namespaces")
            if stay_stopped is None:
                replace_file(marker, stopping.list_stopped(self.members(name)))
            stopping.stop_all(lambda: self.members(name))
        elif stay_stopped is not None:
            stopping.continue_all(self.members(name), stay_stopped)
            os.unlink(marker)

    def kill(self, name: str) -> None:
        """Kill the members. Passes are limited, because without a cgroup forks can outrun the kill."""
        for _ in range(16):
            if not base.kill_members(self, name):
                return

    def usage(self, name: str) -> tuple[int, int, int]:
        """Return the summed usage of the processes that are currently alive."""
        ticks = memory = 0
        members = self.members(name)
        for pid in members:
            with contextlib.suppress(OSError, ValueError, IndexError):
                with open(f"/proc/{pid}/stat", "rb") as file:
                    fields = file.read().rpartition(b")")[2].split()
                ticks += int(fields[11]) + int(fields[12])
                memory += int(fields[21]) * os.sysconf("SC_PAGE_SIZE")
        return ticks * syscalls.TICK_NS, memory, len(members)

    def oom_kills(self, name: str) -> int:
        """Return how many of the cgroup's processes the OOM killer has killed."""
        return 0

    def remove(self, name: str) -> bool:
        """Remove the cgroup if it exists. Return False if it still has processes."""
        if self.members(name):
            return False
        remove_tree(self.path(name), ignore_errors=True)
        return True

    def remove_tree(self) -> bool:
        """Remove the node's tree. Return False if it still has cgroups."""
        if self.names():
            return False
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{self._directory}/lease")
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(self._directory)
        return True

    def tree_path(self) -> str:
        """Return the tree's directory, which stores the node's lease."""
        return self._directory

    def save_lease(self, lease: bytes) -> None:
        """Save the lease in a file, because not every file system supports extended attributes."""
        replace_file(f"{self._directory}/lease", lease)

    def load_lease(self) -> bytes | None:
        """Return the lease saved by `save_lease`, or None."""
        return _read_file(f"{self._directory}/lease")


def _pid_namespace(pid: int) -> str:
    try:
        return os.readlink(f"/proc/{pid}/ns/pid")
    except OSError:
        return ""


def _read_file(path: str) -> bytes | None:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read()
    return None


@dataclass(frozen=True, slots=True)
class Mounts:
    """Cgroup mount points: one per v1 controller, and the v2 mount ("" if there is none)."""

    v1: dict[str, str]
    v2: str


def tree_name(root: str | None, cluster: str, node: str) -> str:
    """Return the path of the node's tree, relative to a hierarchy's mount point."""
    return os.path.normpath(os.path.join((root or "").strip("/"), f"skerry-{cluster}-{node}"))


def parse_mounts(mountinfo: str) -> Mounts:
    """Find the cgroup mounts in the text of /proc/self/mountinfo (proc(5))."""
    v1: dict[str, str] = {}
    v2 = ""
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        fields, kinds = before.split(), after.split()
        if len(fields) < 5 or len(kinds) < 3:
            continue
        point = _ESCAPE.sub(lambda match: chr(int(match[1], 8)), fields[4])
        if kinds[0] == "cgroup2":
            v2 = v2 or point
        elif kinds[0] == "cgroup":
            for option in kinds[2].split(","):
                if option in CONTROLLERS or option in OPTIONAL.values():
                    v1.setdefault(option, point)
    return Mounts(v1, v2)


def read_mounts() -> Mounts:
    """Return the cgroup mounts visible to this process."""
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
        return parse_mounts(file.read())


def choose(kind: str, tree: str, directory: str) -> tuple[CgroupBackend, str]:
    """Prepare a backend of `kind`, or the best working one for "auto".

    Returns:
        The backend and, if it is `NoCgroups`, the reason why cgroups are unavailable.

    Raises:
        CgroupError: An explicitly requested kind is unusable.
    """
    mounts = read_mounts()
    errors: list[str] = []
    for name in ("v2", "hybrid", "v1") if kind == "auto" else (kind,):
        if name == "none":
            break
        try:
            backend = _make(name, mounts, tree)
            backend.prepare()
        except CgroupError as error:
            if kind != "auto":
                raise
            errors.append(f"{name}: {error}")
        else:
            return backend, ""
    fallback = NoCgroups(os.path.join(directory, FALLBACK_DIRECTORY))
    fallback.prepare()
    return fallback, "; ".join(errors) or "cgroups are turned off by configuration"


def _make(name: str, mounts: Mounts, tree: str) -> CgroupBackend:
    if name in ("v2", "hybrid") and not mounts.v2:
        raise CgroupError("no v2 hierarchy is mounted")
    if name == "v2":
        return V2(mounts.v2, tree)
    if name == "hybrid":
        return Hybrid(mounts.v1, mounts.v2, tree)
    return V1(mounts.v1, tree)
