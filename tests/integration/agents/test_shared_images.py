"""The image cache that the clusters of one machine share, with skopeo, umoci and a real registry."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import struct
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agents.images import sharing
from agents.images.local_registry import LocalRegistry
from agents.images.pull import Puller, PullFailed, credentials
from agents.images.sharing import SharedCache
from agents.images.store import ImageStore, share_images
from cluster.config.settings import ImagesSection
from scheduler.model.containers.images import parse_image
from skerry.dev import push as pushing
from skerry.errors import PushFailed
from tests.support import images
from tests.support.images import Entry, Registry, busybox, docker_archive

pytestmark = pytest.mark.root

BASE, OTHER_BASE = 0x7000_0000, 0x7100_0000
NET_BIND_SERVICE = struct.pack("<5I", 0x0200_0001, 1 << 10, 0, 0, 0)


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    with Registry(tmp_path_factory.mktemp("public")) as running:
        yield running


@pytest.fixture
def unpacked(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The UID base of each image that umoci has unpacked. Each gets a file with a capability."""
    bases, unpack = [], Puller.unpack

    async def record(puller: Puller, uid_base: int) -> None:
        bases.append(uid_base)
        await unpack(puller, uid_base)
        os.setxattr(puller._staging / "rootfs/bin/busybox", "security.capability", NET_BIND_SERVICE)

    monkeypatch.setattr(Puller, "unpack", record)
    return bases


async def pull(node: Path, name: str, base: int = BASE, auths: Any = None, **settings: Any) -> Path:
    """Pull an image on a new node, and return its root file system."""
    store = ImageStore(node, ImagesSection(**{"shared_dir": str(node.parent / "shared")} | settings))
    arguments = {"policy": "IfNotPresent", "auths": auths or {}, "uid_base": base, "progress": str}
    return store.rootfs(await store.acquire(("default/web.0", 1), parse_image(name), **arguments))


def slow(*cases: str) -> list[object]:
    return [pytest.param(case, marks=pytest.mark.slow) for case in cases]


def describe(root: Path) -> dict[Path, object]:
    def facts(path: Path) -> object:
        status = path.lstat()
        names = os.listxattr(path, follow_symlinks=False)
        attributes = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
        content = os.readlink(path) if path.is_symlink() else path.is_file() and (path.read_bytes(), status.st_mtime_ns)
        return status.st_mode, status.st_uid, status.st_gid, status.st_nlink, attributes, content

    return {path.relative_to(root): facts(path) for path in (root, *root.rglob("*"))}


async def test_copy_equals_an_unpacked_image_and_is_the_nodes_own(registry, unpacked, tmp_path):
    files = {
        "/setuid": Entry("x", 0o6755, owner=999),
        "/twin": Entry("setuid", 0o6755, owner=999, type=tarfile.LNKTYPE),
        "/closed": images.directory(0o2000, owner=33),
        "/closed/file": Entry(owner=1 << 20),
        "/pipe": Entry(type=tarfile.FIFOTYPE),
        "/host": images.symlink(str(tmp_path / "layout")),
    }
    name = registry.push(busybox(tmp_path / "layout", files, User="redis"), "faithful:1")
    first = await pull(tmp_path / "a1", name)
    (first / "setuid").write_text("changed by a run")
    copy = await pull(tmp_path / "a2", name, OTHER_BASE)
    assert unpacked == [BASE]
    original = await pull(tmp_path / "a3", name, OTHER_BASE, shared_dir="")
    assert describe(copy) == describe(original)
    assert copy.with_name("image.json").read_text().count('"redis"') == 1
    assert copy.parent.name == original.parent.name
    assert (tmp_path / "layout").stat().st_uid == 0


@pytest.mark.parametrize("change", ["", "write", *slow("delete", "chmod")])
async def test_copy_of_a_stopped_node_is_taken_over_unless_it_has_changed(registry, tmp_path, change):
    name = registry.push(busybox(tmp_path / "layout", {"/file": Entry("x", 0o4755, owner=999)}), "spare:1")
    file = await pull(tmp_path / "a1", name) / "file"
    expected = describe(await pull(tmp_path / "a2", name, OTHER_BASE))
    os.link(file.with_name("bin") / "busybox", tmp_path / "witness")
    {"": str, "write": lambda: file.write_text("y"), "delete": file.unlink, "chmod": lambda: file.chmod(0)}[change]()
    share_images(tmp_path / "a1", ImagesSection(shared_dir=str(tmp_path / "shared")))
    root = await pull(tmp_path / "a3", name, OTHER_BASE)
    assert (root / "bin/busybox").samefile(tmp_path / "witness") == (not change)
    (tmp_path / "witness").unlink()
    assert describe(root) == expected
    assert [path.suffix for path in (tmp_path / "shared").iterdir()] == [".tar"]


async def test_cache_on_another_file_system_is_extracted(registry, unpacked, tmp_path):
    name = registry.push(busybox(tmp_path / "layout"), "elsewhere:1")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shared:
        for node in (tmp_path / "a1", tmp_path / "a2"):
            await pull(node, name, shared_dir=shared)
            share_images(node, ImagesSection(shared_dir=shared))
    assert len(unpacked) == 1


async def test_spares_count_toward_the_limit_but_leave_their_entry(tmp_path):
    cache = SharedCache(str(tmp_path / "shared"), 250_000)
    (tmp_path / "empty").mkdir()
    await cache.store("key", tmp_path, ("empty",), 0)
    (tmp_path / "shared" / f"{'0' * 64}.1.x.old/half-deleted").mkdir(parents=True)
    for name in "abc":
        (tmp_path / name / name).mkdir(parents=True)
        cache.keep_spare("key", tmp_path / name, 100_000)
    assert sorted(path.name for path in tmp_path.glob("shared/*/*")) == ["b", "c"]
    assert await cache.restore("key", tmp_path / "empty")


async def test_agents_that_start_together_unpack_once_and_a_moved_tag_is_not_stale(registry, unpacked, tmp_path):
    for version in ("one", "two"):
        name = registry.push(busybox(tmp_path / version, {"/version": version}), "moving:1")
        roots = await asyncio.gather(*(pull(tmp_path / f"{version}{node}", name) for node in range(3)))
        assert {(root / "version").read_text() for root in roots} == {version}
    assert len(unpacked) == 2
    assert [path.suffix for path in (tmp_path / "shared").iterdir()] == [".tar"] * 2


async def test_digest_does_not_unlock_a_private_image(registry, tmp_path):
    layout = busybox(tmp_path / "layout", {"/secret": "x"})
    digest = json.loads((layout / "index.json").read_text())["manifests"][0]["digest"]
    with Registry(tmp_path / "private", private=True) as private:
        name = private.push(layout, "secret:1")
        await pull(tmp_path / "a1", name, auths=credentials(private.docker_config().encode(), ""))
        with pytest.raises(PullFailed, match="access denied"):
            await pull(tmp_path / "a2", f"{name}@{digest}")
    for blob in (layout / "blobs/sha256").iterdir():
        if blob.name not in digest:
            blob.unlink()
    with pytest.raises(PullFailed):
        await pull(tmp_path / "a3", f"oci:{layout}")


@pytest.mark.parametrize("trouble", ["another user's", *slow("damaged", "not a directory", "too small", "readable")])
async def test_unusable_cache_only_costs_time(registry, unpacked, tmp_path, trouble):
    name, shared = registry.push(busybox(tmp_path / "layout"), "troubled:1"), tmp_path / "shared"
    settings = {"not a directory": {"shared_dir": "/dev/null/x"}, "too small": {"cache_bytes": 1000}}.get(trouble, {})
    await pull(tmp_path / "a1", name, **settings)
    if trouble == "damaged":
        os.truncate(next(shared.iterdir()), 100_000)
    elif trouble == "another user's":
        os.chown(shared, 1000, 1000)
    elif trouble == "readable":
        shared.chmod(0o755)
    assert (await pull(tmp_path / "a2", name, **settings) / "bin/busybox").exists()
    assert len(unpacked) == 2
    if trouble == "damaged":
        await pull(tmp_path / "a3", name)
        assert len(unpacked) == 2, "the entry was replaced"


async def test_least_recently_used_entries_are_evicted(tmp_path):
    cache, size = SharedCache(str(tmp_path / "shared"), 2_500_000), 1_000_000
    (tmp_path / "data").write_bytes(bytes(size))
    (tmp_path / "shared").mkdir(0o700)
    (tmp_path / "shared/unrelated").write_bytes(bytes(size))
    for key in "ab":
        await cache.store(key, tmp_path, ("data",), size)
    assert await cache.restore("a", tmp_path)
    await cache.store("too large", tmp_path, ("data",), 3 * size)
    await cache.store("c", tmp_path, ("data",), 0)
    assert [key for key in ("a", "b", "c", "too large") if await cache.restore(key, tmp_path)] == ["a", "c"]
    assert (tmp_path / "shared/unrelated").exists()


async def test_entry_can_be_evicted_while_it_is_read(tmp_path, monkeypatch):
    cache, run_tool = SharedCache(str(tmp_path / "shared"), 1 << 20), sharing.run_tool
    (tmp_path / "data").write_text("whole")
    await cache.store("a", tmp_path, ("data",), 0)
    (tmp_path / "data").unlink()

    async def evict_first(*command: str, **options: Any) -> bytes:
        next((tmp_path / "shared").iterdir()).unlink()
        return await run_tool(*command, **options)

    monkeypatch.setattr(sharing, "run_tool", evict_first)
    assert await cache.restore("a", tmp_path)
    assert (tmp_path / "data").read_text() == "whole"


WRITER = """
import asyncio, os, pathlib, signal
from agents.images import sharing

async def stop_before_the_sync(*command, run_tool=sharing.run_tool, **options):
    if command[0] == "sync":
        os.kill(os.getpid(), signal.SIGSTOP)
    await run_tool(*command, **options)

async def main():
    sharing.run_tool, cache = stop_before_the_sync, sharing.SharedCache("shared", 1 << 20)
    async with cache.turn("a"):
        await cache.store("a", pathlib.Path.cwd(), ("data",), 0)

asyncio.run(main())
"""


async def test_paused_or_killed_writer_blocks_nobody_and_leaves_no_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(sharing, "SILENCE_S_MAX", 0.2)
    cache = SharedCache(str(tmp_path / "shared"), 1 << 20)
    (tmp_path / "data").write_text("x")
    with subprocess.Popen([sys.executable, "-c", WRITER], cwd=tmp_path) as writer:  # noqa: ASYNC220
        try:
            assert os.WSTOPSIG(os.waitpid(writer.pid, os.WUNTRACED)[1]) == signal.SIGSTOP  # noqa: ASYNC222
            async with asyncio.timeout(10), cache.turn("a"):
                assert not await cache.restore("a", tmp_path)
        finally:
            writer.kill()
    async with cache.turn("a"):
        assert not await cache.restore("a", tmp_path)
    assert list((tmp_path / "shared").iterdir()) == []


def test_archive_is_compressed_once_for_all_clusters_unless_it_changes(registry, tmp_path, monkeypatch):
    (tmp_path / "password").write_text("unused")
    access = LocalRegistry(registry.address, str(tmp_path / "password"), str(tmp_path / "shared"), 1 << 30)
    sources, copy = [], pushing._copy

    def record(location: str, *arguments: Any) -> str:
        sources.append(location.partition(":")[0])
        return copy(location, *arguments)

    monkeypatch.setattr(pushing, "_copy", record)
    archive = docker_archive(busybox(tmp_path / "one"), "app:1")
    [first], [second] = (pushing.push(access, str(archive), name) for name in ("first:1", "second:1"))
    docker_archive(busybox(tmp_path / "two", {"/two": ""}), "app:1").replace(archive)
    [third] = pushing.push(access, str(archive))
    assert sources == ["docker-archive", "dir", "docker-archive"]
    assert first.digest == second.digest != third.digest

    docker_archive(busybox(tmp_path / "three", {"/three": ""}), "app:1").replace(archive)
    monkeypatch.setattr(pushing, "_copy", lambda *_: archive.write_text("rewritten"))
    with pytest.raises(PushFailed, match="changed during the push"):
        pushing.push(access, str(archive))
