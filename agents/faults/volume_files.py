"""List, compare and damage files that a workload controls, without following its links."""

from __future__ import annotations

import errno
import os
import stat
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from random import Random
from typing import BinaryIO, Final

from msgspec import Struct

from agents.sandboxer.linux import syscalls

ENTRIES_MAX: Final = 200_000
DEPTH_MAX: Final = 64
PATH_BYTES_MAX: Final = 2048
"""Leaves room in the kernel's PATH_MAX for a ``subPath`` and a file's name."""
READ_BYTES_MAX: Final = 256 << 20
"""How much one call reads of the files' contents."""
CHUNK_BYTES: Final = 16 << 10


class File(Struct, frozen=True):
    """A regular file at `relative` below the trusted directory `root`. The workload knows it as `name`."""

    name: str
    root: Path
    relative: str
    status: os.stat_result

    @property
    def is_unsearched(self) -> bool:
        """Whether this is a directory that stands for whatever files it holds. See `list_files`."""
        return stat.S_ISDIR(self.status.st_mode)

    @contextmanager
    def open(self, flags: int = os.O_RDONLY) -> Iterator[BinaryIO]:
        """Open the very file that was listed. Raises OSError."""
        with _beneath(self.root, self.relative) as descriptor:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode) or not os.path.samestat(status, self.status):
                raise OSError(errno.ESTALE, f"{self.name} was replaced")
            with open(os.open(f"/proc/self/fd/{descriptor}", flags), "rb", buffering=0) as stream:
                yield stream


@contextmanager
def _beneath(root: Path, relative: str) -> Iterator[int]:
    with ExitStack() as stack:
        descriptor = os.open(root, os.O_PATH)
        stack.callback(os.close, descriptor)
        if relative:
            descriptor = syscalls.open_path(descriptor, relative, syscalls.RESOLVE_BENEATH)
            stack.callback(os.close, descriptor)
        yield descriptor


def list_files(root: Path, sub_path: str, target: str) -> list[File]:
    """List the regular files at or below `sub_path`, which is mounted at `target`. Raises OSError, also at a limit.

    A directory that is too deep to search is listed in place of its files. It cannot be opened.
    """
    files = []
    visited = count(1)

    def visit(descriptor: int, parts: tuple[str, ...]) -> None:
        if next(visited) > ENTRIES_MAX:
            raise OSError(f"{target} has more than {ENTRIES_MAX} files")
        status = os.fstat(descriptor)
        is_too_deep = len(parts) >= DEPTH_MAX or len(os.fsencode("/".join(parts))) > PATH_BYTES_MAX
        if stat.S_ISREG(status.st_mode) or (stat.S_ISDIR(status.st_mode) and is_too_deep):
            name = os.path.join(target, *parts)
            printable = name if name.isprintable() else ascii(name)[1:-1]
            files.append(File(printable, root, os.path.join(sub_path, *parts), status))
        elif stat.S_ISDIR(status.st_mode):
            with os.scandir(f"/proc/self/fd/{descriptor}") as entries:
                for entry in entries:
                    with ExitStack() as stack, suppress(FileNotFoundError):
                        child = os.open(entry.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor)
                        stack.callback(os.close, child)
                        visit(child, (*parts, entry.name))

    with suppress(FileNotFoundError), _beneath(root, sub_path) as top:
        visit(top, ())
    return sorted(files, key=lambda file: file.name)


class Checksum(Struct, frozen=True):
    """A summary of a file's contents."""

    crc: int
    nonzero_bytes: int


def checksums(files: Sequence[File]) -> dict[str, Checksum]:
    """Return the checksums of the most recently changed files, by name. Raises OSError."""
    sums = {}
    left_bytes = READ_BYTES_MAX
    for file in sorted(files, key=lambda file: -file.status.st_ctime_ns):
        if file.status.st_size <= left_bytes:
            left_bytes -= file.status.st_size
            crc = nonzero_bytes = 0
            with file.open() as stream:
                while chunk := stream.read(1 << 20):
                    crc = zlib.crc32(chunk, crc)
                    nonzero_bytes += len(chunk) - chunk.count(0)
            sums[file.name] = Checksum(crc, nonzero_bytes)
    return sums


def describe_losses(before: Sequence[File], sums: Mapping[str, Checksum], after: Sequence[File]) -> dict[str, str]:
    """Say how each file has changed, by name. `sums` are `checksums` from before. Raises OSError."""
    sizes = {file.name: file.status.st_size for file in after}
    sums_after = checksums([file for file in after if file.name in sums])
    losses = {}
    # Programs expect a log to lose its end. A small file that is now empty is more likely to stop them.
    for file in sorted(before, key=lambda file: (sizes.get(file.name) != 0, -file.status.st_size)):
        old_bytes, new_bytes = file.status.st_size, sizes.pop(file.name, None)
        if new_bytes is None:
            losses[file.name] = f"vanished with its {old_bytes:,} bytes"
            continue
        lost_bytes = old_bytes - new_bytes
        if file.name in sums_after:  # ext4 can keep a file's size and lose its data, which then reads as zeros
            lost_bytes = max(lost_bytes, sums[file.name].nonzero_bytes - sums_after[file.name].nonzero_bytes)
        if lost_bytes > 0:
            losses[file.name] = f"lost at least {lost_bytes:,} of {old_bytes:,} bytes"
        elif new_bytes > old_bytes or (file.name in sums_after and sums_after[file.name] != sums[file.name]):
            losses[file.name] = "went back to older contents"
    return losses | dict.fromkeys(sizes, "reappeared")


def flip_bit(files: Sequence[File], rng: Random) -> str:
    """Durably flip one bit of a random file and say which, or return "" if none has data. Raises OSError.

    The bit is in a byte that is not zero, because databases preallocate files that are mostly unused zeros.
    A file with a second hard link is left alone, because that link could be anywhere.
    """
    candidates = [file for file in files if file.status.st_nlink == 1 and file.status.st_size]
    rng.shuffle(candidates)
    chunks_left = READ_BYTES_MAX // CHUNK_BYTES
    for file in candidates:
        with file.open(os.O_RDWR) as stream:
            # No file may use up the limit, or one large file of zeros would hide all others.
            starts = range(0, file.status.st_size, CHUNK_BYTES)[: chunks_left // 2]
            for start in rng.sample(starts, len(starts)):
                chunks_left -= 1
                chunk = os.pread(stream.fileno(), CHUNK_BYTES, start)
                if chunk == bytes(len(chunk)):
                    continue
                index = rng.choice([index for index, byte in enumerate(chunk) if byte])
                bit = rng.randrange(8)
                os.pwrite(stream.fileno(), bytes([chunk[index] ^ (1 << bit)]), start + index)
                os.fsync(stream.fileno())
                return f"bit {bit} of byte {start + index:,} in {file.name} was flipped"
    return ""
