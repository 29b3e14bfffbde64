"""Build an OCI runtime bundle: the root file system and ``config.json`` (opencontainers/runtime-spec, version 1.0).

The bundle lives on a tmpfs in a private mount namespace. It therefore never reaches a disk, although it holds the
workload's variables, and the kernel removes it together with the overlay whichever process crashes.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import platform
import stat
import zlib
from collections.abc import Iterable
from typing import Final

from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.drivers.runtime_spec import Mount as RuntimeMount
from agents.sandboxer.drivers.runtime_spec import RuntimeConfig, SeccompProfile, SyscallRule
from agents.sandboxer.linux import cgroup_view, etc, mounts, rlimits, seccomp, syscalls
from agents.sandboxer.linux.uids import BLOCK_SIZE
from agents.sandboxer.messages import Ulimit

DIRECTORY: Final = "/tmp"  # noqa: S108 - a private mount point
ROOTFS: Final = f"{DIRECTORY}/rootfs"
BARE_ROOT: Final = f"{DIRECTORY}/bare"
"""For CRIU: the same files as `ROOTFS`, but without the workload's mounts."""
UPPER: Final = "upper"
"""The directory, inside the working directory or the `layer`, that receives what the workload writes to its image."""
_MASKED: Final = (
    *(f"/proc/{name}" for name in ("acpi", "asound", "kcore", "keys", "latency_stats", "scsi", "timer_list")),
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
)
_READ_ONLY: Final = tuple(f"/proc/{name}" for name in ("bus", "fs", "irq", "sys", "sysrq-trigger"))
_KERNEL_MOUNTS: Final = (
    ("/proc", "proc", "nosuid,noexec,nodev"),
    ("/dev", "tmpfs", "nosuid,mode=755,size=65536k"),
    ("/dev/pts", "devpts", "nosuid,noexec,newinstance,ptmxmode=0666,mode=0620,gid=5"),
)
_IPC_MOUNTS: Final = (
    ("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777"),  # noqa: S108 - a mount point
    ("/dev/mqueue", "mqueue", "nosuid,noexec,nodev"),
)
_RUNTIME_OWNED: Final = ("dev", "proc", "sys")
"""Directories that the runtime mounts over. It must also make the mounts inside them, or it would hide them."""


def write(config: SpawnConfig, init_pid: int, cgroups: dict[str, str]) -> None:
    """Create the bundle at `DIRECTORY`. Call this in a private mount namespace. Raises OSError.

    `cgroups` is the result of `cgroup_view.directories`.
    """
    shared = [(f"{DIRECTORY}/sys", "/sys"), *((path, path) for path in config.devices)]
    binds = prepare(config)
    cgroup_view.mount_sys(f"{DIRECTORY}/sys", cgroups)
    if config.pod_shm >= 0:
        shared += _mount_pod_ipc(config.pod_shm)
    described = runtime_config(config, init_pid, [*shared, *binds])
    if cgroup_view.is_unified(cgroups):
        path = cgroup_view.create_namespace(config.cgroup_fds, init_pid)
        described["linux"]["namespaces"].append({"type": "cgroup", "path": path})
    write_config(described)


def _mount_pod_ipc(shm: int) -> list[tuple[str, str]]:
    """Mount `_IPC_MOUNTS` in the bundle, and return their binds. runc has no privileges in the pod's IPC namespace."""
    mounts.attach(shm, os.open(DIRECTORY, os.O_PATH | os.O_CLOEXEC), "shm")
    os.mkdir(f"{DIRECTORY}/mqueue")
    syscalls.mount(
        "mqueue", f"{DIRECTORY}/mqueue", "mqueue", syscalls.MS_NOSUID | syscalls.MS_NODEV | syscalls.MS_NOEXEC
    )
    return [(f"{DIRECTORY}/{os.path.basename(target)}", target) for target, _, _ in _IPC_MOUNTS]


def prepare(config: SpawnConfig, *, bind_all: bool = False, keep_sources: bool = False) -> list[tuple[str, str]]:
    """Mount the bundle's tmpfs and `ROOTFS`, and return the (source, target) mounts that the runtime must make.

    With `bind_all`, the result has every mount of the workload, and their mount points exist. With `keep_sources`, each
    is also mounted at its `source_path`. Raises OSError.
    """
    layers = _open_layers(config)
    sources = mounts.clone_all(config.mounts, config.data_dir)
    syscalls.mount("skerry", DIRECTORY, "tmpfs", syscalls.MS_NOSUID | syscalls.MS_NODEV, "mode=0711")
    os.mkdir(ROOTFS)
    options = ",".join(f"{name}=/proc/self/fd/{fd}" for name, fd in layers.items())
    # Without "volatile", unmounting would sync the node's whole disk for files that are never used again. A layer that
    # is kept needs a working fsync. An index would tie it to one unpacked copy of the image.
    options += ",index=off" if config.layer else ",volatile"
    syscalls.mount("overlay", ROOTFS, "overlay", syscalls.MS_NODEV, options)
    if keep_sources:
        os.mkdir(BARE_ROOT)
        syscalls.mount(ROOTFS, BARE_ROOT, None, syscalls.MS_BIND)
    root = os.open(ROOTFS, os.O_PATH | os.O_CLOEXEC)
    for name in _RUNTIME_OWNED:  # runc would follow a symlink /dev out of the root, and create files there
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            os.unlink(name, dir_fd=root)
        with contextlib.suppress(FileExistsError):
            os.mkdir(name, dir_fd=root)
    _write_etc(config, root)
    if config.task.dockerenv:
        with contextlib.suppress(FileExistsError):
            os.mknod(".dockerenv", stat.S_IFREG | 0o755, dir_fd=root)
            os.chown(".dockerenv", config.uid_base, config.uid_base, dir_fd=root, follow_symlinks=False)
    binds = []
    for number, (mount, tree) in enumerate(sources):
        with mounts.naming(mount):
            if isinstance(mount.moved_from, str):
                _remove_file(root, mount.moved_from)
            kept = os.dup(tree) if keep_sources else -1
            if bind_all or os.path.normpath(mount.target).lstrip("/").partition("/")[0] in _RUNTIME_OWNED:
                binds.append((f"{DIRECTORY}/mount{number}", mount.target))
                mounts.attach(os.dup(tree), os.open(DIRECTORY, os.O_PATH | os.O_CLOEXEC), f"mount{number}")
                if bind_all:
                    mounts.attach(syscalls.clone_tree(tree, read_only=mount.read_only), root, mount.target)
            else:
                mounts.attach(tree, root, mount.target)
            if keep_sources:
                copy = syscalls.clone_tree(kept, read_only=mount.read_only)
                os.close(kept)
                name = os.path.basename(source_path(mount.target))
                mounts.attach(copy, os.open(DIRECTORY, os.O_PATH | os.O_CLOEXEC), name)
    return binds


def source_path(target: str) -> str:
    """Return a path in the bundle for the source of the mount at `target`. It is the same on every node."""
    return f"{DIRECTORY}/source-{zlib.crc32(os.fsencode(target)):08x}"


def write_config(described: RuntimeConfig) -> None:
    """Write the bundle's ``config.json``."""
    with open(f"{DIRECTORY}/config.json", "x", encoding="utf-8") as file:
        json.dump(described, file)


def _open_layers(config: SpawnConfig) -> dict[str, int]:
    """Open the overlay's directories. Descriptors stay valid under the tmpfs, and need no escaping as options."""
    image = os.stat(config.rootfs)
    parent = config.layer or config.directory
    upper, work = f"{parent}/{UPPER}", f"{parent}/overlay"
    if not os.path.exists(work):  # it is created last
        with contextlib.suppress(FileExistsError):
            os.mkdir(upper)
        os.chown(upper, config.uid_base, config.uid_base)
        os.chmod(upper, stat.S_IMODE(image.st_mode) | 0o555)  # noqa: S103 - it becomes the mode of /
        os.mkdir(work)
    paths = {"lowerdir": config.rootfs, "upperdir": upper, "workdir": work}
    return {name: os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC) for name, path in paths.items()}


def _remove_file(root: int, path: str) -> None:
    """Remove a file from the workload's own layer, unless an earlier run has done so."""
    with contextlib.suppress(FileNotFoundError):
        directory = syscalls.open_path(root, os.path.dirname(path), syscalls.RESOLVE_IN_ROOT)
        try:
            os.unlink(os.path.basename(path), dir_fd=directory)
        finally:
            os.close(directory)


def _write_etc(config: SpawnConfig, root: int) -> None:
    """Replace the image's network files, which may be symlinks."""
    directory = mounts.open_or_create(root, "etc", syscalls.RESOLVE_IN_ROOT)
    for name, text in etc.network_files(
        config.hostname, config.address, config.domain, config.host_aliases, host_network=not config.own_network
    ).items():
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=directory)
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644, dir_fd=directory)
        os.fchown(fd, config.uid_base, config.uid_base)
        with open(fd, "w", encoding="utf-8") as file:
            file.write(text)


def runtime_config(config: SpawnConfig, init_pid: int, binds: list[tuple[str, str]]) -> RuntimeConfig:
    """Return the contents of ``config.json``. `binds` are (source, target) pairs.

    The container joins the user and PID namespaces of `init_pid`, and inherits the runtime's network namespace. In a
    pod, it also inherits the IPC namespace.
    """
    user = config.user
    bounding = [f"CAP_{name}" for name in config.capabilities]
    held = [] if user.uid else bounding
    ids = [{"containerID": 0, "hostID": config.uid_base, "size": BLOCK_SIZE}]
    joined = [{"type": kind, "path": f"/proc/{init_pid}/ns/{kind}"} for kind in ("user", "pid")]
    in_pod = config.pod_shm >= 0
    created = ("mount", "uts") if in_pod else ("mount", "uts", "ipc")
    mounts: list[RuntimeMount] = [
        {"destination": target, "type": kind, "source": kind, "options": options.split(",")}
        for target, kind, options in (_KERNEL_MOUNTS if in_pod else _KERNEL_MOUNTS + _IPC_MOUNTS)
    ]
    mounts += [{"destination": target, "type": "bind", "source": path, "options": ["rbind"]} for path, target in binds]
    return {
        "ociVersion": "1.0.2",
        "hostname": config.hostname,
        "root": {"path": ROOTFS, "readonly": config.read_only_root},
        "process": {
            "args": config.task.command,
            "env": [f"{name}={value}" for name, value in config.env.items()],
            "cwd": config.task.working_dir or "/",
            "user": {"uid": user.uid, "gid": user.gid, "additionalGids": user.groups},
            "capabilities": {"bounding": bounding, "permitted": held, "effective": held},
            "noNewPrivileges": True,
            "rlimits": runtime_rlimits(config.task.ulimits),
        },
        "mounts": mounts,
        "linux": {
            "namespaces": [*joined, *({"type": kind} for kind in created)],
            "uidMappings": ids,
            "gidMappings": ids,
            "maskedPaths": _MASKED,
            "readonlyPaths": _READ_ONLY,
            "seccomp": _seccomp_profile(),
        },
    }


def runtime_rlimits(ulimits: Iterable[Ulimit]) -> list[dict[str, str | int]]:
    """Return the limits that the node grants, for ``config.json``. Of two with the same name, the later one counts."""
    granted = {limit.name: rlimits.granted(limit) for limit in ulimits}
    return [
        {"type": f"RLIMIT_{name.upper()}", "soft": rlimits.unsigned(limit.soft), "hard": rlimits.unsigned(limit.hard)}
        for name, limit in granted.items()
    ]


def _seccomp_profile() -> SeccompProfile:
    """Express the allowlist of `linux.seccomp` as an OCI profile. The format cannot exclude single ioctls."""

    def allow(name: str, **condition: int | str) -> SyscallRule:
        return {"names": [name], "action": "SCMP_ACT_ALLOW", "args": [{"index": 0, **condition}]}

    return {
        "defaultAction": "SCMP_ACT_ERRNO",
        "syscalls": [
            {"names": [*seccomp.allowed_syscalls(platform.machine()), "ioctl"], "action": "SCMP_ACT_ALLOW"},
            {"names": [*seccomp.UNIMPLEMENTED], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.ENOSYS},
            allow("clone", op="SCMP_CMP_MASKED_EQ", value=seccomp.NAMESPACE_FLAGS, valueTwo=0),
            *(allow("socket", op="SCMP_CMP_EQ", value=family) for family in seccomp.SOCKET_FAMILIES),
        ],
    }
