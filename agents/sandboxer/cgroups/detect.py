"""Choose the best cgroup backend that works on this machine, with a fallback for machines without cgroups."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.cgroups.base import CgroupBackend, CgroupError
from agents.sandboxer.cgroups.fake import NoCgroups
from agents.sandboxer.cgroups.hybrid import Hybrid
from agents.sandboxer.cgroups.v1 import CONTROLLERS, V1
from agents.sandboxer.cgroups.v2 import V2

KINDS: Final = ("auto", "v1", "hybrid", "v2", "none")
FALLBACK_DIRECTORY: Final = "groups"
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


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
                if option in CONTROLLERS:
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
