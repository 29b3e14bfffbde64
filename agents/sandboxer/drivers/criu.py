"""Live migration for the ``oci`` driver, with CRIU. This replaces that driver on nodes that enable ``criu``.

CRIU restores a user namespace only together with a PID namespace that it owns, so the container must be one process
tree below its own PID 1. That is tini, which runs the command. The workload's main process is a `monitor` outside the
container. Everything else in the bundle is as for any ``oci`` workload.

CRIU runs in the monitor's namespaces and cgroups. It thus leaves the network namespace alone, and the restored
processes get the destination's address and limits. runc's own ``checkpoint`` would need cgroups that runc manages.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import resource
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.drivers import bundle, checkpoint, migration, monitor, oci, process
from agents.sandboxer.drivers.base import Child, ExecConfig, SpawnConfig
from agents.sandboxer.drivers.probing import Host
from agents.sandboxer.linux import syscalls
from agents.sandboxer.linux.uids import BLOCK_SIZE
from agents.sandboxer.messages import Ulimit
from agents.sandboxer.spec import OCI
from cluster.runtime.trees import remove_tree

REPLACES: Final = OCI
SMOKE_MIGRATES: Final = True
SMOKE_TIMEOUT_S: Final = 120.0
EXTRA_PIDS: Final = 16
"""For the monitor, tini, and the threads of runc."""
INIT: Final = "/dev/init"
_SYSFS: Final = ("/sys", "/sys/fs/cgroup")
_DEVICES: Final = tuple(f"/dev/{name}" for name in ("null", "zero", "full", "random", "urandom", "tty"))
_RESTORED_ROOT: Final = f"{bundle.DIRECTORY}/restored"
_PID_FILE: Final = f"{bundle.DIRECTORY}/pid"
_SOCKET_MARKS: Final = ((4, 14, 10), (7, 12, 10), (16, 10, 10))
"""The field numbers that lead to ``so_mark`` of Internet, netlink and Unix sockets in CRIU's images/fdinfo.proto.

CRIU 3.17 restores even a mark of 0. That needs CAP_NET_ADMIN over the network namespace, which no workload has.
"""
_PIPES: Final = "pipes.json"
"""Added to CRIU's image: the names that the pipes for standard output and error had."""


class CriuDriver:
    """Run ``oci`` workloads so that they can be checkpointed, unless they cannot leave their node."""

    migration_method = "criu"

    def __init__(self, plain: oci.OciDriver, criu: str, tini: str, shared: process.SharedResources) -> None:
        self._plain = plain
        self._monitored = _MonitoredRunc(plain, criu, tini, shared)

    def cgroup_limits(self, limits: Limits) -> Limits:
        """Leave room for `EXTRA_PIDS`."""
        return replace(limits, pids=limits.pids and limits.pids + EXTRA_PIDS)

    def spawn(self, config: SpawnConfig) -> Child:
        """See `Driver.spawn`."""
        is_tied_to_node = config.devices or config.task.realtime or config.syncs
        if config.own_network and config.pod_pidfd < 0 and not is_tied_to_node:
            task = structs.replace(config.task, working_dir=config.task.working_dir or "/")
            return self._monitored.spawn(replace(config, task=task))
        if config.incoming:
            raise OSError("CRIU cannot restore a workload with the host network, devices or a real-time reservation")
        return self._plain.spawn(config)

    def exec(self, config: ExecConfig) -> int:
        """See `Driver.exec`."""
        return self._plain.exec(config)

    def can_migrate(self, pid: int) -> bool:
        """See `Migratable`."""
        return oci.is_monitor(pid)

    def migrate(self, step: migration.MigrationStep) -> int:
        """See `Migratable.migrate`."""
        return migration.in_helper(step, checkpoint.request if self.can_migrate(step.pid) else _refuse)


def _refuse(step: migration.MigrationStep) -> None:
    if step.action != migration.RESUME:
        raise OSError("it was not started with support for CRIU")


class _MonitoredRunc(monitor.MonitoredDriver):
    monitor_name = "skerry-criu"

    def __init__(self, plain: oci.OciDriver, criu: str, tini: str, shared: process.SharedResources) -> None:
        super().__init__(shared)
        self._plain = plain
        self._criu = criu
        self._tini = tini

    def _write_bundle(self, config: SpawnConfig) -> None:
        binds = bundle.prepare(config, keep_sources=True)
        own = {**{path: path for path in _SYSFS}, INIT: self._tini}
        for target, source in own.items():
            _bind(source, bundle.source_path(target))
            syscalls.mount_read_only(bundle.source_path(target))
        for path in _DEVICES:  # runc binds these itself
            _bind(path, bundle.source_path(path))
        _bind(bundle.BARE_ROOT, _RESTORED_ROOT)
        if config.read_only_root:  # CRIU does not restore the root's flags, and needs a directory for pivot_root
            with contextlib.suppress(FileExistsError):
                os.mkdir(f"{_RESTORED_ROOT}/tmp")  # noqa: S108 - in the image
            syscalls.mount_read_only(_RESTORED_ROOT)
        described = bundle.runtime_config(config, 0, [*((bundle.source_path(path), path) for path in own), *binds])
        described["process"]["args"] = [INIT, "--", *config.task.command]
        described["linux"]["namespaces"] = [
            {"type": namespace["type"]} for namespace in described["linux"]["namespaces"]
        ]
        defaults = (
            Ulimit("nofile", *self._shared.nofile_limit),
            Ulimit("core", 0, resource.getrlimit(resource.RLIMIT_CORE)[1]),
            Ulimit("data", *resource.getrlimit(resource.RLIMIT_DATA)),
        )
        described["process"]["rlimits"] = bundle.runtime_rlimits((*defaults, *config.task.ulimits))
        bundle.write_config(described)

    def _start(self, config: SpawnConfig) -> int:
        options = ("--detach", "--bundle", bundle.DIRECTORY, "--pid-file", _PID_FILE, "--no-new-keyring")
        signal.signal(signal.SIGALRM, _too_slow)
        self._plain.run("run", *options, stdout=config.stdout, stderr=config.stderr)
        return _read_pid()

    def _checkpointer(self, config: SpawnConfig, work_fd: int, node_fd: int) -> checkpoint.Checkpointer:
        return _Checkpointer(config, work_fd, node_fd, self._criu, self._run_criu)

    def _run_criu(self, command: str, directory: str, *options: str, pass_fds: tuple[int, ...] = ()) -> None:
        """Run CRIU on the image in `directory`, and raise its first errors as OSError."""
        common = ("--images-dir", directory, "--log-file", "log", "--no-default-config", "--manage-cgroups=ignore")
        status = subprocess.call(  # noqa: S603
            [self._criu, command, *common, "--tcp-close", "--file-locks", *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"PATH": process.DEFAULT_PATH},
            pass_fds=pass_fds,
            preexec_fn=_prepare_criu,
        )
        errors = []
        with contextlib.suppress(FileNotFoundError), open(f"{directory}/log", errors="replace") as log:
            errors = [line.partition("): ")[2].strip() for line in log if "Error (" in line]
            os.unlink(log.name)
        if status:
            raise OSError(f"criu {command} failed: {'; '.join(errors[:3]) or f'status {status}'}")


class _Checkpointer(checkpoint.Checkpointer):
    """A successful dump ends the container. After a failed one, it continues."""

    def _check_epoll(self) -> None:
        """Do nothing: CRIU can save epoll."""

    def _save(self) -> None:
        sources = self._sources()
        known = {identity: os.path.basename(path) for path, identity in _mounts("self") if path in sources}
        external = [
            f"--external=mnt[{path}]:{known[source]}" for path, source in _mounts(self.sandbox) if source in known
        ]
        with self._image_directory() as directory:
            with open(f"{directory}/{_PIPES}", "w", encoding="ascii") as file:
                json.dump([os.fstat(fd).st_ino for fd in (self._config.stdout, self._config.stderr)], file)
            self._run("dump", directory, "--tree", str(self.sandbox), *external)
            os.waitpid(self.sandbox, 0)
            self.sandbox = 0
            self._image = {name: open(f"{directory}/{name}", "rb") for name in os.listdir(directory)}  # noqa: SIM115

    def _restore(self) -> None:
        if _PIPES not in self._image:
            raise OSError("there is no checkpoint")
        stdio = self._config.stdout, self._config.stderr
        with self._image_directory() as directory:
            for name, file in self._image.items():
                file.seek(0)
                with open(f"{directory}/{name}", "xb") as copy:
                    if name.startswith("userns-"):
                        copy.write(file.read(8) + _id_maps(self._config.uid_base))
                    elif name == "files.img":
                        copy.write(file.read(8))
                        while size := file.read(4):
                            entry = _without(file.read(int.from_bytes(size, sys.byteorder)), _SOCKET_MARKS)
                            copy.write(struct.pack("=I", len(entry)) + entry)
                    else:
                        shutil.copyfileobj(file, copy, checkpoint.COPY_BYTES)
            with open(f"{directory}/{_PIPES}", "rb") as pipes:
                inodes = zip(stdio, json.load(pipes), strict=True)
            options = [f"--inherit-fd=fd[{fd}]:pipe:[{inode}]" for fd, inode in inodes]
            options += [f"--external=mnt[{os.path.basename(path)}]:{path}" for path in self._sources()]
            with contextlib.suppress(FileNotFoundError):
                os.unlink(_PID_FILE)
            options += ["--root", _RESTORED_ROOT, "--restore-detached", "--pidfile", _PID_FILE]
            self._run("restore", directory, *options, pass_fds=stdio)
        self.sandbox = _read_pid()
        while self._image:
            self._image.popitem()[1].close()

    def _sources(self) -> list[str]:
        """Return the sources of the container's bind mounts. Their base names identify them in the image."""
        targets = (*_SYSFS, INIT, *_DEVICES, *(mount.target for mount in self._config.mounts))
        return [path for path in map(bundle.source_path, targets) if os.path.exists(path)]

    @contextlib.contextmanager
    def _image_directory(self) -> Iterator[str]:
        """Yield a directory that only root can reach. The restored processes read it through a descriptor."""
        private = f"{self._work}/checkpoint"
        os.mkdir(private, 0o700)
        try:
            os.mkdir(f"{private}/image")
            yield f"{private}/image"
        finally:
            remove_tree(private)


def _prepare_criu() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    syscalls.prctl(syscalls.PR_SET_NO_NEW_PRIVS, 1)  # CRIU 3.17 does not restore it, so the workload must inherit it


def _too_slow(*_: object) -> None:
    raise OSError(f"runc took more than {oci.RUNC_TIMEOUT_S} s")


def _bind(source: str, path: str) -> None:
    """Mount `source` without the mounts below it, which a user namespace could not separate from it."""
    if os.path.isdir(source):
        os.mkdir(path)
    else:
        os.mknod(path)
    syscalls.mount(source, path, None, syscalls.MS_BIND)


def _mounts(pid: int | str) -> list[tuple[str, tuple[str, str, bool]]]:
    """Return the path of each mount of a process, with what it shows: (device, root, whether it is read-only)."""
    with open(f"/proc/{pid}/mountinfo", "rb") as file:
        rows = [os.fsdecode(line).split(" ") for line in file]
    return [
        (re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), path), (device, root, options.startswith("ro")))
        for _, _, device, root, path, options, *_ in rows
    ]


def _id_maps(uid_base: int) -> bytes:
    """Encode this node's UID and GID range as the entry of a user namespace image (CRIU's images/userns.proto)."""
    extent = b"\x08\x00\x10" + _varint(uid_base) + b"\x18" + _varint(BLOCK_SIZE)
    entry = b"".join(tag + _varint(len(extent)) + extent for tag in (b"\x0a", b"\x12"))
    return struct.pack("=I", len(entry)) + entry


def _without(message: bytes, paths: Sequence[tuple[int, ...]]) -> bytes:
    """Remove fields from a Protocol Buffers message. Each path lists field numbers, from the outermost."""
    source, result = io.BytesIO(message), b""
    while source.tell() < len(message):
        key = _read_varint(source)
        below = [path[1:] for path in paths if path[0] == key >> 3]
        match key & 7:  # the wire type
            case 0:
                value = _varint(_read_varint(source))
            case 2:
                value = source.read(_read_varint(source))
                value = _without(value, below) if below and all(below) else value
                value = _varint(len(value)) + value
            case fixed:
                value = source.read(8 if fixed == 1 else 4)
        if all(below):
            result += _varint(key) + value
    return result


def _read_varint(source: io.BytesIO) -> int:
    [byte] = source.read(1)
    return byte if byte < 0x80 else byte & 0x7F | _read_varint(source) << 7


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def _read_pid() -> int:
    with open(_PID_FILE, "rb") as file:
        return int(file.read())


def create(host: Host) -> CriuDriver:
    """See `probing.MODULES`."""
    plain = oci.create(host)
    host.require("tar", "tar")
    return CriuDriver(plain, host.require("criu", "criu"), host.require("tini-static", "tini"), host.shared)
