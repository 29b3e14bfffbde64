"""Open an image archive that may come from a stranger.

skopeo reads the output of ``docker save`` in place, and resolves its links within the archive. But it unpacks an OCI
archive without confinement (moby/moby#41736), so it never gets one. Only regular files with the names of an OCI layout
are copied out here, and nothing else of a member is used: no link, owner or mode.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import re
import tarfile  # noqa: TID251 - it only lists the members
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import msgspec
from msgspec import Meta, Struct

from skerry.errors import UsageError

EXPANSION_MAX: Final = 50
EXPANDED_BYTES_ALLOWED: Final = 256 << 20
"""A compressed archive may grow to this size, or to `EXPANSION_MAX` times its own. Real images grow 2 to 5 times."""
HEADER_BYTES_MAX: Final = 8 << 10
HEADERS_BYTES_MAX: Final = 8 << 20
"""For all headers together. Each member takes at least 512 bytes, so this also limits their number."""
MANIFEST_BYTES_MAX: Final = 1 << 20
NAMES_MAX: Final = 256
"""For the images of an archive, and for the tags of each."""
_CHUNK_BYTES: Final = 1 << 20
_LAYOUT_FILE: Final = re.compile(r"oci-layout|index\.json|blobs/(sha256/[0-9a-f]{64}|sha512/[0-9a-f]{128})")
_DECOMPRESSORS: Final[dict[bytes, Callable[[BinaryIO], io.BufferedIOBase]]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
}


class SavedImage(Struct, frozen=True, rename="pascal"):
    """An entry of ``manifest.json`` in the output of ``docker save``."""

    repo_tags: Annotated[tuple[str, ...], Meta(max_length=NAMES_MAX)] | None = None


class _HeaderReader(io.BufferedReader):
    """A file with limits on what is read from it. `tarfile` keeps all headers in memory, whatever size they claim."""

    _read_bytes = 0

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= min(HEADER_BYTES_MAX, HEADERS_BYTES_MAX - self._read_bytes):
            raise ValueError("it has too many members, or one has too large a header")
        self._read_bytes += size
        return super().read(size)


def open_archive(path: Path, what: str) -> list[SavedImage] | None:
    """Turn an archive into something that skopeo can read safely.

    Args:
        path: The archive or a link to it, in a private directory. It is replaced, but a link's target never changes.
        what: The archive's name in errors.

    Returns:
        The images, if `path` is now an uncompressed archive from ``docker save``. None if it is now an OCI layout.

    Raises:
        UsageError: The archive is damaged, of another kind or beyond a limit.
        OSError: A file cannot be read or written.
    """
    try:
        _decompress(path, what)
        with _HeaderReader(io.FileIO(path)) as file, tarfile.open(fileobj=file, mode="r:") as archive:
            # Without sparse files, the members together are no larger than the archive.
            files = {os.path.normpath(member.name): member for member in archive if _is_plain_file(member)}
            if manifest := files.get("manifest.json"):
                text = os.pread(file.fileno(), min(manifest.size, MANIFEST_BYTES_MAX), manifest.offset_data)
                images: list[SavedImage] = msgspec.json.decode(
                    text, type=Annotated[list[SavedImage], Meta(max_length=NAMES_MAX)]
                )
                return images
            if "index.json" not in files:
                raise ValueError("it has neither manifest.json nor index.json")
            path.unlink()
            for name in filter(_LAYOUT_FILE.fullmatch, files):
                _copy_member(file.fileno(), files[name], path / name)
    except (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError, ValueError, IndexError, RecursionError) as error:
        message = f"{what} is not a complete image archive: {error}"
        raise UsageError(message, hint="create one with `docker save`") from None
    return None


def _is_plain_file(member: tarfile.TarInfo) -> bool:
    return member.isreg() and not member.issparse() and member.size >= 0


def _decompress(path: Path, what: str) -> None:
    with path.open("rb") as file:
        start = file.peek()
        decompressor = next((opener for magic, opener in _DECOMPRESSORS.items() if start.startswith(magic)), None)
        if decompressor is None:
            return
        bytes_max = max(EXPANDED_BYTES_ALLOWED, EXPANSION_MAX * path.stat().st_size)
        path.unlink()
        with decompressor(file) as compressed, path.open("xb") as plain:
            while chunk := compressed.read(_CHUNK_BYTES):
                if plain.tell() + len(chunk) > bytes_max:
                    message = f"{what} expands to more than {EXPANSION_MAX} times its size"
                    raise UsageError(message, hint="if you trust it, decompress it first")
                plain.write(chunk)


def _copy_member(archive_fd: int, member: tarfile.TarInfo, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.open("xb") as copy:
        while left_bytes := member.size - copy.tell():
            if not copy.write(os.pread(archive_fd, min(left_bytes, _CHUNK_BYTES), member.offset_data + copy.tell())):
                raise EOFError("it ends early")
