"""Rotation of a log that another process keeps open."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.runtime.files import rotate_log
from tests.support.hostile_files import Victim


def test_writer_continues_in_the_emptied_file_and_only_the_newest_bytes_are_saved(tmp_path: Path) -> None:
    file, previous = tmp_path / "n1.log", tmp_path / "n1.log.1"
    file.touch(mode=0o600)
    with file.open("ab", buffering=0) as writer:
        writer.write(b"one\n")
        rotate_log(file, 4)
        assert not previous.exists()
        writer.write(b"two\n")
        rotate_log(file, 4)
        writer.write(b"three\n")
    assert (previous.read_bytes(), file.read_bytes()) == (b"two\n", b"three\n")
    assert previous.stat().st_mode & 0o777 == 0o600, "a log can contain the dashboard's login URL"


def test_missing_log_is_not_created(tmp_path: Path) -> None:
    rotate_log(tmp_path / "n1.log", 4)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to])
@pytest.mark.parametrize("name", ["n1.log", "n1.log.1", "n1.log.1.new"])
def test_planted_link_is_not_followed(name: str, link: Callable[[Path, Path], None], tmp_path: Path) -> None:
    victim, file = Victim(tmp_path / "victim"), tmp_path / "n1.log"
    link(tmp_path / name, victim.file)
    if not file.exists():
        file.write_text("one\ntwo\n")
    rotate_log(file, 4)
    assert victim.is_untouched()
