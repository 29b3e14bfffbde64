"""Removal of what a workload has left."""

from __future__ import annotations

import os
import re
import resource
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from agents.sandboxer.linux import syscalls
from cluster.runtime.scratch import temporary_directory
from cluster.runtime.trees import removal_command, remove_tree
from tests.support.hostile_files import Victim, nest

ROOT = Path(__file__).parents[4]
NOBODY = 65_534


def litter(top: Path, victim: Victim) -> None:
    (top / "link").symlink_to(victim.directory)
    (top / "dangling").symlink_to("nowhere")
    (top / "hard").hardlink_to(victim.file)
    (top / os.fsdecode(b"\xff\n-")).mkdir()
    os.mkfifo(top / "pipe")
    with socket.socket(socket.AF_UNIX) as sock:
        directory = os.open(top, os.O_PATH)
        sock.bind(f"/proc/self/fd/{directory}/socket")
        os.close(directory)
    nest(top, 3000, "name")


@pytest.mark.parametrize("remove", [remove_tree, lambda path: subprocess.run(removal_command(path), check=True)])
def test_any_tree_is_removed_and_no_link_is_followed(remove: Callable[[Path], object], tmp_path: Path) -> None:
    victim, top = Victim(tmp_path / "victim"), tmp_path / "top"
    top.mkdir()
    litter(top, victim)
    (tmp_path / "link").symlink_to(victim.directory)
    for name in ("top", "link", "missing"):
        remove(tmp_path / name)
    assert list(tmp_path.iterdir()) == [victim.directory]
    assert victim.is_untouched()


def test_temporary_directory_goes_with_a_deep_tree(tmp_path: Path) -> None:
    with temporary_directory("test-", tmp_path) as directory:
        nest(directory, 1500)
    assert not list(tmp_path.iterdir())


def test_top_can_be_kept_but_is_not_followed(tmp_path: Path) -> None:
    victim, top = Victim(tmp_path / "victim"), tmp_path / "top"
    (top / "a/b").mkdir(parents=True)
    (tmp_path / "link").symlink_to(victim.directory)
    subprocess.run(removal_command(top, tmp_path / "link", keep_top=True), check=True)
    assert not list(top.iterdir())
    assert victim.is_untouched()


def test_ordinary_user_with_few_descriptors_removes_directories_without_permissions(tmp_path: Path) -> None:
    def create_and_remove() -> None:
        os.chdir(tmp_path)
        if os.geteuid() == 0:
            os.chown(".", NOBODY, NOBODY)
            os.setuid(NOBODY)
        os.makedirs("top/a/b/c")
        nest(Path("top/a/b/c"), 1500)
        for path, mode in (("top/a/b/c", 0o300), ("top/a/b", 0o500), ("top/a", 0), ("top", 0)):
            os.chmod(path, mode)
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + 100,) * 2)
        remove_tree("top")

    assert syscalls.try_in_child(create_and_remove) == ""
    assert not list(tmp_path.iterdir())


@pytest.mark.root
def test_bind_mount_of_the_same_file_system_is_not_entered(tmp_path: Path) -> None:
    victim, top = Victim(tmp_path / "victim"), tmp_path / "top"
    for name in ("a/mount", "a/other/more", "b/more"):
        (top / name).mkdir(parents=True)

    def mount_and_remove() -> None:
        syscalls.unshare(syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", None, syscalls.MS_REC | syscalls.MS_PRIVATE)
        syscalls.mount(str(victim.directory), str(top / "a/mount"), None, syscalls.MS_BIND)
        remove_tree(top)

    assert "busy" in syscalls.try_in_child(mount_and_remove)
    assert sorted(top.rglob("*")) == [top / "a", top / "a/mount"]
    assert victim.is_untouched()


@pytest.mark.parametrize("attack", ["swap", "move"])
def test_running_workload_cannot_lead_the_removal_out_of_the_tree(attack: str, tmp_path: Path, monkeypatch) -> None:
    """The workload acts between two steps: just before the directory ``file`` is entered, or while it is open."""
    victim, top = Victim(tmp_path / "victim"), tmp_path / "top"
    (top / "a/b").mkdir(parents=True)
    (top / "file/b").mkdir(parents=True)
    real_open, real_listdir = os.open, os.listdir

    def open_after_attack(name: str, *arguments: int, **options: int) -> int:
        if (attack, name) == ("swap", "file"):
            (top / "file").rename(tmp_path / "moved")
            (top / "file").symlink_to(victim.directory)
        elif (attack, name) == ("move", "..") and (top / "file").exists():
            (top / "file").rename(victim.directory / "moved")
        return real_open(name, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_after_attack)
        patch.setattr(os, "listdir", lambda directory: sorted(real_listdir(directory)))
        with pytest.raises(OSError, match=r"Not a directory|was moved"):
            remove_tree(top)
    assert victim.file.read_text() == "untouched"


def test_product_runs_no_other_program_to_remove_a_tree() -> None:
    """Ruff bans the functions."""
    packages = ("skerry", "raft", "cluster", "scheduler", "agents", "chaos", "pytest-skerry", "docker")
    files = [file for package in packages for file in (ROOT / package).rglob("*.py")]
    assert [file for file in files if re.search(r"""\brm[", ]+-[a-z]*r""", file.read_text())] == []
