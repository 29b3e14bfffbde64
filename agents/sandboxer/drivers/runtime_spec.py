"""The parts of the OCI runtime specification's ``config.json`` that the drivers write.

Runtimes ignore unknown keys, so without these types a misspelt key would silently drop a restriction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NotRequired, TypedDict


class SyscallRule(TypedDict):
    """The seccomp action for some system calls, optionally only if their arguments match `args`."""

    names: list[str]
    action: str
    errnoRet: NotRequired[int]
    args: NotRequired[list[dict[str, int | str]]]


class SeccompProfile(TypedDict):
    """A seccomp filter."""

    defaultAction: str
    syscalls: list[SyscallRule]


class Linux(TypedDict):
    """The container's namespaces and restrictions."""

    namespaces: list[dict[str, str]]
    uidMappings: list[dict[str, int]]
    gidMappings: list[dict[str, int]]
    maskedPaths: NotRequired[Sequence[str]]
    readonlyPaths: NotRequired[Sequence[str]]
    seccomp: NotRequired[SeccompProfile]


class Process(TypedDict):
    """The container's main process."""

    args: Sequence[str]
    env: list[str]
    cwd: str
    user: dict[str, int | Sequence[int]]
    capabilities: dict[str, list[str]]
    noNewPrivileges: bool
    rlimits: NotRequired[list[dict[str, str | int]]]


class Mount(TypedDict):
    """A mount inside the container."""

    destination: str
    type: str
    source: str
    options: list[str]


class RuntimeConfig(TypedDict):
    """The whole of ``config.json``."""

    ociVersion: str
    hostname: str
    root: dict[str, str | bool]
    process: Process
    mounts: list[Mount]
    linux: Linux
