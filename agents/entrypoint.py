"""Container entry point: prepare cgroups and /proc for an agent, then exec the given command.

Usage: ``python -m agents.entrypoint COMMAND…``

A container engine mounts the container's cgroups read-only, so they are remounted read-write (needs CAP_SYS_ADMIN). On
cgroup v2, a cgroup that delegates controllers may not contain processes ("no internal processes", cgroup-v2.rst), so
the container's processes are first moved to a leaf. The agent's cgroups always live below the container's, so the
engine removes them with the container.

The engine also masks parts of /proc. A user namespace may mount its own /proc only if one is fully visible
(user_namespaces(7)), so the masks are unmounted. Workloads get their own /proc anyway.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

MNT_DETACH: Final = 0x2
MS_BIND_REMOUNT: Final = 0x1000 | 0x20  # without MS_RDONLY, so the mount becomes writable
MS_NOSUID_NODEV_NOEXEC: Final = 0x2 | 0x4 | 0x8
LEAF: Final = "container"
"""The v2 leaf cgroup that the container's own processes move to."""
ROOT_VARIABLE: Final = "SKERRY_AGENT_SANDBOX_ROOT"
V1_NEEDED: Final = frozenset(("pids", "memory", "cpu", "cpuacct", "freezer"))
V2_NEEDED: Final = frozenset(("pids", "memory", "cpu"))
MOVES_MAX: Final = 600
"""Maximum passes over the process list. Processes may fork, or enter the container, while they are being moved."""
MOVE_INTERVAL_S: Final = 0.05
"""Some processes cannot be moved, and must be waited for: those that are exiting, and runc's outside the container."""


@dataclass(frozen=True, slots=True)
class SetupPlan:
    """Setup steps to run before the agent starts.

    Attributes:
        remount: Mount points to make writable.
        cgroup_to_empty: The v2 cgroup to move processes out of, or "".
        root: The container's cgroup relative to the mount points, or "" for the mount points themselves.
        proc_masks: Mounts that mask parts of /proc, innermost first.
    """

    remount: tuple[str, ...]
    cgroup_to_empty: str
    root: str
    proc_masks: tuple[str, ...] = ()


def plan(mountinfo: str, membership: str) -> SetupPlan:
    """Compute the setup steps from the contents of /proc/self/mountinfo (proc(5)) and /proc/self/cgroup."""
    paths = _parse_membership(membership)
    remount: list[str] = []
    cgroup_to_empty, roots = "", []
    mounts = _parse_mounts(mountinfo)
    proc_masks = [point for point, _, _, kind, _ in mounts if point.startswith("/proc/") and kind in ("proc", "tmpfs")]
    for point, mount_root, writable, kind, options in mounts:
        if kind not in ("cgroup", "cgroup2"):
            continue
        controllers = V1_NEEDED.intersection(options) if kind == "cgroup" else {""}
        if not controllers or point in remount:
            continue
        if not writable:
            remount.append(point)
        path = paths.get(min(controllers))
        if path is None:
            continue
        below = _relative_to_mount(path, mount_root)
        roots.append(below)
        if kind == "cgroup2" and _is_v2_only(paths):
            cgroup_to_empty = os.path.normpath(os.path.join(point, below))
    distinct = sorted(set(roots))
    root = distinct[0] if len(distinct) == 1 else ""
    return SetupPlan(tuple(remount), cgroup_to_empty, root, tuple(reversed(proc_masks)))


def _parse_membership(text: str) -> dict[str, str]:
    """Parse /proc/self/cgroup into {controller: cgroup path}. The key "" is the v2 hierarchy."""
    paths: dict[str, str] = {}
    for line in text.splitlines():
        _, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        for controller in controllers.split(","):
            paths[controller] = path
    return paths


def _is_v2_only(paths: Mapping[str, str]) -> bool:
    return not V1_NEEDED.intersection(paths)


def _parse_mounts(text: str) -> list[tuple[str, str, bool, str, list[str]]]:
    """Parse mountinfo into (mount point, mount root, writable, file system type, super options) tuples."""
    found = []
    for line in text.splitlines():
        before, _, after = line.partition(" - ")
        fields, kinds = before.split(), after.split()
        if len(fields) >= 6 and len(kinds) >= 3:
            found.append((fields[4], fields[3], "rw" in fields[5].split(","), kinds[0], kinds[2].split(",")))
    return found


def _relative_to_mount(path: str, mount_root: str) -> str:
    """Return `path` relative to the mount's root, or "" if it is the root or lies outside it."""
    relative = os.path.relpath(path, mount_root)
    return "" if relative == "." or relative.startswith("..") else relative


def apply_plan(setup: SetupPlan) -> None:
    """Remount the cgroups, move processes and unmask /proc. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    flags = ctypes.c_ulong(MS_BIND_REMOUNT | MS_NOSUID_NODEV_NOEXEC)
    for point in setup.remount:
        _check(libc.mount(b"none", os.fsencode(point), None, flags, None), f"cannot make {point} writable")
    if setup.cgroup_to_empty:
        _delegate(setup.cgroup_to_empty)
    for point in setup.proc_masks:
        _check(libc.umount2(os.fsencode(point), MNT_DETACH), f"cannot unmask {point}")


def _check(result: int, what: str) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def _delegate(group: str) -> None:
    """Move every process of a v2 cgroup to a leaf, and enable the controllers for the cgroup's children.

    The engine starts health checks and ``exec`` commands in `group` for as long as the kernel allows it, and afterwards
    beside the container's first process. Enabling the controllers therefore cannot wait for the agent.

    Raises:
        OSError: The cgroup is not writable, or new processes kept appearing.
    """
    leaf = os.path.join(group, LEAF)
    with contextlib.suppress(FileExistsError):
        os.mkdir(leaf)
    controllers = [f"+{name}" for name in _read_words(group, "cgroup.controllers") if name in V2_NEEDED]
    for _ in range(MOVES_MAX):
        for pid in _read_words(group, "cgroup.procs"):
            with contextlib.suppress(ProcessLookupError):
                _write(leaf, "cgroup.procs", pid)
        try:
            _write(group, "cgroup.subtree_control", " ".join(controllers))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            time.sleep(MOVE_INTERVAL_S)
        else:
            return
    raise OSError(errno.EBUSY, f"processes kept starting in {group}")


def _read_words(group: str, name: str) -> list[str]:
    with open(os.path.join(group, name), encoding="ascii") as file:
        return file.read().split()


def _write(group: str, name: str, text: str) -> None:
    with open(os.path.join(group, name), "w", encoding="ascii") as file:
        file.write(text)


def main(command: Sequence[str]) -> NoReturn:
    """Prepare the container, then exec `command`.

    A setup failure is only printed. The agent still starts, and reports its reduced isolation level.
    """
    if not command:
        sys.stderr.write("usage: python -m agents.entrypoint COMMAND [ARGUMENT…]\n")
        sys.exit(2)
    environment = dict(os.environ)
    try:
        with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape") as file:
            mountinfo = file.read()
        with open("/proc/self/cgroup", encoding="utf-8") as file:
            setup = plan(mountinfo, file.read())
        if setup.root:
            environment.setdefault(ROOT_VARIABLE, setup.root)
        apply_plan(setup)
    except OSError as error:
        sys.stderr.write(f"cannot enable full isolation in this container: {error}\n")
    os.execvpe(command[0], list(command), environment)  # noqa: S606  our own command line


if __name__ == "__main__":
    main(sys.argv[1:])
