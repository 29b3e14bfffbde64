"""What is taken from an image archive or layout that may come from a stranger."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from agents.images.local_registry import LocalRegistry
from skerry.dev import image_archive
from skerry.dev.image_archive import SavedImage, open_archive
from skerry.dev.push import push
from skerry.errors import UsageError
from tests.support.hostile_files import Victim

BLOB, OTHER_BLOB = (f"blobs/sha256/{digit * 64}" for digit in "01")
Member = tuple[tarfile.TarInfo, bytes]


def member(name: str, content: bytes = b"", **fields: object) -> Member:
    info = tarfile.TarInfo(name)
    info.size = len(content)
    for field, value in fields.items():
        setattr(info, field, value)
    return info, content


def packed(*members: Member) -> bytes:
    with tarfile.open(fileobj=(stream := io.BytesIO()), mode="w") as archive:
        for info, content in members:
            archive.addfile(info, io.BytesIO(content))
    return stream.getvalue()


def opened(directory: Path, archive: bytes) -> list[SavedImage] | None:
    (directory / "archive").write_bytes(archive)
    (directory / "source").symlink_to("archive")
    try:
        return open_archive(directory / "source", "it")
    finally:
        assert (directory / "archive").read_bytes() == archive


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_only_the_regular_files_of_a_layout_are_unpacked(compress: Callable[[bytes], bytes], tmp_path: Path) -> None:
    victim = Victim(tmp_path / "victim")
    sparse = {"GNU.sparse.map": "0,1", "GNU.sparse.size": str(1 << 40)}
    archive = packed(
        member("blobs", type=tarfile.SYMTYPE, linkname=str(victim.directory)),
        member("blobs/file", b"changed"),
        member("index.json", type=tarfile.LNKTYPE, linkname=str(victim.file)),
        member("./index.json", b"{}", mode=0o4777),
        member("oci-layout", type=tarfile.FIFOTYPE),
        member("manifest.json", type=tarfile.SYMTYPE, linkname=str(victim.file)),
        member("../victim/file", b"changed"),
        member(str(victim.file), b"changed"),
        member(f"{BLOB}\n", b"changed"),
        member(BLOB, b"layer"),
        member(OTHER_BLOB, b"x", pax_headers=sparse),
        member(OTHER_BLOB, type=tarfile.CHRTYPE),
    )
    assert opened(tmp_path, compress(archive)) is None
    layout = tmp_path / "source"
    files = {str(path.relative_to(layout)): path.read_bytes() for path in layout.rglob("*") if not path.is_dir()}
    assert files == {"index.json": b"{}", BLOB: b"layer"}
    assert not (layout / "index.json").stat().st_mode & 0o4111
    assert victim.is_untouched()


def test_output_of_docker_save_stays_packed_with_its_links(tmp_path: Path) -> None:
    layers = member("a/layer.tar"), member("b/layer.tar", type=tarfile.SYMTYPE, linkname="../a/layer.tar")
    archive = packed(*layers, member("index.json"), member("manifest.json", b'[{"RepoTags": ["app:1"]}]'))
    assert opened(tmp_path, gzip.compress(archive)) == [SavedImage(("app:1",))]
    assert (tmp_path / "source").read_bytes() == archive


@pytest.mark.parametrize(
    ("archive", "message"),
    [
        (lambda: gzip.compress(packed(member("index.json", bytes(4 << 20)))), "expands to more than"),
        (lambda: packed(member("index.json", pax_headers={"comment": "1" * 100_000})), "too large a header"),
        (lambda: member("empty")[0].tobuf() * 20_000, "too many members"),
        (lambda: member("x", type=tarfile.GNUTYPE_LONGNAME)[0].tobuf() * 5000, "not a complete"),
        (lambda: packed(member("a"))[:512] + member("b", size=-512)[0].tobuf(tarfile.GNU_FORMAT), "not a complete"),
        (lambda: packed(member("index.json", bytes(5000)))[:2000], "not a complete"),
        (lambda: lzma.compress(packed(member("index.json")))[:-20], "not a complete"),
        (lambda: packed(member("manifest.json", b"[" + b"{}," * 1000 + b"{}]")), "length <= 256"),
        (lambda: packed(member("notes.txt")), "neither manifest.json nor index.json"),
    ],
)
def test_damaged_or_excessive_archive_is_refused(
    archive: Callable[[], bytes], message: str, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(image_archive, "EXPANDED_BYTES_ALLOWED", 1 << 20)
    with pytest.raises(UsageError, match=message):
        opened(tmp_path, archive())


@pytest.mark.parametrize("name", ["index.json", "blobs", "blobs/sha256", BLOB])
@pytest.mark.parametrize("plant", [os.mkfifo, lambda path: path.symlink_to("/etc")], ids=["pipe", "link"])
def test_layout_with_a_link_or_pipe_is_refused(
    name: str, plant: Callable[[Path], None], tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(shutil, "which", lambda program: program)
    (tmp_path / "oci-layout").touch()
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    plant(tmp_path / name)
    with pytest.raises(UsageError, match=f"'{name}' in the OCI layout"):
        push(LocalRegistry("127.0.0.1:1", "/nonexistent"), str(tmp_path), "app:1")


def test_sparse_header_without_its_continuation_is_refused(tmp_path: Path) -> None:
    header = bytearray(member("a", type=tarfile.GNUTYPE_SPARSE)[0].tobuf(tarfile.GNU_FORMAT))
    header[482] = 1  # "is extended"
    header[148:156] = b" " * 8
    header[148:155] = b"%06o\0" % sum(header)
    with pytest.raises(UsageError, match="not a complete image archive"):
        opened(tmp_path, bytes(header))
