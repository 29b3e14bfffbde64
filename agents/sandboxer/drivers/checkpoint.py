"""Checkpoint and restore for the ``gvisor`` driver. This runs in the workload's monitor, which outlives the sandbox.

The monitor takes one `MigrationStep` at a time from a socket on the bundle's tmpfs, so a cancelled step never overlaps
the next. It keeps the checkpoint in files without a name, which vanish with it. The stream consists of

1. a line of JSON with the names and sizes of runsc's image files,
2. the contents of those files,
3. a tar archive of what the workload has changed in its root file system. Volumes are never read or written.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import mmap
import os
import shutil
import signal
import socket
import stat
import sys
import tarfile  # noqa: TID251 - it extracts only after chroot(2)
import time
from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from agents.sandboxer.drivers import bundle, connections, migration
from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.linux import etc, network, syscalls
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.uids import BLOCK_SIZE
from cluster.runtime import linux_fds
from cluster.runtime.trees import remove_tree

CONTROL: Final = f"{bundle.DIRECTORY}/control"
IMAGE: Final = f"{bundle.DIRECTORY}/image"
TIMEOUT_S: Final = 3600
MESSAGE_BYTES_MAX: Final = 4096
INDEX_BYTES_MAX: Final = 1 << 20
"""CRIU writes a file for each thread."""
COPY_BYTES: Final = 256 << 10
SPARE_BYTES: Final = 64 << 20
"""Room in a checkpoint for the state of gVisor's kernel."""
NOBODY: Final = 65_534
EPOLL_PANIC: Final = b"endpoint still has waiters upon save"
"""A runsc that contains this message kills a sandbox instead of saving it, if epoll watches one of its TCP sockets."""
EPOLL_FRAME: Final = b"/syscalls/linux.waitEpoll("
STACK_SAMPLES: Final = 3
_CORRUPT: Final = 255
"""The exit status of an extraction that failed without an errno."""


def request(step: migration.MigrationStep) -> float:
    """Have a workload's monitor carry out a step. This is the work for `migration.in_helper`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.connect(f"/proc/{step.pid}/root{CONTROL}")
        socket.send_fds(sock, [step.action.encode()], [step.stream] * (step.stream >= 0))
        answer = json.loads(sock.recv(MESSAGE_BYTES_MAX) or b'{"why": "the workload has exited"}')
    if "why" in answer:
        raise OSError(answer["why"])
    return float(answer["paused_ms"])


class Checkpointer:
    """The state of one sandbox: running, or saved.

    Args:
        config: The workload.
        work_fd: Its working directory, which the bundle's tmpfs may hide.
        node_fd: The node's network namespace.
        runsc: The path of the runtime.
        run: `GvisorDriver.run`.
    """

    def __init__(self, config: SpawnConfig, work_fd: int, node_fd: int, runsc: str, run: Callable[..., None]) -> None:
        self.sandbox = 0
        """The PID of the sandbox, or 0 while there is none."""
        self._config = config
        self._work = f"/proc/{os.getpid()}/fd/{work_fd}"
        self._node_fd = node_fd
        self._runsc = runsc
        self._run = run
        self._image: dict[str, BinaryIO] = {}
        self._control = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.bind(CONTROL)
        os.chmod(CONTROL, 0o600)
        self._control.listen()
        fcntl.fcntl(self._control, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(self._control, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)

    def serve(self) -> None:
        """Carry out the steps that are waiting. SIGIO announces them."""
        with contextlib.suppress(BlockingIOError):
            while True:
                with self._control.accept()[0] as sock, contextlib.suppress(ConnectionError):
                    action, fds, _, _ = socket.recv_fds(sock, MESSAGE_BYTES_MAX, 1)
                    sock.send(json.dumps(self._step(action.decode(), fds)).encode())

    def _step(self, action: str, fds: list[int]) -> dict[str, float | str]:
        began_s = time.monotonic()
        try:
            if action == migration.SEND:
                with open(fds[0], "wb") as stream:
                    self._check_epoll()
                    began_s = time.monotonic()
                    self._save()
                    self._send(stream)
            elif action == migration.RECEIVE:
                with open(fds[0], "rb") as stream:
                    self._receive(stream)
            elif action == migration.RESUME and not self.sandbox:
                self._restore()
        except RecursionError:
            return {"why": "its directories are nested too deeply"}
        except (OSError, ValueError, TypeError, tarfile.TarError) as error:
            return {"why": str(error)[: migration.ERROR_CHARS_MAX]}
        return {"paused_ms": (time.monotonic() - began_s) * 1000}

    def _check_epoll(self) -> None:
        """Raise OSError if the workload waits in epoll and this runsc would kill it. See `EPOLL_PANIC`.

        runsc cannot list a sandbox's descriptors, so this samples the stacks of its kernel.
        """
        with open(self._runsc, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as program:
            if program.find(EPOLL_PANIC) < 0:
                return
        for _ in range(STACK_SAMPLES):
            with open(linux_fds.memfd_create("stacks"), "r+b") as stacks:
                self._run("debug", "--stacks", stdio=(stacks.fileno(), stacks.fileno()))
                stacks.seek(0)
                if any(EPOLL_FRAME in line for line in stacks):
                    raise OSError(
                        "this version of runsc cannot save a workload that uses epoll; "
                        "drain the node to restart it elsewhere, or use runtimeClassName microvm"
                    )

    def _save(self) -> None:
        check_room(self.sandbox, self._work)
        directory = f"{self._work}/checkpoint"
        os.mkdir(directory, 0o700)
        try:
            self._pause()
            try:
                self._run("checkpoint", "--image-path", directory, timeout_s=TIMEOUT_S)
            except OSError as error:
                cause = str(error).partition("\ngoroutine")[0].rpartition("}: ")[2]  # without the object's dump
                raise OSError(f"gVisor could not save it, and lost its memory state: {cause}") from None
            finally:  # after a failure it would exit with status 0, as if the workload had succeeded
                os.kill(self.sandbox, signal.SIGKILL)
            os.waitpid(self.sandbox, 0)
            self.sandbox = 0
            self._image = {name: open(f"{directory}/{name}", "rb") for name in os.listdir(directory)}  # noqa: SIM115
        finally:
            remove_tree(directory)

    def _pause(self) -> None:
        self._run("pause")
        try:
            self._disconnect()
        except OSError:
            self._reconnect()
            self._run("resume")
            raise

    def _disconnect(self) -> None:
        """Keep new connections away from the paused sandbox, and close its open connections."""
        if (veth := self._config.veth) is not None:
            with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sock:
                sock.bind((network.WORKLOAD_INTERFACE, 0))
                mac = sock.getsockname()[4]
            with self._on_node() as netlink:
                netlink.remove_route(netlink.index(veth.interface), veth.address)
                connections.reset_all(veth, mac)

    def _reconnect(self) -> None:
        if (veth := self._config.veth) is not None:
            with self._on_node() as netlink:
                netlink.add_route(netlink.index(veth.interface), veth.address)

    @contextlib.contextmanager
    def _on_node(self) -> Iterator[Netlink]:
        with open("/proc/self/ns/net", "rb") as own:
            syscalls.setns(self._node_fd, syscalls.CLONE_NEWNET)
            try:
                with contextlib.closing(Netlink()) as netlink:
                    yield netlink
            finally:
                syscalls.setns(own.fileno(), syscalls.CLONE_NEWNET)

    def _send(self, stream: BinaryIO) -> None:
        sizes = {name: os.fstat(file.fileno()).st_size for name, file in self._image.items()}
        stream.write(json.dumps(sizes).encode() + b"\n")
        for file in self._image.values():
            shutil.copyfileobj(file, stream, COPY_BYTES)
        with _overlay() as root, tarfile.open(fileobj=stream, mode="w|") as archive:
            self._add_changes(archive, root)

    def _add_changes(self, archive: tarfile.TarFile, root: str) -> None:
        """Add what the overlay's upper directory lists. The contents come from the overlay itself, at `root`."""
        upper = f"{self._work}/{bundle.UPPER}"
        own = [f"etc/{name}" for name in etc.network_files("", "", host_network=False)]

        def portable(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
            member.uid, member.gid = (host_id - self._config.uid_base for host_id in (member.uid, member.gid))
            return None if member.ischr() or member.isblk() else member

        for parent, directories, files in os.walk(upper):
            for path in [f"{parent}/{name}" for name in (*directories, *files)]:
                name = os.path.relpath(path, upper)
                merged = f"{root}/{name}"
                os.lstat(path)  # beyond PATH_MAX this raises, whereas the next line would report a deletion
                if not os.path.lexists(merged):
                    archive.addfile(_whiteout(name))
                elif _hides_image(path):
                    directories.remove(os.path.basename(path))
                    archive.addfile(_whiteout(name))
                    archive.add(merged, name, filter=portable)
                elif name not in own:
                    archive.add(merged, name, recursive=False, filter=portable)

    def _receive(self, stream: BinaryIO) -> None:
        image: dict[str, BinaryIO] = {}
        for name, size in dict(json.loads(stream.readline(INDEX_BYTES_MAX))).items():
            file = image[os.path.basename(name)] = open(os.open(self._work, os.O_TMPFILE | os.O_RDWR, 0o600), "r+b")  # noqa: SIM115
            while (left := size - file.tell()) > 0:
                if not file.write(stream.read(min(left, COPY_BYTES))):
                    raise OSError("the checkpoint is corrupt: it ends early")
            file.flush()
        if (pid := os.fork()) == 0:
            try:
                with _overlay() as root:
                    _extract(stream, root, self._config.uid_base)
                os._exit(0)
            except OSError as error:
                os._exit(error.errno or _CORRUPT)
            finally:
                os._exit(_CORRUPT)
        if status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]):
            why = f"signal {-status}" if status < 0 else os.strerror(status)
            raise OSError(
                f"its files could not be unpacked: {'the checkpoint is corrupt' if status == _CORRUPT else why}"
            )
        self._image = image

    def _restore(self) -> None:
        if not self._image:
            raise OSError("there is no checkpoint")
        config, pid_file = self._config, f"{bundle.DIRECTORY}/pid"
        if os.path.exists(pid_file):  # a sandbox has run here, and taken the address
            remove_tree(f"{bundle.DIRECTORY}/state")
            network.restore_address(config.veth)
            self._reconnect()
        os.mkdir(IMAGE, 0o700)
        try:
            for name, file in self._image.items():
                os.symlink(f"/proc/{os.getpid()}/fd/{file.fileno()}", f"{IMAGE}/{name}")
            options = ("--detach", "--bundle", bundle.DIRECTORY, "--pid-file", pid_file, "--image-path", IMAGE)
            self._run("restore", *options, stdio=(config.stdout, config.stderr), timeout_s=TIMEOUT_S)
        finally:
            remove_tree(IMAGE)
        with open(pid_file, "rb") as pid:
            self.sandbox = int(pid.read())
        while self._image:
            self._image.popitem()[1].close()


def check_room(sandbox: int, directory: str) -> None:
    """Raise OSError unless a sandbox's memory fits on the disk, because runsc kills one that it fails to save."""
    sizes = {}
    for entry in os.scandir(f"/proc/{sandbox}/fd"):
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(entry.path).startswith("/memfd:"):
                sizes[entry.stat().st_ino] = entry.stat().st_blocks * 512
    disk, needed = os.statvfs(directory), sum(sizes.values()) + SPARE_BYTES
    if (free := disk.f_bavail * disk.f_frsize) < needed:
        raise OSError(f"its checkpoint may need {needed >> 20} MiB, but the node's disk has {free >> 20} MiB free")


@contextlib.contextmanager
def _overlay() -> Iterator[str]:
    """Yield a path to the root file system without its volumes. It is writable even if the workload's is not."""
    tree = syscalls.clone_writable(bundle.ROOTFS)
    try:
        yield f"/proc/self/fd/{tree}"
    finally:
        os.close(tree)


def _whiteout(name: str) -> tarfile.TarInfo:
    """Return the member that deletes a path. As in overlayfs, that is a character device."""
    member = tarfile.TarInfo(name)
    member.type = tarfile.CHRTYPE
    return member


def _hides_image(path: str) -> bool:
    """Return whether an upper directory was recreated or renamed, and so is not merged with the image's."""
    marks = ("trusted.overlay.opaque", "trusted.overlay.redirect")
    return stat.S_ISDIR(os.lstat(path).st_mode) and any(name in marks for name in os.listxattr(path))


def _extract(stream: BinaryIO, root: str, uid_base: int) -> None:
    """Apply the changes to the root file system. The process is confined to it first, so no member can escape."""
    os.chroot(root)
    os.chdir("/")
    sys.meta_path.clear()  # an import would now load the image's code
    with tarfile.open(fileobj=stream, mode="r|", errorlevel=2) as archive:
        archive.extraction_filter = lambda member, _: member
        for member in archive:
            path = f"/{member.name}"
            if os.path.isdir(path) and not os.path.islink(path):
                if not member.isdir():
                    remove_tree(path, ignore_errors=True)  # mount points stay
            elif not _unlink(path):
                continue
            if not (member.ischr() or member.isblk()):
                ids = (number if 0 <= number < BLOCK_SIZE else NOBODY for number in (member.uid, member.gid))
                member.uid, member.gid = (uid_base + number for number in ids)
                archive.extract(member, "/", numeric_owner=True)
    while stream.read(COPY_BYTES):  # the archive's padding
        pass


def _unlink(path: str) -> bool:
    """Remove a file if it exists. Return False if it must stay, because it is a mount point."""
    try:
        os.unlink(path)
    except OSError as error:
        if error.errno == errno.EBUSY:
            return False
        if error.errno != errno.ENOENT:
            raise
    return True
