"""An ext4 file system in an image file, which can lose power and fill up.

A power cut is ext4's shutdown ioctl without a flush, as in the kernel's own crash tests. That call stops whichever file
system holds the descriptor, so on a plain directory it would stop the host's. Only this module makes it, and only on a
descriptor from `LoopDisk._open_root`.

Sources: loop(4), and ``EXT4_IOC_SHUTDOWN`` in the kernel's ``include/uapi/linux/ext4.h``.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from cluster.errors import SkerryError
from cluster.runtime.scratch import temporary_directory

_SHUTDOWN: Final = 0x8004587D
_NO_LOG_FLUSH: Final = 2
_LOOP_MAJOR: Final = 7
_LOOP_CONTROL: Final = "/dev/loop-control"
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LOOP_GET_STATUS64: Final = 0x4C05
_LOOP_INFO_BYTES: Final = 232

STAMP_INTERVAL_S: Final = 0.1

_WRITEBACK_NS_MAX: Final = 200_000_000
"""How much later than the stamps the same writeback may reach another file."""
_STAMP: Final = struct.Struct("Q")
_BLOCK_BYTES: Final = 4096
_BALLAST: Final = "ballast"
_MOUNT_OPTIONS: Final = "loop,nodev,nosuid,noinit_itable,commit=600,noauto_da_alloc"
"""The default commit interval of 5 s would hide most missing syncs of a directory.

By default, ext4 also writes out a file that replaces another, which would hide a missing sync before a rename.
"""
_MOUNT_ATTEMPTS: Final = 5
_COMMAND_TIMEOUT_S: Final = 60
_RELEASE_TIMEOUT_S: Final = 10


class LoopDiskFailed(SkerryError):
    """A loop disk could not be created, mounted or released, or a directory is not on one."""

    code = "loop-disk-failed"


class LoopDisk:
    """One image and its mount point. It keeps no other state, so a later process can take the disk over.

    All methods block, and raise LoopDiskFailed or OSError. The kernel frees the loop device with its last mount.

    Attributes:
        data: The directory to give to a program. It hides ``lost+found`` and the file that fills the disk.
    """

    def __init__(self, image: Path, mount_point: Path) -> None:
        self.image = image.absolute()
        self.mount_point = mount_point.absolute()
        self.data = self.mount_point / "data"
        self._canary = self.mount_point / "canary"

    @property
    def is_mounted(self) -> bool:
        """Whether anything is mounted at the mount point."""
        return os.path.ismount(self.mount_point)

    def create(self, size_bytes: int) -> None:
        """Create and mount a sparse image, which must not exist yet. The empty `data` survives a power cut."""
        self.image.touch(mode=0o600, exist_ok=False)
        try:
            os.truncate(self.image, size_bytes)
            lazily = "lazy_itable_init=1,lazy_journal_init=1,nodiscard"  # a new sparse file reads as zeros already
            _run("mkfs.ext4", "-q", "-m", "0", "-b", str(_BLOCK_BYTES), "-E", lazily, self.image)
            self.mount()
            self.data.mkdir()
            self._canary.write_bytes(bytes(_BLOCK_BYTES))
            self.sync()
        except BaseException:
            with suppress(OSError, LoopDiskFailed):
                self.remove()
            raise

    def mount(self) -> None:
        """Mount the image unless it is mounted. After a power cut, this replays its journal."""
        for attempt in range(1, _MOUNT_ATTEMPTS + 1):
            if self.is_mounted:
                break
            self.mount_point.mkdir(exist_ok=True)
            _device_node(_free_device())
            try:
                _run("mount", "--no-mtab", "-t", "ext4", "-o", _MOUNT_OPTIONS, self.image, self.mount_point)
            except LoopDiskFailed:
                # Another process may have taken the free device, and a container has no node for the next one.
                if attempt == _MOUNT_ATTEMPTS:
                    raise
        with self._open_root():
            pass

    def sync(self) -> None:
        """Make everything durable that was written so far."""
        with self._open_root():
            _run("sync", "--file-system", self.mount_point)

    def stamp(self) -> None:
        """Write the time into a file that nobody syncs, if the disk works. Call this every `STAMP_INTERVAL_S`.

        An overwrite is no part of a journal commit, so a stamp survives a cut only if the whole disk was written back.
        The file is a ring that holds the stamps of the last 51 s.
        """
        with suppress(OSError), self._canary.open("r+b", buffering=0) as canary:
            slot = int(time.time() / STAMP_INTERVAL_S)
            canary.seek(slot * _STAMP.size % _BLOCK_BYTES)
            canary.write(_STAMP.pack(time.time_ns()))

    def _read_stamps_ns(self) -> list[int]:
        return [stamp_ns for (stamp_ns,) in _STAMP.iter_unpack(self._canary.read_bytes())]

    def cut_power(self, clean_ns: int = 0) -> int:
        """Discard the unsynced writes, and mount the disk again. Its users must have exited.

        Returns:
            The latest Unix time at which the whole disk may have been written back, or 0 if no `stamp` that is newer
            than the Unix time `clean_ns` has survived.
        """
        stamps_ns = []
        with suppress(OSError):  # it may be shut down already
            stamps_ns = self._read_stamps_ns()
        self.shut_down()
        self.unmount()
        self.mount()
        last_saved_ns = max(self._read_stamps_ns())
        if last_saved_ns <= clean_ns:
            return 0
        # The writeback came before the next stamp, which can be seconds late on a busy machine.
        first_lost_ns = min((stamp_ns for stamp_ns in stamps_ns if stamp_ns > last_saved_ns), default=time.time_ns())
        return first_lost_ns + _WRITEBACK_NS_MAX

    def shut_down(self) -> None:
        """Stop all writing at once. Every access fails with EIO until `unmount` and `mount`."""
        with self._open_root() as root:
            _shut_down(root)

    def fill(self) -> int:
        """Take all free blocks, and return their size in bytes. They take no space on the host."""
        with self._open_root() as root:
            ballast = os.open(_BALLAST, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=root)
        try:
            before_bytes = os.fstat(ballast).st_size
            blocks = os.fstatvfs(ballast).f_bavail
            while blocks:
                try:
                    os.posix_fallocate(ballast, os.fstat(ballast).st_size, blocks * _BLOCK_BYTES)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    blocks //= 2  # the file's own extent tree needs some
                blocks = min(blocks, os.fstatvfs(ballast).f_bavail)
            return os.fstat(ballast).st_size - before_bytes
        finally:
            os.close(ballast)

    def free(self) -> None:
        """Undo `fill`."""
        with self._open_root() as root, suppress(FileNotFoundError):
            os.unlink(_BALLAST, dir_fd=root)
            os.fsync(root)  # ext4 reuses blocks only after the commit that frees them

    def unmount(self) -> None:
        """Unmount the disk, and wait until its loop device is free. A new mount would reuse the old page cache."""
        if self.is_mounted:
            self._require_own(self.mount_point.stat().st_dev)
            _run("umount", "--no-mtab", "--lazy", self.mount_point)
        # This also detaches the copies of the mount in all mount namespaces that were created since.
        with suppress(FileNotFoundError):
            self.mount_point.rmdir()
        deadline_s = time.monotonic() + _RELEASE_TIMEOUT_S
        while self._is_attached():
            if time.monotonic() > deadline_s:
                raise LoopDiskFailed(f"{self.image} is still in use", hint="stop the processes that use it")
            time.sleep(0.01)

    def remove(self) -> None:
        """Unmount the disk and delete its image, if they exist."""
        self.unmount()
        self.image.unlink(missing_ok=True)

    @contextmanager
    def _open_root(self) -> Iterator[int]:
        """Yield a descriptor that is certainly on the image. A check of the path could race with an unmount."""
        root = os.open(self.mount_point, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            self._require_own(os.fstat(root).st_dev)
            yield root
        finally:
            os.close(root)

    def _require_own(self, device: int) -> None:
        if not self._backs(device):
            raise LoopDiskFailed(f"{self.mount_point} is not a mount of {self.image}")

    def _is_attached(self) -> bool:
        for backing_file in Path("/sys/block").glob("loop*/loop/backing_file"):
            with suppress(OSError):  # the device was freed meanwhile
                # The directories in this path depend on the mount namespace that attached the device.
                has_same_name = Path(backing_file.read_text().rstrip("\n")).name == self.image.name
                if has_same_name and self._backs(_device_number(backing_file.parent.parent.name)):
                    return True
        return False

    def _backs(self, device: int) -> bool:
        """Return whether a device is a loop device whose backing file is the image."""
        if os.major(device) != _LOOP_MAJOR:
            return False
        descriptor = os.open(_device_node(device), os.O_RDONLY)
        try:
            if os.fstat(descriptor).st_rdev != device:
                return False
            info = fcntl.ioctl(descriptor, _LOOP_GET_STATUS64, bytes(_LOOP_INFO_BYTES))
        finally:
            os.close(descriptor)
        image = self.image.lstat()
        return struct.unpack_from("QQ", info) == (image.st_dev, image.st_ino)


def why_unavailable(directory: Path | None = None) -> str:
    """Try a small disk in `directory`, or in the temporary one. Return why that failed, or ""."""
    if not os.path.exists(_LOOP_CONTROL):
        return f"there are no loop devices ({_LOOP_CONTROL} is missing)"
    if not os.access(_LOOP_CONTROL, os.W_OK):
        return "loop devices need root"
    try:
        with temporary_directory("skerry-loop-", directory) as place:
            disk = LoopDisk(place / "probe.ext4", place / "mount")
            disk.create(16 << 20)
            disk.remove()
    except (OSError, LoopDiskFailed) as error:
        return f"cannot mount a loop device: {error}"
    return ""


def remove_probes(directory: Path) -> None:
    """Release the disks of processes that were killed in `why_unavailable`. Errors are ignored."""
    for image in directory.glob("skerry-loop-*/probe.ext4"):
        with suppress(OSError, LoopDiskFailed):
            LoopDisk(image, image.with_name("mount")).remove()


def _shut_down(root: int) -> None:
    fcntl.ioctl(root, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))


def _free_device() -> int:
    with open(_LOOP_CONTROL, "rb", buffering=0) as control:
        return _device_number(f"loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}")


def _device_number(name: str) -> int:
    major, minor = Path("/sys/block", name, "dev").read_text().split(":")
    return os.makedev(int(major), int(minor))


def _device_node(device: int) -> Path:
    """Return the path of a loop device. Create it in a container, whose ``/dev`` does not follow the kernel's."""
    name = Path(f"/sys/dev/block/{_LOOP_MAJOR}:{os.minor(device)}").readlink().name
    node = Path("/dev", name)
    with suppress(FileExistsError):
        os.mknod(node, stat.S_IFBLK | 0o600, device)
    return node


def _run(program: str, *arguments: str | Path) -> None:
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin:/usr/bin:/bin")
    if path is None:
        raise LoopDiskFailed(f"{program} is not installed", hint="install e2fsprogs and util-linux")
    try:
        finished = subprocess.run(  # noqa: S603
            [path, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_COMMAND_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        raise LoopDiskFailed(f"{program} did not end within {_COMMAND_TIMEOUT_S} s") from None
    if finished.returncode:
        raise LoopDiskFailed(f"{program} failed: {' '.join(finished.stderr.split())}")
