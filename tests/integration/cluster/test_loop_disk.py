"""Loop disks on the real kernel. Every test of a refusal replaces the calls that could harm the host."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.faults import loop_disk
from cluster.faults.loop_disk import LoopDisk, LoopDiskFailed, why_unavailable

pytestmark = pytest.mark.root


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[LoopDisk]:
    disk = LoopDisk(tmp_path / "disk.ext4", tmp_path / "mount")
    disk.create(1 << 30)
    yield disk
    disk.remove()
    assert str(tmp_path) not in subprocess.check_output(["losetup", "--all"], text=True)


@pytest.mark.parametrize("case", ["plain directory", "unmounted", "other image", "linked image", "linked mount point"])
def test_only_a_mount_of_the_own_image_is_touched(disk, tmp_path, monkeypatch, case):
    calls = []
    monkeypatch.setattr(loop_disk, "_shut_down", calls.append)
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: pytest.fail("it filled another disk"))
    other = tmp_path / "other"
    if case == "plain directory":
        wrong = LoopDisk(disk.image, tmp_path)
    elif case == "unmounted":
        disk.unmount()
        disk.mount_point.mkdir()
        wrong = disk
    elif case == "other image":
        other.touch()
        wrong = LoopDisk(other, disk.mount_point)
    elif case == "linked image":
        other.symlink_to(disk.image)
        wrong = LoopDisk(other, disk.mount_point)
    else:
        other.symlink_to(tmp_path)
        wrong = LoopDisk(disk.image, other)
    for action in (wrong.shut_down, wrong.cut_power, wrong.fill):
        with pytest.raises((LoopDiskFailed, NotADirectoryError)):
            action()
    assert not calls


def loses_unsynced_write(disk: LoopDisk) -> bool:
    """Cut the power after a synced and an unsynced write. Any `sync` on the machine saves both, so try a few times."""
    for _ in range(3):
        with (disk.data / "log").open("wb", buffering=0) as log:
            log.write(b"synced")
            os.fsync(log.fileno())
        with (disk.data / "log").open("ab") as log:
            log.write(b" and unsynced")
        disk.cut_power()
        kept = (disk.data / "log").read_bytes()
        assert kept.startswith(b"synced")
        if kept == b"synced":
            return True
    return False


def test_power_cut_keeps_only_synced_data_although_another_namespace_has_the_mount(disk):
    command = ["unshare", "--mount", "sh", "-c", "echo; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        assert loses_unsynced_write(disk)


def test_power_cut_fails_while_a_file_is_open(disk, monkeypatch):
    with monkeypatch.context() as patch, (disk.data / "log").open("wb"):
        patch.setattr(loop_disk, "_RELEASE_TIMEOUT_S", 0.05)
        with pytest.raises(LoopDiskFailed, match="still in use"):
            disk.cut_power()


def test_full_disk_refuses_writes_until_it_is_freed(disk):
    assert disk.fill() > 900 << 20
    assert disk.image.stat().st_blocks * 512 < 16 << 20
    assert not list(disk.data.iterdir())
    with pytest.raises(OSError, match="No space left"):
        (disk.data / "file").write_bytes(b"x")
    disk.free()
    (disk.data / "file").write_bytes(bytes(1 << 20))


def test_probe_names_a_missing_tool_and_leaves_nothing(tmp_path, monkeypatch):
    assert why_unavailable(tmp_path) == ""
    monkeypatch.setattr(loop_disk.shutil, "which", lambda *_, **__: None)
    assert "mkfs.ext4 is not installed" in why_unavailable(tmp_path)
    assert not list(tmp_path.iterdir())
