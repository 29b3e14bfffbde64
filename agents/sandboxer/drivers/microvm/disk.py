"""Turn an unpacked image into the read-only disk of a microVM.

A shared directory (9p, virtiofs) would rule out live migration. A migrated guest keeps its page cache, so the disk must
be identical on every node. The result therefore depends only on the image: owners are shifted back from the node's UID
range, and directories, which unpacking may have created, have no timestamp.

The agent runs this file as a script, so that it can cancel it: ``disk.py ROOTFS UID_BASE``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
import subprocess
import sys
import tarfile  # noqa: TID251 - it only packs
from typing import Final

_OPTIONS: Final = (
    *("-tar", "-noappend", "-quiet", "-no-progress", "-no-xattrs", "-processors", "1", "-mem", "64M"),
    *("-mkfs-time", "0", "-root-mode", "755", "-root-uid", "0", "-root-gid", "0"),
    *("-noI", "-noD", "-noF"),  # decompression is slow under emulation
)

_METADATA_BLOCK_BYTES: Final = 8192


def path_of(rootfs: str) -> str:
    """Return the path of the disk of an unpacked image. It exists only when it is complete."""
    return f"{rootfs}.squashfs"


def digest_of(rootfs: str) -> str:
    """Return the SHA-256 of a disk in hexadecimal. Raises OSError."""
    with open(f"{path_of(rootfs)}.sha256", encoding="ascii") as file:
        return file.read()


def build(rootfs: str, uid_base: int) -> None:
    """Write the disk of `rootfs`, in which root has the UID `uid_base`. Raises OSError."""
    target = path_of(rootfs)
    partial = f"{target}.new"

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid = max(0, entry.uid - uid_base), max(0, entry.gid - uid_base)
        entry.mtime = 0 if entry.isdir() else min(max(0, int(entry.mtime)), (1 << 32) - 1)
        entry.uname = entry.gname = ""
        return entry

    try:
        command = ["mksquashfs", "-", partial, *_OPTIONS]
        with (
            contextlib.suppress(BrokenPipeError),
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as packer,  # noqa: S603
            tarfile.open(fileobj=packer.stdin, mode="w|", format=tarfile.GNU_FORMAT) as archive,
        ):
            for name in sorted(os.listdir(rootfs)):
                archive.add(f"{rootfs}/{name}", name, filter=normalize)
        if packer.wait():
            raise OSError(f"mksquashfs exited with status {packer.returncode}; the disk may be full")
        _clear_root_time(partial)
        with open(partial, "rb") as file, open(f"{target}.sha256", "w", encoding="ascii") as digest:
            digest.write(hashlib.file_digest(file, "sha256").hexdigest())
            digest.flush()
            for written in (file, digest):
                os.fsync(written.fileno())
        os.chmod(partial, 0o444)
        os.rename(partial, target)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(partial)


def _clear_root_time(path: str) -> None:
    """Zero the timestamp of the root directory, because mksquashfs 4.5 ignores ``-root-time`` for tar input.

    It is bytes 8 to 11 of the inode. Inodes are in blocks with a 2-byte header (Linux, ``fs/squashfs/squashfs_fs.h``).
    """
    with open(path, "r+b") as file:
        root, table = struct.unpack("<32xQ24xQ", file.read(72))
        block, inode = divmod(root, 1 << 16)
        for offset in range(inode + 8, inode + 12):
            file.seek(table + block + 2 * (1 + offset // _METADATA_BLOCK_BYTES) + offset)
            file.write(b"\0")


if __name__ == "__main__":
    build(sys.argv[1], int(sys.argv[2]))
